//! Violations, and the report that lists them.

use crate::op::Op;
use std::fmt;

/// The guarantee that was violated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// The log has a gap, or a revision without changes.
    LogGap,
    /// An acknowledged write is not in the log, or something else is at its revision.
    LostWrite,
    /// Two acknowledged writes have one revision, or one write has two.
    DoubleRevision,
    /// A revision that no operation explains.
    Unexplained,
    /// A response does not match the state at its revision.
    WrongAnswer,
    /// A response is older than a revision observed before its request, or a write's revision contradicts real time.
    RealTime,
    /// A revision was observed before the request that created it was sent.
    FromTheFuture,
    /// The revision of a node's responses decreased.
    WentBack,
    /// An error that no possible state justifies.
    WrongRefusal,
    /// A read succeeded at a compacted revision.
    ReadCompacted,
    /// A lease expired early.
    LeaseEarly,
    /// Any other lease violation.
    Lease,
    /// A watch received revisions out of order.
    WatchOrder,
    /// A watch received a revision twice.
    WatchTwice,
    /// A watch missed a revision.
    WatchGap,
    /// A watch received only part of a revision.
    WatchSplit,
    /// A progress notification came too early or went backwards.
    WatchProgress,
    /// The header of a watch response claimed a revision whose events had not been sent.
    WatchHeader,
    /// A watch response contradicts the log.
    WatchWrong,
    /// A watch was wrongly cancelled, or received events from before its start revision.
    WatchResume,
    /// Two nodes, or a node and the bucket, differ.
    NodesDiffer,
}

/// One violation of a guarantee.
#[derive(Clone, Debug, PartialEq)]
pub struct Violation {
    /// The guarantee.
    pub kind: Kind,
    /// What happened.
    pub text: String,
    /// The operations involved.
    pub ops: Vec<Op>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.kind, self.text)?;
        for op in &self.ops {
            write!(f, "\n    {op}")?;
        }
        Ok(())
    }
}

/// Violations of one kind beyond this number are only counted.
const KEPT_MAX: usize = 20;

/// The violations found in a history.
#[derive(Clone, Debug, Default)]
pub struct Report {
    found: Vec<Violation>,
    counts: std::collections::BTreeMap<Kind, usize>,
}

impl Report {
    /// Adds a violation without operations.
    pub fn add(&mut self, kind: Kind, text: String) {
        self.add_ops(kind, text, &[]);
    }

    /// Adds a violation.
    pub fn add_ops(&mut self, kind: Kind, text: String, ops: &[&Op]) {
        let count = self.counts.entry(kind).or_default();
        *count += 1;
        if *count <= KEPT_MAX {
            self.found.push(Violation { kind, text, ops: ops.iter().map(|op| (*op).clone()).collect() });
        }
    }

    /// Merges another report into this one.
    pub fn extend(&mut self, other: Self) {
        for (kind, count) in other.counts {
            *self.counts.entry(kind).or_default() += count;
        }
        self.found.extend(other.found);
    }

    /// Whether no violation was found.
    pub fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    /// The number of violations of this kind.
    pub fn count(&self, kind: Kind) -> usize {
        self.counts.get(&kind).copied().unwrap_or(0)
    }

    /// The kinds of violation found.
    pub fn kinds(&self) -> Vec<Kind> {
        self.counts.keys().copied().collect()
    }

    /// The violations that were kept, in the order found.
    pub fn violations(&self) -> &[Violation] {
        &self.found
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return write!(f, "nothing is wrong");
        }
        for (kind, count) in &self.counts {
            writeln!(f, "{count} × {kind:?}")?;
        }
        for violation in &self.found {
            writeln!(f, "{violation}")?;
        }
        Ok(())
    }
}
