//! Revokes expired leases, and checkpoints the remaining time of long ones.

use crate::error::{NodeError, Unavailable};
use crate::host::clock::boot_millis;
use crate::host::failpoint;
use crate::lease::Leases;
use crate::write::primary::Primary;
use netsy_api::ids::LeaseId;
use netsy_mvcc::WriteRequest;
use std::time::Duration;

/// How often leases are looked at.
const LEASE_TICK: Duration = Duration::from_millis(500);
/// Leases ended per tick: a mass expiry is spread, so that it does not hold up writes.
const LEASES_PER_TICK_MAX: usize = 500;

impl Leases {
    /// Ends leases whose time is over and records how much is left of long ones, while this node is Primary.
    pub(crate) async fn run(&self, primary: &Primary) {
        let mut tick = tokio::time::interval(LEASE_TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {

                () = primary.ended() => return,
                _ = tick.tick() => {}
            }
            let now = boot_millis();
            let (expired, due) = {
                let mut store = self.state.store.write();
                (store.lease_expired(now, LEASES_PER_TICK_MAX), store.lease_due_checkpoints(now, LEASES_PER_TICK_MAX))
            };
            if !due.is_empty()
                && let Err(error) = self.proposer.submit(WriteRequest::LeaseCheckpoint { ids: due, now_ms: now }).await
                && !primary.is_retired()
            {
                tracing::warn!(
                    event = "lease_checkpoint_failed",
                    %error,
                    "lease checkpoint failed; retrying"
                );
            }
            if let Some((lease, error, leases)) = self.expire_all(primary, expired, now).await {
                tracing::warn!(
                    event = "lease_expiry_failed",
                    leases,
                    %lease,
                    %error,
                    "could not revoke expired leases; retrying"
                );
            }
        }
    }

    /// Ends leases whose time is over. Of those that could not be ended yet: the first, why, and how many they are.
    pub(super) async fn expire_all(
        &self,
        primary: &Primary,
        ids: Vec<LeaseId>,
        now_ms: u64,
    ) -> Option<(LeaseId, NodeError, usize)> {
        // At once into the writer's queue, so that they share a commit.
        let ended = futures::future::join_all(ids.into_iter().map(|id| self.expire(id, now_ms))).await;
        if primary.is_retired() {
            return None; // The next Primary does it.
        }
        let mut failed = ended.into_iter().flatten();
        let (lease, error) = failed.next()?;
        Some((lease, error, 1 + failed.count()))
    }

    /// Ends one, or tells why not.
    async fn expire(&self, id: LeaseId, now_ms: u64) -> Option<(LeaseId, NodeError)> {
        match self.expire_lease(id, now_ms).await {
            Ok(()) => {
                failpoint::hit("lease.expired");
                None
            }
            // A hand-over: the next Primary does it.
            Err(NodeError::Unavailable(Unavailable::NotPrimary)) => None,
            Err(error) => Some((id, error)),
        }
    }
}
