//! Logs that the quota was reached, and what fills it.

use crate::apply::usage::describe_largest;
use crate::write::worker::LogWorker;
use std::time::Duration;

/// How long the log line waits for the scan.
const SCAN_TIMEOUT: Duration = Duration::from_secs(20);
const UNKNOWN: &str = "unknown: run `netsy usage`";

impl LogWorker {
    /// The scan runs in the background, because the deletes and compactions that free space must not wait for it.
    pub(super) fn report_nospace(&self) {
        let (used, limit) = (self.metrics.usage.bytes(), self.db_bytes_max);
        // The scan starts a thread, which the simulator cannot schedule.
        if netsy_runtime::simulation::is_active() {
            return log(used, limit, UNKNOWN);
        }
        let (host, state, local) = (self.handle.host.clone(), self.state.clone(), self.local.clone());
        self.handle.host.spawn("largest prefixes", async move {
            let largest = tokio::select! {
                biased;
                () = host.stopping() => None,
                () = tokio::time::sleep(SCAN_TIMEOUT) => None,
                largest = describe_largest(&state, &local) => largest.ok(),
            };
            log(used, limit, largest.as_deref().unwrap_or(UNKNOWN));
        });
    }
}

fn log(used: u64, limit: u64, largest_prefixes: &str) {
    tracing::error!(
        event = "nospace_raised",
        used,
        limit,
        largest_prefixes,
        "database space exceeded: NOSPACE alarm raised; compact, or raise limits.db_bytes_max, then disarm the alarm"
    );
}
