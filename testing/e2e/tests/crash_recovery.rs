//! How the crash test builds its histories, on made-up runs. `testing/history` tests the rules themselves.

use netsy_api::mvccpb::event::EventType;
use netsy_api::mvccpb::{Event, KeyValue};
use netsy_e2e::crash::LONG_TTL;
use netsy_e2e::crash::recovery::{Observation, Verified};
use netsy_e2e::crash::watch_checker::WatchChecker;
use netsy_e2e::ops;
use netsy_history::{Done, Kind, Op, Outcome, RangeAnswer, Request, Response, Step, steps};

const LEASE: i64 = 70;

fn kv(key: &str, value: &str, create_revision: i64, mod_revision: i64, version: i64, lease: i64) -> KeyValue {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    KeyValue { key, value, create_revision, mod_revision, version, lease }
}

fn put_event(kv: KeyValue) -> Event {
    Event { r#type: EventType::Put as i32, kv: Some(kv), prev_kv: None }
}

fn delete_event(key: &str, revision: i64) -> Event {
    let kv = KeyValue { key: key.to_owned().into(), mod_revision: revision, ..Default::default() };
    Event { r#type: EventType::Delete as i32, kv: Some(kv), prev_kv: None }
}

fn kv_of(event: &mut Event) -> &mut KeyValue {
    event.kv.as_mut().expect("a key")
}

fn op(at: u64, request: Request, response: Option<(i64, Response)>) -> Op {
    let outcome = response.map_or(Outcome::Unknown, |(revision, response)| Outcome::Done(Done { revision, response }));
    Op { client: 0, node: 0, session: 0, invoked: at, returned: at + 1, request, outcome }
}

fn leased() -> KeyValue {
    kv("a", "a1", 2, 2, 1, LEASE)
}

/// An observation of these keys and, if it has a granted TTL, of the lease.
fn observed(at: u64, head: i64, log: Vec<Event>, kvs: Vec<KeyValue>, granted: Option<i64>) -> Observation {
    let keys = kvs.iter().filter(|kv| kv.lease == LEASE && granted.is_some()).map(|kv| kv.key.clone()).collect();
    let lease = Response::LeaseTimeToLive { ttl: granted.unwrap_or(-1), granted: granted.unwrap_or(0), keys };
    let all = Response::Range(RangeAnswer { count: kvs.len() as i64, kvs, more: false });
    let reads = vec![
        op(at, Request::LeaseTimeToLive { id: LEASE, keys: true }, Some((head, lease))),
        op(at + 2, Request::Range(ops::range(ops::OPEN, ops::OPEN)), Some((head, all))),
    ];
    Observation { head, reads, log: steps(log), watch: None, listed: granted.map(|_| LEASE).into_iter().collect() }
}

/// The violations in a second run. In the first, a grant and a put of unknown outcome took effect and another put did not.
fn second_run(ops: Vec<Op>, seen: Observation) -> Vec<Kind> {
    let first = vec![
        op(0, Request::LeaseGrant { id: LEASE, ttl: LONG_TTL }, None),
        op(2, Request::Put(netsy_api::etcdserverpb::PutRequest { lease: LEASE, ..ops::put("a", "a1") }), None),
        op(2, Request::Put(ops::put("late", "v")), None),
    ];
    let mut verified = Verified::default();
    let report = verified.check(first, &observed(10, 2, vec![put_event(leased())], vec![leased()], Some(LONG_TTL)));
    assert!(report.is_empty(), "{report}");
    assert_eq!((verified.revision(), verified.keys()), (2, &[leased()][..]));
    assert_eq!(verified.expected_leases(&[]), [LEASE].into());
    verified.check(ops, &seen).kinds()
}

#[test]
fn keys_and_leases_must_survive_later_restarts() {
    let idle = |head, kvs, granted| second_run(vec![], observed(30, head, vec![], kvs, granted));
    assert_eq!(idle(2, vec![leased()], Some(LONG_TTL)), []);
    assert!(idle(1, vec![], Some(LONG_TTL)).contains(&Kind::WrongAnswer), "the revision went back");
    assert!(idle(3, vec![leased()], Some(LONG_TTL)).contains(&Kind::LostWrite), "the log ends early");
    assert!(idle(2, vec![], Some(LONG_TTL)).contains(&Kind::WrongAnswer), "a key is lost");
    assert!(idle(2, vec![leased()], None).contains(&Kind::LeaseEarly), "a lease is lost");
    assert!(idle(2, vec![leased()], Some(5)).contains(&Kind::Lease), "its TTL changed");
}

#[test]
fn a_write_that_was_missing_after_a_restart_never_appears() {
    let late = kv("late", "v", 3, 3, 1, 0);
    let seen = observed(30, 3, vec![put_event(late.clone())], vec![leased(), late], Some(LONG_TTL));
    assert_eq!(second_run(vec![], seen), [Kind::Unexplained]);
}

#[test]
fn the_lease_list_is_exact() {
    for listed in [vec![], vec![LEASE, 72]] {
        let seen = observed(30, 2, vec![], vec![leased()], Some(LONG_TTL));
        assert_eq!(second_run(vec![], Observation { listed: listed.into_iter().collect(), ..seen }), [Kind::Lease]);
    }
}

#[test]
fn a_lease_and_its_keys_go_together_and_only_by_a_revoke() {
    let revoke = || vec![op(20, Request::LeaseRevoke { id: LEASE }, None)];
    let deleted = || vec![Event { prev_kv: Some(leased()), ..delete_event("a", 3) }];
    assert_eq!(second_run(revoke(), observed(30, 3, deleted(), vec![], None)), []);
    assert_eq!(second_run(revoke(), observed(30, 3, deleted(), vec![], Some(LONG_TTL))), [Kind::Lease]);
    assert_eq!(second_run(revoke(), observed(30, 2, vec![], vec![leased()], None)), [Kind::Lease]);
    assert_eq!(second_run(vec![], observed(30, 3, deleted(), vec![], None)), [Kind::LeaseEarly]);
}

/// A log, and the responses that a watch of all keys gets for it, one revision each.
fn correct_responses() -> (Vec<Vec<Event>>, Vec<Step>) {
    let log = steps([
        put_event(kv("a", "a1", 2, 2, 1, 0)),
        put_event(kv("a", "a2", 2, 3, 2, 0)),
        put_event(kv("b", "b1", 3, 3, 1, 0)),
        put_event(kv("c", "c1", 4, 4, 1, 70)),
        put_event(kv("d", "d1", 4, 4, 1, 71)),
        delete_event("b", 5),
        delete_event("d", 6),
        delete_event("a", 7),
        put_event(kv("e", "e1", 7, 7, 1, 0)),
    ]);
    (log.iter().map(|step| step.events.clone()).collect(), log)
}

#[track_caller]
fn watch_finds(expected: &str, corrupt: impl FnOnce(&mut Vec<Vec<Event>>)) {
    let (mut responses, log) = correct_responses();
    corrupt(&mut responses);
    let wrong = WatchChecker::new("w".to_owned(), String::new(), 1).check(&responses, &log, 7, true);
    assert!(wrong.iter().any(|what| what.contains(expected)), "{expected:?} was to be found, this was: {wrong:#?}");
}

#[test]
fn a_correct_watch_passes_in_any_batching() {
    let (responses, log) = correct_responses();
    let whole = || WatchChecker::new("w".to_owned(), String::new(), 1);
    assert_eq!(whole().check(&responses, &log, 7, true), Vec::<String>::new());
    assert_eq!(whole().check(&[responses.concat()], &log, 7, true), Vec::<String>::new(), "all in one answer");
    let mut resumed = whole();
    assert_eq!(resumed.check(&responses[..2], &log[..2], 3, false), Vec::<String>::new());
    assert_eq!(resumed.resume_at(), 4);
    assert!(!resumed.reached(&[], &log, 7));
    assert!(resumed.reached(&responses[2..], &log, 7));
    assert_eq!(resumed.check(&responses[2..], &log, 7, true), Vec::<String>::new());

    let mut prefix = WatchChecker::new("w".to_owned(), "a".to_owned(), 1);
    let only: Vec<Vec<Event>> = responses
        .iter()
        .map(|events| {
            let of_it = |event: &&Event| event.kv.as_ref().is_some_and(|kv| kv.key.starts_with(b"a"));
            events.iter().filter(of_it).cloned().collect()
        })
        .collect();
    assert_eq!(prefix.check(&only, &log, 7, true), Vec::<String>::new());
    assert_eq!(prefix.resume_at(), 8);
}

#[test]
fn watch_violations_are_detected() {
    watch_finds("revision 4 was left out, 5 came", |responses| drop(responses.remove(2)));
    watch_finds("revision 7 never came", |responses| drop(responses.pop()));
    watch_finds("revision 3 came when all up to 3 had been told", |responses| {
        responses.insert(2, responses[1].clone())
    });
    watch_finds("revision 3 came when all up to 4 had been told", |responses| responses.swap(1, 2));
    watch_finds("of revision 3 only a part came", |responses| drop(responses[1].pop()));
    watch_finds("revision 3 came when all up to 3 had been told", |responses| {
        let second = responses[1].split_off(1);
        responses.insert(2, second);
    });
    watch_finds("which is not in the log for it", |responses| responses.push(vec![delete_event("e", 8)]));
    watch_finds("revision 2 is", |responses| kv_of(&mut responses[0][0]).value = "other".into());
    watch_finds("revision 5 is", |responses| responses[3][0].r#type = EventType::Put as i32);
}
