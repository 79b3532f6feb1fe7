//! Elections (R6, R17), the creation of the first manifest (R1), and recovery from quorum loss (R12).
//!
//! `choice` and `rules` have the decisions. The other submodules cover the rest of a change of Primary: the elector
//! lock, failure detection, promises (R2), the takeover (R4), leadership transfers and the graceful stop.

mod choice;
pub(crate) mod failover;
pub(crate) mod health;
pub(crate) mod lock;
mod promise;
pub(crate) mod rules;
pub(crate) mod steady;
pub(crate) mod stop;
mod take_over;
pub(crate) mod transfer;

use crate::command::{Command, ElectionEnd, Report, StoreCall};
use crate::config::{Config, Millis};
use crate::delegation::rules::{elector_term, recovery_term, votes_needed};
use crate::delegation::{DelegationMessage, DelegationRecord, Elections};
use crate::election::failover::{ElectionRequest, Failover};
use crate::election::lock::Lock;
use crate::engine::Engine;
use crate::event::StoreResult;
use crate::manifest::{Manifest, ProcessId};
use crate::manifest_view::{ManifestRead, ManifestView};
use crate::membership::registry::Registry;
use crate::message::{Message, TransferReason};
use crate::outbox::{Outbox, Purpose};
use crate::quorum::Voter;
use crate::random::Random;
use crate::reconcile::Run;
use crate::replication::local_log::LocalLog;
use crate::replication::primary::Primary;
use crate::status::QuorumLost;
use crate::step::ClusterState;
use crate::store_health::StoreHealth;
use crate::witness::{Stamp, Stamps, WitnessMessage};
use netsy_api::ids::{NodeId, Term};
use std::collections::{BTreeMap, BTreeSet};

/// A recovery fails after this long if a voter that was not declared lost has not responded.
const RECOVERY_TIMEOUT: Millis = 10_000;
/// The retry interval of promise requests.
const REQUEST_RETRY: Millis = 200;
/// An election without a result is abandoned after this long, because the manifest may have changed.
const ELECTION_TIMEOUT: Millis = 3_000;
/// Delay before retrying the manifest read that determines a swap's outcome, and the least backoff after a refusal.
const RETRY: Millis = 200;
/// The longest random pause before the voters try again after a split vote.
const SPLIT_VOTE_PAUSE: Millis = 100;

/// A Primary that commits through the bucket requests a transfer once its uploads have failed for this long, even if
/// its other requests succeed.
const UPLOAD_FAILURE_TIMEOUT: Millis = 10_000;

/// The reason that is reported for a recovery's election.
const RECOVERY_REASON: &str = "an operator declared voters lost";
/// The reason that is reported when a promise of a later term blocks the Primary or one of its replicas.
pub(crate) const INCOMPLETE_REASON: &str = "an election was left incomplete";

/// A node's response to a promise request.
#[derive(Clone, Debug)]
pub(crate) struct Promise {
    pub(crate) process: ProcessId,
    pub(crate) end: Run,
    pub(crate) stopping: bool,
    pub(crate) store_age: Option<u64>,
    pub(crate) building: bool,
    /// The promiser's own stamp (R11).
    stamp: Option<Stamp>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    Requesting,
    Swapping,
    ReadAt(Millis),
}

/// An election in progress.
#[derive(Clone, Debug)]
pub(crate) struct Election {
    id: u64,
    term: Term,
    manifest: Manifest,
    prefer: Option<NodeId>,
    avoid: Option<NodeId>,
    started: Millis,
    requested: BTreeSet<NodeId>,
    retry_at: Millis,
    promises: BTreeMap<NodeId, Promise>,
    /// The stamps of all promises.
    stamps: Stamps,
    refused: BTreeSet<NodeId>,
    enough_since: Option<Millis>,
    step: Step,
    new: Option<Manifest>,
    outcome_was_unknown: bool,
    /// The voters that an operator declared lost (R12). They include the incarnation, because a node that lost its disk
    /// comes back with the same node ID.
    pub(crate) recover: Option<BTreeSet<Voter>>,
    /// Set in an election by the voters (R17). `manifest` then only stands in for the delegation.
    delegated: Option<DelegationRecord>,
}

impl Election {
    fn new(
        id: u64,
        term: Term,
        manifest: Manifest,
        prefer: Option<NodeId>,
        avoid: Option<NodeId>,
        now: Millis,
    ) -> Self {
        Self {
            id,
            term,
            requested: manifest.election_participants().map(|v| v.node_id.clone()).collect(),
            manifest,
            prefer,
            avoid,
            started: now,
            retry_at: now,
            promises: BTreeMap::new(),
            stamps: Stamps::default(),
            refused: BTreeSet::new(),
            enough_since: None,
            step: Step::Requesting,
            new: None,
            outcome_was_unknown: false,
            recover: None,
            delegated: None,
        }
    }

    /// The proposed term, if this is an election by the voters.
    pub(crate) fn term_of_voters(&self) -> Option<Term> {
        self.delegated.as_ref().map(|_| self.term)
    }

    /// The outgoing Primary, if this election transfers its leadership to `node`.
    pub(crate) fn transfer_source(&self, node: &NodeId) -> Option<&ProcessId> {
        let primary = &self.manifest.primary;
        (self.prefer.as_ref() == Some(node) && self.avoid.as_ref() == Some(&primary.node_id)).then_some(primary)
    }

    /// Reports the outcome with its tally, and `why` if nobody was elected.
    pub(crate) fn report_end(&self, end: ElectionEnd, why: &'static str, outbox: &mut Outbox) {
        let promised = self.promises.len();
        let refused = self.refused.len();
        let responded = |n: &&NodeId| self.promises.contains_key(*n) || self.refused.contains(*n);
        let silent = self.requested.iter().filter(|n| !responded(n)).count();
        outbox.report(Report::ElectionOver { end, promised, refused, silent });
        if end != ElectionEnd::Won {
            outbox.report(Report::ElectionFailed { term: self.term, why });
        }
    }

    /// Sends the swap, or repeats the same one.
    fn swap(&mut self, outbox: &mut Outbox) {
        let Some(new) = self.new.clone() else { return };
        self.step = Step::Swapping;
        outbox.swap_manifest(Purpose::ElectionSwap(self.id), Some(self.manifest.nonce), new, None);
    }

    fn read_outcome(&mut self, outbox: &mut Outbox) {
        self.step = Step::Swapping;
        outbox.store(Purpose::ElectionRead(self.id), StoreCall::ReadManifest);
    }
}

/// The promise of `voter`. One from another incarnation of the same node does not count (R11).
fn promise_of<'a>(promises: &'a BTreeMap<NodeId, Promise>, voter: &Voter) -> Option<&'a Promise> {
    promises.get(&voter.node_id).filter(|promise| promise.process.voter() == *voter)
}

/// Runs an election (R6) or a recovery (R12) up to its swap of the manifest. It only reads the log and promise.
pub(crate) struct ElectionHandler<'a> {
    failover: &'a mut Failover,
    manifest: &'a mut ManifestView,
    nodes: &'a mut Registry,
    random: &'a mut Random,
    outbox: &'a mut Outbox,
    log: &'a LocalLog,
    config: &'a Config,
    now: Millis,
}

impl ElectionHandler<'_> {
    pub(crate) fn start(&mut self, why: &'static str, prefer: Option<NodeId>, avoid: Option<NodeId>) {
        self.begin(why, prefer, avoid, None);
    }

    fn begin(
        &mut self,
        why: &'static str,
        prefer: Option<NodeId>,
        avoid: Option<NodeId>,
        recover: Option<BTreeSet<Voter>>,
    ) {
        let Some(manifest) = self.manifest.latest().cloned() else { return };
        // R1: a term is never reused, even if the manifest was recreated beside an existing log.
        let mut least = manifest.term.next().max(self.log.promised()).max(self.manifest.logged_term.next());
        let elections = self.manifest.elections();
        let mutant = self.config.mutant;
        let greatest_promise = self.failover.peers.greatest_promise(self.now, self.config.heartbeat_timeout());
        least = rules::followable_term(least, greatest_promise, mutant);
        if recover.is_some() {
            least = recovery_term(least, manifest.term, elections, mutant);
        }
        let term = elector_term(least, elections, mutant);
        let mut election = Election::new(self.random.next(), term, manifest, prefer, avoid, self.now);
        if election.manifest.rule().election == 0 || recover.is_some() {
            election.requested.extend(self.nodes.running().cloned());
        }
        self.open(why, Election { recover, ..election });
    }

    /// Starts an election for the term of `manifest`, under the delegation in `record` (R17).
    pub(crate) fn start_by_voters(
        &mut self,
        why: &'static str,
        prefer: Option<NodeId>,
        avoid: Option<NodeId>,
        manifest: Manifest,
        record: DelegationRecord,
    ) {
        let election = Election::new(self.random.next(), manifest.term, manifest, prefer, avoid, self.now);
        self.open(why, Election { delegated: Some(record), ..election });
    }

    fn open(&mut self, why: &'static str, election: Election) {
        self.failover.end_election(ElectionEnd::Overtaken, "superseded by a recovery", self.outbox);
        self.outbox.report(Report::ElectionBegan { term: election.term, why });
        self.failover.election = Some(Box::new(election));
        self.tick();
    }

    pub(crate) fn on_promise_message(&mut self, from: NodeId, message: Message, stamps: Vec<Stamp>) {
        let Message::Promised { election, term, process, end, stopping, store_age, building } = message else { return };
        let stamp = stamps.iter().find(|stamp| stamp.voter == process.voter()).cloned();
        let promise = Promise { process, end, stopping, store_age, building, stamp };
        let Some(current) = self.failover.election.as_mut().filter(|e| e.id == election && e.term == term) else {
            return;
        };
        if promise.process.node_id != from || current.step != Step::Requesting {
            return;
        }
        if current.recover.as_ref().is_some_and(|lost| lost.contains(&promise.process.voter())) {
            // R12: a voter that responds must not be treated as lost.
            return self.reject_recovery(format!(
                "node {from} responds with the database that holds its vote: it is not lost"
            ));
        }
        current.promises.insert(from.clone(), promise);
        for stamp in stamps {
            current.stamps.merge(stamp);
        }
        // The node of a superseded promise gets another request.
        current.promises.retain(|node, promise| {
            let newer = rules::newer_stamp(promise, &current.stamps, self.config.mutant);
            newer.map(|stamp| self.outbox.send(node, WitnessMessage::Superseded(stamp.clone()))).is_none()
        });
        if !stopping {
            self.nodes.mark_running(&from, self.outbox);
        }
        self.elect();
    }

    /// Ends an election by the voters once a later one exists, or too few voters are left to promise.
    fn on_refused_by_voter(&mut self, from: NodeId, election: u64, promised: Term) {
        let Some(current) = self.failover.election.as_mut().filter(|e| e.id == election) else { return };
        current.refused.insert(from);
        let left = current.requested.difference(&current.refused).filter(|node| !self.failover.peers.is_down(node));
        if promised > current.term || left.count() < votes_needed(current.manifest.rule(), self.config.mutant) {
            self.failover.end_election(ElectionEnd::Overtaken, "a voter has promised another election", self.outbox);
            self.failover.poll.back_off(self.now + self.random.below(SPLIT_VOTE_PAUSE));
        }
    }

    /// Returns whether the refusal ended the election.
    fn on_refused(&mut self, from: NodeId, election: u64, promised: Term) -> bool {
        let Some(current) = self.failover.election.as_mut().filter(|e| e.id == election) else { return false };
        if current.step != Step::Requesting || promised <= current.term {
            return false;
        }
        current.refused.insert(from);
        // Another election has a later term. Back off, then retry from a fresh manifest with a term that is not
        // refused.
        if current.recover.is_none() {
            let until = self.now + RETRY + self.random.below(RETRY);
            self.failover.end_election(ElectionEnd::Overtaken, "a node has promised a later term", self.outbox);
            self.failover.peers.quiet(until);
            true
        } else {
            current.term = elector_term(promised, self.manifest.elections(), self.config.mutant);
            current.promises.clear();
            current.retry_at = self.now;
            false
        }
    }

    pub(crate) fn tick(&mut self) {
        let now = self.now;
        let newer = self.manifest.latest().map(|m| m.nonce);
        let Some(election) = &mut self.failover.election else { return };
        match election.step {
            Step::Requesting => {
                let by_voters = election.delegated.is_some();
                let other = !by_voters && newer.is_some_and(|nonce| nonce != election.manifest.nonce);
                let long = now.saturating_sub(election.started) >= ELECTION_TIMEOUT;
                if let Some(lost) = &election.recover
                    && now.saturating_sub(election.started) >= RECOVERY_TIMEOUT
                {
                    let needed = election.manifest.election_participants();
                    let left = needed.filter(|v| !lost.contains(v) && promise_of(&election.promises, v).is_none());
                    let silent: BTreeSet<_> = left.map(|v| v.node_id.to_string()).collect();
                    return self.reject_recovery(format!(
                        "of the voters not declared lost, {} did not respond within {} s: restart them, or declare \
                         them lost too",
                        silent.into_iter().collect::<Vec<_>>().join(", "),
                        RECOVERY_TIMEOUT / 1_000
                    ));
                }
                if election.recover.is_none() && (other || long) {
                    let answered: Vec<NodeId> = election.promises.keys().cloned().collect();
                    let needed = election.manifest.rule().election;
                    let kept =
                        election.manifest.kept.as_ref().is_none_or(|v| promise_of(&election.promises, v).is_some());
                    let lost = !other && !by_voters && (answered.len() < needed || !kept);
                    let (end, why) = match (other, lost) {
                        (true, _) => (ElectionEnd::Overtaken, "the manifest has changed"),
                        (false, true) => (ElectionEnd::NoQuorum, "too few voters responded"),
                        (false, false) => (ElectionEnd::NoQuorum, "timed out"),
                    };
                    self.failover.end_election(end, why, self.outbox);
                    if lost {
                        self.lose_quorum(needed, answered);
                    }
                    self.manifest.refresh(self.now, self.outbox);
                    return;
                }
                if now >= election.retry_at {
                    election.retry_at = now + REQUEST_RETRY;
                    let id = election.id;
                    let term = election.term;
                    let open: Vec<NodeId> =
                        election.requested.iter().filter(|n| !election.promises.contains_key(*n)).cloned().collect();
                    for node in open {
                        match election.delegated.clone() {
                            Some(record) => self
                                .outbox
                                .send(&node, DelegationMessage::PromiseRequest { election: id, term, record }),
                            None => self.outbox.send(&node, Message::PromiseAsk { election: id, term }),
                        }
                    }
                }
                self.elect();
            }
            Step::ReadAt(at) if now >= at => election.read_outcome(self.outbox),
            _ => {}
        }
    }

    /// Picks the Primary once there are enough promises and the grace period for more has passed.
    fn elect(&mut self) {
        let Some(election) = &mut self.failover.election else { return };
        let decided = election.decide(self.now, &self.config.me.node_id, &self.failover.peers, self.config.mutant);
        match (decided, election.delegated.clone()) {
            (Some(new), Some(record)) => self.notify_winner(new.term, new.primary, record),
            (Some(new), None) => self.swap_election(new),
            (None, _) => {}
        }
    }

    /// R17: the promises alone create the term. The winner announces it, once it is ready for its replicas.
    fn notify_winner(&mut self, term: Term, primary: ProcessId, record: DelegationRecord) {
        self.failover.end_election(ElectionEnd::Won, "", self.outbox);
        self.failover.poll.wait_for(primary.node_id.clone(), self.now, self.config);
        self.outbox.send(&primary.node_id, DelegationMessage::Won { term, session: primary.session, record });
        self.outbox.report(Report::Elected { term, primary });
    }

    fn swap_election(&mut self, mut new: Manifest) {
        new.quorum = rules::elected_quorum(&new, self.config.settings.quorum, self.config.mutant);
        new.nonce = rules::nonce_of(&new, self.random.nonce(), self.config.mutant);
        let Some(election) = &mut self.failover.election else { return };
        election.new = Some(new);
        election.swap(self.outbox);
    }

    pub(crate) fn lose_quorum(&mut self, needed: usize, answered: Vec<NodeId>) {
        let Some(manifest) = self.manifest.latest() else { return };
        let requested: BTreeSet<&NodeId> = manifest.election_participants().map(|v| &v.node_id).collect();
        let missing: Vec<NodeId> = requested.into_iter().filter(|n| !answered.contains(n)).cloned().collect();
        let lost = QuorumLost { needed, answered, missing };
        if self.failover.quorum_lost.as_ref() != Some(&lost) {
            self.failover.quorum_lost = Some(lost.clone());
            let QuorumLost { needed, answered, missing } = lost;
            if let Some(lost) = rules::lost_by_timeout(&missing, self.config.mutant) {
                self.recover(lost);
            }
            self.outbox.report(Report::QuorumLost { needed, answered, missing });
        }
    }

    fn recover(&mut self, lost: &[NodeId]) {
        let voters = self.manifest.latest().into_iter().flat_map(|m| m.election_participants());
        let lost = voters.filter(|v| lost.contains(&v.node_id)).cloned().collect();
        self.begin(RECOVERY_REASON, None, None, Some(lost));
    }

    fn reject_recovery(&mut self, why: String) {
        self.failover.end_election(ElectionEnd::Declined, "the recovery was rejected", self.outbox);
        self.outbox.report(Report::Declined(why));
        // The promises already given may bind a Primary, which then needs a regular election.
        self.manifest.refresh(self.now, self.outbox);
    }
}

impl Primary {
    /// Requests an election if this Primary is blocked by a later promise or cannot reach object storage (section 4).
    pub(crate) fn request_transfer_if_needed(
        &mut self,
        now: Millis,
        lock: &Lock,
        log: &LocalLog,
        store: &StoreHealth,
        config: &Config,
        outbox: &mut Outbox,
    ) {
        let bound = self.promised_later_term(log, config);
        let interval = config.settings.heartbeat_interval;
        let lasts = |since: Option<Millis>, least| since.is_some_and(|at| now.saturating_sub(at) >= least);
        let Some(elector) = lock.elector().cloned() else { return };
        if now < self.next_transfer_request {
            return;
        }
        // If a quorum commits writes, failed uploads are no reason to transfer: a successor would have to upload the
        // same entries before it serves, and might fail too.
        let waits = self.tracker.as_ref().is_some_and(|tracker| tracker.only_object_log());
        // Nor do failed uploads plus one slow request then mean that the bucket is unreachable.
        let failing_since = if waits { store.failing_since() } else { store.calls_failing_since() };
        let failing = lasts(failing_since, crate::election::health::STORE_TIMEOUT)
            || waits && lasts(self.uploads_failing_since, UPLOAD_FAILURE_TIMEOUT);
        let refused = lasts(self.refused.map(|(since, _)| since), interval);
        let Some(reason) = rules::transfer_reason(bound || refused, failing && !self.late, config.mutant) else {
            return;
        };
        self.next_transfer_request = now + interval;
        let term = self.term;
        outbox.send(&elector, Message::HandOver { term, to: None, reason });
    }
}

impl Engine {
    pub(crate) fn election_handler(&mut self) -> ElectionHandler<'_> {
        let Self { failover, manifest, nodes, random, outbox, log, config, now, .. } = self;
        ElectionHandler { failover, manifest, nodes, random, outbox, log, config, now: *now }
    }

    // ---- the first manifest (R1) ----

    /// Handles a missing manifest: the Elector creates the cluster.
    pub(crate) fn on_manifest_absent(&mut self) {
        self.manifest.set_absent(self.now);
        if !self.failover.lock.held || self.is_creating_cluster() || self.lifecycle.is_stopping() {
            return;
        }
        let term = Term(1);
        self.promise_handler().raise(term);
        let member = crate::manifest::default_member_id(&self.config.cluster_id, &self.config.me.node_id);
        let manifest = Manifest {
            cluster_id: self.config.cluster_id.clone(),
            term,
            primary: self.config.me.clone(),
            previous: None,
            released: None,
            voters: vec![self.config.me.voter()],
            quorum: self.config.settings.quorum,
            copies_min: self.config.settings.copies_min.max(1),
            read_lease: Some(self.config.settings.read_lease),
            config_version: 1,
            nonce: self.random.nonce(),
            members: BTreeMap::from([(self.config.me.node_id.clone(), member)]),
            recovered: None,
            kept: None,
        };
        let purpose = Purpose::FirstManifest(Box::new(manifest.clone()));
        self.outbox.swap_manifest(purpose, None, manifest, Some(self.config.initial_elections));
    }

    /// Whether this process is writing the first manifest.
    pub(crate) fn is_creating_cluster(&self) -> bool {
        self.outbox.in_flight(|p| matches!(p, Purpose::FirstManifest(_)))
    }

    pub(crate) fn on_first_manifest(&mut self, manifest: Manifest, result: StoreResult) {
        self.manifest.creation_in_doubt |= result == StoreResult::Unknown;
        if result == StoreResult::Done {
            self.observe_cluster(ClusterState { manifest, elections: self.config.initial_elections });
        } else {
            self.manifest.refresh(self.now, &mut self.outbox);
        }
    }

    // ---- R6 ----

    pub(crate) fn on_promise_refused(&mut self, from: NodeId, election: u64, promised: Term) {
        self.delegations.observe_term(promised);
        if self.failover.election.as_ref().is_some_and(|current| current.delegated.is_some()) {
            self.election_handler().on_refused_by_voter(from, election, promised);
        } else if self.election_handler().on_refused(from, election, promised) {
            self.promise_handler().raise(promised);
            self.manifest.refresh(self.now, &mut self.outbox);
        }
    }

    pub(crate) fn on_election_swap(&mut self, id: u64, result: StoreResult) {
        let Some(election) = self.failover.election.as_mut().filter(|e| e.id == id) else { return };
        if result == StoreResult::Done {
            return self.elected();
        }
        // The swap was lost or its outcome is unknown. A read shows whose write took effect.
        election.outcome_was_unknown |= result == StoreResult::Unknown;
        election.read_outcome(&mut self.outbox);
    }

    pub(crate) fn on_election_read(&mut self, id: u64, read: ManifestRead) {
        let now = self.now;
        let Some(election) = self.failover.election.as_mut().filter(|e| e.id == id) else {
            if let ManifestRead::Found(found) = read {
                self.observe_cluster(found);
            }
            return;
        };
        match read {
            ManifestRead::Found(found) if election.new.as_ref().is_some_and(|n| n.nonce == found.manifest.nonce) => {
                self.elected();
            }
            ManifestRead::Found(found) if found.manifest.nonce == election.manifest.nonce => {
                election.swap(&mut self.outbox)
            }
            ManifestRead::Found(found) => {
                // Another write won. Any retry starts from that manifest.
                let recover = election.recover.take();
                let term = election.manifest.term;
                let went_on = found.manifest.term != term;
                self.failover.end_election(ElectionEnd::Overtaken, "a concurrent manifest write won", &mut self.outbox);
                self.observe_cluster(found);
                match recover {
                    // A regular election succeeded, or another node ran the same recovery.
                    Some(_) if went_on => {
                        self.outbox.report(Report::Declined(format!("the cluster has moved past term {term}")))
                    }
                    Some(lost) => self.election_handler().begin(RECOVERY_REASON, None, None, Some(lost)),
                    None => {}
                }
            }
            ManifestRead::Absent => {
                self.failover.end_election(ElectionEnd::Overtaken, "the manifest no longer exists", &mut self.outbox);
                self.on_manifest_absent();
            }
            ManifestRead::Failed => election.step = Step::ReadAt(now + RETRY),
        }
    }

    fn elected(&mut self) {
        let Some(election) = self.failover.end_election(ElectionEnd::Won, "", &mut self.outbox) else { return };
        let Some(new) = election.new else { return };
        if election.outcome_was_unknown {
            self.outbox.report(Report::LateSwap);
        }
        let term = new.term;
        let primary = new.primary.clone();
        self.outbox.report(Report::Elected { term, primary: primary.clone() });
        if let (Some(recovered), true) = (new.recovered, election.recover.is_some()) {
            self.outbox.report(Report::Recovered { term: recovered.term, index: recovered.index });
        }
        self.failover.regain_quorum(&mut self.outbox);
        self.failover.peers.elected(self.now);
        self.observe_manifest(new);
        // Notify the winner first.
        self.outbox.send(&primary.node_id, Message::Elected { term, primary: primary.clone() });
        for node in self.nodes.running().filter(|n| **n != primary.node_id) {
            if *node != self.config.me.node_id {
                self.outbox.send(node, Message::Elected { term, primary: primary.clone() });
            }
        }
    }

    // ---- quorum loss (R12) ----

    /// Handles an operator's declaration that these voters are permanently lost. Any node may run the recovery, and two
    /// concurrent ones are safe.
    pub(crate) fn on_recover(&mut self, lost: Vec<NodeId>) {
        match rules::declined_recovery(self.recovery_rejection(&lost), self.config.mutant) {
            Some(why) => self.outbox.report(Report::Declined(why)),
            None => self.election_handler().recover(&lost),
        }
    }

    /// The reason to reject a recovery, judging by what is known now. A later promise from a lost voter also rejects
    /// it.
    fn recovery_rejection(&self, lost: &[NodeId]) -> Option<String> {
        let Some(manifest) = self.manifest.latest() else {
            return Some("the manifest has not been read yet".to_string());
        };
        // The voters may have elected a Primary that the manifest does not show.
        if let Some(primary) = self.serving_primary() {
            let primary = &primary.node_id;
            return Some(format!("the cluster is running with Primary {primary}: there is nothing to recover"));
        }
        let given_up: Vec<&Voter> = manifest.election_participants().filter(|v| lost.contains(&v.node_id)).collect();
        if given_up.is_empty() {
            return Some("none of the nodes named is a voter".to_string());
        }
        let alive = self.failover.peers.healthy(self.now, self.config.heartbeat_timeout());
        let runs = |v: &&&Voter| self.nodes.get(&v.node_id).is_some_and(|n| n.incarnation == v.incarnation);
        if given_up.contains(&&self.config.me.voter()) {
            return Some("this node is among those declared lost".to_string());
        }
        let there = given_up.iter().filter(|v| alive.contains(&v.node_id)).find(runs);
        there.map(|v| format!("node {} responds with the database that holds its vote: it is not lost", v.node_id))
    }

    // ---- leadership transfer requests ----

    pub(crate) fn on_transfer_request(&mut self, from: NodeId, term: Term, to: Option<NodeId>, reason: TransferReason) {
        // A successor needs no lock, as two Electors are safe. This saves a bucket request, because it need not read
        // its own swap (R1).
        let is_successor = reason == TransferReason::Planned
            && to.as_ref() == Some(&self.config.me.node_id)
            && self.steadiness.has_level_2()
            && !self.witness.unregistered;
        if !self.failover.lock.held && !is_successor
            || self.failover.election.is_some()
            || self.lifecycle.is_finishing()
        {
            return;
        }
        // A steady Elector has not written lately. It has by the time that the request is repeated.
        let is_write_expected = self.failover.lock.held && !self.steadiness.is_steady(self.now);
        self.steadiness.disturb(self.now);
        let Some(manifest) = self.manifest.latest() else { return };
        if manifest.term < term {
            return self.manifest.refresh_for(self.now, term, &mut self.outbox);
        }
        if manifest.term != term || manifest.primary.node_id != from {
            return;
        }
        // This node must be able to swap the manifest. Otherwise the promises would bind the Primary without electing a
        // successor.
        let fresh = |age: Option<u64>| age.is_some_and(|age| age <= crate::election::health::STORE_TIMEOUT);
        let writes = self.store.wrote_recently(self.now);
        match reason {
            TransferReason::Planned if writes || is_successor && !is_write_expected && !self.store.is_failing() => {
                self.election_handler().start("the Primary is transferring leadership", to, Some(from));
                if is_successor {
                    self.outbox.push(Command::ListAhead);
                }
            }
            // The Primary repeats its request, and resumes writes if the transfer times out.
            TransferReason::Planned => {}
            // The Primary may still have its quorum, and repeats its request until the bucket returns.
            TransferReason::Refused if self.manifest.elections() == Elections::Voters => {
                match self.failover.election_request.as_mut().filter(|request| request.term == term) {
                    Some(request) => request.repeated_at = self.now,
                    None => {
                        let request = ElectionRequest { term, since: self.now, repeated_at: self.now };
                        self.failover.election_request = Some(request);
                        self.lock_handler().renew();
                    }
                }
            }
            TransferReason::Refused => self.election_handler().start(INCOMPLETE_REASON, None, None),
            TransferReason::StoreUnreachable => {
                // Only if another voter reaches object storage, and this node can write to it.
                let others = manifest.voters.iter().filter(|v| v.node_id != from);
                let reaches = others.into_iter().any(|v| {
                    v.node_id == self.config.me.node_id && fresh(self.store.age(self.now))
                        || self.failover.peers.report_of(&v.node_id).is_some_and(|(report, at)| {
                            fresh(report.store_age) && self.now.saturating_sub(*at) <= self.config.heartbeat_timeout()
                        })
                });
                // After an outage for all nodes, the bucket may respond here just before it responds to the Primary.
                // This node's own failed uploads do not count as an outage, because it may be that Primary.
                if reaches && writes && self.store.is_stable(self.now) {
                    self.election_handler().start("the Primary cannot reach object storage", None, Some(from));
                }
            }
        }
    }

    /// Starts the election that the Primary requested, once the lock has been renewed after the request.
    fn start_requested_election(&mut self) {
        let Failover { election_request, lock, election, .. } = &mut self.failover;
        let Some(ElectionRequest { term, since, repeated_at }) = *election_request else { return };
        let is_current = self.manifest.latest().is_some_and(|manifest| manifest.term == term)
            && self.now.saturating_sub(repeated_at) <= self.config.heartbeat_timeout();
        if !is_current || !lock.held || election.is_some() || self.lifecycle.is_finishing() {
            *election_request = None;
        } else if lock.written_since(since) {
            *election_request = None;
            self.election_handler().start(INCOMPLETE_REASON, None, None);
        }
    }

    /// Handles a peer's report that `term` is promised or, if `exists`, already in the manifest.
    pub(crate) fn on_higher_term(&mut self, term: Term, exists: bool) {
        let now = self.now;
        self.delegations.observe_term(term);
        if let Some(primary) = self.primary.as_mut().filter(|p| p.term < term) {
            if exists {
                primary.uploads_paused_until = rules::upload_pause_end(now, self.config.mutant);
                self.manifest.refresh_for(self.now, term, &mut self.outbox);
            } else {
                primary.on_refused(now, term);
                self.manifest.refresh(self.now, &mut self.outbox);
            }
        } else if exists && self.follower.target.as_ref().is_none_or(|(known, _)| *known < term) {
            self.manifest.refresh_for(self.now, term, &mut self.outbox);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{manifest, process, start};
    use netsy_api::ids::LogIndex;

    /// The node that n1 elects after all three voters promise, given each one's (name, last index, is building).
    fn elected(promises: [(&str, u64, bool); 3]) -> String {
        let mut engine = Engine::new(1_000, start("n1"));
        let manifest = manifest(&promises.map(|(name, ..)| name), -1);
        let state = ClusterState { manifest, elections: Elections::Bucket };
        engine.manifest.update(engine.now, state, &engine.config.settings, &mut engine.outbox);
        engine.election_handler().start("a test", None, None);
        let (id, term) = engine.failover.election.as_ref().map(|e| (e.id, e.term)).expect("it began");
        for (name, last, building) in promises {
            let process = process(name);
            let end = Run { term: Term(1), last_index: LogIndex(last) };
            let promised =
                Message::Promised { election: id, term, process, end, stopping: false, store_age: Some(1), building };
            engine.election_handler().on_promise_message(NodeId::new(name).expect("valid"), promised, vec![]);
        }
        let new = engine.failover.election.and_then(|election| election.new).expect("all promised");
        new.primary.node_id.to_string()
    }

    #[test]
    fn ties_go_to_a_node_whose_state_is_built() {
        assert_eq!(elected([("n0", 10, false), ("n1", 10, false), ("n2", 10, false)]), "n0");
        assert_eq!(elected([("n0", 10, true), ("n1", 10, false), ("n2", 10, false)]), "n2");
        assert_eq!(
            elected([("n0", 10, true), ("n1", 10, false), ("n2", 10, true)]),
            "n1",
            "the Elector, if only its state is built"
        );
        assert_eq!(
            elected([("n0", 10, true), ("n1", 10, true), ("n2", 10, true)]),
            "n0",
            "the election does not wait for a build"
        );
        assert_eq!(elected([("n0", 11, true), ("n1", 10, false), ("n2", 10, false)]), "n0", "R6: the log comes first");
    }
}
