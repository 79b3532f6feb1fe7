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
/// Leases revoked or checkpointed at a time. Clients' writes get their turn between batches.
const BATCH_LEASES: usize = 500;

impl Leases {
    /// Revokes expired leases and checkpoints the remaining time of long ones, while this node is Primary.
    pub(crate) async fn run(&self, primary: &Primary) {
        loop {
            self.state.store.writer_passed().await;
            if !self.state.store.records().is_migrating() {
                self.checkpoint_due(primary, boot_millis()).await;
                self.revoke_expired(primary, boot_millis()).await;
            }
            tokio::select! {
                biased;
                () = primary.ended() => return,
                () = tokio::time::sleep(LEASE_TICK) => {}
            }
        }
    }

    async fn checkpoint_due(&self, primary: &Primary, now_ms: u64) {
        while !primary.is_retired() {
            let ids = self.state.store.write().lease_due_checkpoints(now_ms, BATCH_LEASES);
            if ids.is_empty() {
                return;
            }
            if let Err(error) = self.proposer.submit(WriteRequest::LeaseCheckpoint { ids, now_ms }).await {
                if !primary.is_retired() {
                    tracing::warn!(event = "lease_checkpoint_failed", %error, "lease checkpoint failed; retrying");
                }
                return;
            }
        }
    }

    /// Revokes every lease that had expired at `now_ms`.
    pub(super) async fn revoke_expired(&self, primary: &Primary, now_ms: u64) {
        while !primary.is_retired() {
            let ids = self.state.store.write().lease_expired(now_ms, BATCH_LEASES);
            if ids.is_empty() {
                return;
            }
            if let Some((lease, error, leases)) = self.expire_all(primary, ids, now_ms).await {
                tracing::warn!(
                    event = "lease_expiry_failed",
                    leases,
                    %lease,
                    %error,
                    "could not revoke expired leases; retrying"
                );
                return;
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
