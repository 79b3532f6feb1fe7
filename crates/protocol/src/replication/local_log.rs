//! The engine's model of the local log, including operations that are not durable yet (R2, R7).

use crate::command::LocalOp;
use crate::config::Stored;
use crate::event::{LocalSeq, LogPiece};
use crate::reconcile::{NotALog, Run, Runs, with_object_log};
use netsy_api::ids::{LogIndex, Session, Term};
use std::collections::VecDeque;

/// An operation that is not known to be durable.
#[derive(Clone, Debug)]
enum Pending {
    Promise(Term),
    Truncate(LogIndex),
    Store(LogIndex),
    Led,
}

/// The local log. `runs` covers all accepted entries, and those through `durable` survive a crash.
#[derive(Clone, Debug)]
pub(crate) struct LocalLog {
    runs: Runs,
    durable: LogIndex,
    promised: Term,
    promised_durable: Term,
    /// The applied index. Entries through it must never be truncated.
    applied: LogIndex,
    /// No index between `applied` and this one can be applied, because a snapshot replaced those entries.
    apply_from: LogIndex,
    last_seq: LocalSeq,
    done_seq: LocalSeq,
    last_truncation: LocalSeq,
    pending: VecDeque<(LocalSeq, Pending)>,
    /// The first entry that can still be streamed to a replica.
    pub(crate) entries_from: LogIndex,
    /// The average size of an entry. While it is 0 (unknown), no replica counts as far behind.
    pub(crate) entry_bytes: u64,
}

/// The steps that merge another log's entries into the local log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Merge {
    /// First, truncate everything after this index.
    pub(crate) truncate_after: Option<LogIndex>,
    /// Then store the entries from this index on. `None` if all are already in the log.
    pub(crate) store_from: Option<LogIndex>,
}

impl LocalLog {
    pub(crate) fn new(stored: Stored) -> Self {
        let end = stored.runs.end().last_index;
        Self {
            runs: stored.runs,
            durable: end,
            promised: stored.promised,
            promised_durable: stored.promised,
            applied: stored.visible,
            apply_from: stored.visible,
            last_seq: LocalSeq(0),
            done_seq: LocalSeq(0),
            last_truncation: LocalSeq(0),
            pending: VecDeque::new(),
            entries_from: LogIndex(1),
            entry_bytes: 0,
        }
    }

    pub(crate) fn runs(&self) -> &Runs {
        &self.runs
    }

    /// Index and term of the last accepted entry.
    pub(crate) fn end(&self) -> Run {
        self.runs.end()
    }

    /// Index and term of the last durable entry.
    pub(crate) fn durable_end(&self) -> Run {
        Run { term: self.runs.term_at(self.durable).unwrap_or_default(), last_index: self.durable }
    }

    pub(crate) fn durable(&self) -> LogIndex {
        self.durable
    }

    pub(crate) fn promised(&self) -> Term {
        self.promised
    }

    pub(crate) fn applied(&self) -> LogIndex {
        self.applied
    }

    /// The most recently queued operation.
    pub(crate) fn last_seq(&self) -> LocalSeq {
        self.last_seq
    }

    /// The first operation that is not known to be durable.
    pub(crate) fn first_pending(&self) -> Option<LocalSeq> {
        self.pending.front().map(|(seq, _)| *seq)
    }

    /// Whether the database may still hold entries that a truncation or a snapshot is about to replace.
    pub(crate) fn is_truncating(&self) -> bool {
        self.last_truncation > self.done_seq
    }

    /// The last operation known to be durable.
    pub(crate) fn done_seq(&self) -> LocalSeq {
        self.done_seq
    }

    fn push(&mut self, what: Pending) -> LocalSeq {
        self.last_seq = LocalSeq(self.last_seq.0 + 1);
        if matches!(what, Pending::Truncate(_)) {
            self.last_truncation = self.last_seq;
        }
        self.pending.push_back((self.last_seq, what));
        self.last_seq
    }

    /// Advances the applied index to `index` if possible, and returns whether it did.
    pub(crate) fn apply(&mut self, index: LogIndex) -> bool {
        if index <= self.applied || index < self.apply_from {
            return false;
        }
        self.applied = index;
        true
    }

    pub(crate) fn promise(&mut self, term: Term) -> (LocalSeq, LocalOp) {
        self.promised = self.promised.max(term);
        (self.push(Pending::Promise(term)), LocalOp::Promise(term))
    }

    pub(crate) fn led(&mut self, session: Session, term: Term) -> (LocalSeq, LocalOp) {
        (self.push(Pending::Led), LocalOp::Led(session, term))
    }

    /// Records entries that this Primary created. The driver stores them without a command.
    pub(crate) fn append_own(&mut self, term: Term, last: LogIndex) -> Result<LocalSeq, NotALog> {
        self.runs.extend(term, last)?;
        Ok(self.push(Pending::Store(last)))
    }

    /// Truncates the log after `after`. The caller has checked that none of those entries was applied.
    pub(crate) fn truncate(&mut self, after: LogIndex) -> (LocalSeq, LocalOp) {
        self.runs.truncate(after);
        self.durable = self.durable.min(after);
        (self.push(Pending::Truncate(after)), LocalOp::Truncate { after })
    }

    /// Appends the entries of `runs` from index `from`, which must directly follow the log's end.
    pub(crate) fn store(&mut self, from: LogIndex, runs: &[Run]) -> Result<(LocalSeq, LocalOp), NotALog> {
        for run in runs.iter().filter(|run| run.last_index >= from) {
            self.runs.extend(run.term, run.last_index)?;
        }
        let through = self.end().last_index;
        Ok((self.push(Pending::Store(through)), LocalOp::Store { from, through }))
    }

    /// Replaces the log with a snapshot, which matches it through `common`.
    pub(crate) fn install(&mut self, runs: Runs, common: LogIndex) -> (LocalSeq, LocalOp) {
        let index = runs.end().last_index;
        self.runs = runs;
        self.durable = self.durable.min(common);
        self.apply_from = index;
        self.push(Pending::Truncate(common));
        (self.push(Pending::Store(index)), LocalOp::InstallSnapshot { index })
    }

    /// Marks all operations through `seq` as durable.
    pub(crate) fn done(&mut self, seq: LocalSeq) {
        while let Some((at, _)) = self.pending.front()
            && *at <= seq
        {
            let Some((at, what)) = self.pending.pop_front() else { break };
            self.done_seq = at;
            match what {
                Pending::Promise(term) => self.promised_durable = self.promised_durable.max(term),
                Pending::Store(through) => {
                    // Entries that a queued truncation will delete do not count as durable.
                    let cut = self.pending.iter().filter_map(|(_, p)| match p {
                        Pending::Truncate(after) => Some(*after),
                        _ => None,
                    });
                    // A slow disk has thousands of pending operations, so they are searched only if one truncates.
                    let stays = if self.is_truncating() { cut.fold(through, LogIndex::min) } else { through };
                    self.durable = self.durable.max(stays.min(self.runs.end().last_index));
                }
                Pending::Truncate(_) | Pending::Led => {}
            }
        }
    }

    /// Whether this log already has every entry of `piece`.
    pub(crate) fn holds(&self, piece: &LogPiece) -> bool {
        match piece {
            LogPiece::Chunks { prev, runs, .. } => self.merge(*prev, runs).is_some_and(|m| m.store_from.is_none()),
            LogPiece::Snapshot { runs, .. } => with_object_log(&self.runs, runs).fetch_from.is_none(),
        }
    }

    /// Plans the merge of the entries that follow `prev`: matching local entries stay, and the rest are replaced from
    /// the first conflict. Returns `None` if `prev` is not in the log.
    pub(crate) fn merge(&self, prev: Run, runs: &[Run]) -> Option<Merge> {
        if self.runs.term_at(prev.last_index) != Some(prev.term) {
            return None;
        }
        let local_end = self.end().last_index;
        let mut common = prev.last_index; // Both logs match through this index.
        for run in runs {
            // Terms never decrease, so the logs match until either the incoming run or the local run of that term ends.
            let limit = run.last_index.min(local_end);
            if limit <= common || self.runs.term_at(common.next()) != Some(run.term) {
                break;
            }
            common = self.runs.run_end_at(common.next()).unwrap_or(common).min(limit);
            if common < run.last_index {
                break;
            }
        }
        let incoming_end = runs.last().map_or(prev.last_index, |run| run.last_index);
        Some(Merge {
            truncate_after: (common < local_end && common < incoming_end).then_some(common),
            store_from: (common < incoming_end).then(|| common.next()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(term: u64, last: u64) -> Run {
        Run { term: Term(term), last_index: LogIndex(last) }
    }

    fn log(list: &[(u64, u64)]) -> LocalLog {
        let runs = Runs::new(list.iter().map(|&(t, i)| run(t, i))).expect("rising");
        LocalLog::new(Stored { promised: Term(0), runs, visible: LogIndex(0), led: None })
    }

    #[test]
    fn entries_with_a_pending_truncation_are_not_durable() {
        let mut log = log(&[(1, 5)]);
        let (first, _) = log.store(LogIndex(6), &[run(1, 8)]).expect("follows");
        assert_eq!(log.durable(), LogIndex(5));
        log.truncate(LogIndex(6));
        let (again, _) = log.store(LogIndex(7), &[run(1, 8)]).expect("follows");
        log.done(first);
        assert_eq!(log.durable(), LogIndex(6), "7 and 8 are truncated and stored again");
        log.done(again);
        assert_eq!(log.durable(), LogIndex(8));
    }

    #[test]
    fn merging_finds_the_first_difference() {
        let log = log(&[(1, 5), (2, 9)]);
        let merge = |prev, runs: &[Run]| log.merge(prev, runs);
        let none = Merge { truncate_after: None, store_from: None };
        assert_eq!(merge(run(1, 5), &[run(2, 8)]), Some(none));
        assert_eq!(merge(run(0, 0), &[run(1, 5), run(2, 9)]), Some(none));
        let more = Merge { truncate_after: None, store_from: Some(LogIndex(10)) };
        assert_eq!(merge(run(1, 4), &[run(1, 5), run(2, 9), run(3, 12)]), Some(more));
        let cut = Merge { truncate_after: Some(LogIndex(7)), store_from: Some(LogIndex(8)) };
        assert_eq!(merge(run(2, 7), &[run(3, 8)]), Some(cut));
        let cut = Merge { truncate_after: Some(LogIndex(3)), store_from: Some(LogIndex(4)) };
        assert_eq!(merge(run(1, 3), &[run(2, 5)]), Some(cut));
        assert_eq!(merge(run(1, 6), &[run(2, 8)]), None, "the predecessor has another term");
        assert_eq!(merge(run(2, 12), &[run(2, 13)]), None, "a gap");
        assert_eq!(merge(run(1, 3), &[]), Some(none));
    }

    #[test]
    fn merging_agrees_with_comparing_entry_by_entry() {
        let expand = |runs: &[(u64, u64)]| {
            let mut out = vec![];
            for &(term, last) in runs {
                while (out.len() as u64) < last {
                    out.push(term);
                }
            }
            out
        };
        let lists: &[&[(u64, u64)]] =
            &[&[], &[(1, 3)], &[(1, 5)], &[(1, 2), (2, 4)], &[(1, 2), (3, 6)], &[(2, 3)], &[(1, 1), (2, 3), (3, 6)]];
        for own in lists {
            for theirs in lists {
                let a = expand(own);
                let b = expand(theirs);
                let same = a.iter().zip(&b).take_while(|(x, y)| x == y).count() as u64;
                let runs: Vec<Run> = theirs.iter().map(|&(t, i)| run(t, i)).collect();
                let merged = log(own).merge(run(0, 0), &runs).expect("from the start");
                let conflict = same < a.len() as u64 && same < b.len() as u64;
                assert_eq!(merged.truncate_after, conflict.then_some(LogIndex(same)), "{own:?} {theirs:?}");
                assert_eq!(merged.store_from, (same < b.len() as u64).then_some(LogIndex(same + 1)));
            }
        }
    }

    #[test]
    fn no_index_below_an_installed_snapshot_is_applied() {
        let mut log = log(&[(1, 5)]);
        assert!(log.apply(LogIndex(3)));
        let runs = Runs::new([run(1, 9)]).expect("rising");
        let (seq, _) = log.install(runs, LogIndex(5));
        assert!(!log.apply(LogIndex(7)), "the snapshot has only the state at 9");
        log.done(seq);
        assert_eq!(log.durable(), LogIndex(9));
        assert!(log.apply(LogIndex(9)));
    }
}
