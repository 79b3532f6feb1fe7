//! Ticks the engine at a fraction of the heartbeat timeout, and by the deadlines that it requests.

use super::Output;
use crate::driver::Driver;
use crate::host::clock::boot_millis;
use netsy_api::ids::Revision;
use netsy_protocol::engine::Engine;
use netsy_protocol::event::Event;
use parking_lot::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Notify;

/// Retries and grace periods are no more precise than the ticks. Only a long heartbeat interval makes them rarer than this.
const INTERVAL_MAX: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct Timer {
    /// By the boot clock.
    deadline: Mutex<Option<u64>>,
    changed: Notify,
}

impl Timer {
    /// Keeps the earlier of the two deadlines.
    pub(super) fn wake_by(&self, at: u64) {
        if self.keep_earlier(at) {
            self.changed.notify_one();
        }
    }

    fn keep_earlier(&self, at: u64) -> bool {
        let mut deadline = self.deadline.lock();
        let earlier = deadline.is_none_or(|known| at < known);
        if earlier {
            *deadline = Some(at);
        }
        earlier
    }
}

/// The lowest revision that watches needed at one moment.
pub(super) struct WatchNeeds {
    lowest: Option<Revision>,
    floors: u64,
}

impl Driver {
    pub(super) async fn run_ticks(&self) {
        let heartbeat_interval = self.context.config.heartbeat_interval;
        let missed_max = self.context.config.degradation_count;
        let interval = (heartbeat_interval * missed_max.clamp(2, 10) / 20).min(INTERVAL_MAX);
        let interval = interval.max(heartbeat_interval / 10).max(Duration::from_millis(1));

        let mut last_heartbeat_ms = boot_millis();
        loop {
            if Duration::from_millis(boot_millis().saturating_sub(last_heartbeat_ms)) >= heartbeat_interval {
                last_heartbeat_ms = boot_millis();
                // As in etcd, a follower reports only its own failed messages.
                if self.role.is_primary() || !self.role.has_leader() {
                    self.workers.peers.count_unsent_heartbeats(&self.context.registry);
                }
                if self.workers.peers.dials_outdated_members(&self.context.registry) {
                    self.dial_peers();
                }
            }

            let deadline = self.timer.deadline.lock().take();
            let pause =
                deadline.map_or(interval, |at| Duration::from_millis(at.saturating_sub(boot_millis())).min(interval));
            tokio::select! {
                biased;
                () = self.context.host.wait_ended() => return,
                () = tokio::time::sleep(pause) => self.tick(),
                // The engine has requested a new deadline. Put back the deadline that was taken above, in case it is earlier.
                () = self.timer.changed.notified() => if let Some(at) = deadline {
                    self.timer.keep_earlier(at);
                },
            }
        }
    }

    fn tick(&self) {
        let needs = self.watch_needs();
        let task = self.workers.log_thread.running_task();

        let (needs_entry, others_commit) = self.step(|engine, now| {
            engine.step(now, Event::DiskTask(task));
            self.report_watch_needs(&needs, engine, now);
            engine.step(now, Event::Tick);
            (engine.needs_entry(), engine.commits_without_own_disk())
        });

        self.workers.log_thread.choose_evaluator(others_commit);
        if let Some(primary) = self.role.primary()
            && needs_entry
        {
            primary.needs_entry.notify_one();
        }
        self.emit(Output::RefreshRole);
    }

    pub(super) fn watch_needs(&self) -> WatchNeeds {
        // The count first: a watch that starts after a counted floor needs nothing below it.
        let floors = self.watch_floors.load(Ordering::Acquire);
        WatchNeeds { lowest: self.context.state.oldest_watched(), floors }
    }

    /// False if a floor has come into force since. That floor reports newer needs, which these must not overwrite.
    pub(super) fn is_current(&self, needs: &WatchNeeds) -> bool {
        needs.floors == self.watch_floors.load(Ordering::Acquire)
    }

    pub(super) fn report_watch_needs(&self, needs: &WatchNeeds, engine: &mut Engine, now: u64) {
        if self.is_current(needs) {
            engine.step(now, Event::WatchLowest(needs.lowest));
        }
    }
}
