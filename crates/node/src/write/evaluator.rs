//! The state with which a Primary evaluates proposals, and the thread that does so while the disk is slow.
//!
//! The log thread normally evaluates a batch and then stores it, which saves waking a second thread. But while its disk is
//! slow and the other voters can commit without it (R5), [`pipeline`] evaluates and replicates the next batches, and the
//! log thread only stores them. A lock keeps the two from evaluating at once.

use crate::apply::AppliedState;
use crate::apply::applier::Applier;
use crate::cluster::Registry;
use crate::log::LocalLog;
use crate::telemetry::metrics::Metrics;
use crate::write::points::{BrokenRule, Points};
use crate::write::primary::Primary;
use crate::write::proposal::{Proposal, Responder};
use crate::write::{LogEvents, LogThread};
use netsy_api::ids::{Revision, Term};
use netsy_localdb::LogEnd;
use netsy_runtime::{serving, simulation};
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use tokio::sync::{Mutex, mpsc};

pub(crate) struct Evaluator {
    pub(crate) handle: Arc<LogThread>,
    pub(crate) state: Arc<AppliedState>,
    pub(crate) applier: Arc<Applier>,
    pub(crate) local: Arc<LocalLog>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) driver: Arc<dyn LogEvents>,
    pub(crate) db_bytes_max: u64,
    pub(crate) proposals: mpsc::Receiver<(Proposal, Responder)>,
    /// Proposals that have left the channel and wait for a batch.
    pub(crate) taken: VecDeque<(Proposal, Responder)>,
    pub(crate) leading: Option<Arc<Primary>>,
    /// The newest term from which this process has stepped down.
    pub(crate) retired_term: Term,
    /// Becomes the first entry of the term. It stays set, because the batch with that entry may be rolled back.
    pub(crate) revision_bump: Option<Revision>,
}

impl Evaluator {
    /// Whether another batch would have proposals to evaluate or to reject.
    pub(super) fn has_more(&self) -> bool {
        if !self.proposals.is_empty() {
            return true;
        }

        // While a leadership transfer or a stop pauses writes, a batch would not touch the proposals in `taken`.
        !self.taken.is_empty() && !self.handle.turns.is_paused()
    }

    /// Lets the values of this node's own entries through `durable` leave memory, and checks the write path's points.
    pub(super) fn stored(&self, durable: LogEnd) -> Result<(), BrokenRule> {
        // After a step-down, these entries may have been rolled back. The applier then decides what may be evicted.
        let Some(primary) = &self.leading else { return Ok(()) };
        let uploaded = self.local.uploaded();
        let uploaded = (uploaded.term == primary.term).then_some(uploaded.last_index);

        let mut store = self.state.store.write();
        store.written_through(durable.position);
        let applied = store.visible_index();
        let evictable = store.evictable_through();
        let evaluated = store.last_index();
        drop(store);

        // The head cannot move, because the caller holds the evaluator's lock.
        let committed = primary.publisher.committed();
        Points { uploaded, applied, committed, evictable, durable, evaluated }.check()
    }
}

/// The second thread, which evaluates proposals while the write path is *pipelined*: the disk is slow, and the other
/// voters can commit without it. This thread exits with the log thread, which owns the evaluator.
pub(crate) async fn pipeline(evaluator: Weak<Mutex<Evaluator>>, handle: Arc<LogThread>) {
    // A simulation runs everything on one thread.
    serving::set(!simulation::is_active());

    while let Some(shared) = evaluator.upgrade() {
        if handle.disk.is_slow()
            && let Some(step_down) = handle.turns.take_step_down()
        {
            let mut evaluator = shared.lock().await;
            if evaluator.step_down(step_down) {
                // These batches only reject the proposals, and so release their permits.
                while !evaluator.taken.is_empty() {
                    evaluator.next_batch().await;
                }
            }
        }

        // The queue bounds how far evaluation can run ahead of the disk.
        let may_evaluate = handle.turns.is_pipelined() && !handle.queue.is_full();
        if !may_evaluate {
            drop(shared);
            handle.turns.wait_for_turn().await;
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
            handle.turns.wait_for_turn().await;
        }
    }
}
