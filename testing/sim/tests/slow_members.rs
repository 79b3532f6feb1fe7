//! One slow member slows nobody. The latencies are in simulated time, so they do not depend on the machine.

use netsy_api::etcdserverpb::{PutRequest, RangeRequest};
use netsy_history::{Op, Outcome, Request};
use netsy_mutants::Mutant;
use netsy_protocol::delegation::Elections;
use netsy_sim::run::{RunResult, run};
use netsy_sim::scenario::{Fault, Scenario, Weather};
use std::ops::Range;

/// When the faults begin, in milliseconds. n0 is the Primary then.
const FROM: u64 = 10_000;
const HEALTHY: Range<u64> = 6_000..FROM;
const LEASE: i64 = 77;

fn put(at: u64) -> Request {
    Request::Put(PutRequest { key: "k".into(), value: at.to_string().into(), ..PutRequest::default() })
}

fn get(_: u64) -> Request {
    Request::Range(RangeRequest { key: "k".into(), ..RangeRequest::default() })
}

fn renew(_: u64) -> Request {
    Request::LeaseKeepAlive { id: LEASE }
}

/// Sends each of `requests` through every node in turn, until `end`.
fn scenario(elections: Elections, end: u64, faults: &[(u64, Fault)], requests: &[fn(u64) -> Request]) -> Scenario {
    let mut scenario = Scenario::scripted(5, 3, -1, end + 3_000, faults);
    // A start without the bucket keeps the others from founding the cluster.
    scenario.faults.extend([1, 2].map(|node| (0, Fault::CutStore { node, length: 1_000 })));
    (scenario.elections, scenario.clients_from) = (elections, end + 2_000);
    scenario.weather = Weather { slow_sync_ms: (200, 200), ..Weather::FAIR };
    let turns = (HEALTHY.start..end).step_by(70).enumerate();
    scenario.requests = turns.map(|(turn, at)| (at, turn % 3, requests[turn / 3 % requests.len()](at))).collect();
    scenario.requests.push((HEALTHY.start - 500, 0, Request::LeaseGrant { id: LEASE, ttl: 600 }));
    scenario
}

fn load(elections: Elections, end: u64, faults: &[(u64, Fault)], requests: &[fn(u64) -> Request]) -> RunResult {
    let result = run(scenario(elections, end, faults, requests), None, false);
    assert_eq!(result.violations, Vec::<String>::new());
    result
}

/// The sorted latencies of the requests through `node` that began `during` that time. All must have succeeded.
fn latencies(result: &RunResult, node: u32, during: Range<u64>) -> Vec<u64> {
    let latency = |op: &Op| {
        assert!(matches!(op.outcome, Outcome::Done(_)), "{op}");
        op.returned - op.invoked
    };
    let ops = result.history.iter().filter(|op| op.node == node && during.contains(&op.invoked));
    let mut latencies: Vec<u64> = ops.map(latency).collect();
    latencies.sort_unstable();
    latencies
}

fn median(result: &RunResult, node: u32, during: Range<u64>) -> u64 {
    let latencies = latencies(result, node, during);
    latencies[latencies.len() / 2]
}

fn transfers(result: &RunResult) -> u64 {
    result.counters.get("slow_primary_replaced").copied().unwrap_or_default()
}

#[test]
fn a_sync_of_two_seconds_on_any_member_delays_no_request() {
    for slow in [0, 1] {
        let stalls = [FROM, FROM + 3_000].map(|at| (at, Fault::StallSync { node: slow, length: 2_000 }));
        let result = load(Elections::Voters, FROM + 6_000, &stalls, &[put, get]);
        for node in 0..3 {
            let slowest = latencies(&result, node, FROM..FROM + 6_000).pop();
            assert!(slowest.is_some_and(|slowest| slowest <= 150), "n{slow} stalls: {slowest:?} ms at n{node}");
        }
    }
}

#[test]
fn a_replica_keeps_values_in_memory_until_it_has_stored_them() {
    fn large_put(at: u64) -> Request {
        let (key, value) = (format!("k{at}"), format!("{at:4096}"));
        Request::Put(PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() })
    }
    fn list(_: u64) -> Request {
        Request::Range(RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() })
    }
    for mutant in [None, Some(Mutant::UnstoredValuesEvicted)] {
        let stall = [(FROM, Fault::StallSync { node: 1, length: 2_000 })];
        let mut scenario = scenario(Elections::Voters, FROM + 2_000, &stall, &[large_put, list]);
        // The values do not fit the cache.
        scenario.upkeep.small_limits = true;
        let result = run(scenario, mutant, false);
        let lists = || result.history.iter().filter(|op| op.invoked < FROM + 2_000 && !op.request.may_write());
        let are_served = result.violations.is_empty() && lists().count() > 0 && lists().all(|op| op.done().is_some());
        assert_eq!(are_served, mutant.is_none(), "{:?}", result.violations);
    }
}

#[test]
fn a_backlog_of_several_batches_marks_only_stored_entries_as_applied() {
    fn put_large_during_stall(at: u64) -> Request {
        let value = vec![b'v'; if at < FROM { 1 } else { 256 << 10 }];
        Request::Put(PutRequest { key: "k".into(), value: value.into(), ..PutRequest::default() })
    }
    let stall = [(FROM, Fault::StallSync { node: 1, length: 2_000 })];
    let violations = |mutant| {
        run(scenario(Elections::Voters, FROM + 2_000, &stall, &[put_large_during_stall]), mutant, false).violations
    };
    assert_eq!(violations(None), Vec::<String>::new());
    let caught = violations(Some(Mutant::AppliedIndexUncapped));
    assert!(caught.iter().any(|violation| violation.contains("as applied")), "{caught:?}");
}

#[test]
fn a_steadily_slow_disk_on_any_member_slows_no_request_and_moves_no_leadership() {
    for slow in [0, 1] {
        let result = load(
            Elections::Voters,
            FROM + 9_000,
            &[(FROM, Fault::SlowDisk { node: slow, length: 9_000 })],
            &[put, get],
        );
        for node in 0..3 {
            let (healthy, latencies) =
                (median(&result, node, HEALTHY), latencies(&result, node, FROM + 500..FROM + 9_000));
            assert!(latencies[latencies.len() * 9 / 10] <= 3 * healthy, "n{slow} is slow: {latencies:?} at n{node}");
        }
        assert_eq!(transfers(&result), 0);
    }
}

#[test]
fn leadership_leaves_a_member_with_slow_links_or_little_cpu_time_within_15_seconds() {
    let (recovered, end) = (FROM + 15_000, FROM + 19_000);
    let link = vec![(FROM, Fault::SlowLink { node: 0, length: end - FROM, by: 200 })];
    let throttled: Vec<_> = (FROM..end).step_by(200).map(|at| (at, Fault::Pause { node: 0, length: 180 })).collect();
    for (elections, faults) in [(Elections::Voters, &link), (Elections::Bucket, &link), (Elections::Voters, &throttled)]
    {
        let result = load(elections, end, faults, &[put]);
        assert_eq!(transfers(&result), 1, "{elections:?}, {:?}", faults[0]);
        for node in [1, 2] {
            let (healthy, now) = (median(&result, node, HEALTHY), median(&result, node, recovered..end));
            assert!(now <= 3 * healthy, "{now} ms against {healthy} ms at n{node}: {elections:?}, {:?}", faults[0]);
        }
    }
}

#[test]
fn equally_slow_members_keep_their_primary() {
    let length = 20_000;
    let disks = [0, 1, 2].map(|node| (FROM, Fault::SlowDisk { node, length }));
    let links = [0, 1, 2].map(|node| (FROM, Fault::SlowLink { node, length, by: 60 }));
    for faults in [disks, links] {
        let result = load(Elections::Voters, FROM + length, &faults, &[put]);
        assert_eq!(transfers(&result), 0, "{:?}", faults[0]);
    }
}

#[test]
fn leadership_stays_where_an_operator_has_put_it() {
    // The old Primary stops before the first write, so before any probe.
    let faults = [
        (3_000, Fault::MoveTo { node: 1 }),
        (3_500, Fault::Stop { node: 0, down: 100 }),
        (FROM, Fault::SlowLink { node: 1, length: 16_000, by: 100 }),
    ];
    let result = load(Elections::Voters, FROM + 16_000, &faults, &[put]);
    assert_eq!(transfers(&result), 0);
    assert!(median(&result, 0, FROM + 14_000..FROM + 15_000) >= 400, "n1 is the Primary");
}

#[test]
fn a_get_and_a_renewal_at_a_replica_take_one_round_trip() {
    // Both ends delay a packet.
    let (links, round_trip) = ([0, 1, 2].map(|node| (FROM, Fault::SlowLink { node, length: 5_000, by: 10 })), 40);
    for request in [get, renew] {
        let result = load(Elections::Voters, FROM + 4_000, &links, &[request]);
        let latency = median(&result, 1, FROM + 500..FROM + 4_000);
        assert!((round_trip..round_trip * 3 / 2).contains(&latency), "{latency} ms for {:?}", request(0));
    }
}
