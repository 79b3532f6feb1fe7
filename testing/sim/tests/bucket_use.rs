//! What a cluster requests from the bucket while idle, and how many requests a failover or a transfer waits for.

use netsy_protocol::delegation::Elections;
use netsy_sim::run::{RunResult, run};
use netsy_sim::scenario::{DiskFate, Fault, Scenario};

/// By this time an undisturbed cluster is steady.
const STEADY: u64 = 60_000;
/// Long enough to make the network and the disks negligible.
const CALL_MS: u64 = 100;

fn clean(scenario: Scenario) -> RunResult {
    let finding = run(scenario, None, false);
    assert!(finding.violations.is_empty(), "{:?}", finding.violations);
    finding
}

/// Default settings, and no clients before `clients_from`.
fn idle(nodes: usize, clients_from: u64, end: u64, faults: &[(u64, Fault)]) -> Scenario {
    let mut scenario = Scenario::scripted(1, nodes, -1, end, faults);
    (scenario.clients_from, scenario.watchers, scenario.settings.leader_timeout) = (clients_from, 0, 10_000);
    scenario
}

/// The longest time without an acknowledged put around `fault`, in bucket calls.
fn pause(at: u64, fault: Fault, seed: u64) -> f64 {
    let mut scenario = idle(3, at - 1_500, at + 3_000, &[(at, fault)]);
    (scenario.seed, scenario.clients, scenario.think_time_max) = (seed, 12, 2);
    (scenario.weather.store_ms, scenario.weather.sync_ms) = ((CALL_MS, CALL_MS), (1, 1));
    // An upload that happens to be in flight would add a part of a call.
    scenario.upkeep.chunk_age = 5_000;
    let finding = clean(scenario);
    assert_eq!(finding.count("primary_begun"), 2);
    let puts: Vec<_> = finding.puts.into_iter().filter(|put| (at - 500..at + 3_000).contains(put)).collect();
    puts.windows(2).map(|pair| pair[1] - pair[0]).max().expect("puts") as f64 / CALL_MS as f64
}

#[test]
fn an_idle_cluster_costs_at_most_three_dollars_a_month() {
    let (warm_up, window) = (200_000, 600_000);
    for nodes in [1, 3] {
        let [short, long] = [warm_up, warm_up + window].map(|end| clean(idle(nodes, end, end, &[])));
        let millions = |kind| (long.count(kind) as f64 - short.count(kind) as f64) * 30.0 * 86.4 / window as f64;
        let [put, get, list] = ["bucket PUT", "bucket GET", "bucket LIST"].map(millions);
        let dollars = 5.0 * (put + list) + 0.4 * get;
        println!("{nodes} nodes: {put:.2} PUT, {get:.2} GET, {list:.2} LIST, ${dollars:.2}");
        assert!((1.0..=3.0).contains(&dollars), "{nodes} nodes: ${dollars:.2}");
    }
}

#[test]
fn the_rehearsal_adds_no_requests_to_an_idle_cluster() {
    let reads = |checks_restart| {
        let scenario = Scenario { elections: Elections::Voters, checks_restart, ..idle(3, 150_000, 150_000, &[]) };
        clean(scenario).count("bucket GET")
    };

    // The schedules differ a little. Each of the four rounds of checks would add at least nine reads.
    let [without, with] = [false, true].map(reads);
    assert!(with < without + 18, "{without} reads without the check, and {with} with it");
}

#[test]
fn a_node_that_reaches_only_the_bucket_does_not_take_the_lock_from_a_steady_elector() {
    for nodes in [2, 4] {
        let node = nodes - 1;
        let faults = [
            (STEADY, Fault::Isolate { node, length: 30_000 }),
            (STEADY, Fault::Crash { node, down: 10, disk: DiskFate::Kept }),
        ];
        let finding = clean(Scenario { started: node, ..idle(nodes, STEADY + 30_000, STEADY + 30_000, &faults) });
        assert_eq!((finding.count("elector_ended"), finding.count("primary_begun")), (0, 1), "{nodes} nodes");
    }
}

#[test]
fn a_node_that_stops_hearing_a_steady_elector_does_not_take_its_lock() {
    // One of these cuts loses only the Elector's messages to one node.
    for (from, to) in [(0, 1), (1, 2), (2, 0)] {
        let faults = [(STEADY, Fault::Cut { from, to, length: 30_000 })];
        let finding = clean(idle(3, STEADY + 30_000, STEADY + 30_000, &faults));
        assert_eq!(finding.count("elector_ended"), 0, "from {from} to {to}");
    }
}

#[test]
fn a_node_with_another_name_replaces_a_steady_elector_that_is_gone() {
    let gone = Fault::PowerLoss { node: 0, down: 60_000 };
    let faults = [(STEADY, gone), (STEADY, Fault::Crash { node: 1, down: 10, disk: DiskFate::Kept })];
    let finding = clean(Scenario { started: 1, ..idle(2, STEADY, STEADY + 15_000, &faults) });
    let first = finding.puts.iter().find(|at| **at > STEADY).expect("writes resume") - STEADY;
    assert!(first < 10_000, "after {first} ms");
}

#[test]
fn a_steady_cluster_fails_over_as_fast_as_one_that_has_just_started() {
    let fault = Fault::CrashPrimary { down: 5_000, disk: DiskFate::Kept };
    let [fresh, steady] = [10_000, STEADY].map(|at| (1..=3).map(|seed| pause(at, fault, seed)).sum::<f64>() / 3.0);
    println!("{fresh:.1} and {steady:.1} bucket calls");
    assert!(steady <= fresh + 0.5, "{fresh:.1} bucket calls, and {steady:.1} when steady");
}

#[test]
fn a_leadership_transfer_pauses_writes_for_three_bucket_calls() {
    let runs = [(1, 10_000), (2, 10_333), (3, 10_666), (4, STEADY)];
    let calls = runs.map(|(seed, at)| pause(at, Fault::Move, seed));

    // A write that is being evaluated when the pause begins can miss the last chunk. The successor then uploads it.
    let with_fourth_call = calls.iter().filter(|calls| **calls >= 3.8).count();
    assert!(with_fourth_call <= 1 && calls.iter().all(|calls| *calls < 4.8), "{calls:.1?} bucket calls");
}
