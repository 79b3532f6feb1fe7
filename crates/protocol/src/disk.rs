//! A Primary whose disk takes nothing, as it is full or hangs: it hands over to a voter that can take its place, or gives
//! the term up where it does not lead yet.

use crate::command::Report;
use crate::config::Millis;
use crate::engine::Engine;
use crate::event::LocalSeq;
use crate::primary::Phase;

/// A disk may be full for so long before another node takes over; and then between two tries.
const FULL_MAX: Millis = 1_000;
/// One sync may take so long. Two, as an operation may come while another one is synced.
const HANGS_MAX: Millis = 4_000;
/// Ticks come far more often than this, and than heartbeats. Without one for longer this process did not run, and its log
/// thread did not either: that is no fault of the disk.
const STOOD_STILL: Millis = 1_000;

/// What the log thread may wait for the disk with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Work {
    /// An operation of the engine.
    Op(LocalSeq),
    /// Something else, which all operations wait for.
    Task(u64),
}

/// What the local disk does not take.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Disk {
    /// Full since then, or since that was last acted on.
    full: Option<Millis>,
    /// What the log thread does beside the engine's operations.
    task: Option<u64>,
    /// What is waited for, and since when.
    waits: Option<(Work, Millis)>,
    /// The one that was reported as taking too long.
    hangs: Option<Work>,
    /// The last tick.
    ticked: Millis,
}

impl Engine {
    /// The local database cannot be written for want of space, or can again.
    pub(crate) fn on_disk_full(&mut self, full: bool) {
        self.disk.full = full.then(|| self.disk.full.unwrap_or(self.now));
    }

    /// The log thread is at this, or at no such thing.
    pub(crate) fn on_disk_task(&mut self, task: Option<u64>) {
        self.disk.task = task;
    }

    /// Writes could go on with the other voters' copies alone, but none of them is made while the log thread waits for the
    /// disk; an election needs no promise of this node.
    pub(crate) fn tick_disk(&mut self) {
        let now = self.now;
        let unseen = now.saturating_sub(std::mem::replace(&mut self.disk.ticked, now));
        if unseen > STOOD_STILL.max(self.config.settings.heartbeat_interval)
            && let Some((_, since)) = &mut self.disk.waits
        {
            *since = since.saturating_add(unseen).min(now);
        }
        let waits = self.disk.task.map(Work::Task).or(self.log.waits_for().map(Work::Op));
        if waits != self.disk.waits.map(|(work, _)| work) {
            self.disk.waits = waits.map(|work| (work, now));
        }
        let full = self.disk.full.is_some_and(|since| now.saturating_sub(since) >= FULL_MAX);
        let hangs = self.disk.waits.is_some_and(|(_, since)| now.saturating_sub(since) >= HANGS_MAX);
        if self.disk.hangs.is_some() && self.disk.hangs != waits {
            self.disk.hangs = None;
            self.outbox.report(Report::DiskHangs(false));
        }
        if hangs && self.disk.hangs.is_none() {
            self.disk.hangs = waits;
            self.outbox.report(Report::DiskHangs(true));
        }
        let Some(primary) = self.primary.as_ref().filter(|_| full || hangs) else { return };
        if primary.phase != Phase::Ready {
            // Much is stored at once while the object log is loaded, which may take long.
            let stuck = full || primary.phase == Phase::Starting;
            let followed = !primary.streams.is_empty() || !primary.waiting_hellos.is_empty();
            if stuck && followed {
                // The Elector sees that nobody takes over, and has another node elected.
                self.step_down();
            }
            return;
        }
        if primary.change.is_some() || self.lifecycle.is_stepping_down() || self.is_bound() {
            return;
        }
        // Tried again after as long.
        self.disk.full = self.disk.full.map(|_| now);
        self.disk.waits = waits.map(|work| (work, now));
        self.start_hand_over(None, false);
    }
}
