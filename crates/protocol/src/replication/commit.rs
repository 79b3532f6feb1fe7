//! The commit rule (R5): tracks durable copies and uploads to advance the commit index.

use crate::config::Config;
use crate::manifest::{Manifest, ProcessId};
use crate::quorum::{QuorumRule, Voter};
use netsy_api::ids::{LogIndex, Term};
use netsy_mutants::{Mutant, is_mutant};
use std::collections::BTreeMap;

/// R5: an index is committed when (a) it is durable on a quorum and was created in the current term, or (b) an uploaded
/// chunk covers it. Entries of earlier terms commit with a later one.
fn commit_index(on_quorum: Option<LogIndex>, first_of_term: LogIndex, uploaded: LogIndex) -> LogIndex {
    on_quorum.filter(|index| *index >= first_of_term).unwrap_or_default().max(uploaded)
}

/// R5 (a): the quorum is the manifest's `Qc` voters, whether or not `primary` is one of them.
fn commit_rule(manifest: &Manifest, primary: &ProcessId) -> QuorumRule {
    let rule = manifest.rule();
    if is_mutant(Mutant::CommitQuorumMinusOne)
        || (is_mutant(Mutant::PrimaryAlwaysCounts) && !manifest.is_voter(&primary.voter()))
    {
        return QuorumRule { commit: rule.commit.map(|quorum| (quorum - 1).max(1)), ..rule };
    }
    rule
}

/// R5 (a): a replica acknowledges what it has verified with the Primary and stored durably.
pub(crate) fn receipt_index(verified: LogIndex, durable: LogIndex) -> LogIndex {
    if is_mutant(Mutant::AckBeforeSync) {
        return verified;
    }
    verified.min(durable)
}

/// R5 (a), R17: copies commit the entries through `inherited` only together with a later one.
pub(super) fn first_counted(inherited: LogIndex) -> LogIndex {
    if is_mutant(Mutant::CountsEarlierTerms) {
        return LogIndex(0);
    }
    inherited.next()
}

/// A voter configuration: the voters and their quorum rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoterConfig {
    /// The quorum sizes.
    pub rule: QuorumRule,
    /// The voters.
    pub voters: Vec<Voter>,
}

impl VoterConfig {
    /// The voter configuration of `manifest`, in which this process is the Primary.
    pub(crate) fn of(manifest: &Manifest, config: &Config) -> Self {
        Self { rule: commit_rule(manifest, &config.me), voters: manifest.voters.clone() }
    }

    /// Whether the voters that satisfy `yes` form a commit quorum.
    pub fn commits(&self, yes: impl Fn(&Voter) -> bool) -> bool {
        self.rule.commit.is_some_and(|quorum| self.voters.iter().filter(|v| yes(v)).count() >= quorum)
    }
}

/// A Primary's record of each node's durable index and of the commit index, for one term.
#[derive(Clone, Debug)]
pub struct CommitTracker {
    term: Term,
    current: VoterConfig,
    /// The new configuration during a joint change (R10). A commit needs a quorum of both.
    joint: Option<VoterConfig>,
    /// The first index of this term. Counting copies never commits an earlier index by itself (R5 a).
    first_of_term: LogIndex,
    /// Each node's durable index. Includes learners, because they may become voters.
    durable: BTreeMap<Voter, LogIndex>,
    uploaded: LogIndex,
    committed: LogIndex,
}

impl CommitTracker {
    /// Starts tracking `term` after its takeover (R4), when the log ends at `log_end` and is fully uploaded.
    pub fn new(term: Term, rule: QuorumRule, voters: Vec<Voter>, log_end: LogIndex) -> Self {
        Self {
            term,
            current: VoterConfig { rule, voters },
            joint: None,
            first_of_term: log_end.next(),
            durable: BTreeMap::new(),
            uploaded: log_end,
            committed: log_end,
        }
    }

    /// R4, R5: the takeover has committed the log through its `end`, and not only what was `uploaded` before.
    pub(super) fn after_takeover(term: Term, voters: VoterConfig, end: LogIndex, uploaded: LogIndex) -> Self {
        let tracker = Self::new(term, voters.rule, voters.voters, end);
        if is_mutant(Mutant::NoTailUpload) {
            return Self { uploaded, committed: uploaded, ..tracker };
        }
        if is_mutant(Mutant::NoTailNoTermCheck) {
            return Self { uploaded, committed: uploaded, first_of_term: LogIndex(0), ..tracker };
        }
        tracker
    }

    /// Starts tracking a term that the voters elected (R17). Nothing is known to be uploaded.
    pub(crate) fn inheriting(term: Term, current: VoterConfig, first_of_term: LogIndex, committed: LogIndex) -> Self {
        Self { term, current, joint: None, first_of_term, durable: BTreeMap::new(), uploaded: LogIndex(0), committed }
    }

    /// Records that `voter` has durably stored everything up to `through`, verified against this term's Primary.
    /// Returns the new commit index if it advanced.
    ///
    /// The Primary reports its own copy the same way. Copies on non-voters, or on another incarnation than the manifest
    /// names (R11), are recorded but not counted.
    #[must_use]
    pub fn record_durable(&mut self, voter: &Voter, through: LogIndex) -> Option<LogIndex> {
        match self.durable.get_mut(voter) {
            Some(durable) if *durable >= through => return None,
            Some(durable) => *durable = through,
            None => {
                self.durable.insert(voter.clone(), through);
            }
        }
        self.advance()
    }

    /// Records an uploaded chunk that ends at `last_index` (R5 b). Returns the new commit index if it advanced.
    #[must_use]
    pub fn record_uploaded(&mut self, last_index: LogIndex) -> Option<LogIndex> {
        self.uploaded = self.uploaded.max(last_index);
        self.advance()
    }

    /// R10 (1): from now on, a commit needs a quorum of both the old and the new configuration.
    pub fn begin_joint(&mut self, new: VoterConfig) {
        self.joint = Some(new);
    }

    /// Reverts to the old configuration after a change whose swap was never sent. Returns the new commit index if it
    /// advanced.
    #[must_use]
    pub fn cancel_joint(&mut self) -> Option<LogIndex> {
        self.joint = None;
        self.advance()
    }

    /// R10 (4): switches to `new` alone. Returns the new commit index if it advanced.
    #[must_use]
    pub fn end_joint(&mut self, new: VoterConfig) -> Option<LogIndex> {
        self.current = new;
        self.joint = None;
        self.advance()
    }

    /// Drops the durable index of a disconnected node, unless it is a voter.
    pub fn forget(&mut self, voter: &Voter) {
        let joint = self.joint.as_ref().is_some_and(|joint| joint.voters.contains(voter));
        if !joint && !self.current.voters.contains(voter) {
            self.durable.remove(voter);
        }
    }

    /// The durable index of `voter`, if known.
    pub fn durable_index_of(&self, voter: &Voter) -> Option<LogIndex> {
        self.durable.get(voter).copied()
    }

    /// The greatest index that is durable on a commit quorum of `voter_config`, or `None` if only uploads commit.
    pub fn quorum_index_of(&self, voter_config: &VoterConfig) -> Option<LogIndex> {
        let quorum = voter_config.rule.commit?;
        if voter_config.voters.len() == 3 && quorum == 2 {
            // Fast path for the usual cluster, as this runs for every receipt: the median of three.
            let at =
                |i: usize| voter_config.voters.get(i).and_then(|v| self.durable.get(v)).copied().unwrap_or_default();
            let a = at(0);
            let b = at(1);
            let c = at(2);
            return Some(a.max(b).min(a.min(b).max(c)));
        }
        let mut indexes: Vec<LogIndex> =
            voter_config.voters.iter().map(|v| self.durable.get(v).copied().unwrap_or_default()).collect();
        indexes.sort_unstable_by(|a, b| b.cmp(a));
        indexes.get(quorum.checked_sub(1)?).copied()
    }

    /// The greatest index that is durable on every quorum in force, or `None` if only uploads commit.
    pub fn quorum_index(&self) -> Option<LogIndex> {
        let current = self.quorum_index_of(&self.current)?;
        match &self.joint {
            // R10 (1): a joint change needs both quorums.
            Some(joint) => Some(current.min(self.quorum_index_of(joint)?)),
            None => Some(current),
        }
    }

    fn advance(&mut self) -> Option<LogIndex> {
        let committed = commit_index(self.quorum_index(), self.first_of_term, self.uploaded);
        (committed > self.committed).then(|| {
            self.committed = committed;
            committed
        })
    }

    /// The commit index.
    pub fn committed(&self) -> LogIndex {
        self.committed
    }

    /// The greatest index known to be uploaded.
    pub fn in_object_log(&self) -> LogIndex {
        self.uploaded
    }

    /// The term being tracked.
    pub fn term(&self) -> Term {
        self.term
    }

    /// The quorum rule in force. During a joint change, the old one.
    pub fn rule(&self) -> QuorumRule {
        self.current.rule
    }

    /// The configuration in force. During a joint change, the old one.
    pub fn current(&self) -> &VoterConfig {
        &self.current
    }

    /// The new configuration during a joint change.
    pub fn joint(&self) -> Option<&VoterConfig> {
        self.joint.as_ref()
    }

    /// Whether writes currently commit only through the bucket.
    pub fn only_object_log(&self) -> bool {
        self.current.rule.only_object_log() || self.joint.as_ref().is_some_and(|joint| joint.rule.only_object_log())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::{Incarnation, NodeId};

    fn voter(name: &str, incarnation: u128) -> Voter {
        Voter { node_id: NodeId::new(name).expect("valid"), incarnation: Incarnation(incarnation) }
    }

    #[test]
    fn an_index_commits_by_a_quorum_in_this_term_or_by_an_upload() {
        let committed = |on_quorum: Option<u64>| commit_index(on_quorum.map(LogIndex), LogIndex(10), LogIndex(5));
        assert_eq!(committed(Some(10)), LogIndex(10));
        assert_eq!(committed(Some(9)), LogIndex(5), "an entry of an earlier term");
        assert_eq!(committed(None), LogIndex(5));
    }

    #[test]
    fn a_primary_without_a_vote_needs_the_whole_quorum() {
        let manifest = crate::fixtures::manifest(&["a", "b", "c"], -1);
        assert_eq!(commit_rule(&manifest, &manifest.primary).commit, Some(2));
    }

    #[test]
    fn a_receipt_covers_only_what_is_both_verified_and_durable() {
        assert_eq!(receipt_index(LogIndex(7), LogIndex(5)), LogIndex(5));
        assert_eq!(receipt_index(LogIndex(3), LogIndex(5)), LogIndex(3));
    }

    #[test]
    fn a_single_voter_commits_from_its_own_disk_only_with_copies_min_1() {
        let me = voter("a", 1);
        let mut own = CommitTracker::new(Term(1), QuorumRule::new(1, -1, 1), vec![me.clone()], LogIndex(5));
        assert_eq!(own.record_durable(&me, LogIndex(7)), Some(LogIndex(7)));
        let mut bucket = CommitTracker::new(Term(1), QuorumRule::new(1, -1, 2), vec![me.clone()], LogIndex(5));
        assert_eq!(bucket.record_durable(&me, LogIndex(7)), None);
        assert_eq!(bucket.record_uploaded(LogIndex(6)), Some(LogIndex(6)));
        assert_eq!(bucket.record_uploaded(LogIndex(6)), None);
    }

    #[test]
    fn majority_counts_each_named_incarnation_once() {
        let a = voter("a", 1);
        let b = voter("b", 1);
        let c = voter("c", 1);
        let voters = vec![a.clone(), b.clone(), c.clone()];
        let mut t = CommitTracker::new(Term(2), QuorumRule::new(3, -1, 2), voters, LogIndex(10));
        assert_eq!(t.record_durable(&a, LogIndex(12)), None);
        assert_eq!(t.record_durable(&a, LogIndex(13)), None);
        assert_eq!(t.record_durable(&voter("b", 9), LogIndex(13)), None, "another incarnation has no vote");
        assert_eq!(t.record_durable(&b, LogIndex(12)), Some(LogIndex(12)));
        assert_eq!(t.record_durable(&c, LogIndex(13)), Some(LogIndex(13)));
        assert_eq!(t.record_durable(&c, LogIndex(3)), None, "a delayed receipt does not lower the index");
        assert_eq!(t.committed(), LogIndex(13));
    }

    #[test]
    fn a_joint_change_needs_both_rules() {
        let a = voter("a", 1);
        let b = voter("b", 1);
        let c = voter("c", 1);
        let d = voter("d", 1);
        let old = vec![a.clone(), b.clone(), c.clone()];
        let mut t = CommitTracker::new(Term(2), QuorumRule::new(3, -1, 2), old, LogIndex(10));
        let new = VoterConfig { rule: QuorumRule::new(2, -1, 2), voters: vec![a.clone(), d.clone()] };
        assert_eq!(t.record_durable(&a, LogIndex(12)), None);
        t.begin_joint(new.clone());
        assert_eq!(t.record_durable(&b, LogIndex(12)), None, "the old quorum alone does not commit");
        assert_eq!(t.record_durable(&d, LogIndex(11)), Some(LogIndex(11)));
        assert_eq!(t.end_joint(new), None);
        assert_eq!(t.record_durable(&c, LogIndex(12)), None, "no longer a voter");
        assert_eq!(t.record_durable(&d, LogIndex(12)), Some(LogIndex(12)));
        t.begin_joint(VoterConfig { rule: QuorumRule::new(2, 0, 2), voters: vec![a.clone(), d.clone()] });
        assert_eq!(t.record_durable(&a, LogIndex(14)), None);
        assert_eq!(t.record_durable(&d, LogIndex(14)), None, "the new rule counts no copies");
        assert_eq!(t.record_uploaded(LogIndex(13)), Some(LogIndex(13)));
        assert_eq!(t.cancel_joint(), Some(LogIndex(14)));
    }

    #[test]
    fn the_three_voter_fast_path_matches_sorting() {
        let names = ["a", "b", "c"].map(|n| voter(n, 1));
        let three = VoterConfig { rule: QuorumRule::new(3, -1, 2), voters: names.to_vec() };
        for (x, y, z) in [(1, 2, 3), (3, 2, 1), (2, 3, 1), (1, 1, 2), (2, 1, 1), (5, 5, 5), (0, 9, 4), (9, 0, 4)] {
            let mut t = CommitTracker::new(Term(1), three.rule, three.voters.clone(), LogIndex(0));
            for (name, index) in names.iter().zip([x, y, z]) {
                let _ = t.record_durable(name, LogIndex(index));
            }
            let mut sorted = [x, y, z];
            sorted.sort_unstable();
            assert_eq!(t.quorum_index_of(&three), Some(LogIndex(sorted[1])));
        }
    }

    #[test]
    fn counting_copies_does_not_commit_entries_of_earlier_terms() {
        let a = voter("a", 1);
        let b = voter("b", 1);
        let mut t = CommitTracker::new(Term(2), QuorumRule::new(2, -1, 2), vec![a.clone(), b.clone()], LogIndex(10));
        assert_eq!(t.record_durable(&a, LogIndex(9)), None);
        assert_eq!(t.record_durable(&b, LogIndex(9)), None);
        assert_eq!(t.committed(), LogIndex(10));
    }
}
