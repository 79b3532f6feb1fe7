//! Graceful shutdown (section 4).
//!
//! A stop only moves forward through [`StopPhase`], except that it retries a failed write of its registration. While it
//! is `Leaving`, every tick chooses again from [`Facts`], because the role, the successor and the bucket can all change.

use super::rules::uploads_before_exit;
use super::transfer::{FLUSH_MAX, REPEAT, TransferCause};
use crate::command::{BucketCall, Command};
use crate::config::Millis;
use crate::delegation::{DelegationMessage, Elections};
use crate::engine::Engine;
use crate::event::BucketResult;
use crate::manifest::{Manifest, ProcessId};
use crate::message::Message;
use crate::outbox::Purpose;
use crate::quorum::QuorumRule;
use crate::read::ReadLease;
use crate::replication::primary::{Phase, Primary};
use crate::replication::rules::may_empty_voters;
use crate::replication::streams::ReplicaProgress;
use netsy_api::ids::{LogIndex, Term};

/// How long a Primary that is shutting down waits for a successor to catch up, and for its own takeover to finish.
const CATCH_UP_MAX: Millis = 5_000;
/// How long a Primary that is shutting down waits to delegate elections, before it transfers through the bucket.
const DELEGATION_WAIT: Millis = 300;
/// A replica does not wait for its removal if the Primary has not reached object storage for this long.
const PRIMARY_BUCKET_AGE_MAX: Millis = 4_000;

const NOT_MARKED: &str = "the registration is not marked as stopped";
const KEEPS_VOTE: &str =
    "this node could not leave the cluster, and the bucket may lack its writes: keep the data directory";

fn not_uploaded(uploaded: LogIndex) -> String {
    format!("entries after {uploaded} may not be in the object log: they are in the data directory")
}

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
    /// No Primary can remove this node: too few voters respond to elect one, or the Primary does not reach the bucket.
    removal_blocked: bool,
    primary: Option<Phase>,
    promised_later_term: bool,
    /// The next election needs a voter's log, or the log that a recovery kept (R12).
    log_needed: bool,
    transferring: bool,
    has_successor: bool,
    /// A replica that is not stopping and needs no promotion is connected, and may yet catch up.
    has_replica: bool,
    writes_paused: bool,
    uploads_behind: bool,
    uploads_failing: bool,
}

impl Facts {
    /// The next step of a stopping process that the cluster may still need.
    fn decide(self) -> Decision {
        if let Some(decision) = self.decide_to_keep_vote() {
            return decision;
        }

        match self.primary {
            Some(phase) => self.decide_as_primary(phase),
            None => Decision::LeaveVoters,
        }
    }

    /// Whether the stop has waited long enough for other nodes, or for this node's takeover.
    fn is_overdue(self) -> bool {
        self.waited >= CATCH_UP_MAX
    }

    /// Decides whether this node exits without leaving the voters, as an etcd member does. Returns `None` if it should
    /// try to leave them, or to transfer leadership first.
    fn decide_to_keep_vote(self) -> Option<Decision> {
        // A vote is kept only while the voters elect without the bucket. This node's own election must finish first.
        if !self.delegated || self.electing {
            return None;
        }

        let leads = self.primary.is_some() && !self.promised_later_term;
        let may_still_transfer = self.has_successor && !self.is_overdue();
        if leads && (self.transferring || may_still_transfer) {
            return None;
        }

        // To leave, a Primary must upload its log, and any other node needs a Primary to remove it in time.
        let is_blocked = if leads { self.uploads_failing } else { self.removal_blocked || self.is_overdue() };
        let can_leave = !self.lacks_bucket && !is_blocked;
        let wants_to_keep_vote = self.set_to_keep_vote && !self.is_learner;
        if can_leave && !wants_to_keep_vote {
            return None;
        }

        // No successor will upload this Primary's committed entries, so it uploads them while the bucket works.
        let can_upload = leads && can_leave;
        if can_upload && self.uploads_behind && !self.is_overdue() {
            return Some(Decision::Flush);
        }

        let vote = if self.is_learner {
            Vote::Unconfirmed
        } else if self.set_to_keep_vote {
            Vote::Kept
        } else {
            Vote::Stranded
        };
        Some(Decision::KeepVote(vote))
    }

    /// The next step of a stopping Primary or Primary-elect. Without a successor, it shuts the cluster down by
    /// uploading its log and emptying the voter set.
    fn decide_as_primary(self, phase: Phase) -> Decision {
        // A slow takeover may be abandoned if the next election needs no node's log, as the bucket has every write.
        let is_taking_over = !matches!(phase, Phase::Starting | Phase::Ready);
        if is_taking_over && !self.log_needed && self.is_overdue() {
            return Decision::AbandonTerm;
        }

        let is_being_replaced = self.transferring || self.promised_later_term;
        if phase != Phase::Ready || is_being_replaced {
            return Decision::Wait;
        }

        // Once writes are paused for the final upload, a replica that connects is elected after this node has left.
        if !self.writes_paused {
            if self.has_successor {
                return Decision::Transfer;
            }
            let replica_may_catch_up = self.has_replica && !self.is_overdue();
            if replica_may_catch_up {
                return Decision::Wait;
            }
        }

        // A Primary that will exit as a voter must not empty the voter set.
        let will_keep_vote = self.set_to_keep_vote && self.delegated;
        if will_keep_vote { Decision::Wait } else { Decision::EmptyVoters }
    }
}

impl Primary {
    /// Whether uploads have failed for so long that a stop does not wait for them.
    fn are_uploads_failing(&self, now: Millis) -> bool {
        self.uploads_failing_since.is_some_and(|since| now >= since + FLUSH_MAX)
    }

    /// The end of the object log, if that lacks committed entries.
    pub(super) fn unuploaded_after(&self) -> Option<LogIndex> {
        (self.uploaded < self.committed()).then_some(self.uploaded)
    }

    /// R21: whether the members could commit on their disks, were they to resume this cluster without the bucket.
    fn can_resume_from_disks(&self) -> bool {
        let Manifest { members, quorum, copies_min, .. } = &self.manifest;
        let members_can_commit = !QuorumRule::new(members.len(), *quorum, *copies_min).only_object_log();
        self.delegating.elections == Elections::Voters && members_can_commit
    }
}

impl Engine {
    /// Starts a graceful shutdown, unless one is in progress. `bucket_check` is whether the last Primary must have the
    /// bucket verified before it leaves the cluster's data to the bucket alone.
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

        // The Elector and the Primary learn at once that this node is no good successor.
        self.report_to_elector();
        self.replica_handler().send_alive();
        self.manifest.refresh(now, &mut self.outbox);
        self.tick_stop();
    }

    /// Starts a graceful shutdown in which the last Primary has the bucket verified. The shutdown may end the engine at
    /// once.
    pub(crate) fn on_stop_with_bucket_check(&mut self) {
        self.on_stop(BucketCheck::Required);
        if !self.lifecycle.ended {
            self.tick();
        }
    }

    /// The term of this Primary, if its stop is waiting for a check of the bucket.
    pub fn bucket_check_requested(&self) -> Option<Term> {
        let term = self.primary.as_ref()?.term;
        let stop = self.lifecycle.stop.as_ref()?;
        (stop.bucket_check == BucketCheck::Requested(term)).then_some(term)
    }

    /// Records that the bucket passed its check, if the stop is waiting for the check that it requested in `term`.
    pub(crate) fn on_bucket_checked(&mut self, term: Term) {
        let requested = BucketCheck::Requested(term);
        if let Some(stop) = self.lifecycle.stop.as_mut().filter(|stop| stop.bucket_check == requested) {
            stop.bucket_check = BucketCheck::Passed(term);
        }
        self.tick();
    }

    /// Advances a graceful shutdown between ticks, unless the engine has already ended.
    pub(crate) fn advance_shutdown(&mut self) {
        if !self.lifecycle.ended {
            self.tick_stop();
        }
    }

    /// Advances a graceful shutdown: the node leaves the cluster, drains its client requests, marks its registration as
    /// stopped, and exits. The argument of `stopped` reports what was left undone.
    pub(crate) fn tick_stop(&mut self) {
        let Some(stop) = &mut self.lifecycle.stop else { return };
        let phase = stop.phase;
        let waited = self.now.saturating_sub(stop.since);

        // The driver has its own time limit for draining requests.
        let is_draining = matches!(phase, StopPhase::Draining(_));
        if !is_draining && waited >= self.config.settings.drain_timeout {
            return self.stopped(Some(self.undone_at_timeout()));
        }

        match phase {
            StopPhase::Leaving => self.tick_leaving(waited),
            StopPhase::Draining(_) => {
                // Keep reading the manifest, as the whole cluster may stop meanwhile.
                if self.now >= stop.repeat_at {
                    stop.repeat_at = self.now + REPEAT;
                    self.manifest.refresh(self.now, &mut self.outbox);
                }
            }

            // A node that may still be a voter leaves its registration unmarked.
            StopPhase::Finishing(Vote::Kept) => self.exit_as_voter(),
            StopPhase::Finishing(Vote::Stranded) => self.stopped(Some(KEEPS_VOTE.to_owned())),
            StopPhase::Finishing(Vote::Unconfirmed) => self.stopped(Some(NOT_MARKED.to_owned())),

            StopPhase::Finishing(Vote::GivenUp) | StopPhase::Marking => {
                // The mark is not worth waiting for the end of a bucket outage.
                let is_mark_in_flight = phase == StopPhase::Marking;
                if self.lacks_bucket() {
                    self.stopped(Some(NOT_MARKED.to_owned()));
                } else if !is_mark_in_flight {
                    self.mark_stopped();
                }
            }
        }
    }

    /// Exits with this node's vote. A Primary first uploads the writes that it has acknowledged while its requests
    /// drained, because no successor may follow it.
    fn exit_as_voter(&mut self) {
        if !self.owes_upload() {
            return self.stopped(self.unuploaded_as_last_primary().map(not_uploaded));
        }

        // Setting `final_flush` pauses writes.
        let committed = self.committed();
        let Some(stop) = &mut self.lifecycle.stop else { return };
        if stop.final_flush.replace(committed) != Some(committed) {
            self.outbox.push(Command::Flush(committed));
        }
    }

    /// The end of the object log, if that may lack committed entries and no later Primary is known to upload them.
    fn unuploaded_as_last_primary(&self) -> Option<LogIndex> {
        if let Some(primary) = &self.primary {
            return primary.unuploaded_after();
        }
        let has_heard_successor = self.replica.primary_bucket_term > self.lifecycle.last_led;
        if has_heard_successor { None } else { self.lifecycle.unuploaded_after }
    }

    /// Whether this Primary stops with its vote, and can still upload committed entries that the object log lacks. The
    /// other voters may be stopping too, so it relies on no successor for that.
    pub(super) fn owes_upload(&self) -> bool {
        let Some(primary) = &self.primary else { return false };
        let stops_as_voter = self.lifecycle.is_stopping() && self.config.keeps_vote;
        let can_upload = !self.promised_later_term() && !self.lacks_bucket() && !primary.are_uploads_failing(self.now);
        let is_behind = primary.unuploaded_after().is_some();
        stops_as_voter && can_upload && is_behind && uploads_before_exit()
    }

    /// Takes the next step toward leaving the cluster, in a shutdown that began `waited` ago.
    fn tick_leaving(&mut self, waited: Millis) {
        match self.stop_facts(waited).decide() {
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
        }
    }

    /// Collects what decides the next step of a shutdown that began `waited` ago.
    fn stop_facts(&self, waited: Millis) -> Facts {
        let facts = Facts {
            waited,
            delegated: self.delegation().is_some(),
            is_learner: self.is_learner_under_delegation(),
            electing: self.failover.election.is_some(),
            set_to_keep_vote: self.config.keeps_vote,
            lacks_bucket: self.lacks_bucket(),
            removal_blocked: self.is_removal_blocked(waited),
            transferring: self.lifecycle.transfer.is_some(),
            writes_paused: self.lifecycle.writes_paused(),
            ..Facts::default()
        };
        let Some(primary) = &self.primary else { return facts };

        let election_needs_voters = primary.manifest.rule().election > 0;
        let election_needs_recovered_log = primary.manifest.kept.is_some();
        let timeout = self.config.heartbeat_timeout();
        let may_succeed =
            |replica: &&ReplicaProgress| !replica.stopping && !self.nodes.is_held_learner(&replica.process.node_id);
        let mut staying_replicas = primary.streams.values().filter(may_succeed);
        Facts {
            primary: Some(primary.phase),
            promised_later_term: self.promised_later_term(),
            log_needed: election_needs_voters || election_needs_recovered_log,
            has_successor: primary.successor(None, &self.nodes, self.now, &self.config).is_some(),
            has_replica: staying_replicas.any(|replica| self.now.saturating_sub(replica.last_heard) <= timeout),
            uploads_behind: primary.uploaded < primary.committed(),
            uploads_failing: primary.are_uploads_failing(self.now),
            ..facts
        }
    }

    /// Whether elections are delegated to the voters, and this node is a replica that no election needs. Both the
    /// delegation and the manifest count, because either may be the newer.
    fn is_learner_under_delegation(&self) -> bool {
        let Some(delegation) = self.delegation() else { return false };
        let me = self.config.me.voter();
        let names_me = |manifest: &Manifest| manifest.election_participants().any(|voter| *voter == me);
        let is_named = delegation.voters.contains(&me) || self.manifest.latest().is_some_and(names_me);
        self.primary.is_none() && !is_named
    }

    /// Whether no Primary can remove this node from the voters, in a shutdown that began `waited` ago.
    fn is_removal_blocked(&self, waited: Millis) -> bool {
        // The Primary is lost, and too few voters respond to elect another.
        if let Some(responding_voters) = self.failover.poll.too_few()
            && let Some(delegation) = self.delegation()
            && responding_voters < delegation.rule().election
        {
            return true;
        }

        // A removal is a write of the manifest. The Primary's heartbeats report when it last reached the bucket, but
        // until a new Primary's first heartbeat, that age is its predecessor's.
        let replica = &self.replica;
        let is_age_current = replica.stream.as_ref().is_some_and(|stream| stream.term == replica.primary_bucket_term);
        let is_age_excessive = replica.primary_bucket_age(self.now).is_none_or(|age| age > PRIMARY_BUCKET_AGE_MAX);
        let primary_lacks_bucket = self.serving_primary().is_some() && is_age_current && is_age_excessive;

        let first_request_had_time = waited >= REPEAT;
        primary_lacks_bucket && first_request_had_time
    }

    /// Requests, once per retry interval, that the Primary remove this stopping replica from the voters.
    fn leave_voters(&mut self) {
        let Some(stop) = &mut self.lifecycle.stop else { return };
        if self.now < stop.repeat_at {
            return;
        }
        stop.repeat_at = self.now + REPEAT;

        // Only a read after the shutdown began counts, as a Primary that has since exited may have changed the voters.
        let is_manifest_fresh = self.manifest.confirmed_after(stop.since);
        if is_manifest_fresh && !self.is_needed_by_cluster() {
            return self.begin_drain(Vote::GivenUp);
        }
        self.manifest.refresh(self.now, &mut self.outbox);

        let Some((_, primary)) = &self.replica.target else { return };
        let me = self.config.me.clone();
        if self.config.may_rest {
            // To rest is to stop as a voter. The Primary allows that if the other voters form a quorum.
            self.outbox.send(&primary.node_id, DelegationMessage::Rest(me));
        } else {
            self.outbox.send(&primary.node_id, Message::Leave { process: me });
        }
    }

    /// Whether the cluster may depend on this process or its disk, according to the last read of the manifest.
    fn is_needed_by_cluster(&self) -> bool {
        let Some(manifest) = self.manifest.latest() else {
            // There is no cluster yet, but a first manifest that names this node may still take effect.
            let may_create_cluster = self.manifest.creation_in_doubt || self.is_creating_cluster();
            let has_entries = self.log.end().last_index > LogIndex(0);
            return has_entries || may_create_cluster;
        };

        // R12: besides the voters, elections need the node whose log a recovery kept.
        let me = self.config.me.voter();
        let is_needed_in_elections = manifest.election_participants().any(|voter| *voter == me);
        is_needed_in_elections || manifest.primary == self.config.me
    }

    /// Starts a stopping Primary's leadership transfer, once the voters or an Elector can elect the successor. Writes
    /// continue until then.
    fn transfer_before_stop(&mut self, waited: Millis) {
        let (Some(stop), Some(primary)) = (&self.lifecycle.stop, &self.primary) else { return };

        // The voters elect much faster than the Elector, so wait briefly for a delegation, which a node that has just
        // joined suspends for a moment. With `quorum` 0, writes commit through the bucket and the voters never elect.
        let may_delegate = primary.delegating.elections == Elections::Voters && primary.manifest.quorum != 0;
        let awaits_delegation = may_delegate && !self.has_delegated() && waited < DELEGATION_WAIT;

        let is_backing_off = self.now < stop.next_try;
        if !is_backing_off && self.can_transfer() && !awaits_delegation {
            self.start_transfer(None, TransferCause::Shutdown);
        }
    }

    /// Takes the next step of a Primary that stops without a successor. It has the bucket checked, uploads everything,
    /// and empties the voter set, so that the cluster can restart from the bucket alone.
    fn empty_voters(&mut self) {
        let Some(stop) = &mut self.lifecycle.stop else { return };
        let Some(primary) = &mut self.primary else { return };
        let is_changing_manifest = primary.change.is_some();
        if is_changing_manifest {
            return;
        }
        let end = self.log.end().last_index;
        let session = self.config.me.session;

        // The check comes before writes pause, because a repair appends to the log. Each term needs its own check.
        match stop.bucket_check {
            BucketCheck::Disabled => {}
            BucketCheck::Passed(term) if term == primary.term => {}
            BucketCheck::Requested(term) if term == primary.term => return,
            _ => {
                stop.bucket_check = BucketCheck::Requested(primary.term);
                return self.outbox.push(Command::Flush(end));
            }
        }

        // Once the change below is in the manifest, the replicas that wait for their removal may exit too.
        let has_emptied_voters = primary.manifest.voters.is_empty() && primary.manifest.released == Some(session);
        if has_emptied_voters {
            for replica in primary.streams.values().filter(|replica| replica.stopping) {
                self.outbox.send(&replica.process.node_id, Message::Left { process: replica.process.clone() });
            }
            let vote = if primary.manifest.kept.is_some() { Vote::Kept } else { Vote::GivenUp };
            return self.begin_drain(vote);
        }

        // Setting `final_flush` pauses writes.
        let has_requested_final_upload = stop.final_flush == Some(end);
        if !has_requested_final_upload {
            stop.final_flush = Some(end);
            return self.outbox.push(Command::Flush(end));
        }

        // R21: this node may later resume the cluster without the bucket, so its disk needs the whole log too.
        let is_log_in_bucket = primary.uploaded >= end && primary.committed() >= end;
        let is_log_on_disk = may_empty_voters(&self.log);
        if !is_log_in_bucket || !is_log_on_disk {
            return;
        }

        // R21: the members may resume without the bucket, unseen by empty disks. So no election passes over this database.
        let may_resume = self.config.keeps_vote && primary.can_resume_from_disks();
        let kept = may_resume.then(|| self.config.me.voter());

        // Releasing the read lease saves the next Primary the wait for its expiry.
        primary.lease = ReadLease::new(0);
        if let Some(mut handler) = self.change_handler() {
            handler.begin(|manifest| {
                manifest.voters = vec![];
                manifest.kept = kept;
                manifest.released = Some(session);
            });
        }
    }

    /// Handles the Primary's confirmation that `process` is no longer a voter. A confirmation for an earlier process of
    /// this node is ignored.
    pub(crate) fn on_left(&mut self, process: ProcessId) {
        if process == self.config.me {
            self.begin_drain(Vote::GivenUp);
        }
    }

    /// Ends the `Leaving` phase of a shutdown, so that the driver drains the client requests. Only the first call
    /// counts, because the Primary responds to every repeated request to leave.
    pub(crate) fn begin_drain(&mut self, vote: Vote) {
        if let Some(stop) = self.lifecycle.stop.as_mut().filter(|stop| stop.phase == StopPhase::Leaving) {
            stop.phase = StopPhase::Draining(vote);
            self.outbox.push(Command::Left);
        }
    }

    /// Handles the driver's notice that a stopping node's client requests have drained.
    pub(crate) fn on_finish(&mut self) {
        let Some(stop) = &mut self.lifecycle.stop else { return };
        let StopPhase::Draining(vote) = stop.phase else { return };
        stop.phase = StopPhase::Finishing(vote);
        stop.since = self.now;
        stop.repeat_at = self.now;

        // A node that may still be a voter leaves its registration unmarked, or the Primary would remove its vote.
        if vote == Vote::GivenUp {
            self.mark_stopped();
        }
    }

    /// Marks this node's registration in the bucket as stopped, which is the last step of a shutdown.
    fn mark_stopped(&mut self) {
        // Finish a running election first. Otherwise its promises would block writes until the next election.
        if self.failover.has_regular_election() {
            return;
        }

        let Some(stop) = &mut self.lifecycle.stop else { return };
        let is_backing_off = self.now < stop.repeat_at;
        if is_backing_off {
            return;
        }
        stop.phase = StopPhase::Marking;

        // Resign as Elector now: this node runs no more elections, and the write below may be slow.
        self.failover.resign(self.now, &self.config, &mut self.outbox);
        let node_id = self.config.me.node_id.clone();
        let incarnation = self.config.me.incarnation;
        self.outbox.call_bucket(Purpose::MarkSelf, BucketCall::MarkStopped { node_id, incarnation });
    }

    /// Exits once this node's registration is marked as stopped, or schedules a retry of that write.
    pub(crate) fn on_marked_self(&mut self, result: BucketResult) {
        if result == BucketResult::Done {
            self.stopped(None);
        } else if let Some(stop) = &mut self.lifecycle.stop {
            stop.phase = StopPhase::Finishing(Vote::GivenUp);
            stop.repeat_at = self.now + REPEAT;
        }
    }

    /// Describes for the operator what a shutdown had not achieved when `drain_timeout` expired.
    fn undone_at_timeout(&self) -> String {
        // Once the cluster no longer needs this process, only the mark on its registration remains.
        if self.lifecycle.has_left() && !self.owes_upload() {
            return NOT_MARKED.to_owned();
        }
        let Some(primary) = &self.primary else {
            return "this node is still a voter: the cluster waits for it, or removes it later".to_owned();
        };

        let uploaded = primary.uploaded;
        if uploaded < self.log.end().last_index {
            not_uploaded(uploaded)
        } else if self.bucket_check_requested().is_some() {
            "the bucket could not be verified within drain_timeout: keep the data directory".to_owned()
        } else {
            "every entry is uploaded, but this Primary is still a voter: keep the data directory".to_owned()
        }
    }

    /// Ends the engine. `undone` describes what the shutdown did not achieve.
    fn stopped(&mut self, undone: Option<String>) {
        self.failover.resign(self.now, &self.config, &mut self.outbox);
        self.terminate();
        self.outbox.push(Command::Stopped { undone });
    }
}

#[cfg(test)]
mod tests;
