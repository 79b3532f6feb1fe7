//! Leadership transfer (section 4).

use crate::command::{Command, NO_ELECTOR, NOT_CAUGHT_UP, Report};
use crate::config::{Config, Millis};
use crate::election::lock::Lock;
use crate::election::steady::Steadiness;
use crate::engine::Engine;
use crate::message::{Message, TransferReason};
use crate::outbox::Outbox;
use crate::read::ReadLease;
use crate::reconcile::Run;
use crate::replication::local_log::LocalLog;
use crate::replication::primary::{Phase, Primary};
use crate::store_health::StoreHealth;
use netsy_api::ids::{LogIndex, NodeId};

/// A transfer is abandoned after this long, and the Primary continues.
const TRANSFER_TIMEOUT: Millis = 5_000;
/// A transfer is also abandoned once it has paused writes for this long.
const PAUSE_MAX: Millis = 2_000;
/// How long a transfer waits for uploads before it proceeds without them.
pub(super) const FLUSH_MAX: Millis = 1_000;
/// After a failed transfer, a Primary that is shutting down accepts writes for this long before it retries.
const NEXT_TRY: Millis = 1_000;
/// The retry interval of transfer requests and `Leave` messages.
pub(super) const REPEAT: Millis = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Uploading the log through this index, while writes continue.
    Flushing(LogIndex),
    /// Writes have been paused since this time, while the remaining entries are replicated and uploaded.
    Draining(Millis),
    /// Recording in the manifest that the read lease is released, so that the successor need not wait for it (R9).
    Releasing,
    /// The election was requested.
    Requested,
}

/// A leadership transfer in progress.
#[derive(Clone, Debug)]
pub(crate) struct Transfer {
    to: NodeId,
    /// An operator requested it.
    requested: bool,
    stopping: bool,
    /// The successor runs the election itself, while the last chunk is uploaded.
    pub(crate) direct: bool,
    /// This Primary runs the election among the voters, without the bucket (R17).
    by_voters: bool,
    pub(crate) paused: bool,
    paused_at: Millis,
    since: Millis,
    step: Step,
    repeat_at: Millis,
}

impl Primary {
    /// Picks the successor among the replicas that have caught up and are not stopping.
    ///
    /// It prefers one whose state is built, as writes would wait for that, then a voter, then the longest durable log.
    pub(super) fn successor(&self, requested: Option<&NodeId>, now: Millis, config: &Config) -> Option<NodeId> {
        let silence = config.heartbeat_timeout();
        // Behind a slow link, every receipt is older than that mark. A named successor need only have what is committed.
        let caught_up = requested.map_or(self.caught_up_index, |_| self.caught_up_index.min(self.committed()));
        self.streams
            .values()
            .filter(|r| r.durable >= caught_up && !r.stopping && now.saturating_sub(r.last_heard) <= silence)
            .filter(|r| requested.is_none_or(|requested| *requested == r.process.node_id))
            .filter(|r| {
                // A learner can win only if the election needs no voter's promise.
                self.manifest.is_voter(&r.process.voter()) || self.manifest.rule().election == 0
            })
            .max_by_key(|r| {
                (!r.building, self.manifest.is_voter(&r.process.voter()), r.durable, r.process.node_id.clone())
            })
            .map(|r| r.process.node_id.clone())
    }
}

/// Takes a leadership transfer through its steps.
struct TransferHandler<'a> {
    transfer: &'a mut Transfer,
    primary: &'a mut Primary,
    outbox: &'a mut Outbox,
    log: &'a LocalLog,
    store: &'a StoreHealth,
    lock: &'a Lock,
    steadiness: &'a Steadiness,
    config: &'a Config,
    now: Millis,
}

impl TransferHandler<'_> {
    /// Returns true if the read lease was just given up, which a change must then record in the manifest.
    fn advance(&mut self) -> bool {
        let now = self.now;
        let end = self.log.end().last_index;
        let promised_later_term = self.primary.promised_later_term(self.log, self.config);
        let transfer = &mut *self.transfer;
        let durable =
            self.primary.streams.values().filter(|r| r.process.node_id == transfer.to).map(|r| r.durable).max();
        match transfer.step {
            Step::Flushing(through) => {
                let over = now.saturating_sub(transfer.since) >= FLUSH_MAX;
                // An election needs object storage, so do not pause writes while it is failing.
                if self.primary.change.is_some() || self.store.is_failing() || self.primary.uploaded < through && !over
                {
                    return false;
                }
                transfer.paused = true;
                transfer.paused_at = now;
                transfer.step = Step::Draining(now);
                self.outbox.push(Command::Flush(end));
                self.advance()
            }
            Step::Draining(since) => {
                let over = now.saturating_sub(since) >= FLUSH_MAX;
                let settled = self.primary.committed() >= end && durable.is_some_and(|durable| durable >= end);
                let leased = self.primary.manifest.rule().election == 0 && self.config.settings.read_lease > 0;
                // Releasing the lease changes the manifest, from which the successor would swap.
                transfer.direct = self.steadiness.has_level_2() && !leased;
                if !settled || self.primary.uploaded < end && !over && !transfer.direct {
                    return false;
                }
                if leased && self.primary.manifest.released != Some(self.config.me.session) {
                    transfer.step = Step::Releasing;
                    self.primary.lease = ReadLease::new(0);
                    return true;
                }
                transfer.step = Step::Requested;
                self.advance()
            }
            Step::Releasing => {
                if self.primary.manifest.released != Some(self.config.me.session) {
                    return false;
                }
                transfer.step = Step::Requested;
                self.advance()
            }
            Step::Requested => {
                if now < transfer.repeat_at {
                    return false;
                }
                let is_repeat = std::mem::replace(&mut transfer.repeat_at, now + REPEAT) > transfer.since;
                let successor = transfer.direct.then(|| transfer.to.clone());
                // The Elector is the fallback for a successor that has not begun.
                let asks_elector = !transfer.direct || is_repeat && !promised_later_term;
                let elector = self.lock.elector().filter(|_| asks_elector).cloned();
                for node in successor.into_iter().chain(elector) {
                    let term = self.primary.term;
                    let to = Some(transfer.to.clone());
                    let reason = TransferReason::Planned;
                    self.outbox.send(&node, Message::HandOver { term, to, reason });
                }
                false
            }
        }
    }
}

impl Engine {
    pub(crate) fn on_move_primary(&mut self, to: Option<NodeId>) {
        let ready = self.primary.as_ref().is_some_and(|p| p.phase == Phase::Ready);
        if to.as_ref() == Some(&self.config.me.node_id) && ready {
            return; // This node is already the Primary.
        }
        let why = if !ready {
            "this node is not Primary"
        } else if self.lifecycle.transfer.is_some() {
            "a leadership transfer is in progress"
        } else if self.primary.as_ref().and_then(|p| p.successor(to.as_ref(), self.now, &self.config)).is_none() {
            NOT_CAUGHT_UP
        } else if !self.can_transfer() {
            NO_ELECTOR
        } else {
            self.start_transfer(to.as_ref(), false);
            if let Some(transfer) = &mut self.lifecycle.transfer {
                transfer.requested = true;
            }
            return;
        };
        self.outbox.report(Report::Declined(why.into()));
    }

    /// Whether anyone could elect a successor.
    pub(super) fn can_transfer(&self) -> bool {
        self.has_delegated() || self.failover.has_elector(self.now, &self.config)
    }

    pub(crate) fn start_transfer(&mut self, to: Option<&NodeId>, stopping: bool) {
        let Some(to) = self.primary.as_ref().and_then(|p| p.successor(to, self.now, &self.config)) else { return };
        let end = self.log.end().last_index;
        let by_voters = self.has_delegated();
        self.lifecycle.transfer = Some(Transfer {
            to,
            requested: false,
            stopping,
            direct: false,
            by_voters,
            paused: by_voters,
            paused_at: self.now,
            since: self.now,
            step: if by_voters { Step::Draining(self.now) } else { Step::Flushing(end) },
            repeat_at: self.now,
        });
        self.outbox.push(Command::Flush(end));
        self.advance_transfer();
    }

    pub(crate) fn tick_transfer(&mut self) {
        let now = self.now;
        let Some(transfer) = &self.lifecycle.transfer else { return };
        let paused = transfer.paused && now.saturating_sub(transfer.paused_at) >= PAUSE_MAX;
        if !paused && now.saturating_sub(transfer.since) < TRANSFER_TIMEOUT {
            return self.advance_transfer();
        }
        // Timed out, so writes resume. If this node has promised a later term meanwhile, it is replaced anyway.
        let stopping = transfer.stopping;
        let requested = transfer.requested;
        self.lifecycle.transfer = None;
        if let Some(primary) = &mut self.primary {
            primary.lease = ReadLease::new(self.config.settings.read_lease);
        }
        match &mut self.lifecycle.stop {
            // Another successor may work.
            Some(stop) if stopping => stop.next_try = now + NEXT_TRY,
            _ if requested => self.outbox.report(Report::Declined("the leadership transfer timed out".into())),
            // The condition that triggered the transfer will trigger another if it persists.
            _ => {}
        }
    }

    /// Starts the election once the successor has the whole log, and every write has its response.
    pub(crate) fn advance_transfer_by_voters(&mut self) {
        let (Some(transfer), Some(primary)) = (&mut self.lifecycle.transfer, &self.primary) else { return };
        let end = self.log.end().last_index;
        let has_log = primary.streams.values().any(|r| r.process.node_id == transfer.to && r.durable >= end);
        if transfer.by_voters && transfer.step != Step::Requested && primary.committed() >= end && has_log {
            transfer.step = Step::Requested;
            let to = transfer.to.clone();
            let me = self.config.me.node_id.clone();
            self.start_voter_election("the Primary is transferring leadership", Some(to), Some(me));
        }
    }

    pub(crate) fn advance_transfer(&mut self) {
        if self.lifecycle.transfer.as_ref().is_some_and(|transfer| transfer.by_voters) {
            return self.advance_transfer_by_voters();
        }
        let Self { lifecycle, primary, outbox, log, store, failover, steadiness, config, now, .. } = self;
        let (Some(transfer), Some(primary)) = (&mut lifecycle.transfer, primary) else { return };
        let lock = &failover.lock;
        let now = *now;
        let session = config.me.session;
        let mut handler = TransferHandler { transfer, primary, outbox, log, store, lock, steadiness, config, now };
        if handler.advance()
            && let Some(mut handler) = self.change_handler()
        {
            handler.begin(|m| m.released = Some(session));
        }
    }

    /// The Primary whose leadership this node is taking over by an election of its own, and the end of the log that it
    /// is uploading.
    pub fn transfer_source(&self) -> Option<(NodeId, Run)> {
        let source = self.failover.election.as_ref()?.transfer_source(&self.config.me.node_id)?;
        Some((
            source.node_id.clone(),
            Run { term: self.manifest.latest()?.term, last_index: self.log.end().last_index },
        ))
    }
}
