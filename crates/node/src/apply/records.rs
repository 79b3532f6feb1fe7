//! The system records that requests are checked against, and how an auth change takes effect on every node.
//!
//! A node checks permissions against a state that was current at most [`STALENESS_MS_MAX`] before the request, and a change
//! is acknowledged only when it is older than that. See docs/decisions/0021-auth.md.

use crate::host::clock::boot_millis;
use netsy_api::record::Migration;
use netsy_mvcc::auth::AuthState;
use netsy_mvcc::system_records::{MemberRecords, SystemRecords};
use parking_lot::RwLock;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use tokio::sync::watch;

/// Part of the protocol between nodes: all must use the same value.
pub(crate) const STALENESS_MS_MAX: u64 = 50;
/// Covers the clock's resolution, and clocks that run at different rates.
pub(crate) const MARGIN_MS: u64 = 10;

/// The store's visible system records, readable without the store's lock.
#[derive(Default)]
pub(crate) struct AppliedRecords {
    records: RwLock<Arc<SystemRecords>>,
    auth_enabled: AtomicBool,
    generation: AtomicU64,
    migration: watch::Sender<Option<Arc<Migration>>>,
    members: watch::Sender<Arc<MemberRecords>>,
    /// These two repeat what every request needs of `migration`.
    migrating: AtomicBool,
    copies: AtomicU32,
    /// By [`boot_millis`].
    current_until: AtomicU64,
}

impl AppliedRecords {
    pub(crate) fn publish(&self, records: &Arc<SystemRecords>) {
        *self.records.write() = records.clone();
        self.auth_enabled.store(records.auth.is_enabled(), Ordering::Release);
        let migration = records.migration.as_ref();
        self.migration.send_if_modified(|known| std::mem::replace(known, migration.cloned()).as_ref() != migration);
        self.members.send_if_modified(|known| std::mem::replace(known, records.members.clone()) != records.members);
        self.migrating.store(migration.is_some_and(|migration| migration.is_pending()), Ordering::Release);
        self.copies.store(migration.map_or(0, |migration| migration.copies), Ordering::Release);
        self.generation.fetch_add(1, Ordering::AcqRel);
    }

    pub(crate) fn migration(&self) -> Option<Arc<Migration>> {
        self.migration.borrow().clone()
    }

    pub(crate) fn watch_migration(&self) -> watch::Receiver<Option<Arc<Migration>>> {
        self.migration.subscribe()
    }

    pub(crate) fn watch_members(&self) -> watch::Receiver<Arc<MemberRecords>> {
        self.members.subscribe()
    }

    pub(crate) fn is_migrating(&self) -> bool {
        self.migrating.load(Ordering::Acquire)
    }

    pub(crate) fn copies(&self) -> u32 {
        self.copies.load(Ordering::Acquire)
    }

    pub(crate) fn all(&self) -> Arc<SystemRecords> {
        self.records.read().clone()
    }

    pub(crate) fn auth(&self) -> Arc<AuthState> {
        self.records.read().auth.clone()
    }

    pub(crate) fn is_auth_enabled(&self) -> bool {
        self.auth_enabled.load(Ordering::Acquire)
    }

    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    pub(crate) fn is_current(&self) -> bool {
        boot_millis() < self.current_until.load(Ordering::Acquire)
    }

    /// Records that the state includes every change acknowledged before `at`, by [`boot_millis`].
    pub(crate) fn confirmed(&self, at: u64) {
        self.current_until.fetch_max(at + STALENESS_MS_MAX, Ordering::AcqRel);
    }
}
