//! Where this process is in its life: the terms it led, a leadership transfer or shutdown in progress, and its exit.
//!
//! `election::transfer` and `election::stop` have the handlers.

use crate::command::Command;
use crate::config::Stored;
use crate::election::stop::{Stop, StopPhase, Vote};
use crate::election::transfer::Transfer;
use crate::engine::Engine;
use netsy_api::ids::{LogIndex, Session, Term};

#[derive(Default)]
pub(crate) struct Lifecycle {
    /// An earlier process of this database that waited out all previous read leases in its last term (R9).
    pub(crate) lease_waited_by: Option<Session>,
    /// The greatest term that this process led or stepped down from.
    pub(crate) last_led: Term,
    /// Where the object log ended when this process stepped down from `last_led`, if it lacked committed entries.
    pub(crate) unuploaded_after: Option<LogIndex>,
    pub(crate) transfer: Option<Transfer>,
    pub(crate) stop: Option<Stop>,
    /// The engine ignores all further events.
    pub(crate) ended: bool,
}

impl Lifecycle {
    pub(crate) fn new(stored: &Stored) -> Self {
        // R9: a process that promised a later term after it led may have been elected again, and may have exited before
        // it waited out the leases taken since. No process is elected without a promise.
        let lease_waited_by = stored.led.filter(|(_, term)| *term == stored.promised).map(|(session, _)| session);
        Self { lease_waited_by, ..Self::default() }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stop.is_some()
    }

    /// Whether a leadership transfer or a shutdown is in progress.
    pub(crate) fn is_stepping_down(&self) -> bool {
        self.transfer.is_some() || self.stop.is_some()
    }

    pub(crate) fn writes_paused(&self) -> bool {
        self.transfer.as_ref().is_some_and(|h| h.paused) || self.stop.as_ref().is_some_and(|s| s.final_flush.is_some())
    }

    /// Whether this process is shutting down and the cluster no longer needs it.
    pub(crate) fn has_left(&self) -> bool {
        self.stop.as_ref().is_some_and(|stop| stop.phase != StopPhase::Leaving)
    }

    /// Whether this process has drained its requests and only has to mark its registration as stopped.
    pub(crate) fn is_finishing(&self) -> bool {
        self.stop.as_ref().is_some_and(|stop| matches!(stop.phase, StopPhase::Finishing(_) | StopPhase::Marking))
    }

    /// Whether this process will exit as a voter.
    pub(crate) fn keeps_vote(&self) -> bool {
        let phase = self.stop.as_ref().map(|stop| stop.phase);
        let Some(StopPhase::Draining(vote) | StopPhase::Finishing(vote)) = phase else { return false };
        matches!(vote, Vote::Kept | Vote::Stranded)
    }

    /// Clears the state of a transfer after this process has stepped down.
    pub(crate) fn clear_transfer(&mut self) {
        self.transfer = None;
        if let Some(stop) = &mut self.stop {
            stop.final_flush = None;
        }
    }
}

impl Engine {
    pub(crate) fn halt(&mut self, reason: String) {
        self.terminate();
        self.outbox.push(Command::Halt(reason));
    }

    /// Fails all pending writes and reads, and ends the engine. The caller then issues the command that gives the reason.
    pub(crate) fn terminate(&mut self) {
        if let Some(primary) = self.primary.take() {
            self.outbox.abandon_take_over();
            self.outbox.push(Command::StepDown { term: primary.term, shown: self.log.applied() });
        }
        self.outbox.push(Command::ReadsFailed { through: self.reads.last });
        self.lifecycle.ended = true;
    }
}
