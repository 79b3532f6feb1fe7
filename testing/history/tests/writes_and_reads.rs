//! Histories that keep or violate each KV guarantee.

use crate::common;

use common::*;
use netsy_api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use netsy_history::*;

#[test]
fn the_base_history_passes() {
    assert_passes(&base());
}

#[test]
fn responses_match_the_state_at_their_revision() {
    let a2 = next_version(&kv("a", "1", 2), "2", 3);
    assert_passes(&with([op(4, 6, get("a"), done(3, range_response(vec![a2.clone()])))]));
    assert_passes(&with([op(9, 10, get("a"), done(5, range_response(vec![])))]));
    assert_kinds(&with([op(9, 10, get("a"), done(5, range_response(vec![a2.clone()])))]), &[Kind::WrongAnswer]);
    let old = Request::Range(RangeRequest { revision: 3, ..range_request("a", "\0") });
    assert_passes(&with([op(9, 10, old.clone(), done(5, range_response(vec![a2])))]));
    assert_kinds(&with([op(9, 10, old, done(5, range_response(vec![])))]), &[Kind::WrongAnswer]);
    let mut wrong = base();
    wrong.ops[2].outcome = done(4, Response::Put { prev: Some(kv("b", "0", 1)) });
    assert_kinds(&wrong, &[Kind::WrongAnswer]);
}

#[test]
fn an_acknowledged_write_is_in_the_log_at_its_revision() {
    // The log ends before the write.
    let lost = with([op(9, 10, put("c", "4"), put_done(6))]);
    assert_kinds(&lost, &[Kind::LostWrite, Kind::FromTheFuture]);
    // The log has a different write at its revision.
    let mut other = base();
    other.ops[2].request = put("b", "else");
    assert_kinds(&other, &[Kind::LostWrite]);
    // A read observed a revision that the final log lacks.
    let undone = with([op(9, 10, get("zzz"), done(7, range_response(vec![])))]);
    assert_kinds(&undone, &[Kind::LostWrite, Kind::FromTheFuture]);
}

#[test]
fn writes_and_revisions_correspond_one_to_one() {
    let twice = with([op(5, 6, put("b", "3"), put_done(4))]);
    assert_kinds(&twice, &[Kind::DoubleRevision]);
    // One write of unknown outcome is applied twice.
    let mut twice = base();
    let c = kv("c", "x", 6);
    twice.log.steps.extend(steps([put_event(c.clone()), put_event(next_version(&c, "x", 7))]));
    twice.ops.push(op(9, 10, put("c", "x"), Outcome::Unknown));
    assert_kinds(&twice, &[Kind::Unexplained]);
    twice.ops.push(op(9, 10, put("c", "x"), Outcome::Unknown));
    assert_passes(&twice);
}

#[test]
fn a_write_of_unknown_outcome_may_or_may_not_take_effect() {
    assert_passes(&with([op(9, 10, put("c", "x"), Outcome::Unknown)]));
    let mut there = with([op(1, 2, put("c", "x"), Outcome::Unknown)]);
    assert_eq!(there.check().kinds(), []);
    there.log.steps.extend(steps([put_event(kv("c", "x", 6))]));
    assert_passes(&there);
    // A write cannot be observed before it is sent.
    there.ops[4].invoked = 20;
    there.ops.push(op(11, 12, get("c"), done(6, range_response(vec![kv("c", "x", 6)]))));
    assert_kinds(&there, &[Kind::Unexplained]);
    there.ops[4].invoked = 10;
    assert_passes(&there);
}

#[test]
fn a_refused_write_never_takes_effect() {
    let mut refused = with([op(9, 10, put("c", "x"), Outcome::Refused(Refusal::Other("no space".into())))]);
    assert_passes(&refused);
    refused.log.steps.extend(steps([put_event(kv("c", "x", 6))]));
    assert_kinds(&refused, &[Kind::Unexplained]);
    assert!(refused.check().to_string().contains("it was refused"));
}

#[test]
fn deletes_of_unknown_outcome_are_matched_to_revisions() {
    let mut history = base();
    let (c, d) = (kv("c", "x", 6), kv("c", "y", 8));
    let more = [put_event(c), delete_event("c", 7), put_event(d), delete_event("c", 9)];
    history.log.steps.extend(steps(more));
    history.ops.push(op(9, 10, put("c", "x"), put_done(6)));
    history.ops.push(op(13, 14, put("c", "y"), put_done(8)));
    assert_kinds(&history, &[Kind::Unexplained]);
    // The single-key delete can explain only revision 9, as 7 was observed before it was sent. The range delete can
    // explain either.
    history.ops.push(op(12, 12, delete("c", ""), Outcome::Unknown));
    history.ops.push(op(11, 11, get("c"), done(7, range_response(vec![]))));
    history.ops.last_mut().unwrap().returned = 11;
    assert_kinds(&history, &[Kind::Unexplained]);
    history.ops.push(op(10, 10, delete("c", "d"), Outcome::Unknown));
    assert_passes(&history);
}

#[test]
fn linearizable_reads_are_not_stale() {
    let a1 = kv("a", "1", 2);
    let stale = op(5, 6, get("a"), done(2, range_response(vec![a1.clone()])));
    assert_kinds(&with([stale.clone()]), &[Kind::RealTime, Kind::WentBack]);
    // Another node may lag only for serializable reads.
    let elsewhere = Op { node: 2, ..stale };
    assert_kinds(&with([elsewhere.clone()]), &[Kind::RealTime]);
    assert_passes(&with([Op { request: serializable("a"), ..elsewhere }]));
    // A read that is concurrent with the write may see either state.
    assert_passes(&with([op(4, 6, get("a"), done(2, range_response(vec![a1.clone()])))]));
    // Once one read has seen the new state, later reads must too.
    let mut two = base();
    two.ops[1] = Op { returned: 100, ..two.ops[1].clone() };
    two.ops.truncate(2);
    two.log.steps.truncate(2);
    two.ops.push(op(3, 4, get("a"), done(3, range_response(vec![next_version(&a1, "2", 3)]))));
    assert_passes(&two);
    two.ops.push(Op { node: 2, ..op(5, 6, get("a"), done(2, range_response(vec![a1]))) });
    assert_kinds(&two, &[Kind::RealTime]);
}

#[test]
fn revisions_agree_with_real_time() {
    let mut swapped = base();
    // `b` was written after the second put of `a` was acknowledged, yet has the lower revision.
    let (a, b) = (kv("a", "1", 2), kv("b", "3", 3));
    swapped.log = Log::new(steps([
        put_event(a.clone()),
        put_event(b),
        put_event(next_version(&a, "2", 4)),
        delete_event("a", 5),
    ]));
    swapped.ops[1].outcome = put_done(4);
    swapped.ops[2].outcome = put_done(3);
    let report = swapped.check();
    assert!(report.count(Kind::RealTime) == 1, "{report}");
}

#[test]
fn no_write_is_observed_before_it_is_sent() {
    let early = with([op(1, 4, get("b"), done(4, range_response(vec![kv("b", "3", 4)])))]);
    assert_kinds(&early, &[Kind::RealTime, Kind::FromTheFuture]);
    assert_passes(&with([op(1, 6, get("b"), done(4, range_response(vec![kv("b", "3", 4)])))]));
}

#[test]
fn serializable_reads_on_one_node_are_monotonic() {
    let a = |at: u64, revision: i64, node: u32, session: u64| {
        let kvs = if revision == 2 { vec![kv("a", "1", 2)] } else { vec![] };
        Op { node, session, ..op(at, at + 1, serializable("a"), done(revision, range_response(kvs))) }
    };
    assert_passes(&with([a(20, 2, 2, 1), a(22, 5, 2, 1), a(24, 5, 2, 1)]));
    assert_kinds(&with([a(20, 5, 2, 1), a(22, 2, 2, 1)]), &[Kind::WentBack]);
    let mut restarted = with([a(20, 5, 2, 1), a(22, 2, 2, 2)]);
    assert_passes(&restarted);
    restarted.rules.monotonic_across_restarts = true;
    assert_kinds(&restarted, &[Kind::WentBack]);
    // After `catch_up_max`, a lagging node responds to a write that it has not applied.
    let written = |catch_up_max| {
        let written = Op { node: 2, session: 1, ..op(16, 20, put("a", "4"), put_done(6)) };
        let mut history = with([written, a(22, 5, 2, 1)]);
        history.log.steps.extend(steps([put_event(kv("a", "4", 6))]));
        history.rules.catch_up_max = catch_up_max;
        history
    };
    assert_kinds(&written(Some(5)), &[Kind::WentBack]);
    assert_passes(&written(Some(4)));
    // The same holds for a transaction that could have written.
    let mut compared = with([a(22, 2, 2, 1)]);
    let request = txn(vec![mod_is("b", 3)], vec![op_put("b", "4")], vec![op_get("b")]);
    let response = Response::Txn { succeeded: false, responses: vec![range_response(vec![kv("b", "3", 4)])] };
    compared.ops.push(Op { node: 2, session: 1, ..op(16, 20, request, done(5, response)) });
    assert_kinds(&compared, &[Kind::WentBack]);
    compared.rules.catch_up_max = Some(4);
    assert_passes(&compared);
    // Concurrent reads may be ordered either way.
    assert_passes(&with([Op { returned: 30, ..a(20, 5, 2, 1) }, a(22, 2, 2, 1)]));
}

#[test]
fn transactions_take_the_branch_that_their_compares_select() {
    let request = txn(vec![mod_is("b", 4)], vec![op_put("c", "yes"), op_get("c")], vec![op_put("c", "no")]);
    let yes = kv("c", "yes", 6);
    let response = Response::Txn {
        succeeded: true,
        responses: vec![Response::Put { prev: None }, range_response(vec![yes.clone()])],
    };
    let mut good = with([op(9, 10, request.clone(), done(6, response.clone()))]);
    good.log.steps.extend(steps([put_event(yes)]));
    assert_passes(&good);
    let mut wrong_branch = good.clone();
    let failed = Response::Txn { succeeded: false, responses: vec![Response::Put { prev: None }] };
    wrong_branch.ops[4].outcome = done(6, failed);
    assert_kinds(&wrong_branch, &[Kind::WrongAnswer]);
    let mut wrong_write = good.clone();
    wrong_write.log.steps[4] = steps([put_event(kv("c", "no", 6))]).remove(0);
    assert_kinds(&wrong_write, &[Kind::LostWrite]);
    // The response reports no write, but the transaction should have written.
    let idle = Response::Txn { succeeded: false, responses: vec![] };
    assert_kinds(&with([op(9, 10, request, done(5, idle))]), &[Kind::WrongAnswer]);
}

#[test]
fn transactions_are_atomic() {
    let request = txn(vec![], vec![op_put("c", "x"), op_put("d", "y"), op_delete("b", "")], vec![]);
    let whole = [put_event(kv("c", "x", 6)), put_event(kv("d", "y", 6)), delete_event("b", 6)];
    let mut unknown = with([op(9, 10, request, Outcome::Unknown)]);
    unknown.log.steps.extend(steps(whole.clone()));
    assert_passes(&unknown);
    unknown.log.steps[4].events.pop();
    assert_kinds(&unknown, &[Kind::Unexplained]);
    let mut apart = unknown.clone();
    apart.log.steps[4].events = vec![whole[0].clone()];
    apart.log.steps.extend(steps([put_event(kv("d", "y", 7))]));
    assert_kinds(&apart, &[Kind::Unexplained]);
}

#[test]
fn nested_compares_see_the_state_before_the_transaction() {
    let inner = txn_request(vec![mod_is("c", 0)], vec![op_put("d", "new")], vec![op_put("d", "old")]);
    let request = txn(vec![], vec![op_put("c", "x"), op_txn(inner)], vec![]);
    let put = Response::Put { prev: None };
    let inner = Response::Txn { succeeded: true, responses: vec![put.clone()] };
    let response = Response::Txn { succeeded: true, responses: vec![put, inner] };
    let mut history = with([op(9, 10, request, done(6, response))]);
    history.log.steps.extend(steps([put_event(kv("c", "x", 6)), put_event(kv("d", "new", 6))]));
    assert_passes(&history);
    history.log.steps[4].events[1] = put_event(kv("d", "old", 6));
    assert_kinds(&history, &[Kind::LostWrite]);
}

#[test]
fn prev_kv_and_ignore_value_are_checked() {
    let b = kv("b", "3", 4);
    let keep = Request::Put(PutRequest { ignore_value: true, prev_kv: true, ..put_request("b", "") });
    let mut history = with([op(9, 10, keep, done(6, Response::Put { prev: Some(b.clone()) }))]);
    history.log.steps.extend(steps([put_event(next_version(&b, "3", 6))]));
    assert_passes(&history);
    history.ops[4].outcome = put_done(6);
    assert_kinds(&history, &[Kind::WrongAnswer]);
    // With an unknown outcome, the put is matched by its key alone.
    history.ops[4].outcome = Outcome::Unknown;
    assert_passes(&history);

    let all = Request::DeleteRange(DeleteRangeRequest { prev_kv: true, ..delete_request("a", "\0") });
    let gone = Response::DeleteRange { deleted: 1, prevs: vec![b] };
    let mut history = with([op(9, 10, all, done(6, gone))]);
    history.log.steps.extend(steps([delete_event("b", 6)]));
    assert_passes(&history);
    let Outcome::Done(done) = &mut history.ops[4].outcome else { panic!() };
    done.response = Response::DeleteRange { deleted: 2, prevs: vec![] };
    assert_kinds(&history, &[Kind::WrongAnswer]);
}

#[test]
fn key_versions_in_the_log_match_the_writes() {
    let mut history = base();
    history.log.steps[1].events[0].kv.as_mut().unwrap().version = 7;
    assert_kinds(&history, &[Kind::LostWrite]);
}

#[test]
fn the_log_is_dense() {
    let mut hole = base();
    hole.log.steps.remove(1);
    hole.ops.remove(1);
    hole.ops.truncate(1);
    hole.log.steps.truncate(2);
    let report = hole.check();
    assert!(report.count(Kind::LogGap) == 1, "{report}");
}

#[test]
fn errors_must_be_justified_by_a_possible_state() {
    let at = |revision: i64| Request::Range(RangeRequest { revision, ..range_request("a", "") });
    let refused = |at: u64, request, why| op(at, at + 1, request, Outcome::Refused(why));
    let compact = |at: u64, revision| op(at, at + 1, Request::Compact { revision }, done(5, Response::Compact));
    assert_passes(&with([compact(9, 4), refused(11, at(3), Refusal::Compacted)]));
    assert_kinds(&with([compact(9, 4), refused(11, at(4), Refusal::Compacted)]), &[Kind::WrongRefusal]);
    assert_kinds(&with([refused(11, at(3), Refusal::Compacted)]), &[Kind::WrongRefusal]);
    assert_passes(&with([compact(9, 4), refused(11, Request::Compact { revision: 4 }, Refusal::Compacted)]));
    assert_kinds(
        &with([
            compact(9, 4),
            op(11, 12, at(3), done(5, range_response(vec![next_version(&kv("a", "1", 2), "2", 3)]))),
        ]),
        &[Kind::ReadCompacted],
    );

    assert_passes(&with([refused(9, at(6), Refusal::FutureRevision)]));
    assert_kinds(&with([refused(9, at(5), Refusal::FutureRevision)]), &[Kind::WrongRefusal]);

    let keep = |key: &str| Request::Put(PutRequest { ignore_value: true, ..put_request(key, "") });
    assert_passes(&with([refused(9, keep("a"), Refusal::KeyNotFound)]));
    assert_kinds(&with([refused(9, keep("b"), Refusal::KeyNotFound)]), &[Kind::WrongRefusal]);
    assert_passes(&with([refused(5, keep("b"), Refusal::KeyNotFound)]));
}

#[test]
fn a_history_may_start_from_a_base_state() {
    let mut history = base();
    history.log.base_revision = 2;
    history.log.base = vec![kv("a", "1", 2)];
    history.log.steps.remove(0);
    history.ops.remove(0);
    assert_passes(&history);
    history.log.base[0].value = bytes("else");
    assert_passes(&history);
    history.ops.push(op(1, 2, get("a"), done(2, range_response(vec![kv("a", "1", 2)]))));
    assert_kinds(&history, &[Kind::WrongAnswer]);
}

#[test]
fn states_at_the_same_point_are_equal() {
    let state = |name: &str, at: &str, digest: u8| NodeState { name: name.into(), at: at.into(), digest: vec![digest] };
    let mut history = base();
    history.states = vec![state("n1", "5", 1), state("n2", "5", 1), state("n3", "4", 2)];
    assert_passes(&history);
    history.states.push(state("restored from the bucket", "5", 2));
    assert_kinds(&history, &[Kind::NodesDiffer]);
}

#[test]
fn diverging_logs_are_reported() {
    let (good, mut bad) = (base().log.steps, base().log.steps);
    let mut report = Report::default();
    let log = Log::merge([("n1", &good[..2]), ("n2", &good[1..])], &mut report);
    assert!(report.is_empty() && log.steps == good);
    bad[1].events[0].kv.as_mut().unwrap().value = bytes("else");
    Log::merge([("n1", &good[..]), ("n2", &bad[..])], &mut report);
    assert_eq!(report.kinds(), [Kind::NodesDiffer]);
}
