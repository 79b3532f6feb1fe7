//! The decisions of an election (R6) or a recovery (R12): whose promises count, how many are needed, and who wins.

use super::candidates::Candidates;
use super::health::{BUCKET_TIMEOUT, Peers};
use super::{Election, Promise, Step, promise_of};
use crate::config::Millis;
use crate::delegation::rules;
use crate::manifest::{Manifest, Recovered};
use crate::membership::registry::Registry;
use crate::quorum::Voter;
use crate::reconcile::Run;
use netsy_api::ids::{LogIndex, NodeId, Session, Term};
use netsy_mutants::{Mutant, is_mutant};
use std::cmp::Reverse;

/// How long to wait for further promises once there is an election quorum.
const GRACE: Millis = 40;
/// The grace period when the election quorum is 0, so that any node is a candidate.
const GRACE_ALL: Millis = 200;
/// How long a leadership transfer by the voters waits for the chosen successor, whose disk may be the slowest.
const GRACE_SUCCESSOR: Millis = 500;
/// How long a recovery waits for non-voters, and for a response from the voters that were declared lost.
const GRACE_RECOVER: Millis = 1_500;
/// How long after its start an election waits for a fit candidate, if it could so far only pick an unfit one. A
/// successor that has drained a transfer syncs its promise sooner.
const FIT_CANDIDATE_WAIT: Millis = 2_500;

/// What the node that runs an election knows besides the promises.
#[derive(Clone, Copy)]
pub(super) struct View<'a> {
    pub(super) elector: &'a NodeId,
    pub(super) peers: &'a Peers,
    pub(super) nodes: &'a Registry,
}

/// R33: whether an election that began `elapsed` ago still waits for a fit candidate.
fn has_time_for_fit_candidate(elapsed: Millis) -> bool {
    elapsed < FIT_CANDIDATE_WAIT && !is_mutant(Mutant::UnfitWinnerNotAwaited)
}

/// R6: an election through the bucket needs promises from the election quorum (`Qe`). Even if that quorum is 0, the
/// winner must have promised.
fn votes_needed(manifest: &Manifest) -> usize {
    if is_mutant(Mutant::ElectionQuorumMinusOne) {
        return manifest.rule().election.saturating_sub(1).max(1);
    }
    manifest.rule().election.max(1)
}

/// R6: a node without a vote may win if the election quorum is 0. Every committed write is then in the bucket.
fn any_node_may_win(manifest: &Manifest) -> bool {
    if is_mutant(Mutant::NobodyElects) && manifest.voters.is_empty() {
        return false;
    }
    manifest.rule().election == 0
}

/// R11: a vote belongs to the database (incarnation) that the manifest names, so a node that lost its disk has none.
fn has_vote(manifest: &Manifest, voter: &Voter) -> bool {
    if is_mutant(Mutant::IgnoreIncarnation) {
        return manifest.voters.iter().any(|named| named.node_id == voter.node_id);
    }
    manifest.is_voter(voter)
}

/// R6: logs are ranked by their last entry's term, then by their last index.
fn log_rank(end: Run) -> (Term, LogIndex) {
    if is_mutant(Mutant::PickAnyPromiser) {
        return (Term(0), LogIndex(0));
    }
    if is_mutant(Mutant::PickByIndexOnly) {
        return (Term(0), end.last_index);
    }
    (end.term, end.last_index)
}

/// R12: there is no election without the database whose log a recovery kept, until a Primary has served. That log may
/// exist nowhere else, and its node need not be a voter.
fn keeper(manifest: &Manifest) -> Option<&Voter> {
    if is_mutant(Mutant::KeptForgotten) {
        return None;
    }
    manifest.kept.as_ref()
}

/// R12: the recovery whose discarded entries do not count when logs are ranked.
fn last_recovery(manifest: &Manifest) -> Option<Recovered> {
    if is_mutant(Mutant::GivenUpComesBack) {
        return None;
    }
    manifest.recovered
}

/// R12: the end of a log without the entries that `recovery` discarded.
fn valid_end(end: Run, recovery: Option<Recovered>) -> Run {
    match recovery {
        // A recovery discards the entries after its index that are of an earlier term.
        Some(recovery) if end.term < recovery.term => Run { last_index: end.last_index.min(recovery.index), ..end },
        _ => end,
    }
}

/// R12: whether the log that ends at `end` contains the log that `recovery` kept, which ends at `keeper_end`.
fn contains_kept_log(end: Run, keeper_end: Run, recovery: Option<Recovered>) -> bool {
    let candidate = valid_end(end, recovery);
    let kept = valid_end(keeper_end, recovery);

    // A log that ends in an earlier term than the kept log is too short. Every term between the kept log's last term
    // and the recovery's term was discarded entirely.
    let predates_recovery = recovery.is_some_and(|recovery| end.term < recovery.term);
    if predates_recovery && end.term != kept.term {
        return false;
    }

    (candidate.term, candidate.last_index) >= (kept.term, kept.last_index)
}

/// R9: the record that a Primary has released its read lease outlasts an election only if it names the outgoing
/// Primary. An older release says nothing about later leases: its process may be elected again, and exit before it has
/// waited those leases out.
fn kept_release(manifest: &Manifest) -> Option<Session> {
    if is_mutant(Mutant::ReleasedLeaseUsed) {
        return manifest.released;
    }
    manifest.released.filter(|session| *session == manifest.primary.session)
}

impl Promise {
    /// Whether the promiser had a recent response from object storage.
    fn reaches_bucket(&self) -> bool {
        self.bucket_age.is_some_and(|age| age <= BUCKET_TIMEOUT)
    }
}

impl Election {
    /// The manifest to swap in, once there are enough promises and the grace period for more has passed. Its nonce is
    /// still the old one.
    pub(super) fn decide(&mut self, now: Millis, view: View<'_>) -> Option<Manifest> {
        let is_already_decided = self.step != Step::Requesting;
        if is_already_decided || !self.has_quorum() {
            return None;
        }

        let quorum_since = *self.quorum_since.get_or_insert(now);
        let winner = self.candidates(view).into_iter().max_by_key(|promise| self.rank(promise, view))?;

        // R33: an unfit winner would only need another election, which the fastest disk would win again.
        let has_time = has_time_for_fit_candidate(now.saturating_sub(self.started));
        if has_time && !self.is_fit(winner) && self.expects_fit_candidate(view) {
            return None;
        }

        // The winner is safe already. The grace period only gives a better candidate time to respond.
        let by_voters = self.delegated.is_some();
        let skips_grace = by_voters && self.is_desirable(winner);
        let is_within_grace = now.saturating_sub(quorum_since) < self.grace();
        if is_within_grace && !skips_grace && self.expects_more(view.peers) {
            return None;
        }

        Some(self.next_manifest(winner))
    }

    /// R33: whether the node that gave `promise` can be expected to serve. A recovery needs only the best log.
    fn is_fit(&self, promise: &Promise) -> bool {
        // Every node reads the manifest every two seconds, and the factor allows for a slow response.
        let has_lost_bucket = promise.bucket_age.is_none_or(|age| age > 2 * BUCKET_TIMEOUT);
        let cannot_take_over = has_lost_bucket && self.delegated.is_none();
        let is_unfit = promise.stopping || cannot_take_over || self.is_passed_over(&promise.process.node_id);
        self.is_recovery() || !is_unfit
    }

    /// R33: whether a node may still promise that could lead, and is not known to be unfit.
    fn expects_fit_candidate(&self, view: View<'_>) -> bool {
        let may_promise = |node: &NodeId| !self.has_responded(node) && !view.peers.is_down(node);
        let is_stopping = |node: &NodeId| view.peers.report_of(node).is_some_and(|(report, _)| report.stopping);
        let may_be_fit = |node: &NodeId| !self.is_passed_over(node) && !is_stopping(node);
        let may_lead = |node: &NodeId| !self.who_may_lead(view).awaits_promotion(node);
        self.requested.iter().any(|node| may_promise(node) && may_be_fit(node) && may_lead(node))
    }

    /// Whether `node` is giving up leadership, or has lately failed as the Primary.
    fn is_passed_over(&self, node: &NodeId) -> bool {
        self.avoid.as_ref() == Some(node) || self.failed_uploaders.contains(node)
    }

    fn who_may_lead<'a>(&'a self, view: View<'a>) -> Candidates<'a> {
        Candidates { manifest: &self.manifest, nodes: view.nodes }
    }

    /// Whether the voters have no reason to wait for a better candidate than the node that gave `promise`.
    fn is_desirable(&self, promise: &Promise) -> bool {
        let prefers_another = self.prefer.as_ref().is_some_and(|node| *node != promise.process.node_id);
        // Writes would wait for a node that is still building its state from a snapshot.
        let can_serve = !promise.stopping && !promise.building;
        can_serve && !prefers_another && !self.is_avoided(promise)
    }

    /// The number of promises that this election needs. An election by the voters may need more than an election
    /// through the bucket, because no swap of the manifest decides between two winners (R17).
    fn votes_needed(&self) -> usize {
        match self.delegated {
            Some(_) => rules::votes_needed(self.manifest.rule()),
            None => votes_needed(&self.manifest),
        }
    }

    /// Whether `promise` is from the node that should not win, which is a failed or outgoing Primary.
    fn is_avoided(&self, promise: &Promise) -> bool {
        self.avoid.as_ref() == Some(&promise.process.node_id)
    }

    /// Whether `voter` has promised this election's term, with the database that holds its vote.
    pub(super) fn has_promised(&self, voter: &Voter) -> bool {
        promise_of(&self.promises, voter).is_some()
    }

    /// The promises that count. A learner's promise counts in a recovery, which looks for the best remaining log, and
    /// where every committed write is in the bucket.
    fn votes(&self) -> Vec<&Promise> {
        let learners_count = self.is_recovery() || any_node_may_win(&self.manifest);

        let mut votes = vec![];
        for promise in self.promises.values() {
            let promiser = promise.process.voter();
            let counts_without_vote = learners_count && !self.is_declared_lost(&promiser);
            if has_vote(&self.manifest, &promiser) || counts_without_vote {
                votes.push(promise);
            }
        }
        votes
    }

    /// The database that must promise because an earlier recovery kept its log (see [`keeper`]), unless the operator
    /// has now declared that database lost too.
    fn required_keeper(&self) -> Option<&Voter> {
        keeper(&self.manifest).filter(|voter| !self.is_declared_lost(voter))
    }

    /// Whether enough nodes have promised to pick a winner safely.
    fn has_quorum(&self) -> bool {
        // The log that an earlier recovery kept may exist on one disk only.
        let lacks_kept_log = self.required_keeper().is_some_and(|keeper| !self.has_promised(keeper));
        if lacks_kept_log {
            return false;
        }

        let votes = self.votes().len();
        if !self.is_recovery() {
            return votes >= self.votes_needed();
        }

        // R12: a recovery needs a promise from every voter that was not declared lost.
        let mut remaining_voters = self.manifest.voters.iter().filter(|voter| !self.is_declared_lost(voter));
        let has_candidate = votes > 0;
        has_candidate && remaining_voters.all(|voter| self.has_promised(voter))
    }

    /// Whether a node that may still respond has not done so.
    fn expects_more(&self, peers: &Peers) -> bool {
        self.requested.iter().any(|node| !self.has_responded(node) && !peers.is_down(node))
    }

    /// How long to wait for further promises once there is a quorum.
    fn grace(&self) -> Millis {
        // The voters avoid a node only if it is a Primary that transfers its leadership.
        let is_transfer_by_voters = self.delegated.is_some() && self.avoid.is_some();
        if self.is_recovery() {
            GRACE_RECOVER
        } else if is_transfer_by_voters {
            GRACE_SUCCESSOR
        } else if any_node_may_win(&self.manifest) {
            GRACE_ALL
        } else {
            GRACE
        }
    }

    /// The promises among which the winner is picked.
    fn candidates(&self, view: View<'_>) -> Vec<&Promise> {
        let mut candidates = self.votes();
        // A recovery must keep the best remaining log, whichever node has that log.
        if !self.is_recovery() {
            // R33: this drops no voter's promise, so what remains is still a quorum.
            candidates.retain(|promise| !self.who_may_lead(view).awaits_promotion(&promise.process.node_id));
            self.drop_undesirable(&mut candidates, self.votes_needed());
        }

        // R12: the winner must have the log that an earlier recovery kept. Its keeper may win even without a vote.
        if let Some(keeper) = self.required_keeper()
            && let Some(kept) = promise_of(&self.promises, keeper)
        {
            let recovery = last_recovery(&self.manifest);
            candidates.retain(|promise| contains_kept_log(promise.end, kept.end, recovery));
            candidates.push(kept);
        }
        candidates
    }

    /// Leaves out nodes that would make a poor Primary, which is safe as long as the rest are a quorum of `needed`.
    fn drop_undesirable(&self, candidates: &mut Vec<&Promise>, needed: usize) {
        if !narrow(candidates, needed, |promise| !self.is_avoided(promise)) {
            return;
        }
        if !narrow(candidates, needed, |promise| !promise.stopping) {
            return;
        }

        // A Primary that the voters elect serves without the bucket.
        let winner_needs_bucket = self.delegated.is_none();
        if winner_needs_bucket {
            narrow(candidates, needed, Promise::reaches_bucket);
            narrow(candidates, needed, |promise| !self.failed_uploaders.contains(&promise.process.node_id));
        }
    }

    /// Ranks a candidate by its log, without the entries that a recovery discarded. The other fields break ties.
    fn rank(&self, promise: &Promise, view: View<'_>) -> Rank {
        let node = &promise.process.node_id;
        Rank {
            log: log_rank(valid_end(promise.end, last_recovery(&self.manifest))),
            is_staying: !promise.stopping,
            is_not_learner: !view.nodes.is_held_learner(node),
            is_not_avoided: !self.is_avoided(promise),
            is_preferred: self.prefer.as_ref() == Some(node),
            reaches_bucket: promise.reaches_bucket(),
            has_not_failed: !self.failed_uploaders.contains(node),
            is_built: !promise.building,
            is_not_elector: node != view.elector,
            node: Reverse(node.clone()),
        }
    }

    /// R6: the new term and its Primary. The voters and the quorum stay, except in a recovery.
    fn next_manifest(&self, winner: &Promise) -> Manifest {
        let old = &self.manifest;
        let mut new = Manifest {
            term: self.term,
            primary: winner.process.clone(),
            previous: Some(old.primary.clone()),
            // The release of a read lease is kept only if it names the outgoing Primary (R9).
            released: kept_release(old),
            config_version: old.config_version + 1,
            ..old.clone()
        };

        if let Some(lost) = &self.declared_lost {
            // R12: only a recovery may change the term and the voters together.
            new.voters.retain(|voter| !lost.contains(voter));
            if new.voters.is_empty() {
                new.voters.push(winner.process.voter());
            }

            // The recovery keeps the winner's log, and later elections need that log until a Primary has served.
            let index = valid_end(winner.end, last_recovery(old)).last_index;
            new.recovered = Some(Recovered { term: self.term, index });
            new.kept = Some(winner.process.voter());
        }
        new
    }
}

/// The greatest rank wins. Only `log` matters for safety; the other fields break ties, in their order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    log: (Term, LogIndex),
    is_staying: bool,
    is_not_learner: bool,
    is_not_avoided: bool,
    is_preferred: bool,
    reaches_bucket: bool,
    has_not_failed: bool,
    /// Writes would wait for a node that is still building its state.
    is_built: bool,
    is_not_elector: bool,
    node: Reverse<NodeId>,
}

/// Keeps only the `desirable` candidates if at least `needed` are desirable, and returns whether that is so.
fn narrow(candidates: &mut Vec<&Promise>, needed: usize, desirable: impl Fn(&Promise) -> bool) -> bool {
    let enough = candidates.iter().filter(|promise| desirable(promise)).count() >= needed;
    if enough {
        candidates.retain(|promise| desirable(promise));
    }
    enough
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{manifest, process, run};
    use crate::witness::Stamps;
    use netsy_api::ids::Incarnation;
    use std::collections::{BTreeMap, BTreeSet};

    /// An election for term 9 in which these nodes have promised, and no other is expected to.
    fn election(manifest: Manifest, ends: &[(&str, Run)]) -> Election {
        let mut promises = BTreeMap::new();
        for &(name, end) in ends {
            let process = process(name);
            let promise = Promise { process, end, stopping: false, bucket_age: Some(1), building: false, stamp: None };
            promises.insert(promise.process.node_id.clone(), promise);
        }
        Election {
            id: 1,
            term: Term(9),
            manifest,
            prefer: None,
            avoid: None,
            failed_uploaders: BTreeSet::new(),
            started: 0,
            requested: promises.keys().cloned().collect(),
            retry_at: 0,
            promises,
            stamps: Stamps::default(),
            refused: BTreeSet::new(),
            quorum_since: None,
            step: Step::Requesting,
            proposed: None,
            outcome_was_unknown: false,
            delegated: None,
            declared_lost: None,
        }
    }

    fn decide(election: &mut Election, now: Millis) -> Option<Manifest> {
        let elector = process("elector");
        let mut nodes = Registry::new(0, &elector, "", vec![]);
        nodes.hold_learner(&process("held").node_id, true);
        election.decide(now, View { elector: &elector.node_id, peers: &Peers::new(0), nodes: &nodes })
    }

    fn winner(mut election: Election) -> Option<String> {
        decide(&mut election, 0).map(|new| new.primary.node_id.to_string())
    }

    #[test]
    fn an_election_needs_qe_promises_and_at_least_one() {
        assert_eq!(votes_needed(&manifest(&["a", "b", "c"], -1)), 2);
        assert_eq!(votes_needed(&manifest(&["a", "b", "c", "d", "e"], 1)), 4);
        assert_eq!(votes_needed(&manifest(&["a", "b", "c"], 0)), 1);
    }

    #[test]
    fn a_learner_counts_only_if_qe_is_0() {
        let ends = [("a", run(1, 5)), ("learner", run(1, 6))];
        assert_eq!(winner(election(manifest(&["a", "b", "c"], -1), &ends)), None);
        assert_eq!(winner(election(manifest(&["a", "b", "c"], 0), &ends)).as_deref(), Some("learner"));
    }

    #[test]
    fn a_learner_that_awaits_its_promotion_wins_only_a_recovery_and_only_by_its_log() {
        let ends = [("held", run(1, 6)), ("z", run(1, 5))];
        assert_eq!(winner(election(manifest(&["z"], 0), &ends[..1])), None);
        assert_eq!(winner(election(manifest(&["z"], 0), &ends)).as_deref(), Some("z"));
        assert_eq!(winner(election(manifest(&["z", "held"], 0), &ends)).as_deref(), Some("held"), "it was promoted");

        let recovery = |ends: &[(&str, Run)]| {
            let declared_lost = Some(BTreeSet::from([process("y").voter()]));
            winner(Election { declared_lost, ..election(manifest(&["y", "z"], -1), ends) })
        };
        assert_eq!(recovery(&ends).as_deref(), Some("held"));
        assert_eq!(recovery(&[("held", run(1, 5)), ("z", run(1, 5))]).as_deref(), Some("z"));
    }

    #[test]
    fn an_unfit_node_wins_only_after_the_wait_for_a_fit_one() {
        let faults: [fn(&mut Promise); 2] = [|promise| promise.stopping = true, |promise| promise.bucket_age = None];
        for fault in faults {
            let mut election = election(manifest(&["a", "b"], -1), &[("a", run(1, 5))]);
            election.promises.values_mut().for_each(fault);
            election.requested.insert(process("b").node_id);
            assert_eq!(decide(&mut election, 0), None);
            assert_eq!(decide(&mut election, FIT_CANDIDATE_WAIT - 1), None);
            assert!(decide(&mut election, FIT_CANDIDATE_WAIT).is_some());
        }
    }

    #[test]
    fn another_incarnation_has_no_vote() {
        let manifest = manifest(&["a"], -1);
        let voter = process("a").voter();
        assert!(has_vote(&manifest, &voter));
        assert!(!has_vote(&manifest, &Voter { incarnation: Incarnation(2), ..voter }));
    }

    #[test]
    fn a_later_term_outranks_a_longer_log() {
        assert!(log_rank(run(2, 5)) > log_rank(run(1, 9)));
        assert!(log_rank(run(2, 6)) > log_rank(run(2, 5)));
    }

    #[test]
    fn a_node_is_avoided_only_if_the_others_form_a_quorum() {
        let avoiding_a = |ends: &[(&str, Run)]| {
            winner(Election { avoid: Some(process("a").node_id), ..election(manifest(&["a", "b", "c"], -1), ends) })
        };
        assert_eq!(avoiding_a(&[("a", run(1, 9)), ("b", run(1, 5))]).as_deref(), Some("a"));
        assert_eq!(avoiding_a(&[("a", run(1, 9)), ("b", run(1, 5)), ("c", run(1, 6))]).as_deref(), Some("c"));
    }

    #[test]
    fn a_quorum_waits_out_the_grace_period_for_the_last_voter() {
        let mut election = election(manifest(&["a", "b", "c"], -1), &[("a", run(1, 5)), ("b", run(1, 5))]);
        election.requested.insert(process("c").node_id);
        assert_eq!(decide(&mut election, 100), None);
        assert_eq!(decide(&mut election, 100 + GRACE - 1), None);
        assert!(decide(&mut election, 100 + GRACE).is_some());
    }

    #[test]
    fn a_recovery_needs_every_remaining_voter_and_records_the_kept_log() {
        let recovery = |ends: &[(&str, Run)]| {
            let declared_lost = Some(BTreeSet::from([process("c").voter(), process("d").voter()]));
            decide(&mut Election { declared_lost, ..election(manifest(&["a", "b", "c", "d"], -1), ends) }, 0)
        };
        assert_eq!(recovery(&[("a", run(1, 5))]), None);
        let new = recovery(&[("a", run(1, 5)), ("b", run(1, 7))]).expect("both promised");
        assert_eq!(new.voters, [process("a").voter(), process("b").voter()]);
        assert_eq!(new.recovered, Some(Recovered { term: Term(9), index: LogIndex(7) }));
        assert_eq!(new.kept, Some(process("b").voter()));
    }

    #[test]
    fn after_a_recovery_the_kept_log_is_required_and_discarded_entries_do_not_count() {
        let recovered = Some(Recovered { term: Term(4), index: LogIndex(7) });
        let manifest = Manifest { recovered, kept: Some(process("k").voter()), ..manifest(&["a", "b", "c"], -1) };
        let ends = [("a", run(3, 20)), ("b", run(1, 6)), ("k", run(1, 7))];
        assert_eq!(winner(election(manifest.clone(), &ends[..2])), None);
        assert_eq!(winner(election(manifest, &ends)).as_deref(), Some("k"));
        assert!(contains_kept_log(run(1, 9), run(1, 7), recovered));
        assert!(contains_kept_log(run(4, 8), run(1, 7), recovered));
    }

    #[test]
    fn only_the_outgoing_primarys_lease_release_is_kept() {
        let old = manifest(&["a"], -1);
        let released = |session| kept_release(&Manifest { released: Some(session), ..old.clone() });
        assert_eq!(released(old.primary.session), Some(old.primary.session));
        assert_eq!(released(Session(77)), None);
    }
}
