//! Fills an empty bucket prefix, so that nodes start from it as from a cluster that was shut down.
//!
//! The objects are a snapshot, a seal that ends the log, and a manifest without voters. Until the manifest replaces it in
//! one swap, a placeholder keeps nodes from starting.

mod prepare;
mod rows;
mod users;

pub use prepare::Prepared;

use crate::contract::{DataKey, Plan};
use crate::error::{Error, Result};
use crate::point::now;
use crate::scan::{Batch, scan};
use crate::source::RestoreSource;
use futures::stream;
use netsy_api::ids::{ChunkSeq, Incarnation, LogIndex, NodeId, Nonce, Position, Session, Term};
use netsy_bucket::control::encryption_state::EncryptionState;
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_bucket::control::import::ImportRecord;
use netsy_bucket::control::manifest::{ClusterManifest, ProcessId, SCHEMA_VERSION, TermRun};
use netsy_bucket::control::placeholder::{ClusterObject, Contents, Placeholder};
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

/// What a restore wrote.
#[derive(Clone, Copy, Debug)]
pub struct Restored {
    /// The number of keys.
    pub keys: usize,
    /// The number of leases.
    pub leases: usize,
    /// Keys whose lease the source did not have. They now have none.
    pub detached_keys: usize,
    /// The size of the rows, uncompressed.
    pub bytes: u64,
}

/// A prefix that is empty, or holds only an unfinished restore.
pub struct Target {
    bucket: KeyedBucket,
    /// Of `cluster.json`.
    version: Option<Version>,
    import: Option<ImportRecord>,
}

impl Target {
    /// Checks the prefix and writes nothing.
    pub async fn open(bucket: KeyedBucket) -> Result<Self> {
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
        Ok(Self { bucket, version, import: None })
    }

    /// Makes the new cluster's manifest record this import.
    pub fn recording(self, import: ImportRecord) -> Self {
        Self { import: Some(import), ..self }
    }

    /// Carries out the plan, for which it reads the source a second time. After a failure, nodes refuse the prefix and
    /// another restore accepts it.
    pub async fn restore(mut self, prepared: Prepared<'_>, progress: &Progress) -> Result<Restored> {
        let Prepared { source, plan, mut state, later_records, .. } = prepared;
        users::apply(&plan, &mut state, later_records);

        // Writes the placeholder that keeps nodes from starting, and deletes what an earlier restore wrote.
        self.claim(&plan.cluster_id).await?;
        hold::point("restore.claimed").await;
        if let DataKey::OfSource(shared) = &plan.data_key
            && !shared.write(&*self.bucket, None).await?
        {
            return Err(self.taken());
        }
        let data_key = match self.bucket.keyring() {
            Some(keyring) => keyring.begin().await?,
            None => None,
        };

        progress.begin("writing the snapshot");
        let writer = self.writer()?;
        let keys = state.keys.len();
        let mut rewriter = Rewriter::new(&mut state, plan.revision);
        let (end, bytes) = self.write_snapshot(source, &plan.cluster_id, &writer, &mut rewriter, progress).await?;
        hold::point("restore.snapshot-written").await;
        self.write_seal(&plan.cluster_id, &writer, &end).await?;
        hold::point("restore.sealed").await;

        let mut manifest = self.manifest(&plan, writer)?;
        if let Some((key, keyring)) = data_key.zip(self.bucket.keyring()) {
            // A restore that lost the prefix to this one may have deleted the key.
            keyring.repair(&*self.bucket).await?;
            manifest.set_encryption(EncryptionState { key, plaintext_remains: false });
        }
        self.swap(ClusterObject::Manifest(Box::new(manifest))).await?;

        let detached_keys = rewriter.detached_keys;
        let leases = state.leases.len();
        Ok(Restored { keys, leases, detached_keys, bytes })
    }

    /// Takes the prefix from any earlier restore, and removes what that wrote.
    async fn claim(&mut self, cluster_id: &str) -> Result<()> {
        let placeholder = Placeholder::new(cluster_id, Nonce(random()?), Contents::UnfinishedRestore);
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

    fn writer(&self) -> Result<ProcessId> {
        let node_id = NodeId::new(WRITER).map_err(io::Error::other)?;
        Ok(ProcessId { node_id, incarnation: Incarnation(random()?), session: Session(random()?) })
    }

    /// Scans the source again at the planned point, and uploads the rewritten rows as a snapshot. Returns the log point
    /// that the snapshot covers, and the uncompressed size of its rows.
    async fn write_snapshot(
        &self,
        source: &RestoreSource,
        cluster_id: &str,
        writer: &ProcessId,
        rewriter: &mut Rewriter<'_>,
        progress: &Progress,
    ) -> Result<(LogPoint, u64)> {
        let rows_max = rewriter.rows_max();
        let last_index = LogIndex(rows_max);
        let next_position = Position(rows_max + 1);
        let revision = rewriter.revision;
        let covers = LogPoint { seq: SEAL, term: TERM, last_index, last_term: TERM, next_position, revision };
        let spec = SnapshotSpec {
            cluster_id: cluster_id.to_owned(),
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

    async fn write_seal(&self, cluster_id: &str, writer: &ProcessId, end: &LogPoint) -> Result<()> {
        let meta = ChunkMeta {
            cluster_id: cluster_id.to_owned(),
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
        match ObjectLog::new(self.bucket.clone(), cluster_id).create(&seal).await? {
            Created::Landed => Ok(()),
            Created::Taken(_) | Created::CleanedUp => Err(self.taken()),
        }
    }

    fn manifest(&self, plan: &Plan, writer: ProcessId) -> Result<ClusterManifest> {
        let mut manifest = ClusterManifest {
            schema_version: SCHEMA_VERSION,
            cluster_id: plan.cluster_id.clone(),
            term: TERM,
            // So the first Primary waits for no read lease.
            released: Some(writer.session),
            primary: writer,
            previous: None,
            voters: vec![],
            quorum: plan.replication.quorum.into(),
            copies_min: plan.replication.copies_min,
            read_lease_ms: None,
            config_version: 1,
            nonce: Nonce(random()?),
            members: Default::default(),
            recovered: None,
            kept: None,
            extra: Default::default(),
        };

        manifest.raise_feature_level(FeatureLevel::MIN);
        manifest.set_copies_min_automatic(plan.copies_follow_members);
        if let Some(voters_elect) = plan.replication.voters_elect {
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
