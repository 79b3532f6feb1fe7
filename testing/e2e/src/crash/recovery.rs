//! Turns each run of the server, with what is observed after its restart, into a history for [`netsy_history`].
//!
//! A history starts from the keys and leases that the previous one ended with, so a write of unknown outcome that was
//! missing after one restart may never appear later.

use super::load::{LONG_TTL, UNITS_PER_SECOND};
use crate::ops::OPEN;
use netsy_api::mvccpb::KeyValue;
use netsy_api::mvccpb::event::EventType;
use netsy_history::{Done, History, Kind, Log, Op, Outcome, Report, Request, Response, Rules, Timeline, WatchRecord};
use std::collections::{BTreeMap, BTreeSet};

/// What a restarted server returns before new work is sent.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// The revision of the last read.
    pub head: i64,
    /// Reads of all keys, then of each lease, then of the revision.
    pub reads: Vec<Op>,
    /// The steps after the last verified revision, up to the head.
    pub log: Vec<netsy_history::Step>,
    /// The watch that returned them, with previous values.
    pub watch: Option<WatchRecord>,
    /// The result of `LeaseLeases`.
    pub listed: BTreeSet<i64>,
}

/// The state after the last verified restart.
#[derive(Clone, Debug, Default)]
pub struct Verified {
    /// Has no steps.
    log: Log,
    /// A grant of each lease that may exist.
    grants: Vec<Op>,
    /// The granted TTL of each lease that existed.
    leases: BTreeMap<i64, i64>,
}

impl Verified {
    pub fn revision(&self) -> i64 {
        self.log.base_revision
    }

    pub fn keys(&self) -> &[KeyValue] {
        &self.log.base
    }

    /// The leases that cannot expire during a test.
    pub fn long_leases(&self) -> impl Iterator<Item = i64> {
        self.leases.iter().filter(|(_, ttl)| **ttl == LONG_TTL).map(|(id, _)| *id)
    }

    /// The leases that may exist after `ops`, which an observation must look up.
    pub fn expected_leases(&self, ops: &[Op]) -> BTreeSet<i64> {
        self.leases.keys().copied().chain(ops.iter().filter_map(|op| Some(grant_of(op)?.0))).collect()
    }

    /// Checks the operations since the last call, and advances to the observed state.
    pub fn check(&mut self, ops: Vec<Op>, seen: &Observation) -> Report {
        let history = History {
            ops: [std::mem::take(&mut self.grants), ops, seen.reads.clone()].concat(),
            watches: seen.watch.iter().cloned().collect(),
            log: Log { steps: seen.log.clone(), ..std::mem::take(&mut self.log) },
            states: Vec::new(),
            rules: Rules { units_per_second: Some(UNITS_PER_SECOND), ..Rules::default() },
        };
        let mut report = history.check();
        let base = Timeline::new(&history.log).at(seen.head).scan(OPEN, OPEN).into_iter().cloned().collect();
        self.log = Log { base_revision: seen.head, base, steps: Vec::new() };
        self.leases = seen.reads.iter().filter_map(existing_lease).collect();
        self.check_leases(&history, seen, &mut report);
        self.grants = history.ops.into_iter().filter_map(|op| self.carry_over(op)).collect();
        report
    }

    /// What a history cannot express: the lease list, and that a revoke of unknown outcome is atomic.
    fn check_leases(&self, history: &History, seen: &Observation, report: &mut Report) {
        let long: BTreeSet<i64> = self.long_leases().collect();
        let short = history.ops.iter().filter_map(grant_of).filter(|(_, ttl)| *ttl != LONG_TTL);
        let short: BTreeSet<i64> = short.map(|(id, _)| id).collect();
        for id in long.symmetric_difference(&seen.listed).filter(|id| !short.contains(id)) {
            report.add(Kind::Lease, format!("LeaseLeases and LeaseTimeToLive disagree on whether lease {id} exists"));
        }
        // The load deletes keys that have a lease only by revoking it.
        let deletes = seen.log.iter().flat_map(|step| &step.events).filter(|e| e.r#type == EventType::Delete as i32);
        for kv in deletes.filter_map(|event| event.prev_kv.as_ref()).filter(|kv| long.contains(&kv.lease)) {
            report.add(Kind::Lease, format!("lease {} exists, but its key {:?} was deleted", kv.lease, kv.key));
        }
    }

    /// The grant as the next history sees it. The outcome for a long lease is now known. A short one is always kept,
    /// because a crash can undo its expiry.
    fn carry_over(&self, mut op: Op) -> Option<Op> {
        let (id, mut ttl) = grant_of(&op)?;
        if ttl == LONG_TTL {
            ttl = *self.leases.get(&id)?;
            op.outcome = Outcome::Done(Done { revision: self.revision(), response: Response::LeaseGrant { ttl } });
        } else if let Outcome::Done(done) = &mut op.outcome {
            done.revision = self.revision();
        }
        Some(op)
    }
}

/// The ID and TTL of a grant that may have taken effect.
fn grant_of(op: &Op) -> Option<(i64, i64)> {
    match op.request {
        Request::LeaseGrant { id, ttl } if op.may_have_happened() => Some((id, ttl)),
        _ => None,
    }
}

/// The ID and granted TTL of a lease that a lookup found.
fn existing_lease(op: &Op) -> Option<(i64, i64)> {
    match (&op.request, &op.done()?.response) {
        (Request::LeaseTimeToLive { id, .. }, Response::LeaseTimeToLive { granted: ttl @ 1.., .. }) => {
            Some((*id, *ttl))
        }
        _ => None,
    }
}
