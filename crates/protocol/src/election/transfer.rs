//! Leadership transfer and graceful shutdown (section 4).

use crate::command::{Command, NO_ELECTOR, NOT_CAUGHT_UP, Report, StoreCall};
use crate::config::{Config, Millis};
use crate::delegation::{DelegationMessage, Elections};
use crate::election::failover::Failover;
use crate::election::lock::Lock;
use crate::election::steady::Steadiness;
use crate::engine::Engine;
use crate::event::StoreResult;
use crate::lifecycle::Lifecycle;
use crate::manifest::ProcessId;
use crate::message::{Message, TransferReason};
use crate::outbox::{Outbox, Purpose};
use crate::read::ReadLease;
use crate::reconcile::Run;
use crate::replication::local_log::LocalLog;
use crate::replication::primary::{Phase, Primary};
use crate::store_health::StoreHealth;
use netsy_api::ids::{LogIndex, NodeId, Term};

/// A transfer is abandoned after this long, and the Primary continues.
const TRANSFER_TIMEOUT: Millis = 5_000;
/// A transfer is also abandoned once it has paused writes for this long.
const PAUSE_MAX: Millis = 2_000;
/// How long a transfer waits for uploads before it proceeds without them.
const FLUSH_MAX: Millis = 1_000;
/// After a failed transfer, a Primary that is shutting down accepts writes for this long before it retries.
const NEXT_TRY: Millis = 1_000;
/// The retry interval of transfer requests and `Leave` messages.
const REPEAT: Millis = 200;
/// How long a Primary that is shutting down waits for a successor to catch up, and for its own takeover to finish.
const CATCH_UP_MAX: Millis = 5_000;
/// How long a Primary that is shutting down waits to delegate elections, before it transfers through the bucket.
const DELEGATION_WAIT: Millis = 300;
/// A replica does not wait for its removal if the Primary has not reached object storage for this long.
const PRIMARY_STORE_AGE_MAX: Millis = 4_000;

const NOT_MARKED: &str = "the registration is not marked as stopped";
const KEEPS_VOTE: &str =
    "this node could not leave the cluster, and the bucket may lack its writes: keep the data directory";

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

/// A graceful shutdown in progress.
#[derive(Clone, Debug)]
pub(crate) struct Stop {
    since: Millis,
    pub(crate) paused: bool,
    /// The cluster no longer needs this process.
    pub(crate) left: bool,
    /// All requests in flight have finished.
    pub(crate) finishing: bool,
    /// It has not left the voters, and exits without marking its registration.
    pub(crate) keeps_vote: bool,
    /// The Primary has agreed to that.
    rests: bool,
    flushed: Option<LogIndex>,
    repeat_at: Millis,
    /// No transfer is attempted before this time.
    next_try: Millis,
    marking: bool,
    bucket_check: BucketCheck,
}

/// The driver's check of the bucket, which the last Primary waits for before it empties the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BucketCheck {
    Disabled,
    Required,
    Requested(Term),
    Passed(Term),
}

impl Primary {
    /// Picks the successor among the replicas that have caught up and are not stopping.
    ///
    /// It prefers one whose state is built, as writes would wait for that, then a voter, then the longest durable log.
    fn successor(&self, requested: Option<&NodeId>, now: Millis, config: &Config) -> Option<NodeId> {
        let silence = config.heartbeat_timeout();
        self.streams
            .values()
            .filter(|r| r.durable >= self.caught_up_index && !r.stopping && now.saturating_sub(r.last_heard) <= silence)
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
        let (now, end) = (self.now, self.log.end().last_index);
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
                (transfer.paused, transfer.paused_at) = (true, now);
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
                    let (term, to, reason) = (self.primary.term, Some(transfer.to.clone()), TransferReason::Planned);
                    self.outbox.send(&node, Message::HandOver { term, to, reason });
                }
                false
            }
        }
    }
}

impl Lifecycle {
    /// Clears the state of a transfer after this process has stepped down.
    pub(crate) fn clear_transfer(&mut self) {
        self.transfer = None;
        if let Some(stop) = &mut self.stop {
            stop.paused = false;
            stop.flushed = None;
        }
    }

    pub(crate) fn on_left(&mut self, process: ProcessId, config: &Config, outbox: &mut Outbox) {
        if process == config.me && self.is_stopping() {
            self.leave_done(outbox);
        }
    }

    /// Lets this process stop with its vote.
    pub(crate) fn rest(&mut self, outbox: &mut Outbox) {
        if let Some(stop) = self.stop.as_mut().filter(|stop| !stop.left) {
            (stop.keeps_vote, stop.rests) = (true, true);
            self.leave_done(outbox);
        }
    }

    fn leave_done(&mut self, outbox: &mut Outbox) {
        if let Some(stop) = self.stop.as_mut().filter(|stop| !stop.left) {
            stop.left = true;
            outbox.push(Command::Left);
        }
    }

    pub(crate) fn on_finish(&mut self, now: Millis, failover: &Failover, config: &Config, outbox: &mut Outbox) {
        if let Some(stop) = self.stop.as_mut().filter(|stop| stop.left && !stop.finishing) {
            (stop.finishing, stop.since, stop.repeat_at) = (true, now, now);
            if !stop.keeps_vote {
                self.mark_stopped(now, failover, config, outbox);
            }
        }
    }

    fn mark_stopped(&mut self, now: Millis, failover: &Failover, config: &Config, outbox: &mut Outbox) {
        // Finish a running election first. Otherwise its promises would block writes until the next Elector repeats it.
        if failover.has_regular_election() {
            return;
        }
        let Some(stop) = self.stop.as_mut().filter(|s| !s.marking && now >= s.repeat_at) else {
            if let Some(stop) = self.stop.as_mut().filter(|s| !s.marking) {
                stop.repeat_at = stop.repeat_at.min(now + REPEAT);
            }
            return;
        };
        stop.marking = true;
        // Resign now: this node runs no more elections, and the write below may be slow.
        failover.resign(now, config, outbox);
        let (node_id, incarnation) = (config.me.node_id.clone(), config.me.incarnation);
        outbox.store(Purpose::MarkSelf, StoreCall::MarkStopped { node_id, incarnation });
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
    fn can_transfer(&self) -> bool {
        self.has_delegated() || self.failover.has_elector(self.now, &self.config)
    }

    pub(crate) fn start_transfer(&mut self, to: Option<&NodeId>, stopping: bool) {
        let Some(to) = self.primary.as_ref().and_then(|p| p.successor(to, self.now, &self.config)) else { return };
        let (end, by_voters) = (self.log.end().last_index, self.has_delegated());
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
        let (stopping, requested) = (transfer.stopping, transfer.requested);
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
            let (to, me) = (transfer.to.clone(), self.config.me.node_id.clone());
            self.start_voter_election("the Primary is transferring leadership", Some(to), Some(me));
        }
    }

    pub(crate) fn advance_transfer(&mut self) {
        if self.lifecycle.transfer.as_ref().is_some_and(|transfer| transfer.by_voters) {
            return self.advance_transfer_by_voters();
        }
        let Self { lifecycle, primary, outbox, log, store, failover, steadiness, config, now, .. } = self;
        let (Some(transfer), Some(primary)) = (&mut lifecycle.transfer, primary) else { return };
        let (lock, now, session) = (&failover.lock, *now, config.me.session);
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

    // ---- graceful shutdown ----

    pub(crate) fn on_stop_with_bucket_check(&mut self) {
        self.begin_stop(BucketCheck::Required);
        if !self.lifecycle.ended {
            self.tick();
        }
    }

    /// The term of this Primary, if its stop is waiting for a check of the bucket.
    pub fn bucket_check_requested(&self) -> Option<Term> {
        let term = self.primary.as_ref()?.term;
        (self.lifecycle.stop.as_ref()?.bucket_check == BucketCheck::Requested(term)).then_some(term)
    }

    pub(crate) fn on_bucket_checked(&mut self, term: Term) {
        if let Some(stop) =
            self.lifecycle.stop.as_mut().filter(|stop| stop.bucket_check == BucketCheck::Requested(term))
        {
            stop.bucket_check = BucketCheck::Passed(term);
        }
        self.tick();
    }

    pub(crate) fn on_stop(&mut self) {
        self.begin_stop(BucketCheck::Disabled);
    }

    fn begin_stop(&mut self, bucket_check: BucketCheck) {
        if self.lifecycle.is_stopping() {
            return;
        }
        self.lifecycle.stop = Some(Stop {
            since: self.now,
            paused: false,
            left: false,
            finishing: false,
            keeps_vote: false,
            rests: false,
            flushed: None,
            repeat_at: self.now,
            next_try: self.now,
            marking: false,
            bucket_check,
        });
        self.report_to_elector();
        self.follower_handler().send_alive();
        self.manifest.refresh(self.now, &mut self.outbox);
        self.tick_stop();
    }

    pub(crate) fn tick_stop(&mut self) {
        let now = self.now;
        let Some(stop) = &mut self.lifecycle.stop else { return };
        let waited = now.saturating_sub(stop.since);
        if stop.left && !stop.finishing {
            // Draining requests has its own time limit. Keep reading the manifest, as the whole cluster may stop
            // meanwhile.
            if now >= stop.repeat_at {
                stop.repeat_at = now + REPEAT;
                self.manifest.refresh(self.now, &mut self.outbox);
            }
            return;
        }
        if waited >= self.config.settings.drain_timeout {
            let undone = if stop.left {
                NOT_MARKED.to_owned()
            } else if self.bucket_check_requested().is_some()
                && self.primary.as_ref().is_some_and(|p| p.uploaded >= self.log.end().last_index)
            {
                "the bucket could not be verified within drain_timeout: keep the data directory".to_string()
            } else if self.primary.is_some() {
                format!(
                    "entries after {} may not be in the object log: they are in the data directory",
                    self.primary.as_ref().map(|p| p.uploaded).unwrap_or_default()
                )
            } else {
                "this node is still a voter: the cluster waits for it, or removes it later".to_string()
            };
            return self.stopped(undone);
        }
        let (left, keeps_vote) = (stop.left, stop.keeps_vote);
        if keeps_vote {
            let is_intended = stop.rests || self.config.keeps_vote;
            return self.stopped(if is_intended { String::new() } else { KEEPS_VOTE.to_owned() });
        }
        if left && self.lacks_bucket() {
            return self.stopped(NOT_MARKED.to_owned());
        }
        if left {
            return self.lifecycle.mark_stopped(now, &self.failover, &self.config, &mut self.outbox);
        }
        if self.stops_without_leaving(waited) {
            self.lifecycle.stop.iter_mut().for_each(|stop| stop.keeps_vote = true);
            return self.lifecycle.leave_done(&mut self.outbox);
        }
        if self.primary.is_some() {
            return self.stop_as_primary(waited);
        }
        let me = self.config.me.voter();
        let Some(stop) = &mut self.lifecycle.stop else { return };
        if now < stop.repeat_at {
            return;
        }
        stop.repeat_at = now + REPEAT;
        let since = stop.since;
        // Use a manifest confirmed after the shutdown began, because a Primary that has since exited may have changed
        // it. R12: elections also need the log that a recovery kept, which may be on a non-voter.
        let needed = match self.manifest.latest() {
            Some(manifest) => manifest.election_participants().any(|v| *v == me) || manifest.primary == self.config.me,
            // There is no cluster yet, so this node is needed only if it has entries or may be creating the cluster.
            None => {
                self.log.end().last_index > LogIndex(0) || self.manifest.creation_in_doubt || self.is_creating_cluster()
            }
        };
        if self.manifest.confirmed_after(since) && !needed {
            return self.lifecycle.leave_done(&mut self.outbox);
        }
        self.manifest.refresh(self.now, &mut self.outbox);
        let Some((_, primary)) = &self.follower.target else { return };
        let process = self.config.me.clone();
        if self.config.may_rest {
            self.outbox.send(&primary.node_id, DelegationMessage::Rest(process));
        } else {
            self.outbox.send(&primary.node_id, Message::Leave { process });
        }
    }

    /// While the voters can elect, a node that cannot leave them, or is set not to, exits like an etcd member.
    fn stops_without_leaving(&mut self, waited: Millis) -> bool {
        let Some(delegation) = self.delegation() else { return false };
        let (now, is_set) = (self.now, self.config.keeps_vote);
        let is_out = self.lacks_bucket();
        if self.failover.election.is_some() {
            return false;
        }
        let Some(primary) = self.primary.as_ref().filter(|_| !self.promised_later_term()) else {
            // Until a new Primary's first heartbeat, the age says nothing about it.
            let is_primary_out = self.serving_primary().is_some()
                && self.follower.stream.as_ref().is_some_and(|stream| stream.term == self.follower.primary_store_term)
                && self.follower.primary_store_age(now).is_none_or(|age| age > PRIMARY_STORE_AGE_MAX);
            let has_no_quorum = self.failover.poll.too_few().is_some_and(|voters| voters < delegation.rule().election);
            return is_set || is_out || has_no_quorum || waited >= REPEAT && is_primary_out || waited >= CATCH_UP_MAX;
        };
        if self.lifecycle.transfer.is_some()
            || primary.successor(None, now, &self.config).is_some() && waited < CATCH_UP_MAX
        {
            return false;
        }
        let is_failing = primary.uploads_failing_since.is_some_and(|since| now >= since + FLUSH_MAX);
        let committed = primary.committed();
        if is_set && !is_out && !is_failing && primary.uploaded < committed && waited < CATCH_UP_MAX {
            self.outbox.push(Command::Flush(committed));
            return false;
        }
        is_set || is_out || is_failing
    }

    fn stop_as_primary(&mut self, waited: Millis) {
        let end = self.log.end().last_index;
        let committed = self.committed();
        let silence = self.config.heartbeat_timeout();
        let keeps_vote = self.config.keeps_vote && self.delegation().is_some();
        let Some(primary) = &self.primary else { return };
        let needed = primary.manifest.rule().election > 0 || primary.manifest.kept.is_some();
        if !primary.serves() && !needed && waited >= CATCH_UP_MAX {
            // The object log is slow or impossible to load. Leaving is safe, as it holds every acknowledged write.
            self.step_down();
            return self.lifecycle.leave_done(&mut self.outbox);
        }
        if primary.phase != Phase::Ready || self.lifecycle.transfer.is_some() || self.promised_later_term() {
            return;
        }
        if primary.successor(None, self.now, &self.config).is_some()
            && self.lifecycle.stop.as_ref().is_some_and(|s| !s.paused)
        {
            // A transfer needs an Elector and object storage. Writes continue until it can start.
            let may = self.lifecycle.stop.as_ref().is_some_and(|s| self.now >= s.next_try) && self.can_transfer();
            // A node that has just joined suspends the delegation for a moment. The voters elect much faster.
            let may_delegate = primary.delegating.elections == Elections::Voters && primary.manifest.quorum != 0;
            if may && (!may_delegate || self.has_delegated() || waited >= DELEGATION_WAIT) {
                self.start_transfer(None, true);
            }
            return;
        }
        let Some(primary) = self.primary.as_mut().filter(|_| !keeps_vote) else { return };
        let others = primary.streams.values().any(|r| !r.stopping && self.now.saturating_sub(r.last_heard) <= silence);
        // Once writes are paused for good, do not wait for a replica that connected since. It is elected after this
        // node has left.
        let paused = self.lifecycle.stop.as_ref().is_some_and(|stop| stop.paused);
        if others && !paused && waited < CATCH_UP_MAX {
            return;
        }
        // There is no successor: upload everything, then empty the voter set.
        if primary.change.is_some() {
            return;
        }
        // The check comes before writes pause, because a repair appends to the log.
        if let Some(stop) = &mut self.lifecycle.stop
            && ![BucketCheck::Disabled, BucketCheck::Passed(primary.term)].contains(&stop.bucket_check)
        {
            let requested = BucketCheck::Requested(primary.term);
            if std::mem::replace(&mut stop.bucket_check, requested) != requested {
                self.outbox.push(Command::Flush(end));
            }
            return;
        }
        if primary.manifest.voters.is_empty() && primary.manifest.released == Some(self.config.me.session) {
            let stopping: Vec<ProcessId> =
                primary.streams.values().filter(|r| r.stopping).map(|r| r.process.clone()).collect();
            for process in stopping {
                self.outbox.send(&process.node_id.clone(), Message::Left { process });
            }
            return self.lifecycle.leave_done(&mut self.outbox);
        }
        let uploaded = primary.uploaded;
        let Some(stop) = &mut self.lifecycle.stop else { return };
        stop.paused = true;
        if stop.flushed != Some(end) {
            stop.flushed = Some(end);
            self.outbox.push(Command::Flush(end));
        } else if uploaded >= end && committed >= end {
            let session = self.config.me.session;
            primary.lease = ReadLease::new(0);
            if let Some(mut handler) = self.change_handler() {
                handler.begin(|m| (m.voters, m.released) = (vec![], Some(session)));
            }
        }
    }

    pub(crate) fn advance_shutdown(&mut self) {
        if self.lifecycle.is_stopping() && !self.lifecycle.ended {
            self.tick_stop();
        }
    }

    pub(crate) fn on_marked_self(&mut self, result: StoreResult) {
        if result == StoreResult::Done {
            return self.stopped(String::new());
        }
        let again = self.now + REPEAT;
        if let Some(stop) = &mut self.lifecycle.stop {
            (stop.marking, stop.repeat_at) = (false, again);
        }
    }

    fn stopped(&mut self, undone: String) {
        self.failover.resign(self.now, &self.config, &mut self.outbox);
        self.terminate();
        self.outbox.push(Command::Stopped { undone });
    }
}
