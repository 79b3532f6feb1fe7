//! The course of an election: it collects promises, picks the winner and, unless the voters elect (R17), swaps the new
//! term into the manifest (R6).

use super::choice::View;
use super::recovery::{RECOVERY_REASON, RECOVERY_TIMEOUT};
use super::{Election, ElectionHandler, Promise, Step, rules};
use crate::command::{ElectionEnd, Report};
use crate::config::Millis;
use crate::delegation::rules::{elector_term, recovery_term, votes_needed};
use crate::delegation::{DelegationMessage, DelegationRecord};
use crate::engine::Engine;
use crate::event::{BucketResult, ClusterState};
use crate::manifest::{Manifest, ProcessId};
use crate::manifest_view::ManifestRead;
use crate::message::Message;
use crate::quorum::Voter;
use crate::rejection::Rejection;
use crate::witness::{Stamp, WitnessMessage};
use netsy_api::ids::{LogIndex, NodeId, Term};
use std::collections::BTreeSet;

/// The retry interval of promise requests.
const REQUEST_RETRY: Millis = 200;
/// An election without a result is abandoned after this long, because the manifest may have changed.
const ELECTION_TIMEOUT: Millis = 3_000;
/// Delay before retrying the manifest read that determines a swap's outcome, and the least backoff after a refusal.
const RETRY: Millis = 200;
/// The longest random pause before the voters try again after a split vote.
const SPLIT_VOTE_PAUSE: Millis = 100;

impl ElectionHandler<'_> {
    /// Starts an election through the bucket (R6). `why` is the reason to report.
    pub(crate) fn start(&mut self, why: &'static str, prefer: Option<NodeId>, avoid: Option<NodeId>) {
        self.begin(why, prefer, avoid, None);
    }

    /// Starts an election through the bucket, or a recovery (R12) if an operator has `declared_lost` some voters.
    pub(super) fn begin(
        &mut self,
        why: &'static str,
        prefer: Option<NodeId>,
        avoid: Option<NodeId>,
        declared_lost: Option<BTreeSet<Voter>>,
    ) {
        let Some(manifest) = self.manifest.latest().cloned() else { return };
        let is_recovery = declared_lost.is_some();
        let term = self.next_term(&manifest, is_recovery);
        let mut election = Election::new(self.random.next(), term, manifest, prefer, avoid, self.now);

        // The election quorum is 0 where all writes commit through the bucket, so that no voter's log is needed.
        let learners_may_win = election.manifest.rule().election == 0 || is_recovery;
        if learners_may_win {
            election.requested.extend(self.nodes.running().cloned());
        }

        // A transfer names its successor, whatever happened to that node before.
        if election.prefer.is_none() {
            election.failed_uploaders = self.failover.peers.failed_uploaders(self.now);
        }

        // A recovery replaces any election that is still running.
        self.open(why, Election { declared_lost, ..election });
    }

    /// The term for an election through the bucket that starts from `manifest`.
    fn next_term(&self, manifest: &Manifest, is_recovery: bool) -> Term {
        let elections = self.manifest.elections();

        // R1: a term is never reused, even if the manifest was recreated beside an existing object log.
        let last_used = manifest.term.max(self.manifest.logged_term);
        let mut least = last_used.next().max(self.log.promised());

        // A node cannot follow a term below its promise.
        let greatest_promise = self.failover.peers.greatest_promise(self.now, self.config.heartbeat_timeout());
        least = rules::followable_term(least, greatest_promise);

        // A recovery must also pass any term that the lost voters elected without the bucket.
        if is_recovery {
            least = recovery_term(least, manifest.term, elections);
        }
        elector_term(least, elections)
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

    /// Makes `election` the current election, and sends its first requests. Only a recovery starts while another
    /// election is running.
    fn open(&mut self, why: &'static str, election: Election) {
        self.failover.end_election(ElectionEnd::Overtaken, "superseded by a recovery", self.outbox);
        self.outbox.report(Report::ElectionBegan { term: election.term, why });
        self.failover.election = Some(Box::new(election));
        self.tick();
    }

    /// Counts a promise, which is like a vote in Raft, toward the current election.
    ///
    /// `stamps` are all the stamps that the promiser stores. Each identifies a start of some voter without the bucket.
    pub(crate) fn on_promise_message(&mut self, from: NodeId, message: Message, stamps: Vec<Stamp>) {
        let Message::Promised { election: id, term, process, end, stopping, bucket_age, building } = message else {
            return;
        };
        let Some(election) = self.failover.election_with_id(id) else { return };
        let is_awaited = election.term == term && election.step == Step::Requesting;
        let is_from_promiser = process.node_id == from;
        if !is_awaited || !is_from_promiser {
            return;
        }

        // R12: a recovery must not discard the writes of a voter that still responds.
        let voter = process.voter();
        if election.is_declared_lost(&voter) {
            return self.reject_recovery(format!(
                "node {from} responds with the database that holds its vote: it is not lost"
            ));
        }

        let stamp = stamps.iter().find(|stamp| stamp.voter == voter).cloned();
        election.promises.insert(from.clone(), Promise { process, end, stopping, bucket_age, building, stamp });
        for stamp in stamps {
            election.stamps.merge(stamp);
        }

        // R11: a promise that lacks its voter's newest stamp is from an earlier process or a restored backup, and does
        // not count. Its node gets another request.
        election.promises.retain(|node, promise| {
            let Some(newer) = rules::newer_stamp(promise, &election.stamps) else { return true };
            self.outbox.send(node, WitnessMessage::Superseded(newer.clone()));
            false
        });

        if !stopping {
            self.nodes.mark_running(&from, self.outbox);
        }
        // This picks a winner only once there are enough promises and no better candidate is awaited.
        self.elect();
    }

    /// Handles a refusal in an election by the voters, from a node that has already `promised` a term elsewhere.
    fn on_refused_by_voter(&mut self, from: NodeId, id: u64, promised: Term) {
        let Some(election) = self.failover.election.as_mut().filter(|election| election.id == id) else { return };
        election.refused.insert(from);

        let not_refused = election.requested.difference(&election.refused);
        let possible_votes = not_refused.filter(|node| !self.failover.peers.is_down(node)).count();
        let cannot_reach_quorum = possible_votes < votes_needed(election.manifest.rule());
        let later_election_exists = promised > election.term;
        if later_election_exists || cannot_reach_quorum {
            self.failover.end_election(ElectionEnd::Overtaken, "a voter has promised another election", self.outbox);
            self.failover.poll.back_off(self.now + self.random.below(SPLIT_VOTE_PAUSE));
        }
    }

    /// Handles a refusal in an election through the bucket, from a node that has already `promised` a later term.
    /// Returns whether the refusal ended the election.
    fn on_refused(&mut self, from: NodeId, id: u64, promised: Term) -> bool {
        let Some(election) = self.failover.election_with_id(id) else { return false };
        let has_winner = election.step != Step::Requesting;
        // A recovery may have raised its term since the request.
        let refuses_earlier_request = promised <= election.term;
        if has_winner || refuses_earlier_request {
            return false;
        }
        election.refused.insert(from);

        // Only an operator could start a recovery again, so a recovery continues in a term that the node accepts.
        if election.is_recovery() {
            election.term = elector_term(promised, self.manifest.elections());
            election.promises.clear();
            election.retry_at = self.now;
            return false;
        }

        // Leave the later election time to finish. If the Primary is still missed, the failure detector then retries.
        let until = self.now + RETRY + self.random.below(RETRY);
        self.failover.end_election(ElectionEnd::Overtaken, "a node has promised a later term", self.outbox);
        self.failover.peers.quiet(until);
        true
    }

    /// Runs the timeouts and retries of the current election.
    pub(crate) fn tick(&mut self) {
        let Some(election) = &mut self.failover.election else { return };
        match election.step {
            Step::Requesting => self.collect_promises(),
            Step::ReadAt(retry_at) if self.now >= retry_at => election.read_outcome(self.outbox),
            Step::ReadAt(_) | Step::Swapping => {}
        }
    }

    /// Requests the missing promises and tries to pick a winner, unless the election must be abandoned.
    fn collect_promises(&mut self) {
        let Some(election) = &mut self.failover.election else { return };
        let elapsed = self.now.saturating_sub(election.started);
        let by_voters = election.delegated.is_some();
        let manifest_changed = self.manifest.latest().is_some_and(|latest| latest.nonce != election.manifest.nonce);

        if election.is_recovery() {
            if elapsed >= RECOVERY_TIMEOUT {
                return self.time_out_recovery();
            }
        } else if manifest_changed && !by_voters {
            // The compare-and-swap of the manifest would fail. An election by the voters needs no swap.
            self.failover.end_election(ElectionEnd::Overtaken, "the manifest has changed", self.outbox);
            return self.manifest.refresh(self.now, self.outbox);
        } else if elapsed >= ELECTION_TIMEOUT {
            return self.time_out_election();
        }

        if self.now >= election.retry_at {
            election.retry_at = self.now + REQUEST_RETRY;
            election.request_promises(self.manifest.moves(), self.outbox);
        }
        self.elect();
    }

    /// Abandons an election that found no winner in time, and reports quorum loss if that is the cause.
    fn time_out_election(&mut self) {
        let Some(election) = &self.failover.election else { return };
        let promisers: Vec<NodeId> = election.promises.keys().cloned().collect();
        let needed = election.manifest.rule().election;
        // R12: after a recovery, an election also needs the node whose log was kept.
        let lacks_kept_log = election.manifest.kept.as_ref().is_some_and(|keeper| !election.has_promised(keeper));
        let lacks_quorum = promisers.len() < needed || lacks_kept_log;

        // A failed election by the voters shows no quorum loss, because the Elector may need fewer promises.
        let by_voters = election.delegated.is_some();
        if lacks_quorum && !by_voters {
            self.failover.end_election(ElectionEnd::NoQuorum, "too few voters responded", self.outbox);
            self.lose_quorum(needed, promisers);
        } else {
            self.failover.end_election(ElectionEnd::NoQuorum, "timed out", self.outbox);
        }
        self.manifest.refresh(self.now, self.outbox);
    }

    /// Picks the Primary once there are enough promises and the grace period for more has passed.
    fn elect(&mut self) {
        let Some(election) = &mut self.failover.election else { return };
        let me = &self.config.me.node_id;
        let view = View { elector: me, peers: &self.failover.peers, nodes: self.nodes };
        let Some(new) = election.decide(self.now, view) else { return };

        // Under a delegation, the voters elect without the bucket. Otherwise only the manifest creates the term.
        match election.delegated.clone() {
            Some(record) => self.notify_winner(new.term, new.primary, record),
            None => self.swap_election(new),
        }
    }

    /// Ends an election by the voters, in which the promises alone create the term (R17). The winner announces the term
    /// once it is ready for its replicas.
    fn notify_winner(&mut self, term: Term, primary: ProcessId, record: DelegationRecord) {
        self.failover.end_election(ElectionEnd::Won, "", self.outbox);
        self.failover.poll.wait_for(primary.node_id.clone(), self.now, self.config);
        self.outbox.send(&primary.node_id, DelegationMessage::Won { term, session: primary.session, record });
        self.outbox.report(Report::Elected { term, primary });
    }

    /// Starts the compare-and-swap that writes `new`, the manifest that names the winner.
    fn swap_election(&mut self, mut new: Manifest) {
        new.quorum = rules::elected_quorum(&new, self.config.settings.quorum);
        new.nonce = rules::nonce_of(&new, self.random.nonce());

        let Some(election) = &mut self.failover.election else { return };
        election.proposed = Some(new);
        election.swap(self.outbox);
    }
}

impl Engine {
    /// Whether any node that has promised in this node's election has a log (R32).
    pub fn has_promiser_with_entries(&self) -> bool {
        let mut promises = self.failover.election.iter().flat_map(|election| election.promises.values());
        promises.any(|promise| promise.end.last_index > LogIndex(0))
    }

    /// Handles a node's refusal to promise the term of `election`, because of the term that it has already `promised`.
    pub(crate) fn on_promise_refused(&mut self, from: NodeId, election: u64, promised: Term) {
        self.delegations.observe_term(promised);
        let by_voters = self.failover.election.as_ref().is_some_and(|current| current.delegated.is_some());
        if by_voters {
            return self.election_handler().on_refused_by_voter(from, election, promised);
        }

        let election_ended = self.election_handler().on_refused(from, election, promised);
        if election_ended {
            // The next election starts from a fresh manifest, with a term that the node does not refuse.
            self.promise_handler().raise(promised);
            self.manifest.refresh(self.now, &mut self.outbox);
        }
    }

    /// Handles the result of the compare-and-swap that writes the winner of election `id` into the manifest.
    pub(crate) fn on_election_swap(&mut self, id: u64, result: BucketResult) {
        let Some(election) = self.failover.election_with_id(id) else { return };
        if result == BucketResult::Done {
            return self.elected();
        }

        // The swap was rejected or its outcome is unknown. A read shows whose write took effect.
        election.outcome_was_unknown |= result == BucketResult::Unknown;
        election.read_outcome(&mut self.outbox);
    }

    /// Handles the read of the manifest that shows whether the swap of election `id` took effect.
    pub(crate) fn on_election_read(&mut self, id: u64, read: ManifestRead) {
        let is_delegated = self.delegation().is_some();
        let Some(election) = self.failover.election_with_id(id) else {
            // The election has ended meanwhile, but the manifest may still be news.
            if let ManifestRead::Found(stored) = read {
                self.observe_cluster(stored);
            }
            return;
        };

        match read {
            ManifestRead::Found(stored) => {
                // Every write of the manifest has its own nonce.
                let nonce = stored.manifest.nonce;
                let swap_took_effect = election.proposed.as_ref().is_some_and(|proposed| proposed.nonce == nonce);
                let is_unchanged = nonce == election.manifest.nonce;
                let has_no_voters = election.proposed.as_ref().is_some_and(|proposed| proposed.voters.is_empty());
                let is_withheld = is_unchanged && has_no_voters && !election.outcome_was_unknown;
                if swap_took_effect {
                    self.elected();
                } else if is_withheld && rules::yields_to_resumed_voters(is_delegated) {
                    // R21: the Elector yields to voters that have resumed from their disks and delegated.
                    let why = "the voters have resumed the cluster";
                    self.failover.end_election(ElectionEnd::Overtaken, why, &mut self.outbox);
                } else if is_unchanged {
                    election.swap(&mut self.outbox);
                } else {
                    self.on_swap_overtaken(stored);
                }
            }
            ManifestRead::Absent => {
                self.failover.end_election(ElectionEnd::Overtaken, "the manifest no longer exists", &mut self.outbox);
                self.on_manifest_absent();
            }
            ManifestRead::Failed => election.step = Step::ReadAt(self.now + RETRY),
        }
    }

    /// Ends the election, because another writer replaced the manifest with `stored` first. Only a recovery is retried
    /// here, as the failure detector repeats a regular election.
    fn on_swap_overtaken(&mut self, stored: ClusterState) {
        let why = "a concurrent manifest write won";
        let Some(election) = self.failover.end_election(ElectionEnd::Overtaken, why, &mut self.outbox) else { return };
        let term = election.manifest.term;
        let term_changed = stored.manifest.term != term;
        self.observe_cluster(stored);

        if !election.is_recovery() {
            return;
        }
        if term_changed {
            // A regular election succeeded, or another node ran the same recovery.
            self.outbox.report(Report::Declined(Rejection::TermPassed(term)));
        } else {
            self.election_handler().begin(RECOVERY_REASON, None, None, election.declared_lost);
        }
    }

    /// Completes an election whose swap of the manifest took effect, and announces the new Primary. That may be
    /// another node.
    fn elected(&mut self) {
        let Some(election) = self.failover.end_election(ElectionEnd::Won, "", &mut self.outbox) else { return };
        let is_recovery = election.is_recovery();
        // The swap wrote this manifest, so it is always there.
        let Some(new) = election.proposed else { return };
        let term = new.term;
        let primary = new.primary.clone();

        if election.outcome_was_unknown {
            self.outbox.report(Report::LateSwap);
        }
        self.outbox.report(Report::Elected { term, primary: primary.clone() });
        // A regular election only carries over the record of an earlier recovery.
        if is_recovery && let Some(recovered) = new.recovered {
            self.outbox.report(Report::Recovered { term: recovered.term, index: recovered.index });
        }

        self.failover.regain_quorum(&mut self.outbox);
        self.failover.peers.elected(self.now);
        // If this process won, that starts its takeover.
        self.observe_manifest(new);

        // The winner is notified first, because the other nodes connect to it.
        self.outbox.send(&primary.node_id, Message::Elected { term, primary: primary.clone() });
        for node in self.nodes.running() {
            if *node != primary.node_id && *node != self.config.me.node_id {
                self.outbox.send(node, Message::Elected { term, primary: primary.clone() });
            }
        }
    }
}
