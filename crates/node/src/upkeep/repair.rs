//! Repairs the bucket with a new chunk and a snapshot that covers it. No object is overwritten or deleted.

use crate::error::TaskError;
use crate::upkeep::check::BucketChecker;
use netsy_runtime::simulation::{self, Point};

impl BucketChecker {
    pub(crate) async fn repair_or_log(&self) {
        if let Err(reason) = self.repair().await {
            tracing::error!(event = "bucket_repair_failed", %reason, "the bucket could not be repaired");
        }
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
