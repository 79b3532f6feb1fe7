//! Lease queries for clients, and the Primary's lease timers.

use crate::key_list::KeyList;
use crate::lease_timers::LeaseTimers;
use crate::store::Store;
use netsy_api::ids::LeaseId;
use netsy_api::log::Mutation;
use std::collections::BTreeSet;

/// The result of a keep-alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// No such lease.
    NotFound,
    /// The lease has expired and is being revoked. Wait for that, then respond as for `NotFound`.
    Expiring,
    /// The lease has its full TTL again.
    Renewed {
        /// The TTL in seconds.
        ttl_seconds: i64,
        /// Whether a checkpoint records a shorter remaining TTL. If so, commit a
        /// [`LeaseCheckpoint`](crate::WriteRequest::LeaseCheckpoint) for the lease before responding.
        reset_checkpoint: bool,
    },
}

/// A lease's times, as LeaseTimeToLive returns them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    /// Seconds left, rounded down.
    pub remaining_seconds: i64,
    /// Seconds granted.
    pub granted_seconds: i64,
}

impl Store {
    /// Renews a lease to its full TTL. For the Primary only.
    pub fn lease_renew(&mut self, id: LeaseId, now_ms: u64) -> Renewal {
        self.lessor.read_timer(id);
        let Some(lease) = self.lessor.get(id) else { return Renewal::NotFound };
        if lease.deadline_ms.is_some_and(|deadline| deadline <= now_ms) && !self.lessor.is_new(id) {
            return Renewal::Expiring;
        }
        let ttl_seconds = lease.ttl_seconds;
        let reset_checkpoint = lease.remaining_seconds > 0;
        self.lessor.extend(id, ttl_seconds, now_ms);
        self.lessor.open_timer(id, self.head.index);
        Renewal::Renewed { ttl_seconds, reset_checkpoint }
    }

    /// The handle through which most renewals bypass the store.
    pub fn lease_timers(&self) -> LeaseTimers {
        self.lessor.timers.clone()
    }

    /// Up to `max` expired leases, to revoke with [`LeaseExpire`](crate::WriteRequest::LeaseExpire).
    ///
    /// It excludes leases whose grant was still uncommitted at the previous call.
    pub fn lease_expired(&mut self, now_ms: u64, max: usize) -> Vec<LeaseId> {
        self.lessor.expired(now_ms, max, self.visible.index)
    }

    /// Up to `max` leases that are due for a [`LeaseCheckpoint`](crate::WriteRequest::LeaseCheckpoint).
    pub fn lease_due_checkpoints(&mut self, now_ms: u64, max: usize) -> Vec<LeaseId> {
        self.lessor.due_checkpoints(now_ms, max)
    }

    /// Starts every lease's timer with its checkpointed remaining TTL, or else its full TTL. Call it on becoming
    /// Primary.
    pub fn lease_extend_all(&mut self, now_ms: u64) {
        self.lessor.extend_all(now_ms, self.head.index);
    }

    /// Clears all lease deadlines. Call it on stepping down as Primary.
    pub fn lease_forget_deadlines(&mut self) {
        self.lessor.forget_deadlines();
    }

    /// The times of a visible lease. A node without deadlines reports the TTL that a new Primary would give it.
    pub fn lease(&self, id: LeaseId, now_ms: u64) -> Option<LeaseInfo> {
        let lease = self.lessor.visible(id, self.visible.index)?;
        let remaining_seconds = match self.lessor.deadline_ms(id, lease) {
            Some(deadline) => i64::try_from(deadline.saturating_sub(now_ms) / 1_000).unwrap_or(i64::MAX),
            None if lease.remaining_seconds > 0 => lease.remaining_seconds,
            None => lease.ttl_seconds,
        };
        Some(LeaseInfo { remaining_seconds, granted_seconds: lease.ttl_seconds })
    }

    /// The visible leases, earliest deadline first.
    pub fn leases(&self) -> Vec<LeaseId> {
        let visible = self.lessor.visible_all(self.visible.index);
        let mut all: Vec<(u64, LeaseId)> =
            visible.map(|(id, l)| (self.lessor.deadline_ms(id, l).unwrap_or(u64::MAX), id)).collect();
        all.sort_unstable();
        all.into_iter().map(|(_, id)| id).collect()
    }

    /// The keys attached to a lease at the visible revision, in order.
    pub fn lease_keys(&self, id: LeaseId) -> KeyList {
        let pending_keys = self.pending.iter().flat_map(|p| p.entry.mutations.iter()).filter_map(|m| match m {
            Mutation::Put { key, .. } | Mutation::Delete { key } => Some(&**key),
            _ => None,
        });
        let pending_keys: BTreeSet<&[u8]> = pending_keys.collect();

        // Any other key is attached at the visible revision if it is at the head.
        let at_head = self.lessor.get(id).map(|lease| lease.keys.iter()).unwrap_or_default().map(|key| &**key);
        if pending_keys.is_empty() {
            return at_head.collect();
        }

        let unchanged = at_head.filter(|key| !pending_keys.contains(key));
        let is_attached = |key: &&[u8]| {
            let version = self.index.get(key).and_then(|versions| versions.at(self.visible.revision));
            id.0 != 0 && version.is_some_and(|v| v.lease == id)
        };
        let mut keys: Vec<&[u8]> = pending_keys.iter().copied().filter(is_attached).collect();
        if keys.is_empty() {
            return unchanged.collect();
        }

        keys.extend(unchanged);
        keys.sort();
        keys.into_iter().collect()
    }

    /// The number of leases at the head.
    pub fn lease_count(&self) -> usize {
        self.lessor.len()
    }
}
