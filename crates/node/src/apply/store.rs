//! The state machine, shared between readers and the writer.

use crate::apply::records::AppliedRecords;
use netsy_api::ids::{LogIndex, Revision};
use netsy_mvcc::Store;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

/// The state machine behind its lock. The lock is never held across an await or a disk access.
#[derive(Clone)]
pub(crate) struct SharedStore {
    lock: Arc<RwLock<LockedStore>>,
    records: Arc<AppliedRecords>,
    /// The last index of the newest snapshot that replaces the local database; 0 if there was none.
    installed: Arc<AtomicU64>,
    /// A copy of the visible revision.
    revision: Arc<AtomicI64>,
}

pub(crate) struct LockedStore {
    store: Store,
    epoch: ReadEpoch,
    records: Arc<AppliedRecords>,
    revision: Arc<AtomicI64>,
}

/// Held by a reader that still has to fetch values by position. Rows found in the index before it was taken are not
/// deleted from the local database until it is dropped. A snapshot may still replace the database.
#[derive(Clone)]
pub(crate) struct ReadEpoch {
    readers: Arc<()>,
    state: Generation,
}

impl ReadEpoch {
    /// The state in whose index the rows were found.
    pub(crate) fn state(&self) -> Generation {
        self.state
    }
}

/// Incremented each time the state is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Generation(u64);

impl LockedStore {
    /// Take it under the same lock as the positions that it protects.
    pub(crate) fn epoch(&self) -> ReadEpoch {
        self.epoch.clone()
    }

    pub(crate) fn generation(&self) -> Generation {
        self.epoch.state
    }

    /// Replaces the state and returns the previous one.
    pub(crate) fn replace(&mut self, store: Store) -> Store {
        self.epoch.state.0 += 1;
        self.records.publish(store.records());
        self.revision.store(store.visible_revision().0, Ordering::Release);
        std::mem::replace(&mut self.store, store)
    }

    /// Applies entries up to `index`. The system records are published under the same lock, so no reader or watcher sees
    /// data that is newer than its permissions.
    pub(crate) fn set_visible(&mut self, index: LogIndex) {
        let before = Arc::clone(self.store.records());
        self.store.set_visible(index);
        self.revision.store(self.store.visible_revision().0, Ordering::Release);
        if !Arc::ptr_eq(&before, self.store.records()) {
            self.records.publish(self.store.records());
        }
    }
}

impl Deref for LockedStore {
    type Target = Store;
    fn deref(&self) -> &Store {
        &self.store
    }
}

impl DerefMut for LockedStore {
    fn deref_mut(&mut self) -> &mut Store {
        &mut self.store
    }
}

impl SharedStore {
    /// Ends one step of a long write, and hands the lock to whoever waits. After a plain drop, the next step could take the
    /// lock first, every time.
    pub(crate) fn end_step(store: RwLockWriteGuard<'_, LockedStore>) {
        RwLockWriteGuard::unlock_fair(store);
    }

    pub(crate) fn new(store: Store) -> Self {
        let records = Arc::new(AppliedRecords::default());
        records.publish(store.records());
        let epoch = ReadEpoch { readers: Arc::new(()), state: Generation(0) };
        let revision = Arc::new(AtomicI64::new(store.visible_revision().0));
        Self {
            lock: Arc::new(RwLock::new(LockedStore {
                store,
                epoch,
                records: records.clone(),
                revision: revision.clone(),
            })),
            revision,
            records,
            installed: Arc::default(),
        }
    }

    pub(crate) fn records(&self) -> &AppliedRecords {
        &self.records
    }

    /// The visible revision, without waiting for the lock.
    pub(crate) fn revision(&self) -> Revision {
        Revision(self.revision.load(Ordering::Acquire))
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, LockedStore> {
        self.lock.read()
    }

    pub(super) fn try_read_for(&self, timeout: Duration) -> Option<RwLockReadGuard<'_, LockedStore>> {
        self.lock.try_read_for(timeout)
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, LockedStore> {
        self.lock.write()
    }

    /// Call it before the snapshot that ends at `index` replaces the local database.
    pub(super) fn set_installed(&self, index: LogIndex) {
        self.installed.store(index.0, Ordering::SeqCst);
    }

    pub(crate) fn installed(&self) -> LogIndex {
        LogIndex(self.installed.load(Ordering::SeqCst))
    }

    /// False from the installation of a snapshot until it is applied.
    pub(crate) fn matches_database(&self) -> bool {
        let installed = self.installed();
        self.read().visible_index() >= installed
    }

    /// Whether rows that `generation` refers to may be gone, because a snapshot has replaced the database.
    pub(crate) fn is_replaced(&self, generation: Generation) -> bool {
        !self.matches_database() || self.read().generation() != generation
    }

    /// Whether a reader or writer currently holds the lock.
    pub(crate) fn is_locked(&self) -> bool {
        self.lock.is_locked()
    }

    /// Waits until no writer holds the lock. A periodic task calls this first: if it blocked its worker thread behind a
    /// large write, that could stall the I/O of requests that need no lock, such as lease renewals.
    pub(crate) async fn writer_passed(&self) {
        while self.lock.is_locked_exclusive() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Waits for all readers that may hold positions taken from the index before this call.
    pub(crate) async fn readers_passed(&self) {
        let old = std::mem::replace(&mut self.lock.write().epoch.readers, Arc::new(()));
        while Arc::strong_count(&old) > 1 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
}
