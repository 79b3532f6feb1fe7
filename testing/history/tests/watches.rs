//! Histories that keep or violate etcd's six watch guarantees.

use crate::common;

use common::*;
use netsy_api::etcdserverpb::WatchCreateRequest;
use netsy_api::etcdserverpb::watch_create_request::FilterType;
use netsy_api::mvccpb::Event;
use netsy_history::*;

/// The events of the base history at these revisions.
fn of(revisions: &[i64]) -> Vec<Event> {
    revisions.iter().map(|revision| base().log.steps[*revision as usize - 2].events[0].clone()).collect()
}

fn kinds(sessions: Vec<WatchSession>, complete_through: Option<i64>) -> Vec<Kind> {
    let mut history = base();
    history.watches = vec![WatchRecord { complete_through, ..record(sessions) }];
    history.check().kinds()
}

fn one(start: i64, mut messages: Vec<WatchMessage>) -> Vec<Kind> {
    messages.insert(0, created(10, 5));
    kinds(vec![session(watch_all(start), messages)], None)
}

#[test]
fn correct_watches_pass() {
    assert_eq!(one(2, vec![events(11, of(&[2, 3])), events(12, of(&[4])), events(13, of(&[5]))]), []);
    assert_eq!(one(4, vec![events(11, of(&[4, 5])), progress(12, 5)]), []);
    assert_eq!(one(2, vec![]), []);
    let live = session(watch_all(0), vec![created(3, 2), events(4, of(&[3])), progress(5, 3), events(8, of(&[4, 5]))]);
    assert_eq!(kinds(vec![live], Some(5)), []);
}

#[test]
fn ordered() {
    assert_eq!(one(2, vec![events(11, of(&[2, 4, 3]))]), [Kind::WatchOrder, Kind::WatchGap]);
    assert_eq!(one(2, vec![events(11, of(&[2, 4])), events(12, of(&[3]))]), [Kind::WatchOrder, Kind::WatchGap]);
    let before = session(watch_all(2), vec![events(9, of(&[2])), created(10, 5)]);
    assert_eq!(kinds(vec![before], None), [Kind::WatchOrder]);
}

#[test]
fn unique() {
    assert_eq!(one(2, vec![events(11, of(&[2, 3])), events(12, of(&[4])), events(13, of(&[3]))]), [Kind::WatchTwice]);
}

#[test]
fn reliable() {
    assert_eq!(one(2, vec![events(11, of(&[2, 4]))]), [Kind::WatchGap]);
    assert_eq!(one(2, vec![events(11, of(&[3]))]), [Kind::WatchGap]);
    let ends = |messages| kinds(vec![session(watch_all(2), messages)], Some(5));
    assert_eq!(ends(vec![created(10, 5), events(11, of(&[2, 3, 4, 5]))]), []);
    assert_eq!(ends(vec![created(10, 5), events(11, of(&[2, 3, 4]))]), [Kind::WatchGap]);
    assert_eq!(ends(vec![created(10, 5), events(11, of(&[2, 3, 4])), progress(12, 5)]), [Kind::WatchProgress]);
}

#[test]
fn events_must_match_the_watched_range_and_the_log() {
    let of_b = WatchCreateRequest { key: bytes("b"), start_revision: 2, ..Default::default() };
    let violations = |revisions: &[i64]| {
        kinds(vec![session(of_b.clone(), vec![created(10, 5), events(11, of(revisions))])], Some(5))
    };
    assert_eq!(violations(&[4]), []);
    assert_eq!(violations(&[3, 4]), [Kind::WatchWrong]);
    let mut wrong = of(&[2]);
    wrong[0].kv.as_mut().unwrap().value = bytes("else");
    assert_eq!(one(2, vec![events(11, wrong)]), [Kind::WatchWrong]);
    let invented = vec![put_event(kv("c", "x", 9))];
    assert_eq!(
        one(2, vec![events(11, of(&[2, 3, 4, 5])), events(12, invented)]),
        [Kind::FromTheFuture, Kind::WatchWrong]
    );
    let mut header = events(11, of(&[2, 3]));
    header.revision = 2;
    assert_eq!(one(2, vec![header]), [Kind::WatchWrong]);
}

#[test]
fn filters() {
    let no_deletes = WatchCreateRequest { filters: vec![FilterType::Nodelete as i32], ..watch_all(2) };
    let violations = |revisions: &[i64]| {
        kinds(vec![session(no_deletes.clone(), vec![created(10, 5), events(11, of(revisions))])], Some(5))
    };
    assert_eq!(violations(&[2, 3, 4]), []);
    assert_eq!(violations(&[2, 3, 4, 5]), [Kind::WatchWrong]);
}

#[test]
fn atomic() {
    let mut history = base();
    let both = vec![put_event(kv("c", "x", 6)), put_event(kv("d", "y", 6))];
    history.log.steps.extend(steps(both.clone()));
    let request = txn(vec![], vec![op_put("c", "x"), op_put("d", "y")], vec![]);
    history.ops.push(op(9, 10, request, Outcome::Unknown));
    let mut violations = |messages: Vec<WatchMessage>| {
        history.watches = vec![record(vec![session(watch_all(6), messages)])];
        history.check().kinds()
    };
    let (c, d) = (vec![both[0].clone()], vec![both[1].clone()]);
    assert_eq!(violations(vec![created(11, 5), events(12, both.clone())]), []);
    assert_eq!(violations(vec![created(11, 5), events(12, c.clone()), events(13, d.clone())]), [Kind::WatchSplit]);
    assert_eq!(violations(vec![created(11, 5), events(12, c.clone())]), [Kind::WatchSplit]);
    let swapped = vec![both[1].clone(), both[0].clone()];
    assert_eq!(violations(vec![created(11, 5), events(12, swapped)]), [Kind::WatchWrong]);
    // A revision may be split across responses that are marked as fragments.
    let first = WatchMessage { at: 12, revision: 5, told: WatchContent::Events { events: c, fragment: true } };
    assert_eq!(violations(vec![created(11, 5), first.clone(), events(13, d)]), []);
    assert_eq!(violations(vec![created(11, 5), first, progress(13, 6)]), [Kind::WatchProgress]);
}

#[test]
fn resumable() {
    let first = session(watch_all(2), vec![created(10, 5), events(11, of(&[2, 3]))]);
    let goes_on = |start: i64, messages: Vec<WatchMessage>| {
        let second = WatchSession { node: 2, ..session(watch_all(start), messages) };
        kinds(vec![first.clone(), second], Some(5))
    };
    assert_eq!(goes_on(4, vec![created(12, 5), events(13, of(&[4, 5]))]), []);
    // The second node lags, but must still deliver every event.
    assert_eq!(goes_on(4, vec![created(12, 2), events(13, of(&[4, 5]))]), []);
    assert_eq!(goes_on(4, vec![created(12, 5), events(13, of(&[5]))]), [Kind::WatchGap]);
    assert_eq!(goes_on(4, vec![created(12, 5), events(13, of(&[3, 4, 5]))]), [Kind::WatchResume]);
    // The watcher itself resumed too late.
    assert_eq!(goes_on(5, vec![created(12, 5), events(13, of(&[5]))]), [Kind::WatchGap]);
    // Resuming at an earlier revision delivers it again, which is correct.
    assert_eq!(goes_on(3, vec![created(12, 5), events(13, of(&[3, 4, 5]))]), []);
    let ended = WatchMessage {
        at: 13,
        revision: 5,
        told: WatchContent::Cancelled { compact_revision: 0, reason: "why not".into() },
    };
    assert_eq!(one(2, vec![events(11, of(&[2, 3, 4, 5])), ended]), [Kind::WatchResume]);
}

#[test]
fn compacted() {
    let ended = |at: u64, compact_revision: i64| WatchMessage {
        at,
        revision: 0,
        told: WatchContent::Cancelled { compact_revision, reason: String::new() },
    };
    let check = |start: i64, compact_revision: i64, compacted: bool| {
        let mut history = base();
        if compacted {
            history.ops.push(op(9, 10, Request::Compact { revision: 4 }, done(5, Response::Compact)));
        }
        history.watches =
            vec![record(vec![session(watch_all(start), vec![created(11, 5), ended(12, compact_revision)])])];
        history.check().kinds()
    };
    assert_eq!(check(3, 4, true), []);
    assert_eq!(check(4, 4, true), [Kind::WatchResume]);
    assert_eq!(check(3, 5, true), [Kind::WatchResume]);
    assert_eq!(check(3, 4, false), [Kind::WatchResume]);
}

#[test]
fn automatic_compaction_waits_for_watches_on_connected_nodes() {
    let told = WatchContent::Cancelled { compact_revision: 5, reason: String::new() };
    let ended = WatchMessage { at: 12, revision: 0, told };
    let check = |waits: bool, told: &[i64], asked_for: Option<i64>| {
        let mut history = base();
        (history.rules.auto_compaction, history.rules.compactions_wait_for_watches) = (true, waits);
        let compact = |revision| op(9, 10, Request::Compact { revision }, done(5, Response::Compact));
        history.ops.extend(asked_for.map(compact));
        let mut messages = vec![created(10, 5)];
        messages.extend((!told.is_empty()).then(|| events(11, of(told))));
        messages.push(ended.clone());
        history.watches = vec![record(vec![session(watch_all(2), messages)])];
        history.check().kinds()
    };
    assert_eq!(check(true, &[2, 3], None), [Kind::WatchResume]);
    // The watch's node may have been down or disconnected.
    assert_eq!(check(false, &[2, 3], None), []);
    // A client's compaction does not wait for watches, and automatic compaction may continue from there.
    assert_eq!(check(true, &[2, 3], Some(5)), []);
    assert_eq!(check(true, &[2], Some(4)), []);
    assert_eq!(check(true, &[2, 3], Some(4)), [Kind::WatchResume]);
    // The watch started below the compaction.
    assert_eq!(check(true, &[], None), []);
}

#[test]
fn bookmarkable() {
    assert_eq!(one(2, vec![events(11, of(&[2, 3])), progress(12, 4)]), [Kind::WatchProgress]);
    assert_eq!(one(2, vec![progress(11, 3), events(12, of(&[2, 3, 4]))]), [Kind::WatchProgress]);
    assert_eq!(one(2, vec![events(11, of(&[2, 3])), progress(12, 2)]), [Kind::WatchProgress]);
    assert_eq!(one(2, vec![events(11, of(&[2, 3])), progress(12, 3), events(13, of(&[4, 5]))]), []);
    // A watch of a key that never changes.
    let of_z = WatchCreateRequest { key: bytes("z"), start_revision: 2, ..Default::default() };
    assert_eq!(kinds(vec![session(of_z.clone(), vec![created(3, 2), progress(4, 3), progress(9, 5)])], Some(5)), []);
    assert_eq!(
        kinds(vec![session(of_z, vec![created(3, 2), progress(9, 5), progress(10, 3)])], Some(5)),
        [Kind::WatchProgress]
    );
}

#[test]
fn a_header_claims_only_what_was_sent() {
    let check = |messages: Vec<WatchMessage>, watch_headers_run_ahead| {
        let mut history = base();
        history.rules.watch_headers_run_ahead = watch_headers_run_ahead;
        history.watches = vec![record(vec![WatchSession { node: 1, request: watch_all(2), messages }])];
        history.check().kinds()
    };
    let response = |revision, revisions: &[i64], fragment| {
        let told = WatchContent::Events { events: of(revisions), fragment };
        vec![created(10, 1), WatchMessage { at: 11, revision, told }]
    };
    assert_eq!(check(response(3, &[2, 3], false), false), []);
    assert_eq!(check(response(1, &[2], true), false), []);
    assert_eq!(check(response(2, &[2], true), false), []);
    for ahead in [vec![created(10, 2)], response(4, &[2, 3], false), response(3, &[2], true)] {
        assert_eq!(check(ahead.clone(), false), [Kind::WatchHeader]);
        assert_eq!(check(ahead, true), []);
    }
}

#[test]
fn from_a_future_revision() {
    let from_5 = |messages| kinds(vec![session(watch_all(5), messages)], None);
    assert_eq!(from_5(vec![created(3, 2), events(8, of(&[5]))]), []);
    assert_eq!(from_5(vec![created(3, 2), events(6, of(&[4]))]), [Kind::WatchResume]);
    assert_eq!(from_5(vec![created(3, 2), progress(5, 3)]), [Kind::WatchProgress]);
    // The event arrives before its write was sent.
    assert_eq!(from_5(vec![created(3, 2), events(6, of(&[5]))]), [Kind::RealTime, Kind::FromTheFuture]);
}

#[test]
fn previous_values() {
    let with_prev = WatchCreateRequest { prev_kv: true, ..watch_all(5) };
    let violations = |request: &WatchCreateRequest, prev| {
        let mut deleted = of(&[5]);
        deleted[0].prev_kv = prev;
        kinds(vec![session(request.clone(), vec![created(10, 5), events(11, deleted)])], None)
    };
    let a2 = next_version(&kv("a", "1", 2), "2", 3);
    assert_eq!(violations(&with_prev, Some(a2.clone())), []);
    assert_eq!(violations(&with_prev, Some(kv("a", "1", 2))), [Kind::WatchWrong]);
    assert_eq!(violations(&with_prev, None), [Kind::WatchWrong]);
    assert_eq!(violations(&watch_all(5), Some(a2)), [Kind::WatchWrong]);
    assert_eq!(violations(&watch_all(5), None), []);
}

#[test]
fn a_key_that_is_deleted_and_created_in_one_revision_has_no_previous_value() {
    let mut history = base();
    let b = kv("b", "new", 6);
    // etcd does not reject this as a duplicate key, because the delete's `range_end` is `\0`.
    let request = txn(vec![], vec![op_delete("b", "\0"), op_put("b", "new")], vec![]);
    history.ops.push(op(9, 10, request, Outcome::Unknown));
    history.log.steps.extend(steps([delete_event("b", 6), put_event(b.clone())]));
    let with_prev = WatchCreateRequest { prev_kv: true, ..watch_all(6) };
    let mut violations = |of_put| {
        let deleted = Event { prev_kv: Some(kv("b", "3", 4)), ..delete_event("b", 6) };
        let put = Event { prev_kv: of_put, ..put_event(b.clone()) };
        history.watches =
            vec![record(vec![session(with_prev.clone(), vec![created(11, 5), events(12, vec![deleted, put])])])];
        history.check().kinds()
    };
    assert_eq!(violations(None), []);
    assert_eq!(violations(Some(kv("b", "3", 4))), [Kind::WatchWrong]);
}

#[test]
fn after_a_recovery_each_stream_and_read_matches_one_log() {
    let lost = base().log;
    // The logs diverge at revision 4.
    let (a, c, d) = (next_version(&kv("a", "1", 2), "2", 3), kv("c", "new", 4), kv("d", "new", 5));
    let mut kept = Log::new(lost.steps[..2].to_vec());
    kept.steps.extend(steps([put_event(c.clone()), put_event(d.clone())]));
    let logs = [lost, kept];
    let rules = Rules { auto_compaction: true, ..Rules::default() };
    let stream = |told: Vec<Event>| {
        let one = session(watch_all(2), vec![created(10, 5), events(11, told)]);
        let watches = [WatchRecord { complete_through: Some(5), ..record(vec![one]) }];
        check_against_logs(&[], &watches, &logs, &rules).kinds()
    };
    let new = [put_event(c), put_event(d)];
    assert_eq!(stream(of(&[2, 3, 4, 5])), []);
    assert_eq!(stream([of(&[2, 3]), new.to_vec()].concat()), []);
    assert_eq!(stream([of(&[2, 3, 4]), new[1..].to_vec()].concat()), [Kind::WatchWrong]);
    assert_eq!(stream([of(&[2]), new.to_vec()].concat()), [Kind::WatchGap]);

    let read = |revision: i64, kvs| {
        let one = op(12, 13, serializable("a"), done(revision, range_response(kvs)));
        check_against_logs(&[one], &[], &logs, &rules).kinds()
    };
    // `a` is deleted in one log and still exists in the other.
    assert_eq!(read(5, vec![]), []);
    assert_eq!(read(5, vec![a.clone()]), []);
    assert_eq!(read(3, vec![]), [Kind::WrongAnswer]);
    assert_eq!(read(6, vec![a]), [Kind::LostWrite]);
}

#[test]
fn a_read_reflects_earlier_watch_events() {
    let mut history = base();
    history.ops[2].returned = 100;
    history.ops.truncate(3);
    history.log.steps.truncate(3);
    history.watches = vec![record(vec![session(watch_all(4), vec![created(5, 3), events(7, of(&[4]))])])];
    assert_passes(&history);
    history.ops.push(op(8, 9, get("b"), done(3, range_response(vec![]))));
    assert_kinds(&history, &[Kind::RealTime]);
}
