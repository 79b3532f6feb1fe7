//! Graceful shutdown (section 4).
//!
//! A stop only moves forward through [`StopPhase`], except that it retries a failed write of its registration. While it
//! is `Leaving`, every tick chooses again from [`Facts`], because the role, the successor and the bucket can all change.

use super::transfer::{FLUSH_MAX, REPEAT};
use crate::command::{Command, StoreCall};
use crate::config::Millis;
use crate::delegation::{DelegationMessage, Elections};
use crate::engine::Engine;
use crate::event::StoreResult;
use crate::manifest::ProcessId;
use crate::message::Message;
use crate::outbox::Purpose;
use crate::read::ReadLease;
use crate::replication::primary::Phase;
use crate::replication::rules::may_empty_voters;
use netsy_api::ids::{LogIndex, Term};

/// How long a Primary that is shutting down waits for a successor to catch up, and for its own takeover to finish.
const CATCH_UP_MAX: Millis = 5_000;
/// How long a Primary that is shutting down waits to delegate elections, before it transfers through the bucket.
const DELEGATION_WAIT: Millis = 300;
/// A replica does not wait for its removal if the Primary has not reached object storage for this long.
const PRIMARY_STORE_AGE_MAX: Millis = 4_000;

const NOT_MARKED: &str = "the registration is not marked as stopped";
const KEEPS_VOTE: &str =
    "this node could not leave the cluster, and the bucket may lack its writes: keep the data directory";

/// A graceful shutdown in progress.
#[derive(Clone, Debug)]
pub(crate) struct Stop {
    pub(crate) phase: StopPhase,
    /// When `Leaving` or `Finishing` began. Each gets a whole `drain_timeout`.
    since: Millis,
    /// The end of the log that the last Primary uploads before it empties the voters. Writes are paused while it is set.
    ///
    /// It is not a phase, because the pause ends with the term: it can outlast `Leaving`, or end within it.
    pub(crate) final_flush: Option<LogIndex>,
    repeat_at: Millis,
    /// No transfer is attempted before this time.
    pub(super) next_try: Millis,
    bucket_check: BucketCheck,
}

/// How far a stop is from the exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopPhase {
    /// The cluster may still need this process.
    Leaving,
    /// The cluster no longer needs this process, and the driver drains the requests in flight.
    Draining(Vote),
    /// The requests have finished. A process without a vote must still mark its registration as stopped.
    Finishing(Vote),
    /// That write is in flight.
    Marking,
}

/// What became of this node's vote. Unless it was given up, the node exits without marking its registration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Vote {
    /// No election needs this node's disk.
    GivenUp,
    /// The node is set to keep its vote, or the Primary has agreed to that.
    Kept,
    /// The node could not leave the voters, so the operator must keep its disk.
    Stranded,
    /// The node knows of no vote of its own, but could not confirm that in the bucket.
    Unconfirmed,
}

/// The driver's check of the bucket, which the last Primary waits for before it empties the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BucketCheck {
    Disabled,
    Required,
    Requested(Term),
    Passed(Term),
}

/// What a process that is `Leaving` does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    Wait,
    LeaveVoters,
    KeepVote(Vote),
    /// Upload the committed entries before keeping the vote, as no successor will upload them.
    Flush,
    /// The object log is slow or impossible to load. Leaving is safe, as it holds every acknowledged write.
    AbandonTerm,
    Transfer,
    EmptyVoters,
}

/// Everything that the choice depends on. The facts after `primary` matter only on a Primary.
#[derive(Clone, Copy, Debug, Default)]
struct Facts {
    waited: Millis,
    delegated: bool,
    /// Neither the delegation nor the newest manifest names this replica.
    is_learner: bool,
    electing: bool,
    set_to_keep_vote: bool,
    lacks_bucket: bool,
    /// No Primary can remove this node: too few voters respond to elect one, or it does not reach the bucket.
    removal_blocked: bool,
    primary: Option<Phase>,
    promised_later_term: bool,
    /// The next election needs a voter's log, or the log that a recovery kept (R12).
    log_needed: bool,
    transferring: bool,
    has_successor: bool,
    /// A replica that is not stopping is connected, and may yet catch up.
    has_replica: bool,
    writes_paused: bool,
    uploads_behind: bool,
    uploads_failing: bool,
}

impl Facts {
    fn decide(self) -> Decision {
        let overdue = self.waited >= CATCH_UP_MAX;
        // While the voters can elect, a node that cannot leave them, or is set not to, exits like an etcd member.
        let may_keep_vote = self.delegated && !self.electing;
        let keep_vote = Decision::KeepVote(match (self.is_learner, self.set_to_keep_vote) {
            (true, _) => Vote::Unconfirmed,
            (false, true) => Vote::Kept,
            (false, false) => Vote::Stranded,
        });
        let leads = self.primary.is_some() && !self.promised_later_term;
        let (is_blocked, awaits_transfer) = if leads {
            (self.uploads_failing, self.transferring || self.has_successor && !overdue)
        } else {
            (self.removal_blocked || overdue, false)
        };
        let cannot_leave = self.lacks_bucket || is_blocked;
        if may_keep_vote && !awaits_transfer && (cannot_leave || self.set_to_keep_vote && !self.is_learner) {
            return if leads && self.uploads_behind && !cannot_leave && !overdue { Decision::Flush } else { keep_vote };
        }
        let serves = matches!(self.primary, Some(Phase::Starting | Phase::Ready));
        match self.primary {
            None => Decision::LeaveVoters,
            _ if !serves && !self.log_needed && overdue => Decision::AbandonTerm,
            Some(phase) if phase != Phase::Ready || self.transferring || self.promised_later_term => Decision::Wait,
            // Once writes are paused for good, a replica that connected since is elected after this node has left.
            _ if self.has_successor && !self.writes_paused => Decision::Transfer,
            _ if self.has_replica && !self.writes_paused && !overdue => Decision::Wait,
            _ if self.set_to_keep_vote && self.delegated => Decision::Wait,
            _ => Decision::EmptyVoters,
        }
    }
}

impl Engine {
    pub(crate) fn on_stop(&mut self, bucket_check: BucketCheck) {
        if let Some(stop) = &mut self.lifecycle.stop {
            // A later request may add the check, but never withdraws or restarts it.
            if stop.bucket_check == BucketCheck::Disabled {
                stop.bucket_check = bucket_check;
            }
            return;
        }
        let phase = StopPhase::Leaving;
        let now = self.now;
        let stop = Stop { phase, since: now, final_flush: None, repeat_at: now, next_try: now, bucket_check };
        self.lifecycle.stop = Some(stop);
        self.report_to_elector();
        self.follower_handler().send_alive();
        self.manifest.refresh(now, &mut self.outbox);
        self.tick_stop();
    }

    pub(crate) fn on_stop_with_bucket_check(&mut self) {
        self.on_stop(BucketCheck::Required);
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
        let requested = BucketCheck::Requested(term);
        if let Some(stop) = self.lifecycle.stop.as_mut().filter(|stop| stop.bucket_check == requested) {
            stop.bucket_check = BucketCheck::Passed(term);
        }
        self.tick();
    }

    pub(crate) fn advance_shutdown(&mut self) {
        if !self.lifecycle.ended {
            self.tick_stop();
        }
    }

    pub(crate) fn tick_stop(&mut self) {
        let Some(stop) = &mut self.lifecycle.stop else { return };
        let phase = stop.phase;
        let waited = self.now.saturating_sub(stop.since);
        match phase {
            // Draining requests has its own time limit. Keep reading the manifest, as the whole cluster may stop
            // meanwhile.
            StopPhase::Draining(_) if self.now < stop.repeat_at => {}
            StopPhase::Draining(_) => {
                stop.repeat_at = self.now + REPEAT;
                self.manifest.refresh(self.now, &mut self.outbox);
            }
            _ if waited >= self.config.settings.drain_timeout => self.stopped(self.undone_at_timeout()),
            StopPhase::Leaving => match self.stop_facts(waited).decide() {
                Decision::Wait => {}
                Decision::LeaveVoters => self.leave_voters(),
                Decision::KeepVote(vote) => self.begin_drain(vote),
                Decision::Flush => self.outbox.push(Command::Flush(self.committed())),
                Decision::AbandonTerm => {
                    self.step_down();
                    self.begin_drain(Vote::GivenUp);
                }
                Decision::Transfer => self.transfer_before_stop(waited),
                Decision::EmptyVoters => self.empty_voters(),
            },
            StopPhase::Finishing(Vote::Kept) => self.stopped(String::new()),
            StopPhase::Finishing(Vote::Stranded) => self.stopped(KEEPS_VOTE.to_owned()),
            StopPhase::Finishing(Vote::Unconfirmed) => self.stopped(NOT_MARKED.to_owned()),
            _ if self.lacks_bucket() => self.stopped(NOT_MARKED.to_owned()),
            StopPhase::Finishing(Vote::GivenUp) => self.mark_stopped(),
            StopPhase::Marking => {}
        }
    }

    fn stop_facts(&self, waited: Millis) -> Facts {
        let now = self.now;
        let primary = self.primary.as_deref();
        let delegation = self.delegation();
        let too_few = self.failover.poll.too_few().zip(delegation).is_some_and(|(n, d)| n < d.rule().election);
        // Until a new Primary's first heartbeat, the age says nothing about it.
        let is_primary_out = self.serving_primary().is_some()
            && self.follower.stream.as_ref().is_some_and(|stream| stream.term == self.follower.primary_store_term)
            && self.follower.primary_store_age(now).is_none_or(|age| age > PRIMARY_STORE_AGE_MAX);
        let mut staying = primary.iter().flat_map(|p| p.streams.values()).filter(|r| !r.stopping);
        let me = self.config.me.voter();
        let in_manifest = self.manifest.latest().is_some_and(|m| m.election_participants().any(|voter| *voter == me));
        Facts {
            waited,
            delegated: delegation.is_some(),
            is_learner: primary.is_none() && !in_manifest && delegation.is_some_and(|d| !d.voters.contains(&me)),
            electing: self.failover.election.is_some(),
            set_to_keep_vote: self.config.keeps_vote,
            lacks_bucket: self.lacks_bucket(),
            removal_blocked: too_few || waited >= REPEAT && is_primary_out,
            primary: primary.map(|p| p.phase),
            promised_later_term: self.promised_later_term(),
            log_needed: primary.is_some_and(|p| p.manifest.rule().election > 0 || p.manifest.kept.is_some()),
            transferring: self.lifecycle.transfer.is_some(),
            has_successor: primary.is_some_and(|p| p.successor(None, now, &self.config).is_some()),
            has_replica: staying.any(|r| now.saturating_sub(r.last_heard) <= self.config.heartbeat_timeout()),
            writes_paused: self.lifecycle.writes_paused(),
            uploads_behind: primary.is_some_and(|p| p.uploaded < p.committed()),
            uploads_failing: primary.and_then(|p| p.uploads_failing_since).is_some_and(|at| now >= at + FLUSH_MAX),
        }
    }

    fn leave_voters(&mut self) {
        let Some(stop) = self.lifecycle.stop.as_mut().filter(|stop| self.now >= stop.repeat_at) else { return };
        stop.repeat_at = self.now + REPEAT;
        // Use a manifest confirmed after the shutdown began, because a Primary that has since exited may have changed
        // it. R12: elections also need the log that a recovery kept, which may be on a non-voter.
        let is_confirmed = self.manifest.confirmed_after(stop.since);
        let me = &self.config.me;
        let has_entries = self.log.end().last_index > LogIndex(0);
        let needed = match self.manifest.latest() {
            Some(manifest) => manifest.election_participants().any(|v| *v == me.voter()) || manifest.primary == *me,
            // There is no cluster yet, so this node is needed only if it has entries or may be creating the cluster.
            None => has_entries || self.manifest.creation_in_doubt || self.is_creating_cluster(),
        };
        if is_confirmed && !needed {
            return self.begin_drain(Vote::GivenUp);
        }
        self.manifest.refresh(self.now, &mut self.outbox);
        let Some((_, primary)) = &self.follower.target else { return };
        if self.config.may_rest {
            self.outbox.send(&primary.node_id, DelegationMessage::Rest(me.clone()));
        } else {
            self.outbox.send(&primary.node_id, Message::Leave { process: me.clone() });
        }
    }

    /// A transfer needs an Elector and object storage. Writes continue until it can start.
    fn transfer_before_stop(&mut self, waited: Millis) {
        let (Some(stop), Some(primary)) = (&self.lifecycle.stop, &self.primary) else { return };
        // A node that has just joined suspends the delegation for a moment. The voters elect much faster.
        let may_delegate = primary.delegating.elections == Elections::Voters && primary.manifest.quorum != 0;
        let awaits_delegation = may_delegate && !self.has_delegated() && waited < DELEGATION_WAIT;
        if self.now >= stop.next_try && self.can_transfer() && !awaits_delegation {
            self.start_transfer(None, true);
        }
    }

    /// There is no successor: upload everything, then empty the voter set.
    fn empty_voters(&mut self) {
        let Some(stop) = &mut self.lifecycle.stop else { return };
        let Some(primary) = self.primary.as_mut().filter(|primary| primary.change.is_none()) else { return };
        let end = self.log.end().last_index;
        let session = self.config.me.session;
        // The check comes before writes pause, because a repair appends to the log.
        if ![BucketCheck::Disabled, BucketCheck::Passed(primary.term)].contains(&stop.bucket_check) {
            let requested = BucketCheck::Requested(primary.term);
            if std::mem::replace(&mut stop.bucket_check, requested) != requested {
                self.outbox.push(Command::Flush(end));
            }
        } else if primary.manifest.voters.is_empty() && primary.manifest.released == Some(session) {
            for replica in primary.streams.values().filter(|r| r.stopping) {
                self.outbox.send(&replica.process.node_id, Message::Left { process: replica.process.clone() });
            }
            self.begin_drain(Vote::GivenUp);
        } else if stop.final_flush.replace(end) != Some(end) {
            self.outbox.push(Command::Flush(end));
        } else if primary.uploaded >= end
            && primary.committed() >= end
            && may_empty_voters(&self.log, self.config.mutant)
        {
            primary.lease = ReadLease::new(0);
            if let Some(mut handler) = self.change_handler() {
                handler.begin(|m| (m.voters, m.released) = (vec![], Some(session)));
            }
        }
    }

    pub(crate) fn on_left(&mut self, process: ProcessId) {
        if process == self.config.me {
            self.begin_drain(Vote::GivenUp);
        }
    }

    /// Ends `Leaving`. The first outcome stands, because the Primary responds to every repeated request.
    pub(crate) fn begin_drain(&mut self, vote: Vote) {
        if let Some(stop) = self.lifecycle.stop.as_mut().filter(|stop| stop.phase == StopPhase::Leaving) {
            stop.phase = StopPhase::Draining(vote);
            self.outbox.push(Command::Left);
        }
    }

    pub(crate) fn on_finish(&mut self) {
        let Some(stop) = &mut self.lifecycle.stop else { return };
        let StopPhase::Draining(vote) = stop.phase else { return };
        stop.phase = StopPhase::Finishing(vote);
        stop.since = self.now;
        stop.repeat_at = self.now;
        if vote == Vote::GivenUp {
            self.mark_stopped();
        }
    }

    fn mark_stopped(&mut self) {
        // Finish a running election first. Otherwise its promises would block writes until the next Elector repeats it.
        let electing = self.failover.has_regular_election();
        let Some(stop) = self.lifecycle.stop.as_mut().filter(|s| !electing && self.now >= s.repeat_at) else { return };
        stop.phase = StopPhase::Marking;
        // Resign now: this node runs no more elections, and the write below may be slow.
        self.failover.resign(self.now, &self.config, &mut self.outbox);
        let node_id = self.config.me.node_id.clone();
        let incarnation = self.config.me.incarnation;
        self.outbox.store(Purpose::MarkSelf, StoreCall::MarkStopped { node_id, incarnation });
    }

    pub(crate) fn on_marked_self(&mut self, result: StoreResult) {
        if result == StoreResult::Done {
            self.stopped(String::new());
        } else if let Some(stop) = &mut self.lifecycle.stop {
            stop.phase = StopPhase::Finishing(Vote::GivenUp);
            stop.repeat_at = self.now + REPEAT;
        }
    }

    fn undone_at_timeout(&self) -> String {
        match self.primary.as_ref().map(|primary| primary.uploaded) {
            _ if self.lifecycle.has_left() => NOT_MARKED.to_owned(),
            Some(last) if last < self.log.end().last_index => {
                format!("entries after {last} may not be in the object log: they are in the data directory")
            }
            Some(_) if self.bucket_check_requested().is_some() => {
                "the bucket could not be verified within drain_timeout: keep the data directory".to_owned()
            }
            Some(_) => "every entry is uploaded, but this Primary is still a voter: keep the data directory".to_owned(),
            None => "this node is still a voter: the cluster waits for it, or removes it later".to_owned(),
        }
    }

    fn stopped(&mut self, undone: String) {
        self.failover.resign(self.now, &self.config, &mut self.outbox);
        self.terminate();
        self.outbox.push(Command::Stopped { undone });
    }
}

#[cfg(test)]
mod tests {
    use super::Decision::{AbandonTerm, EmptyVoters, Flush, KeepVote, LeaveVoters, Transfer, Wait};
    use super::Vote::{Kept, Stranded, Unconfirmed};
    use super::*;

    fn replica() -> Facts {
        Facts { delegated: true, ..Facts::default() }
    }

    fn primary() -> Facts {
        Facts { primary: Some(Phase::Ready), log_needed: true, ..replica() }
    }

    #[test]
    fn a_replica_leaves_the_voters() {
        assert_eq!(replica().decide(), LeaveVoters);
        assert_eq!(Facts { waited: CATCH_UP_MAX - 1, ..replica() }.decide(), LeaveVoters);
    }

    #[test]
    fn a_replica_keeps_its_vote_only_under_a_delegation_and_between_elections() {
        for (facts, vote) in [
            (Facts { set_to_keep_vote: true, ..replica() }, Kept),
            (Facts { set_to_keep_vote: true, lacks_bucket: true, ..replica() }, Kept),
            (Facts { lacks_bucket: true, ..replica() }, Stranded),
            (Facts { removal_blocked: true, ..replica() }, Stranded),
            (Facts { waited: CATCH_UP_MAX, ..replica() }, Stranded),
        ] {
            assert_eq!(facts.decide(), KeepVote(vote), "{facts:?}");
            assert_eq!(Facts { delegated: false, ..facts }.decide(), LeaveVoters, "{facts:?}");
            assert_eq!(Facts { electing: true, ..facts }.decide(), LeaveVoters, "{facts:?}");
        }
    }

    #[test]
    fn a_learner_keeps_no_vote() {
        for set_to_keep_vote in [false, true] {
            let facts = Facts { is_learner: true, set_to_keep_vote, ..replica() };
            assert_eq!(facts.decide(), LeaveVoters);
            assert_eq!(Facts { lacks_bucket: true, ..facts }.decide(), KeepVote(Unconfirmed));
        }
    }

    #[test]
    fn a_primary_transfers_leadership_before_it_keeps_its_vote() {
        let facts = Facts { has_successor: true, has_replica: true, ..primary() };
        assert_eq!(facts.decide(), Transfer);
        assert_eq!(Facts { waited: CATCH_UP_MAX, ..facts }.decide(), Transfer);
        for (facts, vote) in [
            (Facts { set_to_keep_vote: true, ..facts }, Kept),
            (Facts { lacks_bucket: true, ..facts }, Stranded),
            (Facts { uploads_failing: true, ..facts }, Stranded),
        ] {
            assert_eq!(facts.decide(), Transfer, "{facts:?}");
            assert_eq!(Facts { waited: CATCH_UP_MAX, transferring: true, ..facts }.decide(), Wait, "{facts:?}");
            assert_eq!(Facts { waited: CATCH_UP_MAX, ..facts }.decide(), KeepVote(vote), "{facts:?}");
            assert_eq!(Facts { has_successor: false, ..facts }.decide(), KeepVote(vote), "{facts:?}");
        }
    }

    #[test]
    fn a_primary_that_keeps_its_vote_first_uploads_what_it_can() {
        let facts = Facts { set_to_keep_vote: true, uploads_behind: true, ..primary() };
        assert_eq!(facts.decide(), Flush);
        assert_eq!(Facts { uploads_behind: false, ..facts }.decide(), KeepVote(Kept));
        assert_eq!(Facts { uploads_failing: true, ..facts }.decide(), KeepVote(Kept));
        assert_eq!(Facts { lacks_bucket: true, ..facts }.decide(), KeepVote(Kept));
        assert_eq!(Facts { waited: CATCH_UP_MAX, ..facts }.decide(), KeepVote(Kept));
        assert_eq!(Facts { electing: true, ..facts }.decide(), Wait);
    }

    #[test]
    fn the_last_primary_empties_the_voters() {
        assert_eq!(primary().decide(), EmptyVoters);
        assert_eq!(Facts { removal_blocked: true, ..primary() }.decide(), EmptyVoters);
        assert_eq!(Facts { set_to_keep_vote: true, delegated: false, ..primary() }.decide(), EmptyVoters);
    }

    #[test]
    fn a_primary_waits_for_a_lagging_replica_unless_writes_are_paused() {
        let facts = Facts { has_replica: true, ..primary() };
        assert_eq!(Facts { waited: CATCH_UP_MAX - 1, ..facts }.decide(), Wait);
        assert_eq!(Facts { waited: CATCH_UP_MAX, ..facts }.decide(), EmptyVoters);
        assert_eq!(Facts { writes_paused: true, has_successor: true, ..facts }.decide(), EmptyVoters);
    }

    #[test]
    fn a_primary_that_promised_a_later_term_neither_transfers_nor_uploads() {
        let facts = Facts { promised_later_term: true, has_successor: true, uploads_behind: true, ..primary() };
        assert_eq!(facts.decide(), Wait);
        assert_eq!(Facts { set_to_keep_vote: true, ..facts }.decide(), KeepVote(Kept));
        assert_eq!(Facts { waited: CATCH_UP_MAX, ..facts }.decide(), KeepVote(Stranded));
    }

    #[test]
    fn a_primary_elect_abandons_a_slow_takeover_unless_its_log_is_needed() {
        let facts = Facts { primary: Some(Phase::Fencing), waited: CATCH_UP_MAX, ..Facts::default() };
        assert_eq!(facts.decide(), AbandonTerm);
        assert_eq!(Facts { waited: CATCH_UP_MAX - 1, ..facts }.decide(), Wait);
        assert_eq!(Facts { log_needed: true, ..facts }.decide(), Wait);
        assert_eq!(Facts { primary: Some(Phase::Starting), ..facts }.decide(), Wait);
    }
}
