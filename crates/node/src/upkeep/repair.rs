//! Repairs the bucket with a new chunk and a snapshot that covers it. No object is overwritten or deleted.

use crate::error::{NodeError, TaskError};
use crate::upkeep::check::BucketChecker;
use netsy_api::ids::LeaseId;
use netsy_mvcc::WriteRequest;
use netsy_mvcc::auth::Caller;

/// Bounds how long the temporary lease outlives a Primary that crashes before revoking it.
const LEASE_TTL_SECONDS: i64 = 60;
/// A member id for an alarm that belongs to no node.
const NO_MEMBER: u64 = u64::MAX;

impl BucketChecker {
    pub(crate) async fn repair_or_log(&self) {
        if let Err(reason) = self.repair().await {
            tracing::error!(event = "bucket_repair_failed", %reason, "the bucket could not be repaired");
        }
    }

    async fn repair(&self) -> Result<(), TaskError> {
        self.advance_log().await.map_err(TaskError::in_step("appending to the log"))?;
        self.driver.wait_uploaded(self.state.applied_index()).await?;
        self.snapshotter.write_for_repair().await
    }

    /// Commits two entries that cancel out and leave the revision unchanged. A no-op needs feature level 3.
    ///
    /// An idle cluster needs them: a damaged snapshot may occupy the current index, and a snapshot can only be restored
    /// if the log's newest chunk exists.
    async fn advance_log(&self) -> Result<(), NodeError> {
        if self.state.store.records().is_migrating() {
            return self.proposer.no_op().await;
        }
        let active_alarm = self.state.store.read().alarms().first().copied();
        if let Some((_, alarm)) = active_alarm {
            // An alarm rejects lease grants. A second alarm of the same kind rejects nothing more.
            for active in [true, false] {
                self.proposer.submit(WriteRequest::Alarm { member_id: NO_MEMBER, alarm, active }).await?;
            }
            return Ok(());
        }
        let granted = self.leases.grant(Caller::Node, LeaseId(0), LEASE_TTL_SECONDS).await?;
        if let netsy_mvcc::Outcome::LeaseGrant { id, .. } = granted.outcome {
            self.proposer.submit(WriteRequest::LeaseRevoke { id }).await?;
        }
        Ok(())
    }
}
