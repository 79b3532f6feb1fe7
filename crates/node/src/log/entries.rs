//! Sizes, positions and term runs of log entries.

use crate::error::StartError;
use netsy_api::ids::{LogIndex, Position, Revision};
use netsy_api::log::Entry;
use netsy_bucket::control::manifest::TermRun;
use netsy_bucket::format::LogPoint;
use netsy_localdb as localdb;
use netsy_protocol::reconcile::{Run, Runs};
use std::sync::Arc;
/// The memory that an entry takes in addition to its keys and values.
pub(crate) const ENTRY_OVERHEAD_BYTES: usize = 64;

/// The bytes that an entry counts for in queues and batches.
pub(crate) fn entry_cost(entry: &Entry) -> usize {
    entry.payload_bytes() + ENTRY_OVERHEAD_BYTES
}

/// The next position and the revision of the state just before `entry`.
pub(crate) fn before_entry(first: Position, entry: &Entry) -> (Position, Revision) {
    (first, entry.revision_before())
}

/// The term runs of consecutive entries.
pub(crate) fn runs_of(entries: &[Arc<Entry>]) -> Vec<Run> {
    let mut runs: Vec<Run> = Vec::with_capacity(1);
    for entry in entries {
        match runs.last_mut() {
            Some(run) if run.term == entry.term => run.last_index = entry.index,
            _ => runs.push(Run { term: entry.term, last_index: entry.index }),
        }
    }
    runs
}

/// Converts the term runs of a log that ends at `end` to the engine's format.
pub(crate) fn engine_runs(runs: &[localdb::TermRun], end: LogIndex) -> Result<Runs, StartError> {
    let ends = runs.iter().skip(1).map(|run| LogIndex(run.first_index.0 - 1)).chain(std::iter::once(end));
    let runs = runs.iter().zip(ends).map(|(run, last_index)| Run { term: run.term, last_index });
    Runs::new(runs).map_err(|e| StartError::Local(format!("local database: {e}")))
}

/// Converts the local database's term runs, up to `covers`, to a snapshot manifest's format.
pub(crate) fn runs_through(runs: &[netsy_localdb::TermRun], covers: &LogPoint) -> Vec<TermRun> {
    let begun = runs.iter().take_while(|run| run.first_index <= covers.last_index);
    let ends = runs.iter().skip(1).map(|run| run.first_index.0 - 1).chain(std::iter::once(covers.last_index.0));
    begun
        .zip(ends)
        .map(|(run, end)| TermRun {
            term: run.term,
            last_index: netsy_api::ids::LogIndex(end.min(covers.last_index.0)),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::Term;
    #[test]
    fn runs_are_cut_at_the_point_covered() {
        let runs = [(1, 1), (3, 6), (4, 9)]
            .map(|(term, first)| netsy_localdb::TermRun { term: Term(term), first_index: LogIndex(first) });
        let at = |last| {
            let covers = LogPoint { last_index: LogIndex(last), ..LogPoint::START };
            runs_through(&runs, &covers).iter().map(|r| (r.term.0, r.last_index.0)).collect::<Vec<_>>()
        };
        assert_eq!(at(12), [(1, 5), (3, 8), (4, 12)]);
        assert_eq!(at(8), [(1, 5), (3, 8)]);
        assert_eq!(at(7), [(1, 5), (3, 7)]);
        assert_eq!(at(0), []);
    }
}
