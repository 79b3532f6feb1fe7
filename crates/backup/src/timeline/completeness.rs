//! Whether a bucket or backup has all of its log, and until when that log has every acknowledged write.

use super::{Catalog, Timeline};
use crate::error::{Result, listed};
use crate::point::{CLOCK_SKEW_MAX_MS, Moment, now};
use crate::retention::Retention;
use netsy_api::ids::{ClusterIdentity, Incarnation, LogIndex, Revision, Term, UnixMillis};
use netsy_api::log::Entry;
use netsy_bucket::control::complete_until::CompleteUntil;
use netsy_bucket::control::encryption_state::EncryptionState;
use netsy_bucket::control::manifest::{ClusterManifest, ElectorLock, JsonObject, Registration, SnapshotManifest};
use netsy_bucket::control::placeholder::{ClusterObject, Contents, Placeholder};
use netsy_bucket::control::reach::LogReach;
use netsy_bucket::control::replication::Replication;
use netsy_bucket::read::ReadError;
use netsy_objects::layout::KeyId;
use netsy_objects::retry::{list_all, retried};
use netsy_objects::{Bucket, layout};
use netsy_protocol::quorum::QuorumRule;
use std::time::Duration;

/// A running cluster renews the time in its lock every five minutes, so it has given up a bucket that is silent this long.
const SILENCE_MAX: Duration = Duration::from_secs(15 * 60);
/// Listings in which the newest object may turn out to be deleted.
const LISTINGS_MAX: usize = 3;

/// What `cluster.json` and `elector.json` record about the log. They are read before the log is listed.
#[derive(Default)]
pub(crate) struct Claims {
    pub(super) cluster_uid: Option<ClusterIdentity>,
    pub(super) databases: Vec<Incarnation>,
    pub(super) client_urls: Vec<String>,
    pub(crate) replication: Option<Replication>,
    /// The URL of the bucket that the cluster's nodes use, which differs for a backup or another copy.
    pub(crate) location: Option<String>,
    /// `None` for a backup, which may hold both plaintext and encrypted objects.
    pub(crate) encryption: Option<EncryptionState>,
    /// The data key of the cluster's new objects.
    pub(crate) data_key: Option<KeyId>,
    /// `None` unless it is a backup.
    pub(crate) retention: Option<Retention>,
    pub(crate) reach: Option<LogReach>,
    /// There is a `cluster.json`, or a lock that records the reach.
    records_end: bool,
    /// The manifest lets no write be acknowledged before it is uploaded.
    pub(crate) has_every_write: bool,
    /// The end of the longest log, if the Primary and every voter have recorded a graceful stop.
    log_end_at_stop: Option<LogIndex>,
    complete_until: Option<UnixMillis>,
    /// A healthy cluster keeps `complete_until` recent.
    is_renewed: bool,
    usage: Usage,
}

/// What shows whether a cluster still uses a bucket that is complete by its manifest alone.
#[derive(Clone, Copy, Default)]
enum Usage {
    /// Nothing does, or the bucket is not of that kind.
    #[default]
    Unknown,
    /// The cluster has stopped gracefully, or was restored and has not started. It has the lock's time, if any.
    Stopped(Option<UnixMillis>),
    /// The Primary renews this time for as long as it runs.
    Renewed(UnixMillis),
}

impl Usage {
    fn of(manifest: &ClusterManifest, lock: Option<&ElectorLock>, recorded: Option<UnixMillis>) -> Self {
        let primary = manifest.primary.session;
        if manifest.voters.is_empty() {
            return if manifest.released == Some(primary) { Self::Stopped(recorded) } else { Self::Unknown };
        }

        let primary_holds_lock = lock.is_some_and(|lock| lock.session == primary);
        match recorded {
            Some(time) if primary_holds_lock && commits_only_in_bucket(manifest) => Self::Renewed(time),
            _ => Self::Unknown,
        }
    }
}

impl Claims {
    fn of_backup(placeholder: &Placeholder) -> Self {
        let Contents::Backup { state: Some(state), .. } = &placeholder.holds else { return Self::default() };
        let details = placeholder.details();
        Self {
            cluster_uid: details.cluster_uid,
            replication: details.replication,
            location: details.location,
            data_key: details.data_key,
            retention: Some(Retention::from_millis(details.retention_ms)),
            reach: Some(LogReach::from(&state.end)),
            records_end: true,
            complete_until: Some(state.taken_at),
            ..Self::default()
        }
    }

    /// `object` is the content of `cluster.json`, read after `read_at`.
    pub(super) async fn read(bucket: &dyn Bucket, object: Option<&ClusterObject>, read_at: UnixMillis) -> Result<Self> {
        let manifest = match object {
            Some(ClusterObject::Placeholder(placeholder)) => return Ok(Self::of_backup(placeholder)),
            Some(ClusterObject::Manifest(manifest)) => Some(&**manifest),
            None => None,
        };

        // A damaged lock records nothing, and a restore does not need it.
        let lock = retried(bucket, || bucket.get(layout::ELECTOR)).await?;
        let lock = lock.and_then(|lock| ElectorLock::from_json(&lock.bytes).ok());

        let lock_fields = lock.as_ref().map(|lock| &lock.extra);
        let lock_time = lock_fields.and_then(CompleteUntil::of).map(|complete_until| complete_until.time);
        // A reach names an entry that was once in the object log, so a log that ends before it is incomplete.
        let reach =
            lock_fields.into_iter().chain(manifest.map(|manifest| &manifest.extra)).filter_map(LogReach::of).max();
        let has_every_write =
            manifest.is_some_and(|manifest| commits_only_in_bucket(manifest) && manifest.left_for().is_none());
        let encryption = manifest.and_then(ClusterManifest::encryption);

        Ok(Self {
            cluster_uid: manifest.and_then(ClusterManifest::cluster_uid),
            databases: manifest.map(databases).unwrap_or_default(),
            replication: manifest.map(ClusterManifest::replication),
            location: Some(bucket.describe()),
            encryption,
            data_key: encryption.map(|state| state.key),
            reach,
            records_end: manifest.is_some() || reach.is_some(),
            has_every_write,
            complete_until: if has_every_write { Some(read_at) } else { lock_time },
            // From this feature level on, the Elector records the complete-until time whenever it renews its lock.
            is_renewed: lock_time.is_some()
                || manifest.is_some_and(|manifest| manifest.feature_level() >= CompleteUntil::LEVEL),
            usage: manifest.map(|manifest| Usage::of(manifest, lock.as_ref(), lock_time)).unwrap_or_default(),
            ..Self::default()
        })
    }
}

fn databases(manifest: &ClusterManifest) -> Vec<Incarnation> {
    manifest.voters.iter().map(|voter| voter.incarnation).chain([manifest.primary.incarnation]).collect()
}

/// Also true after a graceful stop, which leaves no voter.
fn commits_only_in_bucket(manifest: &ClusterManifest) -> bool {
    let quorum = i32::try_from(manifest.quorum).unwrap_or(i32::MAX);
    QuorumRule::new(manifest.voters.len(), quorum, manifest.copies_min as usize).only_object_log()
}

/// The later of a `claimed` time and that of the last entry, unless it comes from a wrong clock.
fn latest_plausible(claimed: Option<UnixMillis>, end: Moment) -> Option<UnixMillis> {
    let horizon = now().0.saturating_add(CLOCK_SKEW_MAX_MS);
    let is_plausible = |time: &UnixMillis| (1..=horizon).contains(&time.0);
    claimed.into_iter().chain([end.time]).filter(is_plausible).max()
}

impl Timeline {
    /// The time until which the latest state, `end`, has every acknowledged write. `None` if only wrong clocks tell.
    pub fn complete_until(&self, end: Moment) -> Option<UnixMillis> {
        let claimed = match self.claims.complete_until {
            Some(time) if self.shortfall.lock().is_none() => Some(time),
            _ => None,
        };
        latest_plausible(claimed, end)
    }

    /// When a cluster last used the bucket, if none does now; 0 if no time is recorded. Such a bucket has every write that
    /// was acknowledged in it, but its cluster may have continued in another bucket.
    pub fn unused_since(&self, end: Moment) -> Option<UnixMillis> {
        match self.claims.usage {
            Usage::Unknown => None,
            Usage::Stopped(recorded) => Some(latest_plausible(recorded, end).unwrap_or_default()),
            Usage::Renewed(time) => latest_plausible(Some(time), end).filter(|time| self.age_of(*time) > SILENCE_MAX),
        }
    }

    /// Like [`Self::complete_until`], for a copy. That time stops advancing soon after the bucket's last use.
    pub(crate) fn vouches_until(&self, end: Moment) -> Option<UnixMillis> {
        let complete_until = self.complete_until(end)?;
        let Some(last_use) = self.unused_since(end) else { return Some(complete_until) };
        if last_use.0 == 0 {
            return None;
        }
        Some(complete_until.min(UnixMillis(last_use.0.saturating_add(SILENCE_MAX.as_millis() as i64))))
    }

    /// How long ago `time` was when this timeline was opened. Reading it can take long, and that makes no bucket stale.
    pub fn age_of(&self, time: UnixMillis) -> Duration {
        Duration::from_millis(self.opened_at.0.saturating_sub(time.0).max(0).unsigned_abs())
    }

    /// Whether [`Self::complete_until`] advances while the cluster is healthy, even without writes. If not, an old time
    /// may mean that the cluster is idle.
    pub fn is_renewed(&self) -> bool {
        self.claims.is_renewed
    }

    /// Fails if the objects that record the end of the log are missing, so that a partial copy would look whole.
    pub fn require_known_end(&self) -> Result<()> {
        if self.claims.records_end {
            return Ok(());
        }
        let reason = "it has no readable cluster.json, so it may be a partial copy: finish copying it, or take what is there \
                      with `netsy restore --allow-incomplete`";
        Err(crate::error::Error::unusable(self.name(), reason))
    }

    /// Whether its cluster has stopped gracefully, and the log has every entry that a voter then had. Voters that keep
    /// their votes may since have started again without the bucket.
    pub async fn is_complete_until_stop(&self) -> Result<bool> {
        let Some(log_end) = self.claims.log_end_at_stop else { return Ok(false) };
        Ok(self.last_entry().await?.index >= log_end)
    }

    /// What [`Self::open_incomplete`] and the reads since then have found missing at the end of the log.
    pub fn shortfall(&self) -> Option<String> {
        self.shortfall.lock().clone()
    }

    /// Notes the nodes' client URLs and bucket, and the log's end, which a node records when it stops gracefully. A damaged
    /// registration records nothing.
    pub(crate) async fn read_registrations(&mut self) -> Result<()> {
        let bucket = &**self.log.bucket();
        let mut registrations = vec![];
        for object in list_all(bucket, layout::NODES, None).await? {
            let read = retried(bucket, || bucket.get(&object.key)).await?;
            registrations.extend(read.and_then(|read| Registration::from_json(&read.bytes).ok()));
        }

        let log_end = |database: &Incarnation| {
            registrations.iter().find(|registration| registration.incarnation == *database)?.log_end_at_stop()
        };
        let log_ends: Option<Vec<_>> = self.claims.databases.iter().map(log_end).collect();
        self.claims.log_end_at_stop = log_ends.and_then(|ends| ends.into_iter().max());

        registrations.sort_by_key(|registration| registration.stopped);
        if let Some(location) = registrations.iter().find_map(Registration::probed_store) {
            self.claims.location = Some(location);
        }
        for registration in registrations {
            self.claims.reach = self.claims.reach.max(LogReach::of(&registration.extra));
            self.claims.client_urls.extend(registration.client_urls);
        }
        Ok(())
    }

    /// Gaps and damaged chunks are left to the replay, which names them.
    pub(super) async fn find_shortfall(&self) -> Result<Option<String>> {
        let Some(reach) = self.claims.reach else { return Ok(None) };
        for _ in 0..LISTINGS_MAX {
            match self.end_of(&self.catalog().await?).await {
                Ok(LastEntry { index, at: end, .. }) if index < reach.last_index => {
                    // The missing entries may be in a snapshot whose manifest is damaged.
                    let damage = listed(". Damage: ", &self.damage());
                    return Ok(Some(format!(
                        "its log ends at revision {} (entry {index}), but is known to have reached revision {} (entry \
                         {}){damage}",
                        end.revision, reach.revision, reach.last_index
                    )));
                }
                Ok(_) | Err(ReadError::Bad { .. }) => break,
                Err(ReadError::Missing { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(None)
    }

    /// The newest entry that an object holds, whether or not the log leads to it.
    pub(crate) async fn end_of(&self, catalog: &Catalog) -> Result<LastEntry, ReadError> {
        let covered = match catalog.bases.last() {
            Some(Some(snapshot)) => LastEntry::of_snapshot(snapshot),
            _ => LastEntry::NONE,
        };
        for object in catalog.objects().into_iter().rev() {
            let piece = self.read(object).await?;
            if piece.chunks.last().is_some_and(|chunk| chunk.last_index < covered.index) {
                break;
            }
            if let Some(entry) = piece.entries.last() {
                return Ok(LastEntry::of(entry));
            }
        }
        Ok(covered)
    }

    /// Like [`Self::end_of`] a new listing, around objects that are damaged or were deleted meanwhile.
    pub(crate) async fn last_entry(&self) -> Result<LastEntry> {
        loop {
            match self.end_of(&self.catalog().await?).await {
                Ok(last) => return Ok(last),
                Err(error) => _ = self.record_failed_read(error)?,
            }
        }
    }
}

/// The end of a log.
#[derive(Clone, Copy)]
pub(crate) struct LastEntry {
    pub(crate) term: Term,
    pub(crate) index: LogIndex,
    pub(crate) at: Moment,
}

impl LastEntry {
    const NONE: Self =
        Self { term: Term(0), index: LogIndex(0), at: Moment { revision: Revision(1), time: UnixMillis(0) } };

    pub(super) fn of(entry: &Entry) -> Self {
        Self { term: entry.term, index: entry.index, at: Moment::of(entry) }
    }

    pub(super) fn of_snapshot(snapshot: &SnapshotManifest) -> Self {
        Self { term: snapshot.covers().last_term, index: snapshot.last_index, at: Moment::of_snapshot(snapshot) }
    }
}
