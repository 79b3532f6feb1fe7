//! What the Primary does at a full quota: it lets the writes pass that free space, and logs what fills the database.

use crate::apply::usage::describe_largest;
use crate::write::evaluator::Evaluator;
use netsy_mvcc::{Error, Evaluated, Store, WriteRequest};
use std::time::Duration;

/// How long the log line waits for the scan.
const SCAN_TIMEOUT: Duration = Duration::from_secs(20);
const UNKNOWN: &str = "unknown: run `netsy usage`";

impl Evaluator {
    /// Runs `evaluate`, and once more without the quotas if they refuse a request that the overdraft allows. The
    /// overdraft is a small allowance for the writes that Kubernetes needs in order to free space.
    pub(super) fn with_overdraft(
        &self,
        store: &mut Store,
        request: &WriteRequest,
        evaluate: impl Fn(&mut Store) -> Result<Evaluated, Error>,
    ) -> Result<Evaluated, Error> {
        let result = evaluate(store);
        if !matches!(result, Err(Error::NoSpace)) {
            return result;
        }

        let overdraft = &self.handle.overdraft;
        let refused = store.take_refused_puts();
        let compacted = store.compact_revision();
        let free_bytes = self.db_bytes_max.saturating_sub(self.local.usage.bytes());

        // Only the quotas of key prefixes list the puts that they refuse.
        if let Some(first_refused) = refused.first() {
            if overdraft.try_charge(&refused, compacted, free_bytes) {
                return store.waiving_quotas(&refused, evaluate);
            }
            overdraft.record_refusal(first_refused);
            return result;
        }

        // The NOSPACE alarm refused the request. Only the write that kube-apiserver makes before it compacts may pass.
        if !overdraft.allows_compaction_record(request, compacted) {
            return result;
        }

        let evaluated = store.waiving_quotas(&[], evaluate)?;
        let wrote_record = evaluated.entry.is_some();
        if wrote_record {
            overdraft.count_compaction_record();
        }
        Ok(evaluated)
    }

    /// Logs the NOSPACE alarm with the largest key prefixes. The scan for them runs in the background, because the
    /// deletes and compactions that free space must not wait.
    pub(super) fn report_nospace(&self) {
        let used = self.local.usage.bytes();
        let limit = self.db_bytes_max;

        // The scan starts a thread, which the simulator cannot schedule.
        if netsy_runtime::simulation::is_active() {
            return log(used, limit, UNKNOWN);
        }

        let host = self.handle.host.clone();
        let state = self.state.clone();
        let local = self.local.clone();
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
