//! The history that a bucket or backup holds.
//!
//! A running cluster merges and deletes objects meanwhile. So an object or chunk counts as missing only if it still is after
//! another listing.

mod by_time;
mod catalog;
mod completeness;
mod etcd_copy;
mod interval;
mod replay;
mod windows;

pub(crate) use catalog::{Base, Catalog, ReadPlan, last_chunk, start_of};
pub use interval::{Interval, Search};
pub(crate) use replay::Replayed;

use crate::departure::Departure;
use crate::error::{Error, Result};
use crate::point::{Moment, Point, Range, now};
use crate::state::State;
use completeness::Claims;
use etcd_copy::EtcdCopy;
use futures::StreamExt;
use netsy_api::ids::{ChunkSeq, ClusterIdentity, Incarnation, LogIndex, Revision, UnixMillis};
use netsy_bucket::bad_objects::BadObjects;
use netsy_bucket::control::manifest::SnapshotManifest;
use netsy_bucket::control::placeholder::{BackupState, ClusterObject, Contents};
use netsy_bucket::encryption::KeyedBucket;
use netsy_bucket::format::{CHUNK_HEADER_READ_BYTES, read_chunk_meta};
use netsy_bucket::log::reader::LogPiece;
use netsy_bucket::log::{ObjectLog, Source};
use netsy_bucket::read::ReadError;
use netsy_objects::layout;
use netsy_objects::retry::retried;
use netsy_runtime::progress::Progress;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

const QUERY_READ_AHEAD_BYTES: u64 = 40 << 20;

/// Only reads its bucket.
pub struct Timeline {
    pub(crate) log: ObjectLog,
    pub(crate) backup: Option<BackupState>,
    pub progress: Progress,
    pub(crate) claims: Claims,
    moved_to: Option<Departure>,
    opened_at: UnixMillis,
    allows_stale: bool,
    allows_incomplete: bool,
    /// What is missing at the end of the log, where that is allowed.
    shortfall: Mutex<Option<String>>,
    bad_objects: Mutex<BadObjects>,
    /// The first chunk of each gap that a listing has had.
    gaps: Mutex<HashSet<ChunkSeq>>,
    /// Intact objects that listings omit.
    pub(crate) left_out: Mutex<HashSet<String>>,
    /// The snapshots' manifests that have been read. `None` if each listing reads them again.
    manifests: Option<Mutex<HashMap<LogIndex, Arc<SnapshotManifest>>>>,
}

impl Timeline {
    /// Fails if the log ends before an entry that it is known to have had. Works without `cluster.json`, which holds no
    /// data.
    pub async fn open(bucket: KeyedBucket, progress: &Progress) -> Result<Self> {
        let mut timeline = Self::open_unchecked(bucket, progress).await?;
        timeline.read_registrations().await?;
        match timeline.find_shortfall().await? {
            Some(shortfall) => Err(Error::Incomplete { name: timeline.name(), shortfall }),
            None => Ok(timeline),
        }
    }

    /// Accepts missing objects: [`Point::Latest`] is the newest state that can be read. See [`Self::shortfall`].
    pub async fn open_incomplete(bucket: KeyedBucket, progress: &Progress) -> Result<Self> {
        let mut timeline = Self::open_unchecked(bucket, progress).await?;
        timeline.read_registrations().await?;
        let shortfall = Mutex::new(timeline.find_shortfall().await?);
        Ok(Self { allows_incomplete: true, shortfall, ..timeline })
    }

    /// Lists nothing, as long as `cluster.json` is readable.
    /// Unlike [`Self::open`], does not check that the log reaches its recorded end. If `cluster.json` is missing or
    /// damaged, takes the cluster ID from the newest readable chunk.
    pub(crate) async fn open_unchecked(bucket: KeyedBucket, progress: &Progress) -> Result<Self> {
        let unusable = |reason: &str| Err(Error::unusable(bucket.describe(), reason));

        let mut damage = vec![];
        let opened_at = now();
        let read = ClusterObject::read(&*bucket).await;
        let cluster_object = read.as_ref().ok().and_then(Option::as_ref).map(|(object, _)| object.clone());

        let (cluster_id, backup) = match read {
            Ok(Some((ClusterObject::Manifest(manifest), _))) => (Some(manifest.cluster_id), None),
            Ok(Some((ClusterObject::Placeholder(placeholder), _))) => match placeholder.holds {
                Contents::Backup { state: Some(state), .. } => (Some(placeholder.cluster_id), Some(state)),
                Contents::Backup { .. } => return unusable("no backup into it has finished: run `netsy backup` again"),
                Contents::UnfinishedRestore => return unusable("a restore into it has not finished: run it again"),
            },
            Ok(None) => {
                damage.push(ReadError::Missing { key: layout::CLUSTER.to_owned() });
                (cluster_of_log(&bucket).await?, None)
            }
            Err(error @ ReadError::Bad { .. }) => match cluster_of_log(&bucket).await? {
                None => return Err(error.into()),
                cluster_id => {
                    damage.push(error);
                    (cluster_id, None)
                }
            },
            Err(error) => return Err(error.into()),
        };
        let Some(cluster_id) = cluster_id else {
            return unusable("it holds no netsy cluster or backup: check the bucket and the key prefix");
        };

        if let Some(ClusterObject::Manifest(manifest)) = &cluster_object
            && let Some((keyring, state)) = bucket.keyring().zip(manifest.encryption())
        {
            keyring.expect(state);
        }

        let claims = Claims::read(&*bucket, cluster_object.as_ref(), opened_at).await?;
        let timeline = Self::of(ObjectLog::new(bucket, &cluster_id), backup, progress);
        let moved_to = match cluster_object {
            Some(ClusterObject::Manifest(manifest)) => Departure::of(&manifest),
            _ => None,
        };
        for error in damage {
            timeline.record_damage(error);
        }
        Ok(Self { claims, opened_at, moved_to, ..timeline })
    }

    /// For a backup that has copied this bucket's tail, and would never get another write from it.
    pub fn require_not_moved(&self) -> Result<()> {
        match &self.moved_to {
            Some(departure) => Err(Error::Left { name: self.name(), departure: departure.clone() }),
            None => Ok(()),
        }
    }

    /// Fails for the latest state of a bucket that its cluster has left, unless stale states are allowed.
    pub fn require_current(&self, point: Point) -> Result<()> {
        match &self.moved_to {
            Some(departure) if point == Point::Latest && !self.allows_stale => {
                Err(Error::Moved { name: self.name(), departure: departure.clone() })
            }
            _ => Ok(()),
        }
    }

    /// Set if the cluster has left this bucket.
    pub fn moved_to(&self) -> Option<&Departure> {
        self.moved_to.as_ref()
    }

    pub(crate) fn of(log: ObjectLog, backup: Option<BackupState>, progress: &Progress) -> Self {
        Self {
            log,
            backup,
            progress: progress.clone(),
            claims: Claims::default(),
            moved_to: None,
            opened_at: now(),
            allows_stale: false,
            allows_incomplete: false,
            shortfall: Mutex::default(),
            bad_objects: Mutex::default(),
            gaps: Mutex::default(),
            left_out: Mutex::default(),
            manifests: None,
        }
    }

    /// Suits a short command that may run in a member's container. It reads less far ahead, and reads each snapshot's
    /// manifest only once, although a repair can replace one.
    pub fn tune_for_queries(&mut self) {
        self.log.limit_read_ahead(QUERY_READ_AHEAD_BYTES);
        self.manifests.get_or_insert_default();
    }

    /// Lets a past time after [`Self::complete_until`] select the last state, although it may lack writes. See also
    /// [`Self::require_current`].
    pub fn allow_stale(&mut self) {
        self.allows_stale = true;
    }

    /// `None` for a cluster that has no identity yet, and for its backups.
    pub fn cluster_uid(&self) -> Option<ClusterIdentity> {
        self.claims.cluster_uid
    }

    /// The databases of the Primary and the voters. Empty for a backup.
    pub fn databases(&self) -> &[Incarnation] {
        &self.claims.databases
    }

    /// Where clients reach the registered nodes, the stopped ones last. Empty for a backup.
    pub fn client_urls(&self) -> &[String] {
        &self.claims.client_urls
    }

    /// Whether it is a backup rather than a cluster's own bucket.
    pub fn is_backup(&self) -> bool {
        self.backup.is_some()
    }

    /// The cluster that wrote it.
    pub fn cluster_id(&self) -> &str {
        self.log.cluster_id()
    }

    /// Its URL.
    pub fn name(&self) -> String {
        self.log.bucket().describe()
    }

    /// The damaged objects that were met so far, including those that others could replace.
    pub fn damage(&self) -> Vec<ReadError> {
        self.bad_objects.lock().errors().to_vec()
    }

    /// The keys with this prefix at `point`.
    pub async fn state(&self, point: Point, prefix: &[u8]) -> Result<State> {
        State::read(&self.progress, prefix, async |output| self.scan(point, &output).await).await
    }

    /// The available points, oldest first. Reads only the ends of each range, and a copy of etcd that begins one.
    pub async fn ranges(&self) -> Result<Vec<Range>> {
        loop {
            match self.ranges_in(&self.catalog().await?).await {
                Ok(ranges) => return Ok(ranges),
                Err(error) => _ = self.record_failed_read(error)?,
            }
        }
    }

    async fn ranges_in(&self, catalog: &Catalog) -> Result<Vec<Range>, ReadError> {
        let mut ranges = vec![];
        let mut covered_until = None;
        for base in &catalog.bases {
            let start = start_of(base).seq;
            if covered_until.is_some_and(|covered| start <= covered) {
                continue;
            }
            let plan = catalog.plan(start);
            covered_until = Some(plan.last);

            let first = match (base, plan.objects.first()) {
                (Some(snapshot), _) => Moment::of_snapshot(snapshot),
                (None, Some(object)) => beginning(&self.read(*object).await?),
                (None, None) => continue,
            };
            let mut last = first;
            for object in plan.objects.iter().rev() {
                if let Some(entry) = self.read(*object).await?.entries.last() {
                    last = Moment::of(entry);
                    break;
                }
            }

            // A range that starts at the empty store may begin with a migration's copy of etcd, which is no valid state.
            let mut copy = EtcdCopy::default();
            if first.revision <= Revision(1) {
                copy = self.read_past_copy(copy, plan.objects, start_of(base).last_index).await?;
            }
            // Removes the points within such a copy. Any other range stays as it is.
            ranges.push(copy.narrow(Range { first, last }));
        }
        Ok(ranges)
    }

    pub(crate) async fn read(&self, object: Source) -> Result<LogPiece, ReadError> {
        self.log.read(vec![object]).next().await.unwrap_or_else(|| Err(ReadError::Missing { key: object.key() }))
    }

    /// Fails if the store itself is the problem, or if listings already omit the object.
    pub(crate) fn record_failed_read(&self, error: ReadError) -> Result<RetryDecision> {
        let is_left_out = error.key().is_some_and(|key| self.left_out.lock().contains(key));
        match error {
            // Garbage collection can cause a gap in one listing, but not the same gap in the next.
            ReadError::Gap { first, .. } if self.gaps.lock().insert(first) => Ok(RetryDecision::ListAgain),
            ReadError::Gap { .. } => Ok(RetryDecision::GiveUp),
            ReadError::Bad { .. } | ReadError::Missing { .. } if !is_left_out => {
                self.bad_objects.lock().record_failed_read(error)?;
                Ok(RetryDecision::ListAgain)
            }
            _ => Err(error.into()),
        }
    }

    pub(crate) fn record_damage(&self, error: ReadError) {
        self.bad_objects.lock().add(error);
    }

    /// For an object that has been replaced.
    pub(crate) fn forget_damage(&self, key: &str) {
        self.bad_objects.lock().forget(key);
    }

    /// Including the objects that are left out.
    fn damaged_keys(&self) -> HashSet<String> {
        let mut keys = self.left_out.lock().clone();
        keys.extend(self.bad_objects.lock().keys().iter().cloned());
        keys
    }

    pub async fn unavailable(&self, point: Point, gap: Option<ReadError>) -> Error {
        match self.ranges().await {
            Ok(ranges) => {
                let damage = self.damage().into_iter().chain(gap).collect();
                Error::Unavailable { name: self.name(), point, ranges, damage }
            }
            Err(error) => error,
        }
    }
}

/// Whether another listing may lead further after a failed read.
#[derive(PartialEq, Eq)]
pub(crate) enum RetryDecision {
    ListAgain,
    GiveUp,
}

/// The empty state before `first`, the first piece of a log.
fn beginning(first: &LogPiece) -> Moment {
    let time = first.chunks.first().map(|chunk| chunk.created_at).unwrap_or_default();
    Moment { revision: Revision(1), time: first.entries.first().map_or(time, |entry| entry.time.min(time)) }
}

/// The cluster id in the newest readable chunk.
async fn cluster_of_log(bucket: &KeyedBucket) -> Result<Option<String>> {
    for chunk in ObjectLog::new(bucket.clone(), "").list_chunks(ChunkSeq(0)).await?.chunks.iter().rev() {
        let key = layout::chunk(chunk.seq);
        let header = retried(&**bucket, || bucket.get_range(&key, 0..CHUNK_HEADER_READ_BYTES)).await?;
        if let Some(meta) = header.and_then(|header| read_chunk_meta(&header).ok()) {
            return Ok(Some(meta.cluster_id));
        }
    }
    Ok(None)
}
