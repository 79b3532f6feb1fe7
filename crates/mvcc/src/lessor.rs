//! Leases: their replicated state, and their deadlines, which only the Primary tracks.
//!
//! Deadlines are monotonic milliseconds that the caller passes in.

use crate::lease_timers::{LeaseTimers, millis};
use netsy_api::ids::{LeaseId, LogIndex, Position};
use std::collections::{BTreeMap, BTreeSet};

/// An expired lease that still exists after this long is reported again.
const EXPIRE_RETRY_MS: u64 = 3_000;
/// The checkpoint interval. Only leases with a longer TTL are checkpointed.
pub(crate) const CHECKPOINT_INTERVAL_MS: u64 = 300_000;

#[derive(Clone, Debug)]
pub(crate) struct Lease {
    pub(crate) ttl_seconds: i64,
    /// The checkpointed remaining TTL; 0 means the full TTL.
    pub(crate) remaining_seconds: i64,
    /// The entry and row of the grant.
    pub(crate) granted: (LogIndex, Position),
    /// The row of the last grant that corrected the TTL, during a migration.
    pub(crate) regranted: Option<Position>,
    /// The row of the last checkpoint.
    pub(crate) checkpoint: Option<Position>,
    /// The keys attached to the lease at the head.
    pub(crate) keys: BTreeSet<Box<[u8]>>,
    /// When the lease expires, unless its timer has a later deadline.
    pub(crate) deadline_ms: Option<u64>,
    /// The lease's key in `due`: its deadline, or when to report its expiry again.
    due_ms: Option<u64>,
    checkpoint_due_ms: Option<u64>,
}

impl Lease {
    /// The remaining seconds as a checkpoint records them, with 0 for the full TTL. `None` if the lease has expired.
    pub(crate) fn remaining_at(&self, now_ms: u64) -> Option<i64> {
        let left_ms = self.deadline_ms.unwrap_or(0).saturating_sub(now_ms);
        let seconds = i64::try_from(left_ms.div_ceil(1_000)).unwrap_or(i64::MAX);
        (seconds > 0).then_some(if seconds < self.ttl_seconds { seconds } else { 0 })
    }
}

/// All leases, with queues for their expiry and checkpoints.
#[derive(Debug, Default)]
pub(crate) struct Lessor {
    leases: BTreeMap<LeaseId, Lease>,
    pub(crate) timers: LeaseTimers,
    due: BTreeSet<(u64, LeaseId)>,
    checkpoint_due: BTreeSet<(u64, LeaseId)>,
    /// Leases revoked by entries that are not yet visible.
    revoked: BTreeMap<(LeaseId, LogIndex), Lease>,
    /// The visible index at this Primary's last complete [expiry check](Self::expired).
    visible_at_last_check: Option<LogIndex>,
    /// The time of the latest check, and what readers saw when it began.
    check: Option<(u64, LogIndex)>,
}

impl Lessor {
    pub(crate) fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.leases.get(&id)
    }

    pub(crate) fn contains(&self, id: LeaseId) -> bool {
        self.leases.contains_key(&id)
    }

    pub(crate) fn len(&self) -> usize {
        self.leases.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.leases.iter().map(|(id, lease)| (*id, lease))
    }

    pub(crate) fn grant(&mut self, id: LeaseId, ttl_seconds: i64, granted: (LogIndex, Position)) {
        self.leases.insert(
            id,
            Lease {
                ttl_seconds,
                remaining_seconds: 0,
                granted,
                regranted: None,
                checkpoint: None,
                keys: BTreeSet::new(),
                deadline_ms: None,
                due_ms: None,
                checkpoint_due_ms: None,
            },
        );
    }

    /// Changes a lease's TTL. Returns the previous TTL and the row of the previous change.
    pub(crate) fn regrant(
        &mut self,
        id: LeaseId,
        ttl_seconds: i64,
        row: Option<Position>,
    ) -> Option<(i64, Option<Position>)> {
        self.close_timer(id);
        let lease = self.leases.get_mut(&id)?;
        Some((std::mem::replace(&mut lease.ttl_seconds, ttl_seconds), std::mem::replace(&mut lease.regranted, row)))
    }

    /// Removes a lease. It keeps its deadlines, in case a rollback restores it.
    pub(crate) fn remove(&mut self, id: LeaseId) -> Option<Lease> {
        self.close_timer(id);
        let lease = self.leases.remove(&id)?;
        if let Some(due) = lease.due_ms {
            self.due.remove(&(due, id));
        }
        if let Some(due) = lease.checkpoint_due_ms {
            self.checkpoint_due.remove(&(due, id));
        }
        Some(lease)
    }

    /// Keeps a lease that entry `by` revoked, for readers and for a rollback.
    pub(crate) fn keep_revoked(&mut self, id: LeaseId, by: LogIndex, lease: Lease) {
        self.revoked.insert((id, by), lease);
    }

    /// Drops the revoked lease once entry `by` is visible.
    pub(crate) fn forget_revoked(&mut self, id: LeaseId, by: LogIndex) {
        self.revoked.remove(&(id, by));
    }

    /// Restores the revoked lease when entry `by` is rolled back.
    pub(crate) fn restore_revoked(&mut self, id: LeaseId, by: LogIndex) {
        if let Some(mut lease) = self.revoked.remove(&(id, by)) {
            let deadline = lease.deadline_ms.take();
            let checkpoint = lease.checkpoint_due_ms.take();
            lease.due_ms = None;
            self.leases.insert(id, lease);
            self.set_deadline(id, deadline, checkpoint);
        }
    }

    /// The lease as of index `visible`.
    pub(crate) fn visible(&self, id: LeaseId, visible: LogIndex) -> Option<&Lease> {
        let revoked = self.revoked.range((id, visible.next())..=(id, LogIndex(u64::MAX))).map(|(_, lease)| lease);
        revoked.chain(self.leases.get(&id)).find(|lease| lease.granted.0 <= visible)
    }

    /// All leases as of index `visible`.
    pub(crate) fn visible_all(&self, visible: LogIndex) -> impl Iterator<Item = (LeaseId, &Lease)> {
        let live = self.leases.iter().map(|(id, lease)| (*id, lease));
        let revoked = self.revoked.iter().filter(move |((_, by), _)| *by > visible).map(|((id, _), l)| (*id, l));
        live.chain(revoked).filter(move |(_, lease)| lease.granted.0 <= visible)
    }

    /// Records a lease's remaining TTL. Returns the previous checkpoint and its row.
    pub(crate) fn checkpoint(
        &mut self,
        id: LeaseId,
        remaining_seconds: i64,
        row: Option<Position>,
    ) -> Option<(i64, Option<Position>)> {
        self.close_timer(id);
        let lease = self.leases.get_mut(&id)?;
        let before = (lease.remaining_seconds, lease.checkpoint);
        lease.remaining_seconds = remaining_seconds;
        lease.checkpoint = row;
        Some(before)
    }

    pub(crate) fn attach(&mut self, id: LeaseId, key: &[u8]) {
        if let Some(lease) = self.leases.get_mut(&id)
            && !lease.keys.contains(key)
        {
            lease.keys.insert(key.into());
        }
    }

    pub(crate) fn detach(&mut self, id: LeaseId, key: &[u8]) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.keys.remove(key);
        }
    }

    fn set_deadline(&mut self, id: LeaseId, deadline_ms: Option<u64>, checkpoint_due_ms: Option<u64>) {
        let Some(lease) = self.leases.get_mut(&id) else { return };
        if let Some(due) = lease.due_ms {
            self.due.remove(&(due, id));
        }
        if let Some(due) = lease.checkpoint_due_ms {
            self.checkpoint_due.remove(&(due, id));
        }
        lease.deadline_ms = deadline_ms;
        lease.due_ms = deadline_ms;
        lease.checkpoint_due_ms = checkpoint_due_ms;
        self.due.extend(deadline_ms.map(|at| (at, id)));
        self.checkpoint_due.extend(checkpoint_due_ms.map(|at| (at, id)));
    }

    /// Sets the lease's deadline to `seconds` from now.
    pub(crate) fn extend(&mut self, id: LeaseId, seconds: i64, now_ms: u64) {
        let Some(lease) = self.leases.get(&id) else { return };
        let long = millis(lease.ttl_seconds) > CHECKPOINT_INTERVAL_MS;
        self.set_deadline(
            id,
            Some(now_ms.saturating_add(millis(seconds))),
            long.then(|| now_ms.saturating_add(CHECKPOINT_INTERVAL_MS)),
        );
    }

    /// Lets renewals bypass the store, unless they have to reset a checkpoint. `head` is the newest entry.
    pub(crate) fn open_timer(&self, id: LeaseId, head: LogIndex) {
        if let Some(lease) = self.leases.get(&id).filter(|lease| lease.remaining_seconds == 0)
            && let Some(deadline_ms) = lease.deadline_ms
        {
            self.timers.open(id, lease.ttl_seconds, deadline_ms, head);
        }
    }

    /// Makes the lease's deadline final until the store is unlocked.
    pub(crate) fn close_timer(&mut self, id: LeaseId) {
        let deadline_ms = self.timers.close(id);
        self.adopt(id, deadline_ms);
    }

    /// Adopts the renewals that bypassed the store. Returns whether there were any.
    pub(crate) fn read_timer(&mut self, id: LeaseId) -> bool {
        let deadline_ms = self.timers.deadline_ms(id);
        self.adopt(id, deadline_ms)
    }

    fn adopt(&mut self, id: LeaseId, deadline_ms: Option<u64>) -> bool {
        let Some(lease) = self.leases.get(&id) else { return false };
        let Some(later) = deadline_ms.filter(|at| Some(*at) > lease.deadline_ms) else { return false };
        let seconds = lease.ttl_seconds;
        self.extend(id, seconds, later.saturating_sub(millis(seconds)));
        true
    }

    /// The deadline of a live or revoked lease, with every renewal.
    pub(crate) fn deadline_ms(&self, id: LeaseId, lease: &Lease) -> Option<u64> {
        let is_live = self.leases.get(&id).is_some_and(|live| live.granted == lease.granted);
        if is_live { lease.deadline_ms.max(self.timers.deadline_ms(id)) } else { lease.deadline_ms }
    }

    /// Whether the lease had expired at `now_ms`. If so, no renewal can bypass the store any more.
    pub(crate) fn close_if_expired(&mut self, id: LeaseId, now_ms: u64) -> bool {
        let is_over = |deadline_ms: Option<u64>| deadline_ms.is_some_and(|at| at <= now_ms);
        if !is_over(self.get(id).and_then(|lease| self.deadline_ms(id, lease))) {
            return false;
        }
        self.close_timer(id);
        // A renewal may have come in between.
        is_over(self.get(id).and_then(|lease| lease.deadline_ms))
    }

    /// Restarts every lease's timer with its checkpointed remaining TTL, or else its full TTL.
    pub(crate) fn extend_all(&mut self, now_ms: u64, head: LogIndex) {
        let all: Vec<(LeaseId, i64)> = self
            .iter()
            .map(|(id, l)| (id, if l.remaining_seconds > 0 { l.remaining_seconds } else { l.ttl_seconds }))
            .collect();
        for (id, seconds) in all {
            self.extend(id, seconds, now_ms);
            self.open_timer(id, head);
        }
    }

    /// Whether the lease's grant was uncommitted at the last expiry check. Such a lease must not expire yet: its client
    /// has only just received the response, if at all, and counts the TTL from then.
    pub(crate) fn is_new(&self, id: LeaseId) -> bool {
        let granted = self.leases.get(&id).map(|lease| lease.granted.0);
        self.visible_at_last_check.is_some_and(|visible_at_last_check| granted > Some(visible_at_last_check))
    }

    /// Clears all deadlines, because this node is no longer Primary.
    pub(crate) fn forget_deadlines(&mut self) {
        self.visible_at_last_check = None;
        self.check = None;
        self.timers.close_all();
        self.due.clear();
        self.checkpoint_due.clear();
        for lease in self.leases.values_mut().chain(self.revoked.values_mut()) {
            lease.deadline_ms = None;
            lease.due_ms = None;
            lease.checkpoint_due_ms = None;
        }
    }

    /// Up to `max` expired leases, earliest first. Each is reported once, and again every three seconds while it
    /// exists. [New](Self::is_new) leases are renewed instead.
    ///
    /// `visible` is the visible index. Calls with the same `now_ms` form one check, which ends with a result shorter
    /// than `max`.
    pub(crate) fn expired(&mut self, now_ms: u64, max: usize, visible: LogIndex) -> Vec<LeaseId> {
        // A grant that becomes visible later in this check is still new at the next one.
        let running_check = self.check.filter(|(at, _)| *at == now_ms);
        let (_, visible_at_start) = *self.check.insert(running_check.unwrap_or((now_ms, visible)));
        let retry_at = now_ms.saturating_add(EXPIRE_RETRY_MS);

        let mut expired = Vec::new();
        let mut popped: Option<(u64, LeaseId)> = None;
        while expired.len() < max {
            // An extended lease is due again at once if the clock has saturated, so the queue must move past `popped`.
            let is_due = |next: &(u64, LeaseId)| next.0 <= now_ms && Some(*next) > popped;
            let Some((_, id)) = self.due.first().copied().filter(is_due) else {
                self.visible_at_last_check = Some(visible_at_start);
                break;
            };
            popped = self.due.pop_first();
            // A renewal that bypassed the store has moved the deadline, which is now adopted.
            if self.read_timer(id) {
                continue;
            }

            let is_new = self.is_new(id);
            let Some(lease) = self.leases.get_mut(&id) else { continue };
            if is_new {
                let seconds = lease.ttl_seconds;
                self.extend(id, seconds, now_ms);
                continue;
            }

            lease.due_ms = Some(retry_at);
            self.due.insert((retry_at, id));
            expired.push(id);
        }
        expired
    }

    /// Up to `max` leases that are due for a checkpoint.
    pub(crate) fn due_checkpoints(&mut self, now_ms: u64, max: usize) -> Vec<LeaseId> {
        let again = now_ms.saturating_add(CHECKPOINT_INTERVAL_MS);
        let mut due = Vec::new();
        let mut last = None;
        // A lease is due again at once if the clock has saturated.
        while due.len() < max
            && let Some((_, id)) =
                self.checkpoint_due.first().copied().filter(|next| next.0 <= now_ms && Some(*next) > last)
        {
            last = self.checkpoint_due.pop_first();
            if self.read_timer(id) {
                continue;
            }
            let Some(lease) = self.leases.get_mut(&id) else { continue };
            if lease.remaining_at(now_ms).is_none() {
                lease.checkpoint_due_ms = None;
                continue;
            }
            lease.checkpoint_due_ms = Some(again);
            self.checkpoint_due.insert((again, id));
            due.push(id);
        }
        due
    }
}
