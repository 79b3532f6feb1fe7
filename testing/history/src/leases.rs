//! Checks leases against the lifetimes that their responses imply.

use crate::check::Rules;
use crate::op::{Op, Outcome, Request};
use crate::order::Order;
use crate::response::Response;
use crate::timeline::Timeline;
use crate::violation::{Kind, Report};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// The keys in a TimeToLive response are not checked if it could have been served at more revisions than this.
const REVISIONS_TRIED_MAX: i64 = 2_000;

/// What the history shows about one lease.
#[derive(Default)]
struct Lifetime {
    /// Grants that may have taken effect, as indexes of operations.
    grants: Vec<usize>,
    /// The TTL in seconds from the grant's response.
    ttl: Option<i64>,
    /// Successful grants and keep-alives, as (invoked, returned, earliest expiry).
    renewed: Vec<(u64, u64, u64)>,
    /// When the first revoke that may have taken effect was sent.
    revoke_sent: Option<u64>,
    /// The first revoke to be acknowledged.
    revoked: Option<usize>,
}

/// The lifetimes of all leases in a history.
pub struct Leases<'a> {
    ops: &'a [Op],
    rules: &'a Rules,
    lifetimes: BTreeMap<i64, Lifetime>,
}

fn min_some(a: Option<u64>, b: u64) -> Option<u64> {
    Some(a.map_or(b, |a| a.min(b)))
}

impl<'a> Leases<'a> {
    pub fn new(ops: &'a [Op], rules: &'a Rules) -> Self {
        let mut leases = Self { ops, rules, lifetimes: BTreeMap::new() };
        for (at, op) in ops.iter().enumerate().filter(|(_, op)| op.may_have_happened()) {
            match (&op.request, op.done().map(|done| &done.response)) {
                (Request::LeaseGrant { id, .. }, response) => {
                    let lifetime = leases.lifetimes.entry(*id).or_default();
                    lifetime.grants.push(at);
                    if let Some(Response::LeaseGrant { ttl }) = response {
                        lifetime.ttl = Some(*ttl);
                        leases.renew(*id, op, *ttl);
                    }
                }
                (Request::LeaseKeepAlive { id }, Some(Response::LeaseKeepAlive { ttl })) if *ttl > 0 => {
                    leases.renew(*id, op, *ttl);
                }
                (Request::LeaseRevoke { id }, response) => {
                    let lifetime = leases.lifetimes.entry(*id).or_default();
                    lifetime.revoke_sent = min_some(lifetime.revoke_sent, op.invoked);
                    if response.is_some() && lifetime.revoked.is_none_or(|known| ops[known].returned > op.returned) {
                        lifetime.revoked = Some(at);
                    }
                }
                _ => {}
            }
        }
        leases
    }

    fn renew(&mut self, id: i64, op: &Op, ttl: i64) {
        let Some(units) = self.rules.units_per_second else { return };
        let lasts = units.saturating_mul(u64::try_from(ttl).unwrap_or(0));
        let until = op.invoked.saturating_add(lasts).saturating_sub(self.rules.lease_slack);
        self.lifetimes.entry(id).or_default().renewed.push((op.invoked, op.returned, until));
    }

    /// Whether any grant of this lease may have taken effect.
    pub fn may_exist(&self, id: i64) -> bool {
        self.lifetimes.get(&id).is_some_and(|lifetime| !lifetime.grants.is_empty())
    }

    /// The earliest time at which the lease may expire.
    pub fn earliest_expiry(&self, id: i64) -> u64 {
        let Some(lifetime) = self.lifetimes.get(&id) else { return 0 };
        if lifetime.grants.len() > 1 {
            // A keep-alive cannot be attributed to one of several grants.
            return 0;
        }
        lifetime.renewed.iter().map(|(_, _, until)| *until).max().unwrap_or(0)
    }

    /// Whether the lease was certainly alive for the whole interval.
    pub fn is_certainly_alive(&self, id: i64, from: u64, to: u64) -> bool {
        let Some(lifetime) = self.lifetimes.get(&id) else { return false };
        lifetime.grants.len() == 1
            && lifetime.revoke_sent.is_none_or(|sent| sent > to)
            && lifetime.renewed.iter().any(|(_, answered, until)| *answered < from && to < *until)
    }

    /// The revoke of this lease, if one was acknowledged before `time`.
    pub fn ended_before(&self, id: i64, time: u64) -> Option<usize> {
        let revoked = self.lifetimes.get(&id)?.revoked?;
        (self.ops[revoked].returned < time).then_some(revoked)
    }

    /// Each revoked lease with its first acknowledged revoke.
    pub fn revoked(&self) -> impl Iterator<Item = (i64, usize)> {
        self.lifetimes.iter().filter_map(|(id, lifetime)| Some((*id, lifetime.revoked?)))
    }

    /// Checks the responses to lease operations.
    pub fn check_responses(&self, order: &Order, timeline: &Timeline, report: &mut Report) {
        let head = order.possible_at(u64::MAX);
        let known = |op: &&Op| op.done().is_some_and(|done| done.revision <= head);
        let of_now = |op: &&Op| op.request.is_kv() && op.request.is_linearizable();
        let last = self.ops.iter().filter(of_now).filter(known).max_by_key(|op| op.invoked);
        for op in self.ops {
            let Outcome::Done(done) = &op.outcome else { continue };
            match (&op.request, &done.response) {
                (Request::LeaseGrant { ttl, .. }, Response::LeaseGrant { ttl: granted }) if granted < ttl => {
                    report.add_ops(Kind::Lease, "a lease was granted for less than was asked for".into(), &[op]);
                }
                (Request::LeaseKeepAlive { id }, Response::LeaseKeepAlive { ttl }) => {
                    self.check_alive(*id, *ttl > 0, op, report);
                    if *ttl == 0 {
                        self.check_no_keys_remain(*id, op, last, timeline, report);
                    }
                    let granted = self.granted(*id);
                    if let Some(granted) = granted.filter(|granted| *ttl > 0 && granted != ttl) {
                        report.add_ops(Kind::Lease, format!("it was granted for {granted} s"), &[op]);
                    }
                }
                (Request::LeaseTimeToLive { id, keys }, Response::LeaseTimeToLive { ttl, granted, keys: reported }) => {
                    self.check_alive(*id, *ttl >= 0, op, report);
                    if *ttl < 0 && *granted == 0 {
                        self.check_no_keys_remain(*id, op, last, timeline, report);
                    }
                    if *ttl < 0 {
                        continue;
                    }
                    let known = self.granted(*id);
                    if ttl > granted || known.is_some_and(|known| known != *granted) {
                        report.add_ops(Kind::Lease, format!("it was granted for {known:?} s"), &[op]);
                    }
                    if *keys {
                        self.check_keys(*id, reported, op, order, timeline, report);
                    }
                }
                (Request::LeaseRevoke { id }, Response::LeaseRevoke) if !self.may_exist(*id) => {
                    report.add_ops(Kind::Lease, format!("lease {id}, that nobody was granted, was revoked"), &[op]);
                }
                _ => {}
            }
        }
    }

    fn granted(&self, id: i64) -> Option<i64> {
        self.lifetimes.get(&id).filter(|lifetime| lifetime.grants.len() == 1)?.ttl
    }

    fn check_alive(&self, id: i64, reported: bool, op: &Op, report: &mut Report) {
        if !reported && self.is_certainly_alive(id, op.invoked, op.returned) {
            report.add_ops(Kind::LeaseEarly, format!("lease {id} is gone before its time"), &[op]);
        }
        if reported && !self.may_exist(id) {
            report.add_ops(Kind::Lease, format!("lease {id} lives and nobody was granted it"), &[op]);
        }
        if let Some(end) = self.ended_before(id, op.invoked).filter(|_| reported) {
            report.add_ops(Kind::Lease, format!("lease {id} lives after it was revoked"), &[&self.ops[end], op]);
        }
    }

    /// Once a response reports a lease as gone, no key may be attached to it at the revision of the `last` operation.
    fn check_no_keys_remain(&self, id: i64, gone: &Op, last: Option<&Op>, timeline: &Timeline, report: &mut Report) {
        let Some(lifetime) = self.lifetimes.get(&id).filter(|lifetime| lifetime.grants.len() == 1) else { return };
        let grant = &self.ops[lifetime.grants[0]];
        // A response that precedes the grant's does not show that the lease has ended.
        let ended = grant.done().is_some() && grant.returned < gone.invoked;
        let Some(last) = last.filter(|last| ended && gone.returned < last.invoked) else { return };
        let revision = last.done().map_or(0, |done| done.revision);
        if let Some(kv) = timeline.at(revision).attached(id).first() {
            let text = format!("lease {id} is gone, and at revision {revision} {:?} hangs on it", kv.key);
            report.add_ops(Kind::Lease, text, &[gone, last]);
        }
    }

    fn check_keys(
        &self,
        id: i64,
        reported: &[Bytes],
        op: &Op,
        order: &Order,
        timeline: &Timeline,
        report: &mut Report,
    ) {
        let reported: BTreeSet<&Bytes> = reported.iter().collect();
        let (from, to) = (order.observed_before(op.invoked).0, order.possible_at(op.returned));
        if to - from > REVISIONS_TRIED_MAX {
            return;
        }
        let attached = |revision| timeline.at(revision).attached(id).into_iter().map(|kv| &kv.key).collect();
        if !(from..=to).any(|revision| {
            let at: BTreeSet<&Bytes> = attached(revision);
            at == reported
        }) {
            report.add_ops(
                Kind::Lease,
                format!("lease {id} never had these keys between revisions {from} and {to}"),
                &[op],
            );
        }
    }
}
