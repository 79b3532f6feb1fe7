//! The states of a migration from a running etcd (docs/decisions/0035-cutover.md).

use crate::record::Migration;
use crate::record::migration::State;

impl Migration {
    /// The name of its system record.
    pub const RECORD: &str = "migration";
    /// The states' names, in the order of their numbers.
    pub const STATES: [&str; 5] = ["copying", "following", "fencing", "done", "aborted"];

    pub fn state_name(&self) -> &'static str {
        Self::STATES[self.state() as usize]
    }

    /// Whether etcd still orders the writes, so that this cluster must evaluate none.
    pub fn is_pending(&self) -> bool {
        self.state() != State::Done
    }

    /// Why keys and leases are not served, if they are not.
    pub fn refusal(&self) -> Option<&'static str> {
        match self.state() {
            State::Copying => Some("this cluster is copying etcd's data: see `netsy migrate status`"),
            State::Aborted => Some("the migration was aborted: use etcd, or run `netsy migrate follow` again"),
            State::Following | State::Fencing | State::Done => None,
        }
    }

    /// The record after a change to `state`.
    pub fn entering(&self, state: State) -> Self {
        Self {
            state: state.into(),
            attempts: self.attempts + u32::from(state == State::Fencing),
            copies: self.copies + u32::from(state == State::Copying),
            reason: String::new(),
            ..self.clone()
        }
    }

    /// The member ID in the CORRUPT alarm of the latest attempt.
    pub fn fence(&self) -> u64 {
        u64::from(self.fence_prefix) << 32 | u64::from(self.attempts)
    }

    /// Whether this migration raised the alarm with this member ID.
    pub fn owns(&self, member_id: u64) -> bool {
        member_id >> 32 == u64::from(self.fence_prefix)
    }

    /// Whether the alarm with this member ID belongs to an attempt that began after this record.
    pub fn is_later_attempt(&self, member_id: u64) -> bool {
        self.owns(member_id) && member_id > self.fence()
    }

    /// Whether the alarm with this member ID belongs to an attempt that can no longer complete. Once true for a
    /// committed record, it is true for every later one, so a deposed Primary may act on it.
    pub fn has_abandoned(&self, member_id: u64) -> bool {
        let latest_may_complete = matches!(self.state(), State::Fencing | State::Done);
        let is_earlier_attempt = member_id < self.fence();
        let is_abandoned_latest_attempt = member_id == self.fence() && !latest_may_complete;
        self.owns(member_id) && (is_earlier_attempt || is_abandoned_latest_attempt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_earlier_record_of_the_same_migration_lacks_an_attempt() {
        let [before, other] = [7, 6].map(|fence_prefix| Migration { fence_prefix, ..Migration::default() });
        let fencing = before.entering(State::Fencing);
        let fence = fencing.fence();
        assert_eq!([before, fencing, other].map(|record| record.is_later_attempt(fence)), [true, false, false]);
    }

    #[test]
    fn no_record_allows_lifting_the_fence_that_completes() {
        let following = Migration { fence_prefix: 7, ..Migration::default() }.entering(State::Following);
        let first = following.entering(State::Fencing);
        let abandoned = first.entering(State::Following);
        let second = abandoned.entering(State::Fencing);
        let all = [&following, &first, &abandoned, &second, &second.entering(State::Done)];
        assert_eq!(all.map(|record| record.has_abandoned(first.fence())), [false, false, true, true, true]);
        assert_eq!(all.map(|record| record.has_abandoned(second.fence())), [false; 5]);
        assert!(!abandoned.has_abandoned(6 << 32 | 1), "another cluster's fence");
    }
}
