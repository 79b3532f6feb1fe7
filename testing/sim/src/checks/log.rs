//! The committed log, assembled from what nodes apply and upload. Any disagreement is a violation.

use crate::journal::Journal;
use netsy_api::ids::{LogIndex, NodeId, Revision, Term};
use netsy_api::log::Entry;
use netsy_bucket::control::manifest::{ClusterManifest, Recovered, Voter};
use netsy_node::Observation;
use netsy_protocol::quorum::QuorumRule;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) type Entries = BTreeMap<LogIndex, Arc<Entry>>;

pub(super) fn last_revision(entries: &Entries) -> i64 {
    entries.values().next_back().map_or(1, |entry| entry.revision.0)
}

pub(crate) fn quorum_rule(manifest: &ClusterManifest) -> QuorumRule {
    QuorumRule::new(manifest.voters.len(), manifest.quorum as i32, manifest.copies_min as usize)
}

pub(crate) struct CommittedLog {
    journal: Arc<Journal>,
    pub(crate) entries: Entries,
    /// The entries of the object log.
    pub(crate) uploaded: Vec<Arc<Entry>>,
    /// The last entry of a chunk that reached a bucket after the cluster had left it.
    pub(crate) uploaded_to_old_bucket: LogIndex,
    /// The log as it was before each recovery (R12).
    pub(crate) branches: Vec<Branch>,
    pub(crate) recovery_requested: bool,
    /// The voters that had no database when a recovery was requested.
    pub(crate) without_database: Vec<Voter>,
    /// Learners, and removed members whose vote is gone. No manifest may name them.
    pub(crate) without_vote: BTreeSet<NodeId>,
    /// Becomes the next branch's `lost_voters`.
    lost_voters: Vec<NodeId>,
    /// A recovery after which no Primary has led yet.
    recovery: Option<Recovery>,
    /// Each Primary's entries that it has not applied yet.
    created: BTreeMap<(Term, LogIndex), Arc<Entry>>,
    compaction_requested: Revision,
}

struct Recovery {
    recovered: Recovered,
    /// The machine whose log was kept.
    kept: String,
    at: u64,
    /// Entries committed meanwhile. Only the next Primary's log determines on which side of the recovery they belong.
    undecided: Vec<Arc<Entry>>,
}

pub(crate) struct Branch {
    pub(crate) entries: Entries,
    /// When the recovery reached the bucket.
    pub(crate) until: u64,
    /// The voters that the recovery removed, if they may continue this log under a delegation.
    pub(crate) lost_voters: Vec<NodeId>,
    /// The recovery's term.
    term: Term,
    /// The log with which the cluster continued: the first index of each term, and its end.
    runs: Vec<(LogIndex, Term)>,
    end: LogIndex,
}

impl Branch {
    /// Whether the recovery discarded `entry`.
    pub(crate) fn lost(&self, entry: &Entry) -> bool {
        let kept = self.runs.iter().rfind(|(first, _)| *first <= entry.index).map(|(_, term)| *term);
        entry.term < self.term && (entry.index > self.end || kept != Some(entry.term))
    }
}

impl CommittedLog {
    pub(crate) fn new(journal: Arc<Journal>) -> Self {
        Self {
            journal,
            entries: Entries::new(),
            uploaded: vec![],
            uploaded_to_old_bucket: LogIndex(0),
            branches: vec![],
            recovery_requested: false,
            without_database: vec![],
            without_vote: BTreeSet::new(),
            lost_voters: vec![],
            recovery: None,
            created: BTreeMap::new(),
            compaction_requested: Revision(0),
        }
    }

    pub(crate) fn last_index(&self) -> LogIndex {
        self.entries.keys().next_back().copied().unwrap_or_default()
    }

    pub(crate) fn revision(&self) -> i64 {
        last_revision(&self.entries)
    }

    /// `led` is the last term in which the observing process began to lead.
    pub(crate) fn observe(&mut self, machine: usize, led: &mut Term, observation: Observation) {
        let node = format!("n{machine}");
        match observation {
            Observation::Leads { term, runs, end } => {
                *led = term;
                let runs: Vec<_> = runs.iter().map(|run| (run.first_index, run.term)).collect();
                self.leads(&node, term, runs.clone(), end);
                self.commit_loaded(&node, (term, end), &runs);
            }
            Observation::Created(entries) => {
                self.created.extend(entries.into_iter().map(|(_, entry)| ((entry.term, entry.index), entry)));
            }
            Observation::Published(index) => {
                let published: Vec<_> =
                    self.created.extract_if((*led, LogIndex(0))..=(*led, index), |_, _| true).collect();
                for (_, entry) in published {
                    self.commit(&node, entry);
                }
            }
            Observation::Applied(entries) => entries.into_iter().for_each(|entry| self.commit(&node, entry)),
            Observation::Durable { reported, stored } if reported > stored => {
                self.journal
                    .violation(format!("{node} takes entry {reported} for durable, but its log ends at {stored}"));
            }
            Observation::Marked { applied, stored } if applied > stored => {
                self.journal
                    .violation(format!("{node} marks entry {applied} as applied, but its log ends at {stored}"));
            }
            // After a recovery, a deposed Primary's index may belong to an earlier branch.
            Observation::Sent { term, commit } if self.branches.is_empty() => {
                if let Some(entry) = self.entries.get(&commit).filter(|entry| entry.term > term) {
                    self.journal
                        .violation(format!("{node} reports entry {commit} of term {} in term {term}", entry.term));
                }
            }
            Observation::Trimmed(index)
                if index.0 > self.uploaded.len() as u64 && index > self.uploaded_to_old_bucket =>
            {
                let uploaded = self.uploaded.len();
                self.journal
                    .violation(format!("{node} deleted rows of entry {index}, but the object log ends at {uploaded}"));
            }
            Observation::CompactionRequested(revision) => {
                self.compaction_requested = self.compaction_requested.max(revision)
            }
            // The history checker allows any automatic compaction, so it would miss a watch that is refused for no reason.
            Observation::WatchFloor(floor) if floor > self.compaction_requested => {
                self.journal
                    .violation(format!("{node} refuses watches below {floor}, but no such compaction was requested"));
            }
            Observation::Durable { .. }
            | Observation::Marked { .. }
            | Observation::Sent { .. }
            | Observation::Trimmed(_)
            | Observation::WatchFloor(_) => {}
        }
    }

    /// Entries that extend the object log are committed (R5).
    pub(crate) fn upload(&mut self, entries: &[Arc<Entry>]) {
        self.uploaded.extend_from_slice(entries);
        for entry in entries {
            self.commit("the object log", entry.clone());
        }
    }

    /// A chunk that ends at `last` may repeat entries, or stand for all committed ones before it (R29).
    pub(crate) fn upload_after_gap(&mut self, entries: &[Arc<Entry>], last: LogIndex) -> Result<(), String> {
        for entry in entries {
            self.commit("the object log", entry.clone());
        }
        for index in (self.uploaded.len() as u64 + 1..=last.0).map(LogIndex) {
            let entry = self.entries.get(&index).ok_or(format!("it skips entry {index}, which is not committed"))?;
            self.uploaded.push(entry.clone());
        }
        Ok(())
    }

    pub(crate) fn manifest_written(&mut self, before: &ClusterManifest, new: &ClusterManifest) {
        if new.term < before.term || new.config_version <= before.config_version {
            self.journal.violation(format!(
                "the manifest went from term {} version {} to term {} version {}",
                before.term, before.config_version, new.term, new.config_version
            ));
        }
        if let Some(voter) = new.voters.iter().find(|voter| self.without_vote.contains(&voter.node_id)) {
            self.journal.violation(format!("{} has a vote, although it is a learner or was removed", voter.node_id));
        }
        let Some(recovered) = new.recovered else { return };
        if before.recovered.is_some_and(|before| before.term == recovered.term) {
            // R4 may correct the index.
            self.recovery.iter_mut().for_each(|recovery| recovery.recovered = recovered);
            return;
        }
        if !self.recovery_requested {
            self.journal.violation(format!("voters were given up in term {} without an operator", recovered.term));
        }
        // The other voters have promised the recovery's term, so the removed ones need a quorum among themselves.
        let may_continue = |voter: &&Voter| !new.voters.contains(voter) && !self.without_database.contains(voter);
        let removed: Vec<_> = before.voters.iter().filter(may_continue).map(|voter| voter.node_id.clone()).collect();
        if before.voters_elect() && quorum_rule(before).commit.is_some_and(|needed| removed.len() >= needed) {
            self.lost_voters.extend(removed);
        }
        // Of several recoveries without a Primary in between, the first one ended the old log.
        let (at, undecided) =
            self.recovery.take().map_or((self.journal.now(), vec![]), |first| (first.at, first.undecided));
        self.recovery = Some(Recovery { recovered, kept: new.primary.node_id.to_string(), at, undecided });
    }

    /// Decides a recovery after which no Primary ever led: nothing was discarded yet.
    pub(crate) fn finish(&mut self) {
        for entry in self.recovery.take().into_iter().flat_map(|recovery| recovery.undecided) {
            self.entries.entry(entry.index).or_insert(entry);
        }
    }

    /// The first Primary after a recovery decides which entries are lost. None may be lost later.
    fn leads(&mut self, node: &str, term: Term, runs: Vec<(LogIndex, Term)>, end: LogIndex) {
        let Some(Recovery { recovered, kept, at, undecided }) =
            self.recovery.take_if(|recovery| recovery.recovered.term <= term)
        else {
            return;
        };
        if kept != node && end < recovered.index {
            self.journal
                .violation(format!("a recovery kept entries through {}, but {node} leads with {end}", recovered.index));
        }
        let lost_voters = std::mem::take(&mut self.lost_voters);
        let branch = Branch { entries: self.entries.clone(), until: at, lost_voters, term: recovered.term, runs, end };
        self.entries.retain(|_, entry| !branch.lost(entry));
        if let Some(entry) = self.uploaded.iter().find(|entry| branch.lost(entry)) {
            self.journal.violation(format!("a recovery lost entry {}, which was uploaded", entry.index));
        }
        self.branches.push(branch);
        for entry in undecided {
            self.commit(node, entry);
        }
    }

    /// A Primary's whole log is committed. A node that crashed between committing and applying an entry loads it unobserved.
    fn commit_loaded(&mut self, node: &str, (term, end): (Term, LogIndex), runs: &[(LogIndex, Term)]) {
        // The term's no-op, which has been applied.
        self.created.remove(&(term, end));
        if self.recovery_requested {
            return;
        }
        let term_at = |index: LogIndex| runs.iter().rfind(|(first, _)| *first <= index).map(|(_, term)| *term);
        let is_unobserved = |entry: &&Arc<Entry>| {
            entry.index <= end && term_at(entry.index) == Some(entry.term) && !self.entries.contains_key(&entry.index)
        };
        let loaded: Vec<_> = self.created.values().filter(is_unobserved).cloned().collect();
        for entry in loaded {
            self.commit(node, entry);
        }
    }

    fn commit(&mut self, by: &str, entry: Arc<Entry>) {
        if let Some(recovery) = &mut self.recovery {
            return recovery.undecided.push(entry);
        }
        // Lost voters may go on to commit an entry that the recovery kept too.
        for branch in
            self.branches.iter_mut().filter(|branch| branch.lost_voters.iter().any(|node| node.as_str() == by))
        {
            let last = branch.entries.values().next_back();
            if entry.term < branch.term
                && last.is_some_and(|last| !branch.lost(last) && last.index.next() == entry.index)
            {
                branch.entries.insert(entry.index, entry.clone());
            }
        }
        // A node that has not learned of a recovery may still apply what it discarded.
        let log = match self.branches.iter_mut().find(|branch| branch.lost(&entry)) {
            Some(_) if by == "the object log" => {
                return self
                    .journal
                    .violation(format!("entry {} was uploaded after a recovery discarded it", entry.index));
            }
            Some(branch) => &mut branch.entries,
            None => &mut self.entries,
        };
        let known = log.entry(entry.index).or_insert_with(|| entry.clone());
        if *known != entry {
            self.journal.violation(format!("{by} has {entry:?} where another entry is committed: {known:?}"));
        }
    }
}
