//! Failure detection while elections are delegated: each voter that loses the Primary polls the others, and starts an
//! election once `Qv` of them have lost it too. Only liveness depends on it.

use super::rules::votes_needed;
use super::{Delegation, DelegationMessage, Delegations, PrimaryState};
use crate::command::Command;
use crate::config::{Config, Millis};
use crate::election::health::Peers;
use crate::engine::Engine;
use crate::outbox::Outbox;
use crate::quorum::Voter;
use crate::replication::local_log::LocalLog;
use crate::replication::primary::{Primary, Seal};
use crate::replication::replica::Replica;
use netsy_api::ids::{NodeId, Term};
use std::collections::BTreeMap;

/// The interval between polls doubles from the first bound to the second. A voter that still heard the Primary usually
/// notices its failure a moment later.
const RETRY_MIN: Millis = 5;
const RETRY_MAX: Millis = 200;
/// How long a poll waits for silent voters before it counts as failed.
const RESPONSE_WAIT: Millis = 200;
/// The voters start elections in the order of their names, this far apart, so that they do not split the vote.
const TURN: Millis = 50;

/// This node's view of whether the cluster needs an election.
#[derive(Debug, Default)]
pub(crate) struct Poll {
    /// The newest Primary that this node has heard from, by its term, and when.
    heard: Option<(Term, Millis)>,
    /// The node whose election this one is waiting for, and until when.
    awaited: Option<(NodeId, Millis)>,
    round: Option<Round>,
    /// This node starts no election before this time, after one that failed.
    not_before: Millis,
    /// Set to the number of voters that responded if they are too few to elect and none has a Primary.
    too_few: Option<usize>,
    ticked_at: Millis,
}

/// The polls since this node lost the Primary.
#[derive(Debug)]
struct Round {
    since: Millis,
    retry_at: Millis,
    backoff: Millis,
    responses: BTreeMap<Voter, Response>,
    quorum_since: Option<Millis>,
}

/// A voter's latest response to a poll.
#[derive(Debug)]
struct Response {
    has_lost_primary: bool,
    at: Millis,
}

impl Poll {
    pub(crate) fn hear(&mut self, term: Term, at: Millis, promised: Term) {
        self.heard = self.heard.max(Some((term, at)));
        if term >= promised {
            self.awaited = None;
        }
    }

    /// Leaves `node` time to finish its election, or to take over.
    pub(crate) fn wait_for(&mut self, node: NodeId, now: Millis, config: &Config) {
        self.awaited = Some((node, now + config.heartbeat_timeout()));
    }

    pub(crate) fn back_off(&mut self, until: Millis) {
        self.not_before = until;
    }

    /// The number of responding voters, if they cannot elect. The Elector then decides, as it may need fewer (R6).
    pub(crate) fn too_few(&self) -> Option<usize> {
        self.too_few
    }

    /// Time in which this process was paused does not count as silence of the Primary.
    fn discount_pause(&mut self, now: Millis, config: &Config) {
        let gap = now.saturating_sub(std::mem::replace(&mut self.ticked_at, now));
        let was_paused = gap > config.settings.heartbeat_interval;
        if was_paused && let Some((_, at)) = &mut self.heard {
            *at = (*at + gap).min(now);
        }
    }
}

/// Sends and answers polls. It reports when an election is due, and cannot start one itself.
pub(crate) struct PollHandler<'a> {
    poll: &'a mut Poll,
    outbox: &'a mut Outbox,
    delegations: &'a Delegations,
    /// `None` unless elections are delegated and this node takes part in them.
    delegation: Option<&'a Delegation>,
    peers: &'a Peers,
    is_electing: bool,
    log: &'a LocalLog,
    primary: Option<&'a Primary>,
    replica: &'a Replica,
    config: &'a Config,
    now: Millis,
}

impl PollHandler<'_> {
    /// What this node knows of the Primary, which may be this process.
    fn primary_state(&mut self) -> PrimaryState {
        let now = self.now;
        let timeout = self.config.heartbeat_timeout();
        let promised = self.log.promised();
        if let Some(stream) = self.replica.stream.as_ref().filter(|stream| stream.welcomed) {
            self.poll.hear(stream.term, stream.last_heard, promised);
        }
        let as_primary = self.primary.filter(|primary| primary.term >= promised);
        if let Some(primary) = as_primary.filter(|primary| primary.replicates()) {
            return PrimaryState::Heard(primary.term, self.config.me.clone());
        }
        let is_awaited = |(node, until): &(NodeId, Millis)| now < *until && !self.peers.is_down(node);
        let is_taking_over = as_primary.is_some_and(|primary| now < primary.since + timeout);
        if self.is_electing || self.poll.awaited.as_ref().is_some_and(is_awaited) || is_taking_over {
            return PrimaryState::Electing;
        }
        match (&self.replica.target, self.poll.heard) {
            (Some((term, process)), Some((heard_term, at)))
                if heard_term == *term
                    && *term >= promised
                    && now <= at + timeout
                    && process.node_id != self.config.me.node_id
                    && !self.peers.is_down(&process.node_id) =>
            {
                PrimaryState::Heard(*term, process.clone())
            }
            _ => PrimaryState::Lost,
        }
    }

    pub(super) fn on_poll(&mut self, from: NodeId) {
        // A node that polls neither leads nor runs an election.
        self.poll.awaited.take_if(|(node, _)| *node == from);
        if self.replica.target.as_ref().is_some_and(|(_, primary)| primary.node_id == from) {
            self.poll.heard = None;
        }
        let record = self.delegations.record.clone();
        let primary = self.primary_state();
        let incarnation = self.config.me.incarnation;
        let promised = self.log.promised();
        if primary == PrimaryState::Lost && self.delegations.is_voided_by_report(promised) {
            // This node would not promise, and its response could not show why. If too few count, the Elector acts.
            return self.outbox.send(&from, DelegationMessage::Store(record));
        }
        self.outbox.send(&from, DelegationMessage::Polled { record, incarnation, promised, primary });
    }

    /// Returns whether this node should start an election now.
    fn check(&mut self) -> bool {
        let state = self.primary_state();
        if state == PrimaryState::Lost
            && let Some(delegation) = self.delegation
        {
            return self.poll_voters(delegation);
        }

        self.poll.round = None;
        // The finding that too few voters respond stands until the election that it led to is over.
        if state != PrimaryState::Electing {
            self.poll.too_few = None;
        }
        false
    }

    /// Polls the other voters, and returns whether enough have lost the Primary and it is this node's turn to elect.
    fn poll_voters(&mut self, delegation: &Delegation) -> bool {
        let now = self.now;
        let me = self.config.me.voter();
        let turn_delay = self.turn(delegation);
        let others = || delegation.voters.iter().filter(|voter| voter.node_id != me.node_id);
        let round = self.poll.round.get_or_insert_with(|| Round {
            since: now,
            retry_at: now,
            backoff: RETRY_MIN,
            responses: BTreeMap::new(),
            quorum_since: None,
        });

        if now >= round.retry_at {
            round.retry_at = now + round.backoff;
            round.backoff = (round.backoff * 2).min(RETRY_MAX);
            self.outbox.push(Command::Wake(round.retry_at));
            for voter in others() {
                self.outbox.send(&voter.node_id, DelegationMessage::Poll(self.delegations.record.clone()));
            }
        }

        // This node has lost the Primary too. Only fresh responses from connected voters count.
        round.responses.insert(me.clone(), Response { has_lost_primary: true, at: now });
        round.responses.retain(|voter, response| {
            delegation.voters.contains(voter)
                && now <= response.at + self.config.heartbeat_timeout()
                && !self.peers.is_down(&voter.node_id)
        });

        let votes = round.responses.values().filter(|response| response.has_lost_primary).count();
        if votes < votes_needed(delegation.rule()) {
            let may_respond =
                |voter: &Voter| !round.responses.contains_key(voter) && !self.peers.is_down(&voter.node_id);
            let is_poll_over = !others().any(may_respond) || now >= round.since + RESPONSE_WAIT;
            let all_lost_primary = votes == round.responses.len();
            self.poll.too_few = (is_poll_over && all_lost_primary).then_some(votes);
            round.quorum_since = None;
            return false;
        }

        self.poll.too_few = None;
        let due = (*round.quorum_since.get_or_insert(now) + turn_delay).max(self.poll.not_before);
        if now < due {
            self.outbox.push(Command::Wake(due));
        }
        now >= due
    }

    /// How long this node leaves to the voters before it that may be running.
    fn turn(&self, delegation: &Delegation) -> Millis {
        let me = self.config.me.voter();
        let lost = self.replica.target.as_ref().map(|(_, primary)| &primary.node_id);
        let is_before = |voter: &Voter| voter.node_id < me.node_id || !delegation.voters.contains(&me);
        let may_run = |voter: &Voter| !self.peers.is_down(&voter.node_id) && Some(&voter.node_id) != lost;
        TURN * delegation.voters.iter().filter(|voter| is_before(voter) && may_run(voter)).count() as u64
    }
}

impl Engine {
    pub(super) fn poll_handler(&mut self) -> PollHandler<'_> {
        let me = self.config.me.voter();
        let is_elector = self.failover.lock.held;
        let takes_part = self.usable_delegation().is_some_and(|usable| usable.voters.contains(&me) || is_elector);

        let Self { failover, outbox, delegations, log, primary, replica, config, now, .. } = self;
        PollHandler {
            poll: &mut failover.poll,
            outbox,
            delegations,
            delegation: if takes_part { delegations.record.delegation.as_ref() } else { None },
            peers: &failover.peers,
            is_electing: failover.election.is_some(),
            log,
            primary: primary.as_deref(),
            replica,
            config,
            now: *now,
        }
    }

    pub(crate) fn tick_poll(&mut self) {
        let is_delegated = self.delegation().is_some();
        let voters: &[Voter] = match &self.delegations.record.delegation {
            Some(delegation) if is_delegated => &delegation.voters,
            _ => &[],
        };
        self.nodes.set_delegated(self.now, voters, &mut self.outbox);

        self.failover.poll.discount_pause(self.now, &self.config);
        self.check_poll();
    }

    /// A Primary that promised a later term gives up once no election is left to wait for. Replicas that made no
    /// promise would otherwise keep hearing it, and never elect.
    ///
    /// Without a delegation, a Primary whose term is in the manifest stays, and requests an election from the Elector.
    pub(crate) fn step_down_if_election_failed(&mut self) {
        let is_unannounced = self.primary.as_ref().is_some_and(|p| matches!(p.seal, Seal::Announcing { .. }));
        if self.promised_later_term()
            && (self.has_delegated() || is_unannounced)
            && self.poll_handler().primary_state() == PrimaryState::Lost
        {
            self.step_down();
        }
    }

    pub(crate) fn check_poll(&mut self) {
        self.end_outdated_election();
        if self.poll_handler().check() {
            self.start_voter_election("the voters have lost the Primary", None, None);
        }
    }

    pub(super) fn on_polled(&mut self, voter: Voter, state: PrimaryState) {
        if let Some(round) = &mut self.failover.poll.round {
            let response = Response { has_lost_primary: state == PrimaryState::Lost, at: self.now };
            round.responses.insert(voter.clone(), response);
        }
        if let PrimaryState::Heard(term, primary) = state {
            // Only the Primary's own response counts as hearing it. Otherwise the voters could keep it alive by hearsay.
            if primary.node_id == voter.node_id {
                self.failover.poll.hear(term, self.now, self.log.promised());
            }
            self.observe_primary(term, primary);
        }
        self.check_poll();
    }
}
