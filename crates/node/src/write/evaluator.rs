//! The state with which a Primary evaluates proposals, and the thread that does so while the disk is slow.
//!
//! The log thread normally evaluates a batch and then stores it, which saves waking a second thread. But while its disk is
//! slow and the other voters can commit without it (R5), [`overtake`] evaluates and replicates the next batches, and the
//! log thread only stores them. A lock keeps the two from evaluating at once.

use crate::apply::AppliedState;
use crate::cluster::Registry;
use crate::log::LocalLog;
use crate::telemetry::metrics::Metrics;
use crate::write::primary::Primary;
use crate::write::proposal::{Proposal, Responder};
use crate::write::{LogEvents, LogThread};
use netsy_api::ids::Revision;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use tokio::sync::{Mutex, mpsc};

pub(crate) struct Evaluator {
    pub(crate) handle: Arc<LogThread>,
    pub(crate) state: Arc<AppliedState>,
    pub(crate) local: Arc<LocalLog>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) driver: Arc<dyn LogEvents>,
    pub(crate) db_bytes_max: u64,
    pub(crate) proposals: mpsc::Receiver<(Proposal, Responder)>,
    /// Proposals that have left the channel and wait for a batch.
    pub(crate) taken: VecDeque<(Proposal, Responder)>,
    pub(crate) leading: Option<Arc<Primary>>,
    /// Becomes the first entry of the term.
    pub(crate) revision_bump: Option<Revision>,
}

impl Evaluator {
    /// Whether another batch would have proposals to evaluate or to reject.
    pub(super) fn has_more(&self) -> bool {
        if !self.proposals.is_empty() {
            return true;
        }

        // While a leadership transfer or a stop pauses writes, a batch would not touch the proposals in `taken`.
        !self.taken.is_empty() && !self.handle.is_paused()
    }
}

/// The second thread, which evaluates proposals while the log thread is *overtaken*: its disk is slow, and the other
/// voters can commit without it. This thread exits with the log thread, which owns the evaluator.
pub(crate) async fn overtake(evaluator: Weak<Mutex<Evaluator>>, handle: Arc<LogThread>) {
    while let Some(shared) = evaluator.upgrade() {
        // The queue bounds how far evaluation can run ahead of the disk.
        let may_evaluate = handle.is_overtaken() && !handle.queue.is_full();
        if !may_evaluate {
            drop(shared);
            handle.evaluator_wakeup.wait(None).await;
            continue;
        }

        handle.wait_for_larger_batch().await;
        let mut evaluator = shared.lock_owned().await;
        let last_created = evaluator.next_batch().await;
        let queued = last_created.zip(evaluator.leading.clone());
        let has_more = evaluator.has_more();
        let state = evaluator.state.clone();
        let local = evaluator.local.clone();
        drop(evaluator);

        if let Some((last, primary)) = queued {
            handle.wake_for_queue();

            // Group commit: proposals that arrive while this batch is in flight form the next batch. That batch starts
            // when the quorum or the local disk has this batch, whichever is faster. A wait fails only if the node has
            // ended.
            tokio::select! {
                biased;
                _ = state.wait_applied(last) => {}
                _ = local.wait_durable(last) => {}
                () = primary.ended() => {}
            }
        } else if !has_more {
            handle.evaluator_wakeup.wait(None).await;
        }
    }
}
