//! Turns a Primary's state back into a replica's. That needs no disk, so a node whose disk hangs keeps serving afterwards.

use crate::write::evaluator::Evaluator;
use crate::write::queue::StepDown;
use crate::write::rules;

impl Evaluator {
    /// Steps down from `term`, and rolls the in-memory state back to the applied index, because a replica may only
    /// expose committed entries (R8). The entries are stored all the same: the next Primary decides which belong to the
    /// log (R7).
    ///
    /// The log thread calls this in the engine's order. While the disk is slow, the second thread has done so before.
    /// Returns whether the node was still creating entries.
    pub(super) fn step_down(&mut self, StepDown { term, applied }: StepDown) -> bool {
        self.retired_term = self.retired_term.max(term);
        let Some(primary) = self.leading.take_if(|primary| primary.term == term) else { return false };

        // Paused proposals now go to the new Primary.
        self.handle.wake_if_paused();

        // The engine's command to apply the entries through `applied` may still be queued. After the rollback, that
        // command would acknowledge writes that readers cannot see. The rule returns `None` only in mutation tests.
        if let Some(index) = rules::apply_before_rollback(applied) {
            primary.apply_through(index);
        }

        let mut store = self.state.store.write();
        let visible = store.visible_index();
        if let Err(error) = store.rollback(visible) {
            drop(store);
            self.driver.halt(error.to_string());
            return true;
        }
        store.lease_forget_deadlines();
        drop(store);
        self.state.compactions.roll_back(visible);

        // The database may not have these entries yet.
        self.applier.resume(primary.window.entries_after(visible));
        true
    }
}
