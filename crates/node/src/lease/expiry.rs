//! Revokes expired leases, and checkpoints the remaining time of long ones.

use crate::error::{NodeError, Unavailable};
use crate::host::clock::boot_millis;
use crate::host::failpoint;
use crate::lease::Leases;
use crate::write::primary::Primary;
use netsy_api::ids::LeaseId;
use netsy_mvcc::WriteRequest;
use std::time::Duration;

/// Interval between expiry checks.
const LEASE_TICK: Duration = Duration::from_millis(500);
/// Leases revoked per tick. Spreads out a mass expiry so that it does not delay writes.
const LEASES_PER_TICK_MAX: usize = 500;

impl Leases {
    /// Revokes expired leases and checkpoints the remaining time of long ones, while this node is Primary.
    pub(crate) async fn run(&self, primary: &Primary) {
        let mut tick = tokio::time::interval(LEASE_TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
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

    /// Revokes expired leases. If any fail, returns the first of them, its error and the number of failures.
    pub(super) async fn expire_all(
        &self,
        primary: &Primary,
        ids: Vec<LeaseId>,
        now_ms: u64,
    ) -> Option<(LeaseId, NodeError, usize)> {
        // Propose them concurrently, so that they share a group commit.
        let ended = futures::future::join_all(ids.into_iter().map(|id| self.expire(id, now_ms))).await;
        if primary.is_retired() {
            return None; // The next Primary does it.
        }
        let mut failed = ended.into_iter().flatten();
        let (lease, error) = failed.next()?;
        Some((lease, error, 1 + failed.count()))
    }

    /// Revokes one lease. Returns its id and the error on failure.
    async fn expire(&self, id: LeaseId, now_ms: u64) -> Option<(LeaseId, NodeError)> {
        match self.expire_lease(id, now_ms).await {
            Ok(()) => {
                failpoint::hit("lease.expired");
                None
            }
            // Leadership transfer: the next Primary revokes it.
            Err(NodeError::Unavailable(Unavailable::NotPrimary)) => None,
            Err(error) => Some((id, error)),
        }
    }
}
