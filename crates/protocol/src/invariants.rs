//! Checks of the engine's own state after each step, in every build. A breach is a bug, and halts the node.
//!
//! Each check compares two numbers. None spans a restart, because a rebuild or a restore starts a new engine.

use crate::engine::Engine;
use netsy_api::ids::{LogIndex, Term};

/// The state that the invariants constrain, as of the end of a step.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Watermarks {
    promised: Term,
    applied: LogIndex,
    durable: LogIndex,
    end: LogIndex,
    /// The term and commit index of a Primary that has completed its takeover (R4).
    ///
    /// No other node's commit index is bounded by its log. A replica learns of commits before it has the entries, and a
    /// Primary-elect knows only the end of the object log, which may be below its applied index.
    commit: Option<(Term, LogIndex)>,
}

impl Watermarks {
    /// The first invariant that does not hold, given the state `before` the step.
    fn breach(&self, before: &Self) -> Option<&'static str> {
        if self.promised < before.promised {
            return Some("the promised term fell (R2)");
        }
        if self.applied < before.applied {
            return Some("the applied index fell (R8)");
        }
        if self.applied > self.end {
            return Some("the applied index is past the log's end (R7)");
        }
        if self.durable > self.end {
            return Some("the durable index is past the log's end (R2)");
        }
        let (term, committed) = self.commit?;
        if self.applied > committed {
            return Some("the Primary applied an uncommitted entry (R8)");
        }
        if committed > self.end {
            return Some("the Primary's commit index is past its log's end (R5)");
        }
        let fell = before.commit.is_some_and(|(earlier_term, earlier)| earlier_term == term && committed < earlier);
        fell.then_some("the Primary's commit index fell (R5)")
    }
}

impl Engine {
    /// Halts the engine if an invariant does not hold. A mutant is exempt, so that the simulator's checkers must catch
    /// it by its effects.
    pub(crate) fn check_invariants(&mut self) {
        if self.lifecycle.ended || netsy_mutants::active_mutant().is_some() {
            return;
        }
        let tracker = self.primary.as_ref().and_then(|primary| primary.tracker.as_ref());
        let after = Watermarks {
            promised: self.log.promised(),
            applied: self.log.applied(),
            durable: self.log.durable(),
            end: self.log.end().last_index,
            commit: tracker.map(|tracker| (tracker.term(), tracker.committed())),
        };
        let before = std::mem::replace(&mut self.watermarks, after);
        if let Some(breach) = after.breach(&before) {
            self.halt(format!("a protocol invariant was violated: {breach}; before: {before:?}; after: {after:?}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::event::Event;
    use crate::fixtures::start;
    use crate::replication::local_log::LocalLog;

    fn marks(promised: u64, applied: u64, durable: u64, end: u64, commit: Option<(u64, u64)>) -> Watermarks {
        Watermarks {
            promised: Term(promised),
            applied: LogIndex(applied),
            durable: LogIndex(durable),
            end: LogIndex(end),
            commit: commit.map(|(term, index)| (Term(term), LogIndex(index))),
        }
    }

    #[test]
    fn each_breach_is_detected() {
        let before = marks(3, 5, 8, 9, Some((3, 7)));
        for (after, expected) in [
            (marks(2, 5, 8, 9, None), "promised term fell"),
            (marks(3, 4, 8, 9, None), "applied index fell"),
            (marks(3, 5, 4, 4, None), "applied index is past"),
            (marks(3, 5, 8, 7, None), "durable index is past"),
            (marks(3, 8, 8, 9, Some((3, 7))), "applied an uncommitted entry"),
            (marks(3, 5, 8, 9, Some((3, 10))), "commit index is past"),
            (marks(3, 5, 8, 9, Some((3, 6))), "commit index fell"),
        ] {
            assert!(after.breach(&before).is_some_and(|breach| breach.contains(expected)), "{expected}");
        }
    }

    #[test]
    fn legal_steps_are_no_breach() {
        let before = marks(3, 5, 8, 9, Some((3, 7)));
        assert_eq!(before.breach(&before), None);
        assert_eq!(marks(4, 5, 5, 5, None).breach(&before), None, "a truncation to the applied index");
        assert_eq!(marks(3, 9, 8, 9, Some((3, 9))).breach(&before), None, "a commit ahead of the Primary's own disk");
    }

    /// Runs one step, and returns the reason if it halted the engine.
    fn step(engine: &mut Engine) -> Option<String> {
        engine.step(1_000, Event::DiskTask(None));
        std::iter::from_fn(|| engine.next_output()).find_map(|output| match output {
            Command::Halt(why) => Some(why),
            _ => None,
        })
    }

    fn forget_a_promise(engine: &mut Engine) {
        engine.promise_handler().raise(Term(3));
        assert_eq!(step(engine), None);
        engine.log = LocalLog::new(start("a").stored);
    }

    #[test]
    fn a_breach_halts_the_engine_without_a_quarantine() {
        let mut engine = Engine::boot(1_000, start("a").into());
        forget_a_promise(&mut engine);
        assert!(step(&mut engine).is_some_and(|why| why.contains("promised term fell")));
        assert!(engine.lifecycle.ended);
        assert_eq!(engine.lost_commits(), None);
    }

    #[test]
    fn a_mutant_is_not_checked() {
        let mut engine = Engine::boot(1_000, start("a").into());
        forget_a_promise(&mut engine);
        let halt = netsy_mutants::with_mutant(Some(netsy_mutants::Mutant::NoSeal), || step(&mut engine));
        assert_eq!(halt, None);
    }
}
