//! The bucket check before the last node stops: after a clean exit, operators may discard every disk.

use crate::snapshot::check::BucketChecker;
use netsy_objects::snapshot::{ScrubBudget, Verdict};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The log and the snapshot are each read for this fraction of `drain_timeout`, which leaves time for a repair.
const SCRUB_TIME_DIVISOR: u32 = 10;

impl BucketChecker {
    /// Checks the bucket whenever the engine is about to give up the cluster's last vote. Returns only if the bucket is
    /// damaged and cannot be repaired, with the reason.
    pub(crate) async fn guard_last_vote(&self) -> String {
        let requested = || self.driver.bucket_check_requested();
        loop {
            if let Some(term) = requested().filter(|_| self.driver.role().is_primary()) {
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
    pub(crate) async fn verify(&self) -> Result<(), String> {
        let time = self.config.drain_timeout / SCRUB_TIME_DIVISOR;
        loop {
            match self.check_and_repair(ScrubBudget { objects: usize::MAX, bytes: u64::MAX, time }).await {
                Verdict::Intact { fully_read } => {
                    tracing::info!(
                        event = "bucket_verified",
                        fully_read,
                        "the bucket has every object that a restore needs"
                    );
                    return Ok(());
                }
                Verdict::Damaged(damage) => return Err(self.unrepaired(&damage.to_string())),
                Verdict::Inconclusive(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Adds known damage to the reason for a stop that timed out.
    pub(crate) fn explain(&self, undone: String) -> String {
        match &self.audit.status.lock().damage {
            Some(damage) => format!("{undone}; {}", self.unrepaired(damage)),
            None => undone,
        }
    }

    fn unrepaired(&self, damage: &str) -> String {
        format!(
            "the bucket is damaged and was not repaired: {damage}. Keep {}, which may be the only complete copy: start the \
         node again and wait for the log event bucket_repaired",
            self.config.data_dir.display()
        )
    }
}
