//! The Elector's failure detector. A [`Fault`] of the Primary raises a [`Suspicion`], and the voters' responses then
//! decide the [`Verdict`].

use super::{BUCKET_TIMEOUT, HealthHandler};
use crate::command::{BucketCall, Report};
use crate::config::Millis;
use crate::delegation::Elections;
use crate::election::candidates::Candidates;
use crate::manifest::Manifest;
use crate::message::{Message, NodeReport};
use crate::outbox::Purpose;
use crate::quorum::Voter;
use netsy_api::ids::{Incarnation, NodeId, Term};
use std::collections::{BTreeMap, BTreeSet};

/// The initial delay before a suspected Primary that was kept is checked again. It doubles each time. A voter that
/// reported hearing the Primary may not have noticed its failure yet.
const RECHECK_DELAY_MIN: Millis = 100;
/// How long to wait for voters to report whether they hear the Primary.
const HEARS_WAIT: Millis = 200;
/// A Primary-elect that has not started its takeover after this long is replaced.
const TAKEOVER_TIMEOUT: Millis = 3_000;
/// An election starts once a node's promise has kept it from following the Primary for this long.
const AHEAD_MAX: Millis = 1_500;
/// How often the Elector looks for nodes to deregister.
const DEREGISTER_INTERVAL: Millis = 1_000;

/// The reason for an election when the last Primary has left the cluster.
const HAS_LEFT: &str = "the Primary has left, and other nodes have joined";

/// A reason to replace the Primary.
#[derive(Clone, Copy, Debug)]
struct Fault {
    why: &'static str,
    /// The Primary must be replaced, whether or not the voters hear it.
    is_certain: bool,
    /// Another node should lead the next term.
    blames_node: bool,
}

impl Fault {
    /// The term cannot continue, but the same node may lead the next term.
    fn needs_new_term(why: &'static str) -> Self {
        Self { why, is_certain: true, blames_node: false }
    }

    /// The Primary's node cannot lead.
    fn needs_other_node(why: &'static str) -> Self {
        Self { why, is_certain: true, blames_node: true }
    }

    /// The Elector does not hear the Primary, although the voters still may.
    fn unheard(why: &'static str) -> Self {
        Self { why, is_certain: false, blames_node: true }
    }
}

/// A node's response to the query whether it hears the Primary.
#[derive(Clone, Debug)]
pub(super) struct HearsResponse {
    pub(super) incarnation: Incarnation,
    pub(super) hears: bool,
    /// The time since the Primary last reached object storage, according to its heartbeats.
    pub(super) primary_bucket_age: Option<Millis>,
}

/// A suspected failure of the Primary of a term.
#[derive(Clone, Debug)]
pub(super) struct Suspicion {
    term: Term,
    fault: Fault,
    since: Millis,
    /// When to repeat the query to voters that have not responded.
    retry_at: Millis,
    pub(super) query: u64,
    queried: BTreeSet<NodeId>,
    pub(super) responses: BTreeMap<NodeId, HearsResponse>,
}

impl Suspicion {
    /// Whether `voter` has responded with the database (incarnation) that the manifest names.
    fn has_response_from(&self, voter: &Voter) -> bool {
        self.responses.get(&voter.node_id).is_some_and(|response| response.incarnation == voter.incarnation)
    }

    /// The responses of the voters of `manifest`. A node with another database (incarnation) has no vote (R11).
    fn voter_responses(&self, manifest: &Manifest) -> impl Iterator<Item = (&NodeId, &HearsResponse)> {
        self.responses.iter().filter(|&(node, response)| {
            manifest.is_voter(&Voter { node_id: node.clone(), incarnation: response.incarnation })
        })
    }
}

/// Whether a check has raised the suspicion of the Primary, or found it already raised.
pub(super) enum Suspected {
    Newly,
    Still,
}

/// The outcome of a suspicion that was confirmed.
pub(super) enum Verdict {
    Depose { why: &'static str, prefer: Option<NodeId>, avoid: Option<NodeId> },
    QuorumLost { needed: usize, answered: Vec<NodeId> },
}

impl HealthHandler<'_> {
    /// Looks for a fault of the Primary, and queries the voters about a new fault.
    ///
    /// Returns `None` if the Primary is not suspected, or this node may not act on a suspicion now.
    pub(super) fn check(&mut self) -> Option<Suspected> {
        let timeout = self.config.heartbeat_timeout();
        self.peers.detect_pause(self.now, timeout);
        let is_elector = self.lock.held;
        if !is_elector || self.lifecycle.ended {
            return None;
        }
        self.deregister();

        // Voters that elect without the bucket also detect failures by themselves.
        if self.voters_elect {
            self.peers.suspicion = None;
            self.peers.ahead_since = None;
            *self.quorum_lost = None;
            return None;
        }

        // An Elector that is about to exit starts no election, because the election would be left incomplete.
        let is_backing_off = self.now < self.peers.quiet_until;
        if self.is_electing || self.lifecycle.is_finishing() || is_backing_off {
            return None;
        }

        // A node whose promise is ahead of the term cannot follow the Primary, which is a fault if it lasts.
        let manifest = self.manifest.latest()?;
        let greatest_promise = self.peers.greatest_promise(self.now, timeout).max(self.log.promised());
        if greatest_promise > manifest.term {
            self.peers.ahead_since.get_or_insert(self.now);
        } else {
            self.peers.ahead_since = None;
        }

        let Some(fault) = self.primary_fault(manifest) else {
            self.peers.suspicion = None;
            self.peers.spared = 0;
            *self.quorum_lost = None;
            return None;
        };

        // The voters can overrule only an uncertain fault, so a change of certainty needs a new suspicion.
        if let Some(suspicion) = &self.peers.suspicion
            && suspicion.term == manifest.term
            && suspicion.fault.is_certain == fault.is_certain
        {
            return Some(Suspected::Still);
        }
        self.suspect(manifest, fault);
        Some(Suspected::Newly)
    }

    /// Why the Primary that `manifest` names should be replaced, if it should.
    fn primary_fault(&self, manifest: &Manifest) -> Option<Fault> {
        let promise_stays_ahead = self.peers.ahead_since.is_some_and(|at| self.now.saturating_sub(at) >= AHEAD_MAX);
        if promise_stays_ahead {
            return Some(Fault::needs_new_term("a node promised a higher term and cannot follow"));
        }

        if manifest.primary == self.config.me {
            return self.fault_of_this_process(manifest);
        }
        if manifest.primary.node_id != self.config.me.node_id {
            return self.fault_of_peer(manifest);
        }

        // The Primary is another process with this node's name. If this process has led before, the other process is
        // probably its replacement, so leave time for that registration to end this process (R24).
        let has_never_led = self.lifecycle.last_led == Term(0);
        let is_earlier_process = has_never_led || self.monitored_for() > self.config.heartbeat_timeout();
        is_earlier_process.then_some(Fault::needs_new_term("the Primary was an earlier process of this node"))
    }

    /// Why this process, which `manifest` names as the Primary, should be replaced, if it should.
    fn fault_of_this_process(&self, manifest: &Manifest) -> Option<Fault> {
        let Some(primary) = self.primary else {
            return Some(Fault::needs_new_term("this node was elected and cannot act in that term"));
        };
        if self.has_primary_shut_down_while_others_run(manifest) {
            return Some(Fault::needs_other_node(HAS_LEFT));
        }

        let leads_term = primary.term == manifest.term && !primary.promised_later_term(self.log);
        if leads_term {
            return None;
        }
        Some(Fault::needs_new_term("this node is Primary and promised a higher term"))
    }

    /// Why the peer that `manifest` names as the Primary should be replaced, if it should. Its reports are its
    /// heartbeats, and silence counts only for as long as this Elector has monitored it.
    fn fault_of_peer(&self, manifest: &Manifest) -> Option<Fault> {
        let primary = &manifest.primary;
        if self.peers.is_down(&primary.node_id) {
            return Some(Fault::unheard("the connection to the Primary was lost"));
        }

        // A fresh report outweighs a registration that is marked as stopped, because the mark may be outdated.
        let timeout = self.config.heartbeat_timeout();
        let last_report = self.peers.report_of(&primary.node_id);
        let is_silent_for = |period| last_report.is_none_or(|(_, at)| self.now.saturating_sub(*at) > period);
        if self.nodes.is_stopped(&primary.node_id) && is_silent_for(timeout) {
            return Some(Fault::unheard("the Primary has stopped"));
        }

        let Some((report, _)) = last_report else {
            // No report is to be expected, as after a restore, whose manifest names no real node as the Primary.
            if self.has_primary_shut_down_while_others_run(manifest) {
                return Some(Fault::needs_other_node(HAS_LEFT));
            }
            return (self.monitored_for() > timeout).then_some(Fault::unheard("no heartbeat from the Primary"));
        };

        // Allow a Primary-elect more time. Loading the log keeps it busy, no voter can hear it yet, and a replacement
        // would have to start over.
        let is_taking_over = report.process.session == primary.session && report.leads == Some((manifest.term, false));
        let timeout = if is_taking_over { timeout.max(TAKEOVER_TIMEOUT) } else { timeout };
        if is_silent_for(timeout) {
            return (self.monitored_for() > timeout).then_some(Fault::unheard("the Primary's heartbeat timed out"));
        }

        self.fault_in_report(manifest, report)
    }

    /// The fault, if any, that a fresh `report` from the Primary's node shows.
    fn fault_in_report(&self, manifest: &Manifest, report: &NodeReport) -> Option<Fault> {
        // R1: a term belongs to one run of a process, its session.
        if report.process.session != manifest.primary.session {
            return Some(Fault::needs_new_term("the Primary has restarted"));
        }
        if report.promised > manifest.term {
            return Some(Fault::needs_new_term("the Primary promised a higher term"));
        }
        if self.has_primary_shut_down_while_others_run(manifest) {
            return Some(Fault::needs_other_node(HAS_LEFT));
        }

        let had_time_to_take_over = self.monitored_for() > TAKEOVER_TIMEOUT;
        if !had_time_to_take_over {
            return None;
        }
        let Some((_, serves)) = report.leads.filter(|(term, _)| *term == manifest.term) else {
            return Some(Fault::needs_other_node("the elected Primary has not taken over"));
        };

        // A takeover needs the bucket. Every node reads the manifest at least every two seconds, and the factor allows
        // for a slow response.
        let has_lost_bucket = report.bucket_age.is_none_or(|age| age > 2 * BUCKET_TIMEOUT);
        let is_takeover_stuck = !serves && has_lost_bucket;
        is_takeover_stuck.then_some(Fault::needs_other_node("the new Primary cannot reach object storage"))
    }

    /// How long this node has been the Elector for the current Primary, without a pause of this process.
    fn monitored_for(&self) -> Millis {
        let since = self.peers.elected_at.max(self.lock.held_since).max(self.peers.resumed_at);
        self.now.saturating_sub(since)
    }

    /// Whether the Primary has shut the cluster down, although some node still needs a Primary.
    ///
    /// The last Primary to stop empties the voters and releases its read lease. It then accepts no more writes, but may
    /// take long to drain its requests.
    fn has_primary_shut_down_while_others_run(&self, manifest: &Manifest) -> bool {
        manifest.is_shut_down() && self.any_node_stays()
    }

    /// Whether this node, or a healthy peer, is not shutting down.
    fn any_node_stays(&self) -> bool {
        let mut peer_reports = self.peers.fresh_reports(self.now, self.config.heartbeat_timeout());
        !self.lifecycle.is_stopping() || peer_reports.any(|report| !report.stopping)
    }

    /// Raises a suspicion, and queries the nodes that an election would need whether they still hear the Primary.
    fn suspect(&mut self, manifest: &Manifest, fault: Fault) {
        let mut queried = BTreeSet::new();
        for Voter { node_id, .. } in manifest.election_participants() {
            let is_reachable_peer = *node_id != self.config.me.node_id && !self.peers.is_down(node_id);
            // An uncertain fault means that the Primary is silent. After a certain fault, its node may still vote.
            let is_silent_primary = *node_id == manifest.primary.node_id && !fault.is_certain;
            if is_reachable_peer && !is_silent_primary {
                queried.insert(node_id.clone());
            }
        }

        self.peers.query += 1;
        let query = self.peers.query;
        let term = manifest.term;
        for node in &queried {
            self.outbox.send(node, Message::HearsAsk { query, term });
        }

        self.peers.suspicion = Some(Suspicion {
            term,
            fault,
            since: self.now,
            retry_at: self.now + HEARS_WAIT,
            query,
            queried,
            responses: BTreeMap::new(),
        });
    }

    /// Whether the voters have elected a Primary since this node read the manifest. The suspected Primary may then be
    /// long gone, and an election would interrupt its successor.
    pub(super) fn is_manifest_behind(&self) -> bool {
        let Some((followed_term, _)) = &self.replica.target else { return false };
        self.manifest.elections() == Elections::Voters && self.manifest.is_behind(*followed_term)
    }

    /// Decides whether to depose the suspected Primary. Returns `None` if that is still open, or the Primary stays.
    pub(super) fn decide_suspicion(&mut self) -> Option<Verdict> {
        let manifest = self.manifest.latest()?;
        let suspicion = self.peers.suspicion.as_ref()?;
        let waited = self.now.saturating_sub(suspicion.since);

        let mut awaited = suspicion.queried.clone();
        awaited.retain(|node| !suspicion.responses.contains_key(node) && !self.peers.is_down(node));
        if !awaited.is_empty() && waited < HEARS_WAIT {
            return None;
        }

        // An election ends with a swap of the manifest. A renewal of the lock shows that this node can write.
        let can_write_bucket = self.lock.written_since(suspicion.since);
        let awaits_manifest_read = self.is_manifest_behind() && !self.manifest.confirmed_since(suspicion.since);
        if !can_write_bucket || awaits_manifest_read {
            return None;
        }

        let fault = suspicion.fault;
        let is_false_alarm = !fault.is_certain && self.voters_vouch_for_primary(manifest, suspicion);
        // Without voters, everything is in the bucket. If every node is shutting down too, no Primary is needed.
        let is_cluster_stopping = manifest.voters.is_empty() && !self.any_node_stays();
        if is_false_alarm || is_cluster_stopping {
            // This drops the suspicion, and pauses the checks with exponential backoff.
            self.spare_primary();
            return None;
        }

        let me = self.config.me.voter();
        let mut answered: Vec<NodeId> = suspicion.voter_responses(manifest).map(|(node, _)| node.clone()).collect();
        if manifest.is_voter(&me) {
            answered.push(me.node_id.clone());
        }

        // R12: besides its quorum, an election needs the node whose log a recovery kept.
        let needed = manifest.rule().election;
        let has_kept_log =
            manifest.kept.as_ref().is_none_or(|keeper| *keeper == me || suspicion.has_response_from(keeper));
        let can_elect = answered.len() >= needed && has_kept_log && self.has_candidate(manifest, &answered);
        if can_elect {
            self.peers.suspicion = None;
            let primary = Some(manifest.primary.node_id.clone());
            return Some(if fault.blames_node {
                Verdict::Depose { why: fault.why, prefer: None, avoid: primary }
            } else {
                Verdict::Depose { why: fault.why, prefer: primary, avoid: None }
            });
        }

        // Busy voters respond late, so quorum loss waits for the heartbeat timeout, unless no response is outstanding.
        if !awaited.is_empty() && waited < self.config.heartbeat_timeout() {
            self.repeat_query(&awaited);
            return None;
        }

        // An election would fail, and its promises would keep the remaining voters from following the Primary.
        self.peers.suspicion = None;
        self.peers.quiet_until = self.now + self.config.settings.heartbeat_interval;

        // If `needed` is 0, either the node whose log was kept is missing, or only learners run.
        // The second case is reported as one missing voter.
        let needed = if has_kept_log { needed.max(1) } else { needed };
        Some(Verdict::QuorumLost { needed, answered })
    }

    /// R33: whether a node that may lead is running, given the voters that have `answered`. The node whose log was kept
    /// may always lead.
    fn has_candidate(&self, manifest: &Manifest, answered: &[NodeId]) -> bool {
        if !answered.is_empty() || manifest.kept.is_some() {
            return true;
        }

        let candidates = Candidates { manifest, nodes: self.nodes };
        let reports = self.peers.fresh_reports(self.now, self.config.heartbeat_timeout());
        let mut running = reports.map(|report| &report.process).chain([&self.config.me]);
        running.any(|process| candidates.contains(&process.voter()))
    }

    /// Whether a commit quorum still hears the suspected Primary, and its heartbeats show that it reaches the bucket.
    fn voters_vouch_for_primary(&self, manifest: &Manifest, suspicion: &Suspicion) -> bool {
        let bucket_age_max = self.config.heartbeat_timeout().saturating_mul(2).max(BUCKET_TIMEOUT);
        let is_recent = |bucket_age: Option<Millis>| bucket_age.is_some_and(|age| age <= bucket_age_max);

        // This node does not query itself, so the tally starts with its own view.
        let is_voter = manifest.is_voter(&self.config.me.voter());
        let hears_primary = self.replica.hears(suspicion.term, self.now, self.peers, self.config);
        let mut hearing_voters = usize::from(is_voter && hears_primary);
        let mut primary_reaches_bucket = is_recent(self.replica.primary_bucket_age(self.now));
        for (_, response) in suspicion.voter_responses(manifest) {
            hearing_voters += usize::from(response.hears);
            primary_reaches_bucket |= is_recent(response.primary_bucket_age);
        }

        // Where only uploads commit, there is no commit quorum, and one voter suffices.
        let needed = manifest.rule().commit.unwrap_or(1);
        hearing_voters >= needed && primary_reaches_bucket
    }

    /// Drops the suspicion. The pause before the next check doubles each time, up to the heartbeat interval.
    fn spare_primary(&mut self) {
        self.peers.suspicion = None;
        let pause = RECHECK_DELAY_MIN << self.peers.spared.min(8);
        self.peers.spared += 1;
        self.peers.quiet_until = self.now + pause.min(self.config.settings.heartbeat_interval);
    }

    /// Queries the `awaited` nodes again whether they hear the suspected Primary, at most once per [`HEARS_WAIT`].
    fn repeat_query(&mut self, awaited: &BTreeSet<NodeId>) {
        let Some(suspicion) = &mut self.peers.suspicion else { return };
        if self.now < suspicion.retry_at {
            return;
        }

        suspicion.retry_at = self.now + HEARS_WAIT;
        for node in awaited {
            self.outbox.send(node, Message::HearsAsk { query: suspicion.query, term: suspicion.term });
        }
    }

    /// Marks as stopped the registrations of non-voters that have been silent for `deregistration_timeout`.
    fn deregister(&mut self) {
        let timeout = self.config.settings.deregistration_timeout;
        let is_disabled = timeout == 0;
        if is_disabled || self.now < self.peers.next_deregister {
            return;
        }
        self.peers.next_deregister = self.now + DEREGISTER_INTERVAL;
        let Some(manifest) = self.manifest.latest() else { return };

        // The timeout starts again for a node that stops and restarts.
        let is_running = |node: &NodeId| self.nodes.get(node).is_some_and(|registered| !registered.stopped);
        self.peers.first_seen.retain(|node, _| is_running(node));

        // Silence counts only while this node is the Elector, and its process is not paused.
        let listening_since = self.lock.held_since.max(self.peers.resumed_at);
        let mut silent_nodes = vec![];
        for node in self.nodes.iter() {
            if node.stopped || node.node_id == self.config.me.node_id {
                continue;
            }

            let first_seen = *self.peers.first_seen.entry(node.node_id.clone()).or_insert(self.now);
            let last_heard = self.peers.report_of(&node.node_id).map_or(first_seen, |(_, received_at)| *received_at);
            let silent_since = last_heard.max(first_seen).max(listening_since);
            let is_voter = manifest.voters.iter().any(|voter| voter.node_id == node.node_id);
            if self.now.saturating_sub(silent_since) >= timeout && !is_voter {
                silent_nodes.push((node.node_id.clone(), node.incarnation));
            }
        }

        for (node_id, incarnation) in silent_nodes {
            self.nodes.mark_stopped(&node_id);
            self.outbox.report(Report::Deregistered(node_id.clone()));
            self.outbox.call_bucket(Purpose::MarkOther, BucketCall::MarkStopped { node_id, incarnation });
        }
    }
}
