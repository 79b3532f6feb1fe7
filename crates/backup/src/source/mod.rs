//! What a restore can read, and what each source knows about its cluster.

mod cluster_bucket;
mod data_directory;
mod etcd_file;
mod legacy_bucket;

pub(crate) use cluster_bucket::LaterState;
pub use data_directory::DataDirectory;

use crate::contract::{Currency, Encryption, Flags, Issued, SourceFacts, SourceKind};
use crate::error::{Error, Result};
use crate::point::{Moment, Point, now};
use crate::scan::Output;
use crate::state::State;
use crate::timeline::Timeline;
use legacy_bucket::LegacyBucket;
use netsy_api::ids::{ClusterIdentity, LogIndex, UnixMillis};
use netsy_bucket::control::manifest::ClusterManifest;
use netsy_bucket::control::reach::LogReach;
use netsy_bucket::encryption::{KeyObject, KeyedBucket};
use netsy_etcd_files::EtcdFile;
use netsy_runtime::progress::Progress;

/// An opened source.
pub struct RestoreSource {
    pub facts: SourceFacts,
    reader: Reader,
    /// The bucket of a cluster that has continued after a data directory or a snapshot.
    continuation: Option<Timeline>,
}

enum Reader {
    Bucket(Box<Timeline>),
    Etcd { file: EtcdFile, taken_at: Option<UnixMillis> },
    DataDirectory { directory: DataDirectory, cluster_uid: Option<ClusterIdentity> },
    Legacy(LegacyBucket),
}

/// What a node last knew about its cluster.
#[derive(Clone)]
pub struct KnownCluster {
    pub manifest: ClusterManifest,
    /// The URL of its bucket.
    pub location: Option<String>,
    pub data_key: Option<KeyObject>,
}

impl RestoreSource {
    /// A bucket or backup of netsy, or a bucket of Go Netsy.
    pub async fn bucket(bucket: KeyedBucket, flags: &Flags, progress: &Progress) -> Result<Self> {
        let opened = if flags.allow_incomplete {
            Timeline::open_incomplete(bucket.clone(), progress).await
        } else {
            Timeline::open(bucket.clone(), progress).await
        };
        match opened {
            Ok(timeline) => Self::of_timeline(timeline, flags).await,
            Err(error @ Error::Unusable { .. }) => {
                let legacy = LegacyBucket::open(bucket.plain().clone()).await?.ok_or(error)?;
                Ok(Self::new(SourceFacts::of_copy(SourceKind::GoBucket), Reader::Legacy(legacy)))
            }
            Err(error) => Err(error),
        }
    }

    async fn of_timeline(mut timeline: Timeline, flags: &Flags) -> Result<Self> {
        if !flags.allow_incomplete && flags.point == Point::Latest {
            // Fails if no object records the end of the log, as in a partial copy without `cluster.json`.
            timeline.require_known_end()?;
        }
        if flags.allow_stale {
            timeline.allow_stale();
        }
        // Fails only for the latest state of a bucket that its cluster has left, unless stale states are allowed.
        timeline.require_current(flags.point)?;

        let currency = if timeline.is_backup() {
            Currency::Copy
        } else if timeline.claims.has_every_write {
            Currency::Complete
        } else {
            Currency::Doubtful("its cluster acknowledges writes before it uploads them".to_owned())
        };
        let facts = SourceFacts {
            kind: if timeline.is_backup() { SourceKind::Backup } else { SourceKind::Bucket },
            cluster_id: Some(timeline.cluster_id().to_owned()),
            location: timeline.claims.location.clone(),
            currency,
            encryption: cluster_bucket::encryption(&timeline).await?,
            replication: timeline.claims.replication,
        };
        Ok(Self::new(facts, Reader::Bucket(Box::new(timeline))))
    }

    /// A snapshot of etcd or netsy. Blocks.
    pub fn snapshot(file: EtcdFile) -> Self {
        let Some(provenance) = file.provenance() else { return Self::etcd_database(file) };
        let wrapped_by = provenance.wrapped_by;
        let facts = SourceFacts {
            location: Some(provenance.location),
            encryption: if wrapped_by.is_empty() { Encryption::Plaintext } else { Encryption::By(wrapped_by) },
            replication: provenance.replication,
            ..SourceFacts::of_copy(SourceKind::SnapshotFile)
        };
        Self::new(facts, Reader::Etcd { file, taken_at: Some(provenance.taken_at) })
    }

    /// The snapshot that a member has just served. Blocks.
    pub fn running_member(file: EtcdFile, currency: Currency) -> Self {
        let recorded = Self::snapshot(file.clone()).facts;
        let facts = SourceFacts { kind: SourceKind::RunningMember, currency, ..recorded };
        Self::new(facts, Reader::Etcd { file, taken_at: Some(now()) })
    }

    /// The database in etcd's data directory. It may have served for years since any snapshot that it began with.
    pub fn etcd_database(file: EtcdFile) -> Self {
        Self::new(SourceFacts::of_copy(SourceKind::SnapshotFile), Reader::Etcd { file, taken_at: None })
    }

    /// A stopped node's database.
    pub fn data_directory(directory: DataDirectory, known: Option<KnownCluster>) -> Self {
        let mut facts = SourceFacts::of_copy(SourceKind::DataDirectory);
        facts.cluster_id = Some(directory.cluster_id.clone());
        let Some(KnownCluster { manifest, location, data_key }) = known else {
            return Self::new(facts, Reader::DataDirectory { directory, cluster_uid: None });
        };

        facts.location = location;
        facts.replication = Some(manifest.replication());
        if manifest.encryption().is_some() {
            facts.encryption = data_key.map_or(Encryption::ByUnknownKeys, Encryption::ByDataKey);
        }
        if LogReach::of(&manifest.extra).is_some_and(|reach| reach.last_index > directory.end.index) {
            facts.currency = Currency::Doubtful("the node had not caught up with its cluster".to_owned());
        }
        Self::new(facts, Reader::DataDirectory { directory, cluster_uid: manifest.cluster_uid() })
    }

    fn new(facts: SourceFacts, reader: Reader) -> Self {
        Self { facts, reader, continuation: None }
    }

    /// Compares a data directory with the `bucket` that its node last used. Another cluster in there says nothing.
    pub async fn compare_with(&mut self, bucket: KeyedBucket, progress: &Progress) -> Result<()> {
        let Reader::DataDirectory { directory, cluster_uid: Some(own) } = &self.reader else { return Ok(()) };
        let Some(timeline) = cluster_bucket::open(bucket, progress).await? else { return Ok(()) };
        if timeline.cluster_uid() != Some(*own) {
            return Ok(());
        }

        // Logs compare as in an election (R6). The reach can be read without a key.
        let end = directory.end;
        let last = cluster_bucket::unless_unreadable(timeline.last_entry().await)?;
        let has_later_entry = last.is_some_and(|last| (last.term, last.index) > (end.term, end.index));
        let has_reached_further = timeline.claims.reach.is_some_and(|reach| reach.last_index > end.index);
        if has_later_entry || has_reached_further {
            self.facts.currency = Currency::Doubtful(format!("{} has later ones", timeline.name()));
            self.continuation = Some(timeline);
        }
        Ok(())
    }

    /// Makes this snapshot stand for an earlier state of the cluster in `bucket`, which it is about to replace.
    pub async fn replace(&mut self, bucket: KeyedBucket, progress: &Progress) -> Result<()> {
        let Some(timeline) = cluster_bucket::open(bucket, progress).await? else { return Ok(()) };
        let encryption = cluster_bucket::encryption(&timeline).await?;
        if encryption != Encryption::Plaintext {
            self.facts.encryption = encryption;
        }
        self.facts.replication = timeline.claims.replication.or(self.facts.replication);
        self.continuation = Some(timeline);
        Ok(())
    }

    /// Of the cluster that a snapshot replaces, or else of the one that it was taken from.
    pub fn had_several_members(&self) -> bool {
        match &self.continuation {
            Some(timeline) => timeline.databases().windows(2).any(|pair| pair[0] != pair[1]),
            None => self.recorded_members().len() > 1,
        }
    }

    /// Whether a bucket has the entry at `index` yet.
    pub async fn has_entry(&self, index: LogIndex) -> Result<bool> {
        let Some(timeline) = self.timeline() else { return Ok(false) };
        Ok(timeline.last_entry().await?.index >= index)
    }

    /// `None` unless it is a bucket or backup of netsy.
    pub fn timeline(&self) -> Option<&Timeline> {
        match &self.reader {
            Reader::Bucket(timeline) => Some(timeline),
            Reader::Etcd { .. } | Reader::DataDirectory { .. } | Reader::Legacy(_) => None,
        }
    }

    /// Its path or URL.
    pub fn name(&self) -> String {
        match &self.reader {
            Reader::Bucket(timeline) => timeline.name(),
            Reader::Etcd { file, .. } => file.name.clone(),
            Reader::DataDirectory { directory, .. } => directory.name.clone(),
            Reader::Legacy(legacy) => legacy.bucket.describe(),
        }
    }

    /// The members that a snapshot names. Other sources have them among their system records.
    pub(crate) fn recorded_members(&self) -> Vec<String> {
        let Reader::Etcd { file, .. } = &self.reader else { return vec![] };
        file.provenance().map_or_else(|| file.initial_cluster(), |provenance| provenance.members)
    }

    /// Also checks the hash of a snapshot.
    pub(crate) async fn read_state(&self, point: Point, progress: &Progress) -> Result<State> {
        let read =
            async |progress: &Progress| State::read(progress, b"", async |output| self.scan(point, output).await).await;
        match &self.reader {
            Reader::Etcd { file, .. } if file.is_unchecked => {
                let unreported = Progress::default();
                let (checked, state) = tokio::join!(file.check_hash(progress), read(&unreported));
                checked?;
                state
            }
            _ => read(progress).await,
        }
    }

    /// Only a bucket or backup has other points than the latest.
    pub(crate) async fn scan(&self, point: Point, output: Output) -> Result<Moment> {
        match &self.reader {
            Reader::Bucket(timeline) => timeline.scan(point, &output).await,
            Reader::Etcd { file, .. } => etcd_file::scan(file.clone(), output).await,
            Reader::DataDirectory { directory, .. } => directory.scan(output).await,
            Reader::Legacy(legacy) => legacy.scan(output).await,
        }
    }

    /// The point at which another scan gives the keys of `reached` again.
    pub(crate) fn pin(&self, reached: Moment) -> Point {
        if self.timeline().is_some() { Point::Revision(reached.revision) } else { Point::Latest }
    }

    /// What its cluster had after `point`.
    pub(crate) async fn later_state(&self, point: Point) -> Result<LaterState> {
        let own_history = if point == Point::Latest { None } else { self.timeline() };
        match own_history.or(self.continuation.as_ref()) {
            Some(timeline) => cluster_bucket::last_state(timeline).await,
            None => Ok(LaterState::Unchanged),
        }
    }

    /// The revisions that its cluster is known to have had, beginning with the one that a scan has `reached`.
    pub(crate) async fn issued(&self, reached: Moment) -> Result<Vec<Issued>> {
        let time = match &self.reader {
            Reader::Etcd { taken_at, .. } => *taken_at,
            Reader::Bucket(_) | Reader::DataDirectory { .. } | Reader::Legacy(_) => Some(reached.time),
        };

        let mut issued = vec![Issued { revision: reached.revision, time }];
        if let Some(timeline) = self.timeline().or(self.continuation.as_ref()) {
            issued.extend(cluster_bucket::issued(timeline, time).await?);
        }
        Ok(issued)
    }
}
