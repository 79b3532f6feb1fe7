//! Rolls back entries that never became visible (R7).

use crate::error::ApplyError;
use crate::store::{Store, Undo};
use netsy_api::ids::{LogIndex, Position};
use netsy_api::log::Mutation;

impl Store {
    /// Drops every entry after `last`, such as a deposed Primary's entries that did not survive in the log.
    ///
    /// Fails if any of them is visible. The local database truncates its rows separately, and their positions are
    /// reused.
    pub fn rollback(&mut self, last: LogIndex) -> Result<(), ApplyError> {
        if last < self.visible.index {
            return Err(ApplyError::RollbackBelowVisible { last, visible: self.visible.index });
        }
        while self.head.index > last {
            let Some(dropped) = self.pending.pop_back() else { break };
            let before = self.pending.back().map_or(self.visible, |p| p.after);
            self.undo(dropped.after.index, before.next_position, &dropped.entry.mutations, dropped.undo);
            self.head = before;
        }
        assert!(self.head.index <= last, "entry {} is not visible, but cannot be undone", self.head.index);
        Ok(())
    }

    /// Undoes the mutations of entry `index`, whose first position is `first`.
    pub(crate) fn undo(&mut self, index: LogIndex, first: Position, mutations: &[Mutation], mut undo: Vec<Undo>) {
        for mutation in mutations.iter().rev() {
            match mutation {
                Mutation::Put { key, .. } | Mutation::Delete { key } if mutation.is_key_change() => {
                    let Some((dropped, before)) = self.index.pop(key) else { continue };
                    self.cache.remove(dropped.slot, dropped.position);
                    self.ledger.remove(dropped.position);
                    if dropped.lease.0 != 0 {
                        self.lessor.detach(dropped.lease, key);
                    }
                    if let Some(before) = before.filter(|b| b.lease.0 != 0) {
                        self.lessor.attach(before.lease, key);
                    }
                }
                _ => {
                    if let Some(step) = undo.pop() {
                        self.undo_step(index, step);
                    }
                }
            }
        }

        while self.dead_rows.back().is_some_and(|d| d.by >= index) {
            self.dead_rows.pop_back();
        }
        self.cache.roll_back(Position(first.0 - 1));
    }

    fn undo_step(&mut self, index: LogIndex, step: Undo) {
        match step {
            Undo::Grant(id) => {
                self.lessor.remove(id);
            }
            Undo::Regrant(id, seconds, row) => {
                self.lessor.regrant(id, seconds, row);
            }
            Undo::Revoke(id) => self.lessor.restore_revoked(id, index),
            Undo::Checkpoint(id, seconds, row) => {
                self.lessor.checkpoint(id, seconds, row);
            }
            // The compaction revision itself is restored with the head's `Mark`.
            Undo::Compact(row) => self.compact_row = row,
            Undo::Record(Some(before)) => self.head_records = before,
            Undo::Record(None) | Undo::Plan => {}
            Undo::Writer(before) => self.writer.undo(before),
            Undo::Alarm(member_id, alarm, before) => {
                self.alarms.set(member_id, alarm, before);
            }
        }
    }
}
