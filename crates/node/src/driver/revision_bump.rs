//! Keeps a new Primary from serving until its revision bump is committed (R12, R32).
//!
//! Clients may have seen revisions that were lost with the disks, so a read before the bump would return an older one. Until
//! it gets `Leading`, the engine also neither delegates elections nor pauses writes for a leadership transfer.

use crate::driver::Driver;
use crate::host::clock::boot_millis;
use crate::write::primary::Primary;
use crate::write::proposal::{Change, Proposal};
use netsy_mutants::{Mutant, is_mutant};
use netsy_mvcc::auth::Caller;
use std::sync::Arc;
use std::time::Duration;

const RETRY_PAUSE: Duration = Duration::from_millis(20);

impl Driver {
    /// Commits the revision bump, and then starts to serve, unless the term or the node ends first.
    pub(super) async fn serve_after_bump(&self, primary: Arc<Primary>) {
        if !serving_waits_for_bump() {
            self.announce_leading(primary.clone());
        }

        tokio::select! {
            biased;
            () = primary.ended() => return,
            () = self.context.host.wait_ended() => return,
            () = self.commit_first_write() => {}
        }

        // Clients could not renew their leases during the wait, so it must not count against them. Should the term have
        // just ended, the timers are unused: only a serving Primary expires leases, and each term restarts them.
        self.context.state.store.write().lease_extend_all(boot_millis());
        self.announce_leading(primary);
    }

    /// Commits a no-op. The evaluator puts the bump before the term's first write.
    async fn commit_first_write(&self) {
        loop {
            let no_op = Proposal::new(Caller::Node, Change::NoOp);
            let Err(error) = self.workers.log_thread.write(no_op, None, std::future::pending).await else { return };
            tracing::debug!(%error, "the revision bump was not committed; retrying");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

/// R32: a Primary serves only once its revision bump is committed.
fn serving_waits_for_bump() -> bool {
    !is_mutant(Mutant::ServesBeforeBump)
}
