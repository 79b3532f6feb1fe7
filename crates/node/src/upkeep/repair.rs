//! Repairs the bucket with a new chunk and a snapshot that covers it. No object is overwritten or deleted.

use crate::driver::control::ControlEvents;
use crate::error::TaskError;
use crate::upkeep::check::BucketChecker;
use netsy_runtime::simulation::{self, Point};
use std::sync::atomic::Ordering;

impl BucketChecker {
    pub(crate) async fn repair_or_log(&self) {
        let Err(reason) = self.repair().await else { return };

        // A move restarts the Primary too. Its successor then writes the new bucket's first snapshot.
        if self.snapshotter.registry.store.awaits_snapshot() {
            if self.driver.is_leaving() || !self.driver.role().is_primary() {
                return;
            }
            self.checks.has_first_snapshot_failed.store(true, Ordering::Relaxed);
        }
        tracing::error!(event = "bucket_repair_failed", %reason, "the bucket could not be repaired");
    }

    async fn repair(&self) -> Result<(), TaskError> {
        // An idle cluster needs a new entry: a damaged snapshot may occupy the current index, and a snapshot can only be
        // restored if the log's newest chunk exists.
        self.proposer.no_op().await.map_err(TaskError::in_step("appending to the log"))?;
        self.driver.wait_uploaded(self.state.applied_index()).await?;
        simulation::hold_at(Point::Repair).await;
        self.snapshotter.write_for_repair().await
    }
}
