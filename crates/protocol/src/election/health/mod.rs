//! Failure detection: the Elector's view of the nodes, and its decision to depose a Primary (section 4).

mod detector;

use crate::config::{Config, Millis};
use crate::delegation::Electorate;
use crate::election::failover::Failover;
use crate::election::lock::Lock;
use crate::engine::Engine;
use crate::lifecycle::Lifecycle;
use crate::manifest_view::ManifestView;
use crate::membership::registry::Registry;
use crate::message::{Message, NodeReport};
use crate::outbox::Outbox;
use crate::replication::local_log::LocalLog;
use crate::replication::primary::Primary;
use crate::replication::replica::Replica;
use crate::status::QuorumLost;
use detector::{HearsResponse, Suspected, Suspicion, Verdict};
use netsy_api::ids::{Incarnation, NodeId, Term};
use netsy_mutants::{Mutant, is_mutant};
use std::collections::{BTreeMap, BTreeSet};

/// How long the Elector leaves another node's election alone.
const OTHER_ELECTION_WAIT: Millis = 500;
/// A node is considered cut off from object storage after this long without a successful response.
pub(crate) const BUCKET_TIMEOUT: Millis = 2_000;
/// How long elections pass over a node that was replaced because it could not upload.
const FAILED_UPLOADER_TTL: Millis = 120_000;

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
    /// The time of the last health check.
    checked_at: Millis,
    /// When this process started, or last resumed from a pause.
    resumed_at: Millis,
    /// When this Elector last replaced each node because it could not upload.
    failed_uploaders: BTreeMap<NodeId, Millis>,
}

impl Peers {
    pub(crate) fn new(now: Millis) -> Self {
        Self { elected_at: now, next_deregister: now, checked_at: now, resumed_at: now, ..Self::default() }
    }

    /// Detects a pause of this process, which must not count as silence of its peers.
    fn detect_pause(&mut self, now: Millis, timeout: Millis) {
        let since_last_check = now.saturating_sub(self.checked_at);
        self.checked_at = now;
        if since_last_check > timeout {
            self.resumed_at = now;
        }
    }

    pub(crate) fn up(&mut self, node: &NodeId) {
        self.down.remove(node);
    }

    /// Whether the connection to `node` broke or was refused, and `node` has not been heard since.
    pub(crate) fn is_down(&self, node: &NodeId) -> bool {
        self.down.contains(node)
    }

    pub(crate) fn forget_suspicion(&mut self) {
        self.suspicion = None;
        self.quiet_until = 0;
    }

    /// Keeps the Elector from suspecting the Primary before `until`.
    pub(crate) fn quiet(&mut self, until: Millis) {
        self.quiet_until = until;
    }

    /// Another node is running an election, or has just won one. Its promises are no reason to start a second.
    pub(crate) fn yield_to_other_election(&mut self, now: Millis) {
        self.suspicion = None;
        self.quiet_until = self.quiet_until.max(now + OTHER_ELECTION_WAIT);
    }

    /// Records that a new Primary was elected, whose timeouts start `now`.
    pub(crate) fn elected(&mut self, now: Millis) {
        self.suspicion = None;
        self.elected_at = now;
    }

    /// Records that the Primary `node` is being replaced because it cannot upload.
    pub(crate) fn record_failed_uploader(&mut self, node: NodeId, now: Millis) {
        self.failed_uploaders.retain(|_, at| now < *at + FAILED_UPLOADER_TTL);
        self.failed_uploaders.insert(node, now);
    }

    /// R33: the nodes that lately could not upload. Their promises do not show that, if their other requests succeed.
    pub(crate) fn failed_uploaders(&self, now: Millis) -> BTreeSet<NodeId> {
        if is_mutant(Mutant::FailedUploaderForgotten) {
            return BTreeSet::new();
        }
        let recent = self.failed_uploaders.iter().filter(|(_, at)| now < **at + FAILED_UPLOADER_TTL);
        recent.map(|(node, _)| node.clone()).collect()
    }

    /// The last report from `node`, and when that report arrived.
    pub(crate) fn report_of(&self, node: &NodeId) -> Option<&(NodeReport, Millis)> {
        self.reports.get(node)
    }

    /// The reports that arrived within `timeout`, from nodes whose connection has not broken since.
    pub(super) fn fresh_reports(&self, now: Millis, timeout: Millis) -> impl Iterator<Item = &NodeReport> {
        let fresh = self.reports.values().filter(move |(_, received_at)| now.saturating_sub(*received_at) <= timeout);
        fresh.map(|(report, _)| report).filter(|report| !self.is_down(&report.process.node_id))
    }

    /// The nodes that reported within `timeout` and whose connection has not broken since.
    pub(crate) fn healthy(&self, now: Millis, timeout: Millis) -> Vec<NodeId> {
        self.fresh_reports(now, timeout).map(|report| report.process.node_id.clone()).collect()
    }

    /// The greatest term that a healthy node has promised.
    pub(crate) fn greatest_promise(&self, now: Millis, timeout: Millis) -> Term {
        let promises = self.fresh_reports(now, timeout).map(|report| report.promised);
        promises.max().unwrap_or(Term(0))
    }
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
    replica: &'a Replica,
    lifecycle: &'a Lifecycle,
    config: &'a Config,
    now: Millis,
}

impl Engine {
    /// This node's state, from which the Elector judges its health.
    pub(crate) fn my_report(&self) -> NodeReport {
        let followed_term = self.replica.target.as_ref().map(|(term, _)| *term);
        NodeReport {
            process: self.config.me.clone(),
            address: self.config.address.clone(),
            promised: self.log.promised(),
            end: self.log.durable_end(),
            leads: self.primary.as_ref().map(|primary| (primary.term, primary.serves())),
            hears: followed_term.filter(|term| self.hears(*term)),
            bucket_age: self.bucket.age(self.now),
            stopping: self.lifecycle.is_stopping(),
        }
    }

    /// Sends this node's current state to the Elector.
    pub(crate) fn report_to_elector(&mut self) {
        let Some(elector) = self.failover.lock.elector() else { return };
        if *elector != self.config.me.node_id {
            let report = self.my_report();
            self.outbox.send(elector, Message::Report(report));
        }
    }

    /// Handles a broken connection. The failure detectors run at once, as `node` may be the Elector or the Primary.
    pub(crate) fn on_peer_down(&mut self, node: NodeId) {
        self.failover.peers.down.insert(node);
        self.steadiness.disturb(self.now);
        self.lock_handler().tick();
        self.check_poll();
        self.tick_health();
    }

    /// Records a peer's report of its own state, which also serves as its heartbeat to the Elector.
    pub(crate) fn on_report(&mut self, from: NodeId, report: NodeReport) {
        if report.process.node_id != from {
            return; // A node may report only its own state.
        }
        self.failover.peers.up(&from);

        // The Elector's heartbeats spread the list of nodes.
        let is_elector = self.failover.lock.held;
        let nodes_changed = self.nodes.merge_report(&report, &mut self.outbox);
        if is_elector && nodes_changed {
            self.lock_handler().send_heartbeats();
        }

        // The return of a missing voter may restore the quorum, so the failure detector's backoff ends now.
        let was_missing = self.failover.quorum_lost.as_ref().is_some_and(|loss| loss.missing.contains(&from));
        if is_elector && was_missing {
            self.failover.peers.quiet(self.now);
        }

        self.failover.peers.reports.insert(from, (report, self.now));
        if is_elector {
            self.tick_health();
        }
    }

    /// Responds to an Elector that suspects the Primary of `term`, and queries whether this node still hears that
    /// Primary.
    pub(crate) fn on_hears_request(&mut self, from: NodeId, query: u64, term: Term) {
        let serves_term = self.primary.as_ref().is_some_and(|primary| primary.term == term && primary.serves());
        let leads = serves_term && !self.promised_later_term();
        let hears = self.hears(term) || leads;

        // R11: a process that started without the bucket gives no promise, unless the voters elect. Its response would
        // make the Elector expect a promise, so it responds only to support a Primary that counts its receipts.
        let may_promise = !self.witness.unregistered || self.delegation().is_some();
        let supports_primary = hears && self.witness.counts_in(term);
        if !may_promise && !supports_primary {
            return;
        }

        let primary_bucket_age =
            if leads { self.bucket.age(self.now) } else { self.replica.primary_bucket_age(self.now) };
        let incarnation = self.config.me.incarnation;
        self.outbox.send(&from, Message::Hears { query, incarnation, hears, primary_bucket_age });
    }

    /// Records whether the node `from`, which runs the database `incarnation`, still `hears` the suspected Primary. A
    /// response to an earlier query is ignored.
    pub(crate) fn on_hears(
        &mut self,
        from: NodeId,
        query: u64,
        incarnation: Incarnation,
        hears: bool,
        primary_bucket_age: Option<u64>,
    ) {
        if let Some(suspicion) = &mut self.failover.peers.suspicion
            && suspicion.query == query
        {
            suspicion.responses.insert(from, HearsResponse { incarnation, hears, primary_bucket_age });
            self.tick_health();
        }
    }

    fn health_handler(&mut self) -> HealthHandler<'_> {
        let voters_elect = self.electorate() == Electorate::Voters;
        let Self { failover, nodes, outbox, manifest, log, primary, replica, lifecycle, config, now, .. } = self;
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
            replica,
            lifecycle,
            config,
            now: *now,
        }
    }

    /// Runs the Elector's failure detector, and acts on its verdict about the Primary.
    pub(crate) fn tick_health(&mut self) {
        self.start_requested_election();

        let Some(suspected) = self.health_handler().check() else { return };
        if matches!(suspected, Suspected::Newly) {
            // The verdict waits for this renewal, which shows that this node can write to the bucket.
            self.lock_handler().renew();
            // The voters may already have replaced the suspected Primary.
            if self.health_handler().is_manifest_behind() {
                self.manifest.refresh(self.now, &mut self.outbox);
            }
        }

        match self.health_handler().decide_suspicion() {
            Some(Verdict::Depose { why, prefer, avoid }) => self.election_handler().start(why, prefer, avoid),
            Some(Verdict::QuorumLost { needed, answered }) => self.election_handler().lose_quorum(needed, answered),
            None => {}
        }
    }
}
