//! Mistakes with buckets neither split, replace nor rewind a cluster (R13, R14).

use netsy_mutants::Mutant;
use netsy_sim::run::{RunResult, run};
use netsy_sim::scenario::{DiskFate, Fault, Scenario};

/// Runs the scenario, which must pass, and must fail with the mutant for the reason `text`.
fn holds(mutant: Mutant, text: &str, scenario: Scenario) -> RunResult {
    let broken = run(scenario.clone(), Some(mutant), false).violations;
    assert!(broken.iter().any(|violation| violation.contains(text)), "{mutant:?}: {broken:?}");
    clean(scenario)
}

fn clean(scenario: Scenario) -> RunResult {
    let finding = run(scenario, None, false);
    assert!(finding.violations.is_empty(), "{:?}", finding.violations);
    finding
}

fn after(nodes: usize, at: u64, fault: Fault) -> Scenario {
    Scenario {
        clients_from: at - 2_000,
        think_time_max: 500,
        ..Scenario::scripted(1, nodes, -1, at + 20_000, &[(at, fault)])
    }
}

#[test]
fn a_foreign_database_is_refused_and_kept() {
    let finding =
        holds(Mutant::IgnoreClusterIdentity, "was not refused", after(3, 6_000, Fault::ForeignDatabase { node: 1 }));
    assert_eq!((finding.count("foreign database refused"), finding.count("database_set_aside")), (1, 0));
}

#[test]
fn a_member_on_another_clusters_store_stops_and_keeps_its_database() {
    let scenario = after(3, 6_000, Fault::OtherStore { node: 1, disk: DiskFate::Kept });
    let finding = clean(scenario);
    assert_eq!((finding.count("stopped on another store"), finding.count("database_set_aside")), (1, 0));
}

#[test]
fn a_wiped_member_on_an_empty_store_stops_without_serving() {
    for listed in [false, true] {
        let finding =
            clean(Scenario { listed, ..after(3, 6_000, Fault::OtherStore { node: 2, disk: DiskFate::Wiped }) });
        assert_eq!((finding.count("stopped on another store"), finding.count("cluster_created")), (1, 1));
    }
}

#[test]
fn a_live_member_is_not_replaced_even_if_only_the_bucket_shows_it() {
    // After a minute the cluster is steady, and renews its lock only when challenged.
    for (nodes, at, reaches_peers) in [(3, 6_000, true), (3, 60_000, false), (1, 60_000, false)] {
        let scenario = after(nodes, at, Fault::ForeignNode { node: nodes - 1, reaches_peers });
        let finding = holds(Mutant::TakeOverLiveMember, "was not refused", scenario);
        let counts = ["foreign node refused", "primary_begun", "elector_begun"].map(|event| finding.count(event));
        assert_eq!(counts, [1; 3], "{nodes} nodes at {at}");
    }
}

#[test]
fn a_dead_member_is_replaced_from_another_machine() {
    for (nodes, challenges) in [(1, 1), (3, 0)] {
        let crash = Fault::Crash { node: 0, down: 10, disk: DiskFate::Wiped };
        let finding = clean(Scenario { new_machines: true, ..after(nodes, 6_000, crash) });
        assert_eq!((finding.count("takeover_check"), finding.count("replacement refused")), (challenges, 0));
        assert!(!finding.halted);
    }
}

#[test]
fn a_minority_on_its_own_store_forms_no_cluster() {
    let boot = |node| (5_000, Fault::Crash { node, down: 0, disk: DiskFate::Kept });
    let faults = [(0, Fault::OtherStore { node: 2, disk: DiskFate::Kept }), boot(0), boot(1)];
    let scenario = Scenario { listed: true, started: 0, ..Scenario::scripted(1, 3, -1, 15_000, &faults) };
    let finding = holds(Mutant::FormWithoutMajority, "serves another store", scenario);
    assert_eq!((finding.count("stopped on another store"), finding.count("cluster_created")), (1, 1));
}

#[test]
fn a_restart_without_the_initial_flags_keeps_the_peer_url() {
    let faults: Vec<_> = (0..3).map(|node| (6_000 + 6_000 * node as u64, Fault::DropFlags { node })).collect();
    let scenario = Scenario { listed: true, ..Scenario::scripted(1, 3, -1, 24_000, &faults) };
    assert_eq!(holds(Mutant::DefaultPeerUrlWins, "advertises", scenario).faults, 3);
}

#[test]
fn an_incomplete_bucket_is_served_only_once_it_is_whole() {
    for (nodes, quorum, count) in [(3, -1, 3), (1, 0, 2), (1, -1, usize::MAX)] {
        let mut faults = vec![(6_000, Fault::StopAll { down: 9_000 })];
        faults.extend((0..nodes).map(|node| (14_500, Fault::Wipe { node })));
        faults.push((14_500, Fault::HideChunks { count, length: 15_000 }));
        let finding =
            holds(Mutant::IgnoreReach, "other entries replaced", Scenario::scripted(3, nodes, quorum, 35_000, &faults));
        assert!(!finding.puts.iter().any(|at| (14_500..29_500).contains(at)), "{nodes} nodes");
        assert_eq!(finding.count("cluster_resumed").min(1), 1);
    }
}

#[test]
fn a_clock_that_is_seconds_off_is_reported() {
    // Clocks differ by up to a second from the start.
    let warnings =
        |by| clean(Scenario::scripted(1, 3, -1, 12_000, &[(0, Fault::Clock { node: 2, by })])).count("clock_skew");
    assert_eq!([warnings(0), warnings(5_000)], [0, 4]);
}
