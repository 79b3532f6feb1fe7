//! Decides where the history of a bucket or a backup may start.
//!
//! Wall clocks jump, so a snapshot's date never suffices. A second witness must confirm its age: the store's own clock, or time
//! that a monotonic clock has measured. Each witness gives a lower bound, so missing evidence keeps history.

use netsy_api::ids::{LogIndex, UnixMillis};
use netsy_objects::bucket::Listed;
use netsy_objects::layout::{self, SnapshotKey};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A reading of a machine's monotonic clock. Only readings of the same boot can be compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Uptime {
    /// Identifies the boot.
    pub boot: u64,
    /// The time since then.
    pub millis: u64,
}

impl Uptime {
    /// Reads this machine's clock.
    pub fn now() -> Self {
        Self { boot: netsy_runtime::boot_id(), millis: netsy_runtime::boot_time().as_millis() as u64 }
    }
}

/// A snapshot. The date distinguishes it from one at the same index of another history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatedSnapshot {
    /// Its last entry.
    pub index: LogIndex,
    /// By its writer's wall clock.
    pub created_at: UnixMillis,
}

/// How long each snapshot has existed at least, by monotonic clocks. The time between the readings of two boots does not count.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeasuredAges {
    /// The reading at which the snapshots had these ages.
    at: Option<Uptime>,
    snapshots: Vec<MeasuredAge>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct MeasuredAge {
    snapshot: DatedSnapshot,
    age_ms: u64,
}

impl MeasuredAges {
    /// Whether no snapshot is being measured.
    pub fn is_empty(&self) -> bool {
        self.snapshots.is_empty()
    }

    /// Adds the time since the last reading.
    pub fn advance(&mut self, now: Uptime) {
        let comparable = self.at.replace(now).filter(|last| last.boot == now.boot);
        let elapsed = comparable.map_or(0, |last| now.millis.saturating_sub(last.millis));
        for measured in &mut self.snapshots {
            measured.age_ms = measured.age_ms.saturating_add(elapsed);
        }
    }

    /// Measures exactly these snapshots from now on. Their entries must have existed at the last reading. Returns whether any
    /// is new.
    pub fn track(&mut self, snapshots: &[DatedSnapshot]) -> bool {
        let has_new = snapshots.iter().any(|snapshot| self.age_ms(snapshot).is_none());
        let measured = |snapshot| MeasuredAge { snapshot, age_ms: self.age_ms(&snapshot).unwrap_or(0) };
        self.snapshots = snapshots.iter().copied().map(measured).collect();
        has_new
    }

    fn age_ms(&self, snapshot: &DatedSnapshot) -> Option<u64> {
        self.snapshots.iter().find(|measured| measured.snapshot == *snapshot).map(|measured| measured.age_ms)
    }
}

/// How long each snapshot has existed at least, by the store's own clock.
#[derive(Clone, Debug, Default)]
pub struct StoreAges(BTreeMap<LogIndex, u64>);

impl StoreAges {
    /// Compares each manifest in a listing with the newest object in it.
    pub fn of(listing: &[Listed]) -> Self {
        let newest = listing.iter().filter_map(|object| object.stored_at).max();
        let age = |object: &Listed| match layout::parse_snapshot(&object.key)? {
            SnapshotKey::Manifest(index) => Some((index, newest?.0.abs_diff(object.stored_at?.0))),
            SnapshotKey::Part { .. } => None,
        };
        Self(listing.iter().filter_map(age).collect())
    }
}

/// What is known about the ages of snapshots.
#[derive(Clone, Copy, Debug)]
pub struct Witnesses<'a> {
    /// The caller's wall clock.
    pub now: UnixMillis,
    /// The store's clock.
    pub store: &'a StoreAges,
    /// Monotonic clocks.
    pub measured: &'a MeasuredAges,
}

/// The newest snapshot that is older than the retention both by its date and by a second witness. Every point within the
/// retention can be restored from it, so the history before it may be deleted.
pub fn history_start(snapshots: &[DatedSnapshot], retention_ms: u64, witnesses: Witnesses<'_>) -> Option<LogIndex> {
    let horizon = UnixMillis(witnesses.now.0.saturating_sub_unsigned(retention_ms));
    let is_old = |snapshot: &&DatedSnapshot| {
        let by_store = witnesses.store.0.get(&snapshot.index).copied();
        let confirmed_age_ms = by_store.max(witnesses.measured.age_ms(snapshot)).unwrap_or(0);
        snapshot.created_at <= horizon && confirmed_age_ms >= retention_ms
    };
    snapshots.iter().filter(is_old).map(|snapshot| snapshot.index).max()
}
