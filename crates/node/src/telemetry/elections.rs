//! The last elections that this node observed, for the status page.

use crate::host::clock::unix_millis;
use netsy_api::ids::{NodeId, Term, UnixMillis};
use netsy_protocol::status::Status;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// The most elections remembered.
const ELECTIONS_MAX: usize = 10;

/// An election that this node observed: a new Primary began to serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ElectionSeen {
    /// The new term.
    pub term: Term,
    /// The new Primary.
    pub primary: NodeId,
    /// When this node learned that the Primary was serving.
    pub at: UnixMillis,
    /// The election's cause. Only the Elector that ran it knows this.
    pub why: Option<String>,
    /// How long this node had been without a Primary; zero if it noticed no gap, and `None` if it had just started.
    pub without_primary: Option<Duration>,
}

#[derive(Default)]
pub(crate) struct Elections {
    /// Oldest first.
    seen: VecDeque<ElectionSeen>,
    /// The last election that this node started as Elector.
    began: Option<(Term, &'static str)>,
    missed_since: Option<Instant>,
}

impl Elections {
    /// This node, the Elector, starts an election.
    pub(crate) fn began(&mut self, term: Term, why: &'static str) {
        self.began = Some((term, why));
    }

    /// The election was won in `term`, which may be above the term it started with.
    pub(crate) fn won(&mut self, term: Term) {
        if let Some((began, _)) = &mut self.began {
            *began = term;
        }
    }

    /// Records which Primary serves. Call it periodically.
    pub(crate) fn observe(&mut self, status: &Status) {
        let serving = if status.primary_ready { status.primary.as_ref() } else { None };
        self.record(serving.map(|(term, process)| (*term, &process.node_id)), Instant::now(), unix_millis());
    }

    /// Newest first.
    pub(crate) fn recent(&self) -> Vec<ElectionSeen> {
        self.seen.iter().rev().cloned().collect()
    }

    fn record(&mut self, serving: Option<(Term, &NodeId)>, now: Instant, at: UnixMillis) {
        let Some((term, primary)) = serving else {
            if !self.seen.is_empty() {
                self.missed_since.get_or_insert(now);
            }
            return;
        };
        let missed_since = self.missed_since.take();
        if self.seen.back().is_some_and(|last| last.term >= term) {
            return;
        }
        if self.seen.len() == ELECTIONS_MAX {
            self.seen.pop_front();
        }
        self.seen.push_back(ElectionSeen {
            term,
            primary: primary.clone(),
            at,
            why: self.began.filter(|(began, _)| *began == term).map(|(_, why)| why.to_owned()),
            without_primary: (!self.seen.is_empty())
                .then(|| missed_since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_term_is_recorded_once_with_the_time_without_a_primary() {
        let mut elections = Elections::default();
        let begun = Instant::now();
        let name = |name| NodeId::new(name).expect("valid");
        let a = name("a");
        let b = name("b");
        let record = |elections: &mut Elections, serving: Option<(Term, &NodeId)>, ms: u64| {
            elections.record(serving, begun + Duration::from_millis(ms), UnixMillis(ms as i64));
        };
        record(&mut elections, None, 0);
        record(&mut elections, Some((Term(3), &a)), 500);
        record(&mut elections, Some((Term(3), &a)), 600);
        // A brief loss of the same Primary is not an election.
        record(&mut elections, None, 700);
        record(&mut elections, Some((Term(3), &a)), 800);
        elections.began = Some((Term(4), "the Primary has stopped"));
        record(&mut elections, None, 1_000);
        record(&mut elections, None, 1_100);
        record(&mut elections, Some((Term(4), &b)), 1_250);
        // Another Elector ran this election.
        record(&mut elections, Some((Term(5), &a)), 2_000);
        // A delayed report of an earlier term.
        record(&mut elections, Some((Term(4), &b)), 2_100);
        let seen = |term, primary: &NodeId, at, why: Option<&str>, without| ElectionSeen {
            term: Term(term),
            primary: primary.clone(),
            at: UnixMillis(at),
            why: why.map(str::to_owned),
            without_primary: without,
        };
        let expected = [
            seen(3, &a, 500, None, None),
            seen(4, &b, 1_250, Some("the Primary has stopped"), Some(Duration::from_millis(250))),
            seen(5, &a, 2_000, None, Some(Duration::ZERO)),
        ];
        assert_eq!(elections.seen, expected);
        for term in 6..40 {
            record(&mut elections, Some((Term(term), &a)), 3_000);
        }
        assert_eq!((elections.seen.len(), elections.seen[0].term), (ELECTIONS_MAX, Term(30)));
    }
}
