//! Histories that keep or violate the lease guarantees.

use crate::common;

use common::*;
use netsy_api::etcdserverpb::PutRequest;
use netsy_api::mvccpb::KeyValue;
use netsy_history::*;

fn grant(at: u64, id: i64, ttl: i64) -> Op {
    op(at, at + 1, Request::LeaseGrant { id, ttl }, done(5, Response::LeaseGrant { ttl }))
}

fn keep_alive(at: u64, id: i64, ttl: i64, revision: i64) -> Op {
    op(at, at + 1, Request::LeaseKeepAlive { id }, done(revision, Response::LeaseKeepAlive { ttl }))
}

fn time_to_live(at: u64, id: i64, ttl: i64, granted: i64, keys: Option<&[&str]>) -> Op {
    let request = Request::LeaseTimeToLive { id, keys: keys.is_some() };
    let keys = keys.unwrap_or_default().iter().map(|key| bytes(key)).collect();
    op(at, at + 1, request, done(6, Response::LeaseTimeToLive { ttl, granted, keys }))
}

fn put_on(key: &str, value: &str, lease: i64) -> Request {
    Request::Put(PutRequest { lease, ..put_request(key, value) })
}

fn on(lease: i64, kv: KeyValue) -> KeyValue {
    KeyValue { lease, ..kv }
}

/// Lease 7 with a TTL of 10 s is granted at time 10. Key `l` is attached to it at time 12, in revision 6.
fn leased() -> History {
    let mut history = with([grant(10, 7, 10), op(12, 13, put_on("l", "x", 7), put_done(6))]);
    history.log.steps.extend(steps([put_event(on(7, kv("l", "x", 6)))]));
    history
}

/// Adds the deletion of the lease's key, which a read observes at time `seen`.
fn ended(mut history: History, seen: u64) -> History {
    history.log.steps.extend(steps([delete_event("l", 7)]));
    history.ops.push(op(seen - 1, seen, get("l"), done(7, range_response(vec![]))));
    history
}

#[test]
fn a_lease_does_not_expire_before_its_ttl() {
    assert_passes(&leased());
    assert_passes(&ended(leased(), 20));
    assert_kinds(&ended(leased(), 19), &[Kind::LeaseEarly]);
    let mut drift = ended(leased(), 19);
    drift.rules.lease_slack = 1;
    assert_passes(&drift);
    let mut no_durations = ended(leased(), 19);
    no_durations.rules.units_per_second = None;
    assert_passes(&no_durations);
}

#[test]
fn a_keep_alive_extends_a_lease() {
    let mut renewed = leased();
    renewed.ops.push(keep_alive(15, 7, 10, 6));
    assert_kinds(&ended(renewed.clone(), 24), &[Kind::LeaseEarly]);
    assert_passes(&ended(renewed, 25));
}

#[test]
fn a_revoke_may_end_a_lease_before_its_ttl() {
    let revoke = Op { ..op(14, 15, Request::LeaseRevoke { id: 7 }, done(7, Response::LeaseRevoke)) };
    let mut history = ended(leased(), 16);
    history.ops.push(revoke.clone());
    assert_passes(&history);
    history.ops.last_mut().unwrap().outcome = Outcome::Unknown;
    assert_passes(&history);
    history.ops.last_mut().unwrap().outcome = Outcome::Refused(Refusal::Other("".into()));
    assert_kinds(&history, &[Kind::LeaseEarly]);
    // The revoke is acknowledged, but the key remains.
    let mut left = leased();
    left.ops.push(Op { outcome: done(6, Response::LeaseRevoke), ..revoke });
    assert_kinds(&left, &[Kind::Lease]);
}

#[test]
fn expiry_deletes_all_attached_keys_atomically() {
    let two = |deletes: Vec<netsy_api::mvccpb::Event>| {
        let mut history = leased();
        history.ops.push(op(14, 15, put_on("m", "y", 7), put_done(7)));
        history.log.steps.extend(steps([put_event(on(7, kv("m", "y", 7)))]));
        history.log.steps.extend(steps(deletes));
        history
    };
    assert_passes(&two(vec![delete_event("l", 8), delete_event("m", 8)]));
    assert_kinds(&two(vec![delete_event("l", 8)]), &[Kind::Unexplained]);
}

#[test]
fn no_key_stays_attached_to_an_expired_lease() {
    let looked_at = |at: u64, gone: Op| {
        let mut history = leased();
        history.ops.push(gone);
        history.ops.push(op(at, at + 1, get("b"), done(6, range_response(vec![kv("b", "3", 4)]))));
        history
    };
    assert_kinds(&looked_at(32, keep_alive(30, 7, 0, 6)), &[Kind::Lease]);
    assert_kinds(&looked_at(32, time_to_live(30, 7, -1, 0, None)), &[Kind::Lease]);
    // The read overlaps the keep-alive, so the expiry may fall between them.
    assert_passes(&looked_at(31, keep_alive(30, 7, 0, 6)));
    let mut with_its_key = ended(leased(), 40);
    with_its_key.ops.push(keep_alive(30, 7, 0, 6));
    assert_passes(&with_its_key);
    // The lease is reported missing before it is granted.
    assert_passes(&looked_at(32, keep_alive(8, 7, 0, 5)));
}

#[test]
fn a_lease_is_not_reported_missing_before_its_ttl() {
    let ask = |request: Request, outcome: Outcome, at: u64| {
        let mut history = leased();
        history.ops.push(op(at, at, request, outcome));
        history.check().kinds()
    };
    let alive = || done(6, Response::LeaseKeepAlive { ttl: 0 });
    assert_eq!(ask(Request::LeaseKeepAlive { id: 7 }, alive(), 19), [Kind::LeaseEarly]);
    assert_eq!(ask(Request::LeaseKeepAlive { id: 7 }, alive(), 20), []);
    let gone = || done(6, Response::LeaseTimeToLive { ttl: -1, granted: 0, keys: vec![] });
    assert_eq!(ask(Request::LeaseTimeToLive { id: 7, keys: false }, gone(), 19), [Kind::LeaseEarly]);
    assert_eq!(ask(Request::LeaseTimeToLive { id: 7, keys: false }, gone(), 20), []);
    let refused = || Outcome::Refused(Refusal::LeaseNotFound);
    assert_eq!(ask(put_on("n", "z", 7), refused(), 19), [Kind::WrongRefusal]);
    assert_eq!(ask(put_on("n", "z", 7), refused(), 20), []);
    assert_eq!(ask(put_on("n", "z", 8), refused(), 19), []);
    assert_eq!(
        ask(Request::LeaseGrant { id: 8, ttl: 1 }, Outcome::Refused(Refusal::LeaseExists), 19),
        [Kind::WrongRefusal]
    );
    assert_eq!(ask(Request::LeaseGrant { id: 7, ttl: 1 }, Outcome::Refused(Refusal::LeaseExists), 19), []);
}

#[test]
fn a_revoked_or_expired_lease_cannot_be_used() {
    let mut history = ended(leased(), 16);
    history.ops.push(op(14, 15, Request::LeaseRevoke { id: 7 }, done(7, Response::LeaseRevoke)));
    assert_passes(&history);
    let mut alive = history.clone();
    alive.ops.push(keep_alive(17, 7, 10, 7));
    assert_kinds(&alive, &[Kind::Lease]);
    let mut alive = history.clone();
    alive.ops.push(time_to_live(17, 7, 3, 10, None));
    assert_kinds(&alive, &[Kind::Lease]);
    let mut put_after = history;
    put_after.ops.push(op(17, 18, put_on("n", "z", 7), put_done(8)));
    put_after.log.steps.extend(steps([put_event(on(7, kv("n", "z", 8)))]));
    assert_kinds(&put_after, &[Kind::Lease]);
    // A put uses the lease after it expired.
    let mut expired = ended(leased(), 30);
    expired.ops.push(op(31, 32, put_on("n", "z", 7), put_done(8)));
    expired.log.steps.extend(steps([put_event(on(7, kv("n", "z", 8)))]));
    assert_kinds(&expired, &[Kind::Lease]);
}

#[test]
fn a_lease_that_was_never_granted_cannot_be_used() {
    let mut history = with([op(12, 13, put_on("l", "x", 7), put_done(6))]);
    history.log.steps.extend(steps([put_event(on(7, kv("l", "x", 6)))]));
    assert_kinds(&history, &[Kind::Lease]);
    let answered = with([keep_alive(9, 3, 10, 5)]);
    assert_kinds(&answered, &[Kind::Lease]);
    let revoked = with([op(14, 15, Request::LeaseRevoke { id: 3 }, done(5, Response::LeaseRevoke))]);
    assert_kinds(&revoked, &[Kind::Lease]);
}

#[test]
fn reported_ttls_and_attached_keys_are_checked() {
    let with = |ask: Op| {
        let mut history = leased();
        history.ops.push(ask);
        history.check().kinds()
    };
    assert_eq!(with(time_to_live(14, 7, 9, 10, Some(&["l"]))), []);
    assert_eq!(with(time_to_live(14, 7, 11, 10, None)), [Kind::Lease]);
    assert_eq!(with(time_to_live(14, 7, 9, 12, None)), [Kind::Lease]);
    assert_eq!(with(time_to_live(14, 7, 9, 10, Some(&[]))), [Kind::Lease]);
    assert_eq!(with(time_to_live(14, 7, 9, 10, Some(&["l", "b"]))), [Kind::Lease]);
    assert_eq!(with(keep_alive(14, 7, 12, 6)), [Kind::Lease]);
    let short = op(14, 15, Request::LeaseGrant { id: 9, ttl: 10 }, done(6, Response::LeaseGrant { ttl: 5 }));
    assert_eq!(with(short), [Kind::Lease]);
}
