//! Relates revisions to real time.

use crate::log::revision_of;
use crate::op::Op;
use crate::watch::{WatchContent, WatchRecord};

/// When each revision was first observed by a client, and when it could first have existed.
pub struct Order {
    base: i64,
    head: i64,
    /// In time order: (time, highest revision observed up to and including that time, the operation that observed it).
    observed: Vec<(u64, i64, Option<usize>)>,
    /// For each revision after the base, when it or a later one was first observed.
    first_observed: Vec<u64>,
    /// For each revision after the base, the earliest time at which it could have existed.
    possible_from: Vec<u64>,
}

impl Order {
    pub fn new(ops: &[Op], watches: &[WatchRecord], base: i64, head: i64) -> Self {
        let mut observed: Vec<(u64, i64, Option<usize>)> = Vec::new();
        for (at, op) in ops.iter().enumerate() {
            if let Some(done) = op.done() {
                observed.push((op.returned, done.revision, Some(at)));
            }
        }
        for message in watches.iter().flat_map(|watch| &watch.sessions).flat_map(|session| &session.messages) {
            let newest = match &message.told {
                WatchContent::Events { events, .. } => events.iter().map(revision_of).max().unwrap_or(0),
                WatchContent::Created | WatchContent::Progress => message.revision,
                WatchContent::Cancelled { .. } => continue,
            };
            observed.push((message.at, newest, None));
        }
        observed.sort_unstable();
        let mut first_observed = vec![u64::MAX; usize::try_from(head - base).unwrap_or(0)];
        let mut reached = base;
        let mut newest = (i64::MIN, None);
        for (at, revision, by) in &mut observed {
            if *revision > newest.0 {
                newest = (*revision, *by);
            }
            while reached < newest.0.min(head) {
                first_observed[(reached - base) as usize] = *at;
                reached += 1;
            }
            (*revision, *by) = newest;
        }
        let possible_from = vec![0; first_observed.len()];
        Self { base, head, observed, first_observed, possible_from }
    }

    /// Sets the earliest time at which each revision after the base could have existed.
    pub fn set_possible_from(&mut self, mut from: Vec<u64>) {
        let mut latest = 0;
        for time in &mut from {
            latest = latest.max(*time);
            *time = latest;
        }
        self.possible_from = from;
    }

    /// The highest revision that any client observed before `time`, and the operation that observed it.
    pub fn observed_before(&self, time: u64) -> (i64, Option<usize>) {
        let before = self.observed.partition_point(|(at, ..)| *at < time);
        before.checked_sub(1).map_or((self.base, None), |at| (self.observed[at].1.max(self.base), self.observed[at].2))
    }

    /// When this revision or a later one was first observed, or `u64::MAX` if never.
    pub fn first_observed(&self, revision: i64) -> u64 {
        let at = usize::try_from(revision - self.base - 1).ok();
        at.and_then(|at| self.first_observed.get(at)).copied().unwrap_or(if revision <= self.base {
            0
        } else {
            u64::MAX
        })
    }

    /// The highest revision that could have existed at `time`.
    pub fn possible_at(&self, time: u64) -> i64 {
        let count = self.possible_from.partition_point(|from| *from <= time);
        (self.base + count as i64).min(self.head)
    }
}
