//! Handles a full or stalled disk: a Primary transfers leadership to a voter, and a Primary-elect abandons its term.

use crate::command::Report;
use crate::config::Millis;
use crate::election::transfer::TransferCause;
use crate::engine::Engine;
use crate::event::LocalSeq;
use crate::outbox::Outbox;
use crate::replication::primary::Phase;

/// How long the disk may be full before a leadership transfer, and the interval between attempts.
const FULL_MAX: Millis = 1_000;
/// How long an operation may wait for the disk. It allows for two syncs, as one may be running when it is queued.
const STALL_TIMEOUT: Millis = 4_000;
/// A gap between ticks that exceeds both this and the heartbeat interval means that the whole process was paused,
/// including its log thread. That time does not count against the disk.
const PROCESS_PAUSE_MIN: Millis = 1_000;

/// The disk work that the log thread is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Work {
    /// An operation of the engine.
    Op(LocalSeq),
    /// Any other task. It blocks the engine's operations.
    Task(u64),
}

/// The health of the local disk.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Disk {
    /// When the disk filled up, or when a transfer was last attempted for that reason.
    full: Option<Millis>,
    /// The log thread's current task, other than the engine's operations.
    task: Option<u64>,
    /// The pending work, and since when it has been pending.
    pending: Option<(Work, Millis)>,
    /// The work that was reported as stalled.
    stalled: Option<Work>,
    /// The time of the last tick.
    ticked: Millis,
}

impl Disk {
    pub(crate) fn set_full(&mut self, now: Millis, full: bool) {
        self.full = full.then(|| self.full.unwrap_or(now));
    }

    pub(crate) fn set_task(&mut self, task: Option<u64>) {
        self.task = task;
    }

    /// Returns whether the disk has stalled, and reports when that changes. `op` is the oldest pending operation.
    fn detect_stall(&mut self, now: Millis, op: Option<LocalSeq>, heartbeat: Millis, outbox: &mut Outbox) -> bool {
        let tick_gap = now.saturating_sub(std::mem::replace(&mut self.ticked, now));
        if tick_gap > PROCESS_PAUSE_MIN.max(heartbeat)
            && let Some((_, since)) = &mut self.pending
        {
            *since = since.saturating_add(tick_gap).min(now);
        }
        let pending = self.task.map(Work::Task).or(op.map(Work::Op));
        if pending != self.pending.map(|(work, _)| work) {
            self.pending = pending.map(|work| (work, now));
        }
        let stalled = self.pending.is_some_and(|(_, since)| now.saturating_sub(since) >= STALL_TIMEOUT);
        if self.stalled.is_some() && self.stalled != pending {
            self.stalled = None;
            outbox.report(Report::DiskHangs(false));
        }
        if stalled && self.stalled.is_none() {
            self.stalled = pending;
            outbox.report(Report::DiskHangs(true));
        }
        stalled
    }
}

impl Engine {
    /// Makes a Primary with a full or stalled disk give up leadership.
    ///
    /// The other voters commit writes without this disk, but only until the entries that wait for it reach their
    /// bound. The election does not need this node's promise.
    pub(crate) fn tick_disk(&mut self) {
        let now = self.now;
        let interval = self.config.settings.heartbeat_interval;
        let full = self.disk.full.is_some_and(|since| now.saturating_sub(since) >= FULL_MAX);
        let stalled = self.disk.detect_stall(now, self.log.first_pending(), interval, &mut self.outbox);
        let Some(primary) = &mut self.primary else { return };
        primary.delegating.cannot_promise = stalled && primary.manifest.voters.len() == 2;
        if !full && !stalled {
            return;
        }

        if primary.phase != Phase::Ready {
            // Loading the object log stores large batches, so a slow operation then is not a stall.
            let is_takeover_stuck = full || primary.replicates();
            let has_replicas = !primary.streams.is_empty() || !primary.waiting_hellos.is_empty();
            if is_takeover_stuck && has_replicas {
                // The Elector notices that no takeover is in progress, and elects another node.
                self.step_down();
            }
            return;
        }

        // One of two voters is enough for an election through the bucket, so the delegation is revoked first.
        if primary.delegating.cannot_promise && primary.delegating.authority.voters_may_elect() {
            return;
        }

        let is_changing_manifest = primary.change.is_some();
        let is_being_replaced = self.lifecycle.is_stepping_down() || self.promised_later_term();
        if is_changing_manifest || is_being_replaced {
            return;
        }

        // Restart both timers, so that a failed transfer is retried after the same delay.
        self.disk.full = self.disk.full.map(|_| now);
        self.disk.pending = self.disk.pending.map(|(work, _)| (work, now));
        // This does nothing if no replica can succeed this node, which then stays Primary.
        self.start_transfer(None, TransferCause::Automatic);
    }
}
