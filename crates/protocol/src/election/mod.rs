//! Elections (R6, R17), the creation of the first manifest (R1), and recovery from quorum loss (R12).
//!
//! `handler` runs an election, and `candidates`, `choice` and `rules` have its decisions. The other submodules cover the
//! rest of a change of Primary: the elector lock, failure detection, a Primary's request for an election, promises (R2),
//! the takeover (R4), leadership transfers and the graceful stop.

pub(crate) mod candidates;
mod choice;
mod creation;
pub(crate) mod failover;
mod handler;
pub(crate) mod health;
pub(crate) mod lock;
mod promise;
mod recovery;
mod request;
pub(crate) mod rules;
pub(crate) mod steady;
pub(crate) mod stop;
mod take_over;
pub(crate) mod transfer;

use crate::command::{BucketCall, ElectionEnd, Report};
use crate::config::{Config, Millis};
use crate::delegation::{DelegationMessage, DelegationRecord};
use crate::election::failover::Failover;
use crate::engine::Engine;
use crate::manifest::{Manifest, ProcessId};
use crate::manifest_view::ManifestView;
use crate::membership::registry::Registry;
use crate::message::Message;
use crate::outbox::{Outbox, Purpose};
use crate::quorum::Voter;
use crate::random::Random;
use crate::reconcile::Run;
use crate::replication::local_log::LocalLog;
use crate::witness::{Stamp, Stamps};
use netsy_api::ids::{NodeId, Term};
use std::collections::{BTreeMap, BTreeSet};

/// The reason that is reported when a promise of a later term blocks the Primary or one of its replicas.
pub(crate) const INCOMPLETE_REASON: &str = "an election was left incomplete";

/// A node's response to a promise request.
#[derive(Clone, Debug)]
pub(crate) struct Promise {
    pub(crate) process: ProcessId,
    pub(crate) end: Run,
    pub(crate) stopping: bool,
    pub(crate) bucket_age: Option<u64>,
    pub(crate) building: bool,
    /// The promiser's own stamp (R11).
    stamp: Option<Stamp>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    /// Collecting promises.
    Requesting,
    /// The swap of the manifest is in flight, or the read that determines the swap's outcome.
    Swapping,
    /// That read failed, and is retried at this time.
    ReadAt(Millis),
}

/// An election in progress.
#[derive(Clone, Debug)]
pub(crate) struct Election {
    id: u64,
    term: Term,
    /// The manifest that the election started from, and that its swap replaces.
    manifest: Manifest,
    /// The node that wins a tie between equal logs.
    prefer: Option<NodeId>,
    /// The node that is no candidate if the others form a quorum.
    avoid: Option<NodeId>,
    /// The nodes that were lately replaced because they could not upload. They are no candidates either, if the rest
    /// still form a quorum.
    failed_uploaders: BTreeSet<NodeId>,
    started: Millis,
    /// The nodes that get a promise request.
    requested: BTreeSet<NodeId>,
    retry_at: Millis,
    promises: BTreeMap<NodeId, Promise>,
    /// The stamps of all promises.
    stamps: Stamps,
    refused: BTreeSet<NodeId>,
    quorum_since: Option<Millis>,
    step: Step,
    /// The manifest that names the winner, once there is a winner.
    proposed: Option<Manifest>,
    /// A swap got no response, or an ambiguous response.
    outcome_was_unknown: bool,
    /// The voters that an operator declared lost (R12). They include the incarnation, because a node that lost its disk
    /// comes back with the same node ID.
    declared_lost: Option<BTreeSet<Voter>>,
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
            requested: manifest.election_participants().map(|voter| voter.node_id.clone()).collect(),
            manifest,
            prefer,
            avoid,
            failed_uploaders: BTreeSet::new(),
            started: now,
            retry_at: now,
            promises: BTreeMap::new(),
            stamps: Stamps::default(),
            refused: BTreeSet::new(),
            quorum_since: None,
            step: Step::Requesting,
            proposed: None,
            outcome_was_unknown: false,
            declared_lost: None,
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
        let prefers_node = self.prefer.as_ref() == Some(node);
        let avoids_primary = self.avoid.as_ref() == Some(&primary.node_id);
        (prefers_node && avoids_primary).then_some(primary)
    }

    /// Whether `node` has promised or refused.
    fn has_responded(&self, node: &NodeId) -> bool {
        self.promises.contains_key(node) || self.refused.contains(node)
    }

    /// Sends a promise request to each node that has not promised yet. `moves` is that of this process's bucket (R31).
    fn request_promises(&self, moves: u64, outbox: &mut Outbox) {
        let election = self.id;
        let term = self.term;
        for node in &self.requested {
            if self.promises.contains_key(node) {
                continue;
            }
            match self.delegated.clone() {
                Some(record) => outbox.send(node, DelegationMessage::PromiseRequest { election, term, record }),
                None if moves > 0 => outbox.send(node, DelegationMessage::ElectorRequest { election, term, moves }),
                None => outbox.send(node, Message::PromiseAsk { election, term }),
            }
        }
    }

    /// Reports the outcome with its tally, and `why` if nobody was elected.
    pub(crate) fn report_end(&self, end: ElectionEnd, why: &'static str, outbox: &mut Outbox) {
        let promised = self.promises.len();
        let refused = self.refused.len();
        let silent = self.requested.iter().filter(|node| !self.has_responded(node)).count();
        outbox.report(Report::ElectionOver { end, promised, refused, silent });

        if end != ElectionEnd::Won {
            outbox.report(Report::ElectionFailed { term: self.term, why });
        }
    }

    /// Sends the compare-and-swap that writes the winner into the manifest, or repeats that swap unchanged.
    fn swap(&mut self, outbox: &mut Outbox) {
        let Some(new) = self.proposed.clone() else { return };
        self.step = Step::Swapping;
        outbox.swap_manifest(Purpose::ElectionSwap(self.id), Some(self.manifest.nonce), new, None);
    }

    /// Reads the manifest to learn whether the swap took effect.
    fn read_outcome(&mut self, outbox: &mut Outbox) {
        self.step = Step::Swapping;
        outbox.call_bucket(Purpose::ElectionRead(self.id), BucketCall::ReadManifest);
    }
}

/// The promise of `voter`. A vote belongs to a database, so a promise from another incarnation of the same node does
/// not count (R11).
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

impl Engine {
    pub(crate) fn election_handler(&mut self) -> ElectionHandler<'_> {
        let Self { failover, manifest, nodes, random, outbox, log, config, now, .. } = self;
        ElectionHandler { failover, manifest, nodes, random, outbox, log, config, now: *now }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::delegation::Elections;
    use crate::event::ClusterState;
    use crate::fixtures::{manifest, process, start};
    use netsy_api::ids::LogIndex;

    /// The node that n1 elects after all three voters promise, given each one's (name, last index, is building).
    fn elected(promises: [(&str, u64, bool); 3]) -> String {
        let mut engine = Engine::boot(1_000, start("n1").into());
        let manifest = manifest(&promises.map(|(name, ..)| name), -1);
        let state = ClusterState { manifest, elections: Elections::Bucket, moved_here: None };
        engine.manifest.update(engine.now, state);
        engine.election_handler().start("a test", None, None);
        let (id, term) = engine.failover.election.as_ref().map(|e| (e.id, e.term)).expect("it began");
        for (name, last, building) in promises {
            let process = process(name);
            let end = Run { term: Term(1), last_index: LogIndex(last) };
            let promised =
                Message::Promised { election: id, term, process, end, stopping: false, bucket_age: Some(1), building };
            engine.election_handler().on_promise_message(NodeId::new(name).expect("valid"), promised, vec![]);
        }
        let new = engine.failover.election.and_then(|election| election.proposed).expect("all promised");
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
