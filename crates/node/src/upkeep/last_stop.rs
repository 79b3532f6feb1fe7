//! The bucket check before the last node stops: after a clean exit, operators may discard every disk.

use crate::error::StopError;
use crate::upkeep::check::BucketChecker;
use netsy_bucket::verify::unwrap_check::{Tried, UnwrapCheck};
use netsy_bucket::verify::{ScrubBudget, Verdict};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The log and the snapshot are each read for this fraction of `drain_timeout`, which leaves time for a repair.
const SCRUB_TIME_DIVISOR: u32 = 10;

impl BucketChecker {
    /// Checks the bucket whenever the engine is about to give up the cluster's last vote. Returns only if a new node
    /// could not restore from it, with the reason.
    pub(crate) async fn guard_last_vote(&self) -> StopError {
        let requested = || self.driver.bucket_check_requested();
        loop {
            if let Some(term) = requested()
                && self.driver.role().is_primary()
            {
                match self.verify().await {
                    Ok(()) => self.driver.bucket_checked(term),
                    Err(reason) if requested() == Some(term) => return reason,
                    // Another node took over, and with it the repair.
                    Err(_) => {}
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks the bucket until there is a verdict. The caller bounds the time.
    pub(crate) async fn verify(&self) -> Result<(), StopError> {
        self.checks.results.lock().is_last_stop = true;

        let time = self.config.drain_timeout / SCRUB_TIME_DIVISOR;
        let budget = ScrubBudget { objects: usize::MAX, bytes: u64::MAX, time, is_rationed: false };
        let fully_read = loop {
            // The engine reads the manifest itself before it lets the node leave.
            let with_control = false;
            match self.check_and_repair(budget, with_control).await {
                Verdict::Intact { fully_read } => break fully_read,
                Verdict::Damaged(_) => return Err(self.explain(StopError::NotRepaired)),
                Verdict::Inconclusive(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
        };

        // Retry until the bucket and the key services respond.
        while !self.check_keys(&mut UnwrapCheck::default(), Tried::Any).await {
            tokio::time::sleep(RETRY_PAUSE).await;
        }

        let ignored_conditions = self.checks.results.lock().status.conditions_ignored.is_some();
        if ignored_conditions {
            self.check_conditions().await;
        }

        self.log_changes();
        // The engine itself waits for the uploads.
        if !self.obstacles().is_empty() {
            return Err(self.explain(StopError::NotRestorable));
        }
        tracing::info!(event = "bucket_verified", fully_read, "the bucket has every object that a restore needs");
        Ok(())
    }

    /// Adds the known obstacles to a restore to the reason for an incomplete stop.
    pub(crate) fn explain(&self, undone: StopError) -> StopError {
        let obstacles = self.obstacles();
        if obstacles.is_empty() {
            return undone;
        }
        StopError::WithObstacles { undone: Box::new(undone), obstacles, data_dir: self.config.data_dir.clone() }
    }
}
