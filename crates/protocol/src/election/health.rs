//! Failure detection: the Elector's view of the nodes, and its decision to depose a Primary (section 4).

use crate::command::{Report, StoreCall};
use crate::config::{Config, Millis};
use crate::delegation::{Elections, Electorate};
use crate::election::failover::Failover;
use crate::election::lock::Lock;
use crate::engine::Engine;
use crate::lifecycle::Lifecycle;
use crate::manifest_view::ManifestView;
use crate::membership::registry::Registry;
use crate::message::{Message, NodeReport};
use crate::outbox::{Outbox, Purpose};
use crate::quorum::Voter;
use crate::replication::follower::Follower;
use crate::replication::local_log::LocalLog;
use crate::replication::primary::Primary;
use crate::status::QuorumLost;
use netsy_api::ids::{Incarnation, NodeId, Term};
use std::collections::{BTreeMap, BTreeSet};

/// The initial delay before a suspected Primary that was kept is checked again. It doubles each time. A voter that
/// reported hearing the Primary may not have noticed its failure yet.
const RECHECK_DELAY_MIN: Millis = 100;
/// How long the Elector leaves another node's election alone.
const OTHER_ELECTION_WAIT: Millis = 500;
/// How long to wait for voters to report whether they hear the Primary.
const HEARS_WAIT: Millis = 200;
/// A Primary-elect that has not started its takeover after this long is replaced.
const TAKEOVER_TIMEOUT: Millis = 3_000;
/// An election starts once a node's promise has kept it from following the Primary for this long.
const AHEAD_MAX: Millis = 1_500;
/// A node is considered cut off from object storage after this long without a successful response.
pub(crate) const STORE_TIMEOUT: Millis = 2_000;

/// The reason for an election when the last Primary has left the cluster.
const HAS_LEFT: &str = "the Primary has left, and other nodes have joined";

/// A suspected failure of the Primary of a term.
#[derive(Clone, Debug)]
struct Suspicion {
    term: Term,
    since: Millis,
    /// When to repeat the query to voters that have not responded.
    retry_at: Millis,
    why: &'static str,
    query: u64,
    queried: BTreeSet<NodeId>,
    responses: BTreeMap<NodeId, (Incarnation, bool, Option<u64>)>,
    /// The Primary must be replaced, whether or not the voters hear it.
    certain: bool,
    avoid: bool,
}

/// This node's view of its peers' health.
#[derive(Clone, Debug, Default)]
pub(crate) struct Peers {
    reports: BTreeMap<NodeId, (NodeReport, Millis)>,
    down: BTreeSet<NodeId>,
    suspicion: Option<Suspicion>,
    query: u64,
    /// No suspicion is raised before this time, after a Primary was kept or an election failed.
    quiet_until: Millis,
    /// How many times in a row a suspected Primary was kept.
    spared: u32,
    elected_at: Millis,
    next_deregister: Millis,
    /// Since when a live node has had a promise above the manifest's term, which keeps it from following the Primary.
    ahead_since: Option<Millis>,
    /// When each running node was first seen.
    first_seen: BTreeMap<NodeId, Millis>,
    /// The time of the last health check. `hears_since` is when this process last resumed from a pause.
    checked_at: Millis,
    hears_since: Millis,
}

impl Peers {
    pub(crate) fn new(now: Millis) -> Self {
        Self { elected_at: now, next_deregister: now, checked_at: now, hears_since: now, ..Self::default() }
    }

    /// Detects a pause of this process, which must not count as silence of its peers.
    fn detect_pause(&mut self, now: Millis, silence: Millis) {
        if now.saturating_sub(std::mem::replace(&mut self.checked_at, now)) > silence {
            self.hears_since = now;
        }
    }

    pub(crate) fn up(&mut self, node: &NodeId) {
        self.down.remove(node);
    }

    pub(crate) fn is_down(&self, node: &NodeId) -> bool {
        self.down.contains(node)
    }

    pub(crate) fn forget_suspicion(&mut self) {
        self.suspicion = None;
        self.quiet_until = 0;
    }

    pub(crate) fn quiet(&mut self, until: Millis) {
        self.quiet_until = until;
    }

    /// Another node is running an election, or has just won one. Its promises are no reason to start a second.
    pub(crate) fn yield_to_other_election(&mut self, now: Millis) {
        self.suspicion = None;
        self.quiet_until = self.quiet_until.max(now + OTHER_ELECTION_WAIT);
    }

    pub(crate) fn elected(&mut self, now: Millis) {
        self.suspicion = None;
        self.elected_at = now;
    }

    pub(crate) fn report_of(&self, node: &NodeId) -> Option<&(NodeReport, Millis)> {
        self.reports.get(node)
    }

    fn fresh_reports(&self, now: Millis, silence: Millis) -> impl Iterator<Item = &NodeReport> {
        let fresh = self.reports.values().filter(move |(_, at)| now.saturating_sub(*at) <= silence);
        fresh.map(|(report, _)| report).filter(|report| !self.is_down(&report.process.node_id))
    }

    /// The nodes that reported within `silence` and whose connection has not broken since.
    pub(crate) fn healthy(&self, now: Millis, silence: Millis) -> Vec<NodeId> {
        self.fresh_reports(now, silence).map(|report| report.process.node_id.clone()).collect()
    }

    /// The greatest term that a healthy node has promised.
    pub(crate) fn greatest_promise(&self, now: Millis, silence: Millis) -> Term {
        self.fresh_reports(now, silence).map(|report| report.promised).max().unwrap_or(Term(0))
    }
}

enum Suspected {
    Newly,
    Still,
}

/// The outcome of a suspicion that was confirmed.
enum Verdict {
    Depose { why: &'static str, prefer: Option<NodeId>, avoid: Option<NodeId> },
    QuorumLost { needed: usize, answered: Vec<NodeId> },
}

/// The Elector's failure detector. It returns a verdict, and cannot start an election itself.
struct HealthHandler<'a> {
    peers: &'a mut Peers,
    quorum_lost: &'a mut Option<QuorumLost>,
    nodes: &'a mut Registry,
    outbox: &'a mut Outbox,
    lock: &'a Lock,
    is_electing: bool,
    /// The voters detect failures and elect by themselves.
    voters_elect: bool,
    manifest: &'a ManifestView,
    log: &'a LocalLog,
    primary: Option<&'a Primary>,
    follower: &'a Follower,
    lifecycle: &'a Lifecycle,
    config: &'a Config,
    now: Millis,
}

impl HealthHandler<'_> {
    /// Returns `None` if the Primary is not suspected, or this node may not act on a suspicion now.
    fn check(&mut self) -> Option<Suspected> {
        self.peers.detect_pause(self.now, self.config.heartbeat_timeout());
        if !self.lock.held || self.lifecycle.ended {
            return None;
        }
        self.deregister();
        if self.voters_elect {
            self.peers.suspicion = None;
            self.peers.ahead_since = None;
            *self.quorum_lost = None;
            return None;
        }
        // An Elector that is about to resign starts no election, because it could not finish it.
        if self.is_electing || self.lifecycle.is_finishing() || self.now < self.peers.quiet_until {
            return None;
        }
        let term = self.manifest.latest()?.term;
        let now = self.now;
        let silence = self.config.heartbeat_timeout();
        let ahead = self.peers.greatest_promise(now, silence).max(self.log.promised()) > term;
        self.peers.ahead_since = if ahead { self.peers.ahead_since.or(Some(now)) } else { None };
        let Some((why, certain, avoid)) = self.reason_to_depose() else {
            self.peers.suspicion = None;
            self.peers.spared = 0;
            *self.quorum_lost = None;
            return None;
        };
        let stale = self.peers.suspicion.as_ref().is_none_or(|s| s.term != term || s.certain != certain);
        if stale {
            self.suspect(term, why, certain, avoid);
        }
        Some(if stale { Suspected::Newly } else { Suspected::Still })
    }

    /// Why the manifest's Primary should be replaced, if it should: (reason, is certain, prefer another node).
    fn reason_to_depose(&self) -> Option<(&'static str, bool, bool)> {
        let manifest = self.manifest.latest()?;
        let primary = &manifest.primary;
        let now = self.now;
        let silence = self.config.heartbeat_timeout();
        let since = self.peers.elected_at.max(self.lock.since).max(self.peers.hears_since);
        let waited = now.saturating_sub(since);
        // The last Primary to shut down accepts no more writes, but may take long to drain its requests.
        let has_left =
            manifest.voters.is_empty() && manifest.released == Some(primary.session) && self.any_node_stays();
        if self.peers.ahead_since.is_some_and(|at| now.saturating_sub(at) >= AHEAD_MAX) {
            return Some(("a node promised a higher term and cannot follow", true, false));
        }
        if *primary == self.config.me {
            return match self.primary {
                Some(_) if has_left => Some((HAS_LEFT, true, true)),
                Some(p) if p.term == manifest.term && !p.promised_later_term(self.log, self.config) => None,
                Some(_) => Some(("this node is Primary and promised a higher term", true, false)),
                None => Some(("this node was elected and cannot act in that term", true, false)),
            };
        }
        if primary.node_id == self.config.me.node_id {
            // After a term of this process, it is a later one. The registrations then end this process (R24), given time.
            let is_earlier = self.lifecycle.last_led == Term(0) || waited > silence;
            return is_earlier.then_some(("the Primary was an earlier process of this node", true, false));
        }
        if self.peers.is_down(&primary.node_id) {
            return Some(("the connection to the Primary was lost", false, true));
        }
        let heard = self.peers.reports.get(&primary.node_id);
        let stopped = self.nodes.is_stopped(&primary.node_id);
        if stopped && heard.is_none_or(|(_, at)| now.saturating_sub(*at) > silence) {
            return Some(("the Primary has stopped", false, true));
        }
        let Some((report, at)) = heard else {
            // As after a restore, whose Primary is no node.
            if has_left {
                return Some((HAS_LEFT, true, true));
            }
            return (waited > silence).then_some(("no heartbeat from the Primary", false, true));
        };
        // Allow a Primary-elect more time. Loading the log keeps it busy, no voter can hear it yet, and a replacement
        // would have to start over.
        let takes_over = report.process.session == primary.session && report.leads == Some((manifest.term, false));
        let silence = if takes_over { silence.max(TAKEOVER_TIMEOUT) } else { silence };
        if now.saturating_sub(*at) > silence {
            return (waited > silence).then_some(("the Primary's heartbeat timed out", false, true));
        }
        if report.process.session != primary.session {
            return Some(("the Primary has restarted", true, false));
        }
        if report.promised > manifest.term {
            return Some(("the Primary promised a higher term", true, false));
        }
        if has_left {
            return Some((HAS_LEFT, true, true));
        }
        // It reads the manifest at least every two seconds. The factor allows for a slow response.
        let store_lost = report.store_age.is_none_or(|age| age > 2 * STORE_TIMEOUT);
        match report.leads {
            Some((term, ready)) if term == manifest.term => (!ready && store_lost && waited > TAKEOVER_TIMEOUT)
                .then_some(("the new Primary cannot reach object storage", true, true)),
            _ => (waited > TAKEOVER_TIMEOUT).then_some(("the elected Primary has not taken over", true, true)),
        }
    }

    /// Whether this node, or a healthy peer, is not shutting down.
    fn any_node_stays(&self) -> bool {
        let stays = |node: &NodeId| self.peers.report_of(node).is_some_and(|(report, _)| !report.stopping);
        !self.lifecycle.is_stopping() || self.peers.healthy(self.now, self.config.heartbeat_timeout()).iter().any(stays)
    }

    fn suspect(&mut self, term: Term, why: &'static str, certain: bool, avoid: bool) {
        let Some(manifest) = self.manifest.latest() else { return };
        let primary = manifest.primary.node_id.clone();
        let queried: BTreeSet<NodeId> = manifest
            .election_participants()
            .map(|v| v.node_id.clone())
            .filter(|n| *n != self.config.me.node_id && !self.peers.is_down(n) && (*n != primary || certain))
            .collect();
        self.peers.query += 1;
        let query = self.peers.query;
        for node in &queried {
            self.outbox.send(node, Message::HearsAsk { query, term });
        }
        let since = self.now;
        let retry_at = self.now + HEARS_WAIT;
        self.peers.suspicion =
            Some(Suspicion { term, since, retry_at, why, query, queried, responses: BTreeMap::new(), certain, avoid });
    }

    /// Whether the voters have elected a Primary since this node read the manifest. The suspected one may then be
    /// long gone, and an election would interrupt its successor.
    fn is_manifest_behind(&self) -> bool {
        self.manifest.elections() == Elections::Voters
            && self.follower.target.as_ref().is_some_and(|(term, _)| self.manifest.is_behind(*term))
    }

    /// Decides on a suspicion once the voters have responded and the lock was renewed after it arose.
    fn decide_suspicion(&mut self) -> Option<Verdict> {
        let manifest = self.manifest.latest()?;
        let suspicion = self.peers.suspicion.as_ref()?;
        let waited = self.now.saturating_sub(suspicion.since);
        let open = suspicion.queried.iter().filter(|n| !suspicion.responses.contains_key(*n) && !self.peers.is_down(n));
        let open: Vec<NodeId> = open.cloned().collect();
        let all = open.is_empty();
        if !all && waited < HEARS_WAIT || !self.lock.written_since(suspicion.since) {
            return None;
        }
        if self.is_manifest_behind() && !self.manifest.confirmed_since(suspicion.since) {
            return None;
        }
        let rule = manifest.rule();
        let me = self.config.me.voter();
        let mine = manifest.is_voter(&me);
        let named = |node: &NodeId, incarnation: Incarnation| {
            manifest.voters.iter().any(|v| v.node_id == *node && v.incarnation == incarnation)
        };
        let voters = || suspicion.responses.iter().filter(|(node, (incarnation, ..))| named(node, *incarnation));
        let hear = voters().filter(|(_, (_, hears, _))| *hears).count()
            + usize::from(mine && self.follower.hears(suspicion.term, self.now, self.peers, self.config));
        let fresh = self.config.heartbeat_timeout().saturating_mul(2).max(STORE_TIMEOUT);
        let own = self.follower.primary_store_age(self.now);
        let reaches = voters().map(|(_, (_, _, age))| *age).chain([own]).flatten().any(|age| age <= fresh);
        let spared = !suspicion.certain && hear >= rule.commit.unwrap_or(1) && reaches;
        // Everything is in the bucket and every remaining node is shutting down, so no Primary is needed.
        let over = manifest.voters.is_empty() && !self.any_node_stays();
        let why = suspicion.why;
        let avoid = suspicion.avoid.then(|| manifest.primary.node_id.clone());
        let responding = voters().count() + usize::from(mine);
        let answered: Vec<NodeId> = voters().map(|(n, _)| n.clone()).chain(mine.then(|| me.node_id.clone())).collect();
        if spared || over {
            // Only this node has lost the Primary, or none is needed.
            self.peers.suspicion = None;
            let pause = RECHECK_DELAY_MIN << self.peers.spared.min(8);
            self.peers.spared += 1;
            self.peers.quiet_until = self.now + pause.min(self.config.settings.heartbeat_interval);
            return None;
        }
        // R12: the node whose log a recovery kept must respond too.
        let keeps = |v: &Voter| {
            *v == me
                || suspicion.responses.get(&v.node_id).is_some_and(|(incarnation, ..)| *incarnation == v.incarnation)
        };
        let too_few = responding < rule.election || !manifest.kept.as_ref().is_none_or(keeps);
        if too_few && !all && waited < self.config.heartbeat_timeout() {
            // Busy voters respond late, so wait for the heartbeat timeout before reporting quorum loss.
            self.repeat_query(&open);
            return None;
        }
        if too_few {
            // R12: an election would fail, and its promises would bind the remaining voters.
            self.peers.suspicion = None;
            self.peers.quiet_until = self.now + self.config.settings.heartbeat_interval;
            return Some(Verdict::QuorumLost { needed: rule.election, answered });
        }
        // Unless the Primary's node is at fault, prefer it for the next term.
        let prefer = avoid.is_none().then(|| manifest.primary.node_id.clone());
        self.peers.suspicion = None;
        Some(Verdict::Depose { why, prefer, avoid })
    }

    fn repeat_query(&mut self, open: &[NodeId]) {
        let now = self.now;
        let Some(suspicion) = self.peers.suspicion.as_mut() else { return };
        if now < suspicion.retry_at {
            return;
        }
        suspicion.retry_at = now + HEARS_WAIT;
        let query = suspicion.query;
        let term = suspicion.term;
        for node in open {
            self.outbox.send(node, Message::HearsAsk { query, term });
        }
    }

    /// Marks as stopped the registrations of non-voters that have been silent for `deregistration_timeout`.
    fn deregister(&mut self) {
        let timeout = self.config.settings.deregistration_timeout;
        if timeout == 0 || self.now < self.peers.next_deregister {
            return;
        }
        self.peers.next_deregister = self.now + 1_000;
        let Some(manifest) = self.manifest.latest() else { return };
        let hears_since = self.lock.since.max(self.peers.hears_since);
        // The timeout starts again for a node that stops and restarts.
        let runs = |node: &NodeId| self.nodes.get(node).is_some_and(|known| !known.stopped);
        self.peers.first_seen.retain(|node, _| runs(node));
        let mut gone = vec![];
        for node in self.nodes.iter().filter(|n| !n.stopped && n.node_id != self.config.me.node_id) {
            let seen = self.peers.reports.get(&node.node_id).map(|(_, at)| *at);
            let first = *self.peers.first_seen.entry(node.node_id.clone()).or_insert(self.now);
            let silent = self.now.saturating_sub(seen.unwrap_or(first).max(first).max(hears_since));
            let votes = manifest.voters.iter().any(|v| v.node_id == node.node_id);
            if silent >= timeout && !votes {
                gone.push((node.node_id.clone(), node.incarnation));
            }
        }
        for (node_id, incarnation) in gone {
            self.nodes.mark_stopped(&node_id);
            self.outbox.report(Report::Deregistered(node_id.clone()));
            self.outbox.store(Purpose::MarkOther, StoreCall::MarkStopped { node_id, incarnation });
        }
    }
}

impl Engine {
    pub(crate) fn my_report(&self) -> NodeReport {
        NodeReport {
            process: self.config.me.clone(),
            address: self.config.address.clone(),
            promised: self.log.promised(),
            end: self.log.durable_end(),
            leads: self.primary.as_ref().map(|p| (p.term, p.serves())),
            hears: self.follower.target.as_ref().map(|(term, _)| *term).filter(|term| self.hears(*term)),
            store_age: self.store.age(self.now),
            stopping: self.lifecycle.is_stopping(),
        }
    }

    /// Sends this node's current state to the Elector.
    pub(crate) fn report_to_elector(&mut self) {
        if let Some(elector) = self.failover.lock.elector().filter(|e| **e != self.config.me.node_id).cloned() {
            let report = self.my_report();
            self.outbox.send(&elector, Message::Report(report));
        }
    }

    pub(crate) fn on_peer_down(&mut self, node: NodeId) {
        self.failover.peers.down.insert(node);
        self.steadiness.disturb(self.now);
        self.lock_handler().tick();
        self.check_poll();
        self.tick_health();
    }

    pub(crate) fn on_report(&mut self, from: NodeId, report: NodeReport) {
        if report.process.node_id != from {
            return; // A node may report only its own state.
        }
        self.failover.peers.up(&from);
        if self.nodes.merge_report(&report, &mut self.outbox) && self.failover.lock.held {
            self.lock_handler().send_heartbeats();
        }
        if self.failover.quorum_lost.as_ref().is_some_and(|lost| lost.missing.contains(&from))
            && self.failover.lock.held
        {
            // A missing voter is back, which may restore the quorum.
            self.failover.peers.quiet(self.now);
        }
        self.failover.peers.reports.insert(from, (report, self.now));
        if self.failover.lock.held {
            self.tick_health();
        }
    }

    pub(crate) fn on_hears_request(&mut self, from: NodeId, query: u64, term: Term) {
        let leads = self.primary.as_ref().is_some_and(|p| p.term == term && p.serves()) && !self.promised_later_term();
        let hears = self.hears(term) || leads;
        if self.witness.unregistered && self.delegation().is_none() && !(hears && self.witness.counts_in(term)) {
            // A response would make the Elector expect a promise.
            return;
        }
        let primary_store_age =
            if leads { self.store.age(self.now) } else { self.follower.primary_store_age(self.now) };
        let incarnation = self.config.me.incarnation;
        self.outbox.send(&from, Message::Hears { query, incarnation, hears, primary_store_age });
    }

    pub(crate) fn on_hears(
        &mut self,
        from: NodeId,
        query: u64,
        incarnation: Incarnation,
        hears: bool,
        primary_store_age: Option<u64>,
    ) {
        if let Some(suspicion) = self.failover.peers.suspicion.as_mut().filter(|s| s.query == query) {
            suspicion.responses.insert(from, (incarnation, hears, primary_store_age));
            self.tick_health();
        }
    }

    fn health_handler(&mut self) -> HealthHandler<'_> {
        let voters_elect = self.electorate() == Electorate::Voters;
        let Self { failover, nodes, outbox, manifest, log, primary, follower, lifecycle, config, now, .. } = self;
        let Failover { peers, quorum_lost, lock, election, .. } = failover;
        HealthHandler {
            peers,
            quorum_lost,
            nodes,
            outbox,
            lock,
            is_electing: election.is_some(),
            voters_elect,
            manifest,
            log,
            primary: primary.as_deref(),
            follower,
            lifecycle,
            config,
            now: *now,
        }
    }

    pub(crate) fn tick_health(&mut self) {
        self.start_requested_election();
        match self.health_handler().check() {
            None => return,
            Some(Suspected::Newly) => {
                self.lock_handler().renew();
                if self.health_handler().is_manifest_behind() {
                    self.manifest.refresh(self.now, &mut self.outbox);
                }
            }
            Some(Suspected::Still) => {}
        }
        match self.health_handler().decide_suspicion() {
            Some(Verdict::Depose { why, prefer, avoid }) => self.election_handler().start(why, prefer, avoid),
            Some(Verdict::QuorumLost { needed, answered }) => self.election_handler().lose_quorum(needed, answered),
            None => {}
        }
    }
}
