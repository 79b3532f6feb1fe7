//! Fills an empty bucket prefix, so that nodes start from it as from a cluster that was shut down.
//!
//! The objects are a snapshot, a seal that ends the log, and a manifest without voters. Until the manifest replaces it in
//! one swap, a placeholder keeps nodes from starting.

mod auth;
mod rows;

use crate::error::{Error, Result};
use crate::point::{Moment, Point, now};
use crate::scan::{Batch, scan};
use crate::source::RestoreSource;
use crate::state::State;
use futures::stream;
use netsy_api::ids::{ChunkSeq, Incarnation, LogIndex, NodeId, Nonce, Position, Revision, Session, Term};
use netsy_bucket::control::encryption_state::EncryptionState;
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_bucket::control::import::ImportRecord;
use netsy_bucket::control::manifest::{ClusterManifest, PrimaryId, SCHEMA_VERSION, TermRun};
use netsy_bucket::control::placeholder::{ClusterObject, Contents, Placeholder};
use netsy_bucket::control::replication::Replication;
use netsy_bucket::encryption::{KeyObject, KeyedBucket};
use netsy_bucket::format::{ChunkMeta, LogPoint};
use netsy_bucket::log::{Created, NewChunk, ObjectLog};
use netsy_bucket::snapshot::{SnapshotOptions, SnapshotSpec, write_snapshot};
use netsy_objects::layout::PROBE_PREFIX;
use netsy_objects::retry::{delete_all, list_all, retried};
use netsy_objects::{Bucket, Version, layout};
use netsy_runtime::hold;
use netsy_runtime::progress::Progress;
use rows::{Rewriter, Unrestorable};
use std::io;
use tokio::sync::mpsc;

/// Stands where a node's id would.
const WRITER: &str = "restore";
const TERM: Term = Term(1);
/// There is no chunk 1, so the log alone is never taken for the whole state.
const SEAL: ChunkSeq = ChunkSeq(2);
/// More than an interrupted probe leaves.
const LISTED_MAX: usize = 1000;
/// Leaves room for centuries of writes and bumps.
const REVISION_MAX: i64 = 1 << 62;

/// What the new cluster's manifest records.
#[derive(Clone, Debug)]
pub struct ClusterSettings {
    /// May differ from the source's.
    pub cluster_id: String,
    /// `replication.quorum`.
    pub quorum: i32,
    /// `replication.copies_min`.
    pub copies_min: u32,
}

/// What to restore.
#[derive(Clone, Copy, Debug)]
pub struct RestoreOptions {
    /// Only a bucket or backup has other points than the latest.
    pub point: Point,
    /// Raises the revision by this much and drops the history. For netsy sources it adds to the automatic bump.
    pub bump_revision: Option<u64>,
}

/// What a restore wrote.
#[derive(Clone, Copy, Debug)]
pub struct Restored {
    /// The point in the source.
    pub source: Moment,
    /// The new cluster's revision. If it is higher than the source's, the history is compacted.
    pub revision: Revision,
    /// The number of keys.
    pub keys: usize,
    /// The number of leases.
    pub leases: usize,
    /// Keys whose lease the source did not have. They now have none.
    pub detached_keys: usize,
    /// The later point whose users and roles were restored, because authentication was enabled in between.
    pub auth_from: Option<Moment>,
    /// The size of the rows, uncompressed.
    pub bytes: u64,
}

/// A prefix that is empty, or holds only an unfinished restore.
pub struct Target {
    bucket: KeyedBucket,
    settings: ClusterSettings,
    /// Of `cluster.json`.
    version: Option<Version>,
    import: Option<ImportRecord>,
    /// `None` leaves the elections to the nodes.
    voters_elect: Option<bool>,
    allows_no_auth: bool,
}

impl Target {
    /// Checks the prefix and writes nothing.
    pub async fn open(bucket: KeyedBucket, settings: ClusterSettings) -> Result<Self> {
        let version = match ClusterObject::read(&*bucket).await? {
            Some((ClusterObject::Placeholder(Placeholder { holds: Contents::UnfinishedRestore, .. }), version)) => {
                // They are deleted last when a restored etcd data directory replaces a cluster.
                if !list_all(&*bucket, layout::NODES, None).await?.is_empty() {
                    let reason = "an earlier cluster has not been moved out of it yet: start the member with the restored \
                                  etcd data directory again, or choose an unused prefix";
                    return Err(Error::unusable(bucket.describe(), reason));
                }
                Some(version)
            }
            _ => check_empty(&*bucket).await.map(|()| None)?,
        };
        Ok(Self { bucket, settings, version, import: None, voters_elect: None, allows_no_auth: false })
    }

    /// Names the new cluster as the `source` names its own, if it does.
    pub fn named_after(mut self, source: &RestoreSource) -> Self {
        if let Some(name) = source.cluster_id() {
            self.settings.cluster_id = name.to_owned();
        }
        self
    }

    /// Gives the new cluster these settings.
    pub fn with_replication(mut self, replication: Replication) -> Self {
        self.settings.quorum = replication.quorum;
        self.settings.copies_min = replication.copies_min;
        self.voters_elect = replication.voters_elect;
        self
    }

    /// Restores a point from before authentication was enabled as it was.
    pub fn allowing_no_auth(self) -> Self {
        Self { allows_no_auth: true, ..self }
    }

    /// The new cluster's name.
    pub fn cluster_id(&self) -> &str {
        &self.settings.cluster_id
    }

    /// Makes the new cluster's manifest record this import.
    pub fn recording(self, import: ImportRecord) -> Self {
        Self { import: Some(import), ..self }
    }

    /// Reads the source twice: its keys, then the rows to keep. After a failure, nodes refuse the prefix and another
    /// restore accepts it.
    pub async fn restore(
        mut self,
        source: &RestoreSource,
        options: RestoreOptions,
        progress: &Progress,
    ) -> Result<Restored> {
        let read_keys = async |progress: &Progress| {
            State::read(progress, b"", async |output| source.scan(options.point, output).await).await
        };

        // A damaged file must leave the prefix untouched.
        let checked_state = match source {
            RestoreSource::Etcd(file) if file.is_unchecked => {
                let unreported = Progress::default();
                let (checked, state) = tokio::join!(file.check_hash(progress), read_keys(&unreported));
                checked?;
                Some(state?)
            }
            _ => None,
        };

        self.claim().await?;
        hold::point("restore.claimed").await;
        let data_key = match self.bucket.keyring() {
            Some(keyring) => keyring.begin().await?,
            None => None,
        };

        let mut state = match checked_state {
            Some(state) => state,
            None => read_keys(progress).await?,
        };

        // A point from before authentication was enabled must not turn it off.
        let auth_from = match source {
            RestoreSource::Bucket(timeline) if options.point != Point::Latest && !self.allows_no_auth => {
                auth::adopt_later(&mut state, timeline).await?
            }
            _ => None,
        };

        let revision_floor = source.unreachable_revision(state.at).await?.unwrap_or(state.at.revision);
        let revision = Revision(revision_floor.0.saturating_add_unsigned(options.bump_revision.unwrap_or(0)));
        if revision.0 > REVISION_MAX {
            let reason = format!("the new revision would be above {REVISION_MAX}: lower --bump-revision");
            return Err(Error::unusable(source.name(), reason));
        }

        progress.begin("writing the snapshot");
        let writer = self.writer()?;
        let keys = state.keys.len();
        let mut rewriter = Rewriter::new(&mut state, revision);
        let (end, bytes) = self.write_snapshot(source, &writer, &mut rewriter, progress).await?;
        hold::point("restore.snapshot-written").await;
        self.write_seal(&writer, &end).await?;
        hold::point("restore.sealed").await;

        let mut manifest = self.manifest(writer)?;
        if let Some((key, keyring)) = data_key.zip(self.bucket.keyring()) {
            // A restore that lost the prefix to this one may have deleted the key.
            keyring.repair(&*self.bucket).await?;
            manifest.set_encryption(EncryptionState { key, plaintext_remains: false });
        }
        self.swap(ClusterObject::Manifest(Box::new(manifest))).await?;

        let detached_keys = rewriter.detached_keys;
        let leases = state.leases.len();
        Ok(Restored { source: state.at, revision, keys, leases, detached_keys, auth_from, bytes })
    }

    /// Takes the prefix from any earlier restore, and removes what that wrote.
    async fn claim(&mut self) -> Result<()> {
        let placeholder = Placeholder::new(&self.settings.cluster_id, Nonce(random()?), Contents::UnfinishedRestore);
        self.swap(ClusterObject::Placeholder(placeholder)).await?;
        let snapshots = list_all(&*self.bucket, layout::SNAPSHOTS, None).await?.into_iter().map(|object| object.key);
        let written = snapshots.filter(|key| layout::parse_snapshot(key).is_some()).chain([layout::chunk(SEAL)]);
        let data_keys = KeyObject::list(&*self.bucket).await?.into_iter().map(layout::data_key);
        Ok(delete_all(&*self.bucket, &written.chain(data_keys).collect::<Vec<_>>()).await?)
    }

    async fn swap(&mut self, object: ClusterObject) -> Result<()> {
        self.version = Some(object.swap(&*self.bucket, self.version.as_ref()).await?.ok_or_else(|| self.taken())?);
        Ok(())
    }

    fn taken(&self) -> Error {
        Error::unusable(self.bucket.describe(), "a node or another restore has taken it meanwhile")
    }

    fn writer(&self) -> Result<PrimaryId> {
        let node_id = NodeId::new(WRITER).map_err(io::Error::other)?;
        Ok(PrimaryId { node_id, incarnation: Incarnation(random()?), session: Session(random()?) })
    }

    async fn write_snapshot(
        &self,
        source: &RestoreSource,
        writer: &PrimaryId,
        rewriter: &mut Rewriter<'_>,
        progress: &Progress,
    ) -> Result<(LogPoint, u64)> {
        let rows_max = rewriter.rows_max();
        let last_index = LogIndex(rows_max);
        let next_position = Position(rows_max + 1);
        let revision = rewriter.revision;
        let covers = LogPoint { seq: SEAL, term: TERM, last_index, last_term: TERM, next_position, revision };
        let spec = SnapshotSpec {
            cluster_id: self.settings.cluster_id.clone(),
            node_id: writer.node_id.clone(),
            session: writer.session,
            covers,
            runs: vec![TermRun { term: TERM, last_index }],
            compact_revision: rewriter.compact_revision(),
            created_at: now(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        };

        let (sender, mut receiver) = mpsc::channel(1);
        let produce = async move {
            let send = async |rows: Result<_, Unrestorable>| {
                let rows = rows.map_err(|reason| Error::unusable(source.name(), reason))?;
                sender.send(Ok::<_, Error>(rows)).await.map_err(|_| Error::Cancelled)
            };

            let point = source.pin(rewriter.state.at);
            send(rewriter.first_rows()).await?;
            let consume = async |batch: Batch| send(rewriter.key_rows(batch.into_rows())).await;
            scan(progress, async |output| source.scan(point, output).await, consume).await?;
            send(rewriter.last_rows()).await?;

            // The snapshot's manifest follows, and must not land among another restore's objects.
            let current = ClusterObject::read(&*self.bucket).await?.map(|(_, version)| version);
            progress.begin("verifying the snapshot");
            if current == self.version { Ok(()) } else { Err(self.taken()) }
        };

        let rows = stream::poll_fn(|context| receiver.poll_recv(context));
        let options = SnapshotOptions::default();
        let write = async { Ok(write_snapshot(&self.bucket, spec, rows, None, options).await?) };

        let ((), snapshot) = tokio::try_join!(produce, write)?;
        Ok((covers, snapshot.manifest().rows_bytes()))
    }

    async fn write_seal(&self, writer: &PrimaryId, end: &LogPoint) -> Result<()> {
        let meta = ChunkMeta {
            cluster_id: self.settings.cluster_id.clone(),
            node_id: writer.node_id.clone(),
            session: writer.session,
            seq: SEAL,
            term: TERM,
            first_index: end.last_index.next(),
            last_index: end.last_index,
            first_position: end.next_position,
            last_position: Position(end.next_position.0 - 1),
            created_at: now(),
        };
        let seal = NewChunk::encode(meta, &[]).map_err(io::Error::other)?;
        match ObjectLog::new(self.bucket.clone(), &self.settings.cluster_id).create(&seal).await? {
            Created::Landed => Ok(()),
            Created::Taken(_) | Created::CleanedUp => Err(self.taken()),
        }
    }

    fn manifest(&self, writer: PrimaryId) -> Result<ClusterManifest> {
        let mut manifest = ClusterManifest {
            schema_version: SCHEMA_VERSION,
            cluster_id: self.settings.cluster_id.clone(),
            term: TERM,
            // So the first Primary waits for no read lease.
            released: Some(writer.session),
            primary: writer,
            previous: None,
            voters: vec![],
            quorum: self.settings.quorum.into(),
            copies_min: self.settings.copies_min,
            read_lease_ms: None,
            config_version: 1,
            nonce: Nonce(random()?),
            members: Default::default(),
            recovered: None,
            kept: None,
            extra: Default::default(),
        };

        manifest.raise_feature_level(FeatureLevel::MIN);
        if let Some(voters_elect) = self.voters_elect {
            manifest.set_restored_voters_elect(voters_elect);
        }
        match &self.import {
            Some(import) => import.record(&mut manifest),
            None => manifest.set_restored(),
        }

        Ok(manifest)
    }
}

pub(crate) async fn check_empty(bucket: &dyn Bucket) -> Result<()> {
    let listed = retried(bucket, || bucket.list("", None, LISTED_MAX)).await?;
    let is_leftover = |key: &str| [PROBE_PREFIX, layout::IMPORT].iter().any(|prefix| key.starts_with(prefix));
    match listed.iter().find(|object| !is_leftover(&object.key)) {
        None => Ok(()),
        Some(object) => {
            let reason = format!("it is not empty (it holds {}): choose an unused prefix or directory", object.key);
            Err(Error::unusable(bucket.describe(), reason))
        }
    }
}

fn random_bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|error| io::Error::other(format!("no randomness: {error}")))?;
    Ok(bytes)
}

pub(crate) fn random() -> io::Result<u128> {
    random_bytes().map(u128::from_le_bytes)
}
