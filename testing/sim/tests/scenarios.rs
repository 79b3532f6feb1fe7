//! Scripted scenarios on whole clusters: operator actions, outages, and races that random schedules rarely reach.

use netsy_api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use netsy_history::Request;
use netsy_mutants::Mutant;
use netsy_runtime::simulation::Work;
use netsy_sim::rare::{OPS, RUNS_MIN, SERVED, hardly_served};
use netsy_sim::run::{RunResult, run};
use netsy_sim::scenario::{DiskFate, Fault, Scenario};
use std::collections::BTreeMap;

fn clean(scenario: Scenario) -> RunResult {
    let finding = run(scenario, None, false);
    assert!(finding.violations.is_empty(), "{:?}", finding.violations);
    finding
}

#[test]
fn a_run_with_few_operations_or_faults_is_inconclusive() {
    let finding = |ops, faults, halted| RunResult { ops, faults, halted, ..RunResult::default() };
    assert_eq!(finding(1_000, 20, false).inconclusive((1_000, 20)), None);
    assert!(finding(999, 20, false).inconclusive((1_000, 20)).is_some());
    assert!(finding(1_000, 19, false).inconclusive((1_000, 20)).is_some());
    assert_eq!(finding(10, 2, true).inconclusive((1_000, 20)), None);
}

#[test]
fn a_sweep_that_served_few_operations_is_inconclusive() {
    let counters = |served: u64| BTreeMap::from([(OPS.to_owned(), 1_000), (SERVED.to_owned(), served)]);
    assert_eq!(hardly_served(RUNS_MIN, &counters(100)), None);
    assert!(hardly_served(RUNS_MIN, &counters(99)).is_some());
    assert!(hardly_served(RUNS_MIN, &BTreeMap::from([(OPS.to_owned(), 1_000)])).is_some());
}

#[test]
fn a_stopped_and_wiped_cluster_restarts_from_the_bucket() {
    for (nodes, quorum) in [(1, -1), (3, -1), (5, -1), (3, 0), (3, 1)] {
        let mut faults = vec![(6_000, Fault::StopAll { down: 9_000 })];
        faults.extend((0..nodes).map(|node| (14_500, Fault::Wipe { node })));
        let finding = clean(Scenario::scripted(3, nodes, quorum, 25_000, &faults));
        assert_eq!(finding.count("drain_done"), nodes as u64, "{nodes} nodes, quorum {quorum}");
        assert_eq!(finding.count("drain_incomplete"), 0, "{nodes} nodes, quorum {quorum}");
    }
}

#[test]
fn a_rolling_restart_never_loses_quorum() {
    let faults: Vec<(u64, Fault)> =
        (0..3).map(|node| (6_000 + 4_000 * node as u64, Fault::Stop { node, down: 500 })).collect();
    let finding = clean(Scenario::scripted(5, 3, -1, 20_000, &faults));
    assert_eq!(finding.count("drain_done"), 3);
    assert_eq!(finding.count("quorum_lost"), 0);
}

#[test]
fn the_primary_moves_on_request() {
    let faults = [(6_000, Fault::Move), (9_000, Fault::Move)];
    let finding = clean(Scenario::scripted(6, 3, -1, 14_000, &faults));
    assert!(finding.count("primary_begun") >= 3);
    assert_eq!(finding.count("operator request rejected"), 0);
    assert_eq!(finding.count("op failed"), 0, "writes wait for the next Primary");
}

#[test]
fn automatic_compaction_waits_for_watches_on_connected_nodes() {
    let mut scenario = Scenario::scripted(29, 3, -1, 40_000, &[]);
    // Nothing is written before all nodes follow.
    (scenario.watchers, scenario.clients_from, scenario.always_connected) = (3, 5_000, true);
    let finding = clean(scenario);
    assert!(finding.count("compaction_automatic") > 0, "{:?}", finding.counters);
}

#[test]
fn only_an_operator_recovers_from_permanent_quorum_loss() {
    let gone = [
        (4_000, Fault::MoveTo { node: 1 }),
        (8_000, Fault::Crash { node: 1, down: 20_000, disk: DiskFate::Wiped }),
        (8_000, Fault::Crash { node: 2, down: 20_000, disk: DiskFate::Wiped }),
    ];
    let quiet = |faults: &[(u64, Fault)]| {
        let mut scenario = Scenario::scripted(8, 3, -1, 32_000, faults);
        // A light load, so that everything is uploaded when the voters are lost.
        (scenario.clients, scenario.think_time_max) = (3, 3_000);
        scenario
    };
    let finding = clean(quiet(&gone));
    assert_eq!(finding.count("quorum lost for good"), 1, "nothing decides this by a timer");
    assert_eq!(finding.count("recovered"), 0);
    let mut recovered = gone.to_vec();
    recovered.push((14_000, Fault::Recover));
    let finding = clean(quiet(&recovered));
    assert_eq!(finding.count("recovered"), 1);
    assert_eq!(finding.count("quorum lost for good"), 0);
}

fn voters(finding: &RunResult) -> Vec<String> {
    let mut voters: Vec<String> =
        finding.manifest.iter().flat_map(|m| &m.voters).map(|v| v.node_id.to_string()).collect();
    voters.sort();
    voters
}

#[test]
fn a_dead_member_is_removed_and_rejoins_as_a_voter() {
    let gone = (6_000, Fault::Crash { node: 2, down: 60_000, disk: DiskFate::Kept });
    let mut scenario = Scenario::scripted(12, 3, -1, 20_000, &[gone, (9_000, Fault::Remove { node: 2 })]);
    let finding = clean(scenario.clone());
    assert_eq!(voters(&finding), ["n0", "n1", "n2"], "it runs again once things are calm");
    assert!(finding.count("voters_changed") >= 3, "two joined, one left and came back");
    assert_eq!(finding.count("operator request rejected"), 0);
    // With n2 removed, an election needs only one promise, so one of the other two may fail.
    scenario.faults.push((12_000, Fault::CrashPrimary { down: 60_000, disk: DiskFate::Kept }));
    let finding = clean(scenario);
    assert_eq!(finding.count("quorum_lost"), 0);
    assert!(finding.count("primary_begun") >= 2);
}

#[test]
fn a_running_member_is_not_removed() {
    let finding = clean(Scenario::scripted(13, 3, -1, 14_000, &[(6_000, Fault::Remove { node: 1 })]));
    assert_eq!(finding.count("operator request rejected"), 1);
    assert_eq!(voters(&finding), ["n0", "n1", "n2"]);
}

#[test]
fn leadership_is_transferred_to_the_named_node() {
    for node in 0..3 {
        let faults = [(6_000, Fault::MoveTo { node }), (9_000, Fault::MoveTo { node: (node + 1) % 3 })];
        let finding = clean(Scenario::scripted(14, 3, -1, 14_000, &faults));
        let primary = finding.manifest.as_ref().map(|m| m.primary.node_id.to_string());
        assert_eq!(primary, Some(format!("n{}", (node + 1) % 3)));
        assert_eq!(finding.count("op failed"), 0);
    }
}

#[test]
fn quorum_changes_survive_primary_crashes_and_bucket_partitions() {
    let mut faults = vec![];
    for (i, quorum) in [0, 1, 2, -1, 0, -1].into_iter().enumerate() {
        let at = 5_000 + 5_000 * i as u64;
        faults.push((at, Fault::SetQuorum { quorum }));
        // Faults during the change and after it.
        faults.push((at + 15, Fault::CutStoreOfPrimary { length: 600 }));
        faults.push((at + 2_000, Fault::CrashPrimary { down: 700, disk: DiskFate::Kept }));
        faults.push((at + 3_500, Fault::SetCopies { copies: 1 + i % 2 }));
    }
    for nodes in [3, 5] {
        let finding = clean(Scenario::scripted(15, nodes, -1, 38_000, &faults));
        let manifest = finding.manifest.as_ref().expect("a manifest");
        assert_eq!((manifest.quorum, manifest.copies_min), (-1, 2));
        assert!(finding.count("voters_changed") >= 8, "{:?}", finding.counters);
    }
}

#[test]
fn a_node_that_returns_with_discarded_entries_rebuilds() {
    let faults = [
        (5_000, Fault::MoveTo { node: 1 }),
        // n1 and n2 commit without n0 and without the bucket, then crash.
        (8_000, Fault::StoreDown { length: 4_000 }),
        (8_000, Fault::Isolate { node: 0, length: 4_000 }),
        (11_000, Fault::Crash { node: 1, down: 15_000, disk: DiskFate::Kept }),
        (11_000, Fault::Crash { node: 2, down: 15_000, disk: DiskFate::Kept }),
        (16_000, Fault::Recover),
    ];
    let finding = clean(Scenario::scripted(16, 3, -1, 30_000, &faults));
    assert_eq!(finding.count("recovered"), 1);
    assert_eq!(finding.count("recovery lost entries"), 1);
    assert_eq!(finding.count("database_unusable"), 2, "{:?}", finding.counters);
    let halts = run(Scenario::scripted(16, 3, -1, 30_000, &faults), Some(Mutant::HaltOnRecovered), false);
    assert!(halts.violations.iter().any(|b| b.contains("committed_entries_lost")), "{:?}", halts.violations);
    let without_an_operator: Vec<(u64, Fault)> = faults[..5].to_vec();
    let finding = clean(Scenario::scripted(16, 3, -1, 30_000, &without_an_operator));
    assert_eq!(finding.count("database_unusable"), 0);
    assert!(finding.count("quorum_lost") > 0);
}

#[test]
fn a_recovery_that_names_too_few_nodes_times_out() {
    let faults = [
        (6_000, Fault::Crash { node: 1, down: 40_000, disk: DiskFate::Wiped }),
        (7_000, Fault::Pause { node: 2, length: 30_000 }),
        // The recovery names only n1, but n2 does not respond either.
        (8_000, Fault::Recover),
    ];
    let finding = clean(Scenario::scripted(19, 3, -1, 25_000, &faults));
    assert_eq!((finding.count("recovery requested"), finding.count("recovered")), (1, 0));
    assert_eq!(finding.count("operator request rejected"), 1, "after ten seconds: {:?}", finding.counters);
}

#[test]
fn a_primary_with_a_full_disk_transfers_leadership() {
    let faults = [(5_000, Fault::MoveTo { node: 1 }), (8_000, Fault::FullDisk { node: 1, length: 8_000 })];
    let finding = clean(Scenario::scripted(18, 3, -1, 18_000, &faults));
    assert!(finding.count("the Primary is transferring leadership") >= 1, "{:?}", finding.counters);
    let primary = finding.manifest.as_ref().map(|m| m.primary.node_id.to_string());
    assert_ne!(primary, Some("n1".to_string()));
}

#[test]
fn a_node_whose_disk_becomes_full_while_it_takes_over_is_replaced() {
    let mut replaced = 0;
    // The disk fills at different points of n1's takeover.
    for after in (0..600).step_by(20) {
        let faults = [
            (4_000, Fault::MoveTo { node: 0 }),
            (6_000, Fault::MoveTo { node: 1 }),
            (6_000 + after, Fault::FullDisk { node: 1, length: 9_000 }),
        ];
        let finding = clean(Scenario::scripted(28, 3, -1, 14_000, &faults));
        let primary = finding.manifest.as_ref().map(|m| m.primary.node_id.to_string());
        assert_ne!(primary, Some("n1".to_string()), "full after {after} ms");
        replaced += finding.count("the elected Primary has not taken over")
            + finding.count("this node was elected and cannot act in that term");
    }
    assert!(replaced > 0);
}

#[test]
fn a_cluster_that_lost_all_disks_resumes_after_a_recovery() {
    // The nodes return under the voters' names, but a response from a new incarnation is not the voter's. By default a
    // single node acknowledges only uploaded writes, so its disk holds nothing unique and no promise is needed.
    for (nodes, copies) in [(1, 2), (1, 1), (3, 2)] {
        let needs_operator = nodes >= copies;
        let wipe = |node| (8_000, Fault::Crash { node, down: 1_000, disk: DiskFate::Wiped });
        let mut faults: Vec<(u64, Fault)> = (0..nodes).map(wipe).collect();
        let quiet = |faults: &[(u64, Fault)]| {
            let mut scenario = Scenario::scripted(8, nodes, -1, 32_000, faults);
            (scenario.clients, scenario.think_time_max) = (3, 3_000);
            scenario.settings.copies_min = copies;
            scenario
        };
        if needs_operator {
            let finding = clean(quiet(&faults));
            assert_eq!(finding.count("quorum lost for good"), 1, "{nodes} nodes");
        }
        faults.push((14_000, Fault::Recover));
        let finding = clean(quiet(&faults));
        assert_eq!(finding.count("recovered"), u64::from(needs_operator), "{nodes} nodes");
        assert_eq!(finding.count("quorum lost for good"), 0, "{nodes} nodes");
    }
}

#[test]
fn a_new_node_reads_the_object_log_and_follows() {
    // The node joins before the first compaction, while the Primary still has all entries.
    let joins = (3_000, Fault::Crash { node: 2, down: 10, disk: DiskFate::Wiped });
    let run_with = |faults: &[(u64, Fault)]| {
        let mut scenario = Scenario::scripted(17, 3, -1, 12_000, faults);
        (scenario.started, scenario.upkeep.small_limits, scenario.think_time_max) = (2, true, 10);
        scenario.clients_from = 1_500;
        let finding = clean(scenario);
        assert_eq!(voters(&finding), ["n0", "n1", "n2"]);
        finding.count("follower_far_behind")
    };
    assert_eq!(run_with(&[joins]), 1);
    // If it loses the bucket while loading, the Primary streams it everything.
    let away = Fault::CutStore { node: 2, length: 9_000 };
    let sent: Vec<u64> = (3_050..3_400).step_by(25).map(|at| run_with(&[joins, (at, away)])).collect();
    assert!(sent.contains(&0) && sent.contains(&1), "{sent:?}");
}

#[test]
fn a_bucket_outage_does_not_stop_quorum_writes() {
    let faults = [(6_000, Fault::StoreDown { length: 10_000 })];
    let finding = clean(Scenario::scripted(92, 3, -1, 20_000, &faults));
    assert_eq!(finding.count("op failed"), 0);
}

#[test]
fn losing_the_elector_alone_stops_no_write() {
    // The cluster's creator starts as both Elector and Primary, so the Primary is moved first.
    let run_with = |faults: &[(u64, Fault)]| clean(Scenario::scripted(11, 3, -1, 16_000, faults));
    let apart = (5_000, Fault::Move);
    let finding = run_with(&[apart, (8_000, Fault::CrashElector { down: 3_000 })]);
    assert!(finding.count("elector_begun") >= 2);
    let term = |finding: &RunResult| finding.manifest.as_ref().map(|m| m.term);
    assert_eq!(term(&finding), term(&run_with(&[apart])), "the Primary stays");
    // At most the four clients' requests that were in flight on the crashed node fail.
    assert!(finding.count("op failed") <= 4, "{:?}", finding.counters);
}

#[test]
fn the_primary_repairs_a_snapshot_that_lost_a_part() {
    let mut scenario = Scenario::scripted(42, 3, -1, 30_000, &[(9_000, Fault::LoseSnapshotPart)]);
    // One snapshot before the loss, and none due after it.
    (scenario.clients_from, scenario.upkeep.snapshot_records) = (29_000, 100);
    let put = |at: u64| PutRequest { key: "k".into(), value: at.to_string().into(), ..PutRequest::default() };
    scenario.requests = (3_000..4_200).step_by(10).map(|at| (at, 0, Request::Put(put(at)))).collect();
    let finding = clean(scenario);
    assert_eq!((finding.count("bucket_damaged"), finding.count("bucket_repaired")), (1, 1), "{:?}", finding.counters);
}

/// Asserts that the scenario passes, and that with the mutant it has a violation that contains `sign`.
fn caught(mutant: Mutant, scenario: &Scenario, sign: &str) -> RunResult {
    let finding = clean(scenario.clone());
    let violations = run(scenario.clone(), Some(mutant), false).violations;
    assert!(violations.iter().any(|b| b.contains(sign)), "{mutant:?} shows {violations:?}");
    finding
}

/// `scenario` with the first of `seeds` under which `mutant` causes a violation.
fn first_to_catch(mutant: Mutant, scenario: &Scenario, seeds: std::ops::Range<u64>) -> Scenario {
    seeds
        .map(|seed| Scenario { seed, ..scenario.clone() })
        .find(|scenario| !run(scenario.clone(), Some(mutant), false).violations.is_empty())
        .expect("a schedule that catches the mutant")
}

/// The Primary loses its peers and the bucket. Afterwards another node takes a write, and the old Primary gets `request`.
fn unaware_deposed_primary(request: Request) -> Scenario {
    let faults = [
        (5_000, Fault::MoveTo { node: 0 }),
        (9_000, Fault::Isolate { node: 0, length: 12_000 }),
        (9_000, Fault::CutStore { node: 0, length: 12_000 }),
    ];
    let mut scenario = Scenario::scripted(30, 3, -1, 22_000, &faults);
    (scenario.watchers, scenario.clients_from) = (0, 21_000);
    let put = PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
    scenario.requests = vec![(16_000, 1, Request::Put(put)), (17_000, 0, request)];
    scenario
}

#[test]
fn a_deposed_primary_serves_no_read() {
    let scenario = unaware_deposed_primary(Request::Range(RangeRequest { key: "k".into(), ..Default::default() }));
    caught(Mutant::NoReadCheck, &scenario, "RealTime");
    caught(Mutant::ConfirmQuorumMinusOne, &scenario, "RealTime");
}

#[test]
fn a_deposed_primary_does_not_report_that_a_write_changed_nothing() {
    let delete = Request::DeleteRange(DeleteRangeRequest { key: "k".into(), ..Default::default() });
    caught(Mutant::UnprovenAnswers, &unaware_deposed_primary(delete), "RealTime");
}

/// With no voters an election needs no promises. Otherwise a cluster could not restart from the bucket alone.
#[test]
fn a_cluster_without_voters_elects_any_node() {
    let mut faults = vec![(6_000, Fault::StopAll { down: 9_000 })];
    faults.extend((0..3).map(|node| (14_500, Fault::Wipe { node })));
    let finding = caught(Mutant::NobodyElects, &Scenario::scripted(3, 3, -1, 25_000, &faults), "not settled");
    assert_eq!(finding.count("drain_incomplete"), 0);
}

#[test]
fn a_read_lease_release_is_withdrawn_before_the_lease_is_used_again() {
    let away = |node| Fault::Isolate { node, length: 7_000 };
    let faults = [
        (5_000, Fault::MoveTo { node: 1 }),
        // n1 releases its lease for n0, then is elected again without a transfer from n0.
        (8_000, Fault::MoveTo { node: 0 }),
        (11_000, Fault::Pause { node: 2, length: 7_000 }),
        (11_000, Fault::Crash { node: 0, down: 7_000, disk: DiskFate::Kept }),
        // While n1's lease is valid, another node is elected, and must not find the old release in the manifest.
        (28_000, away(1)),
        (28_000, Fault::CutStore { node: 1, length: 7_000 }),
    ];
    // The stale read needs the election to finish within the lease, which depends on the seed.
    let mut scenarios = (21..40).map(|seed| {
        let mut scenario = Scenario::scripted(seed, 3, 0, 40_000, &faults);
        (scenario.clients, scenario.settings.read_lease) = (30, 5_000);
        scenario
    });
    let breaks =
        |scenario: &Scenario| !run(scenario.clone(), Some(Mutant::ReleasedLeaseUsed), false).violations.is_empty();
    let scenario = scenarios.find(breaks).expect("a seed that catches the mutant");
    caught(Mutant::ReleasedLeaseUsed, &scenario, "RealTime");
}

/// The lease's clock must count time spent suspended (R9).
#[test]
fn a_read_lease_expires_while_its_holder_is_suspended() {
    let faults = [
        (8_000, Fault::MoveTo { node: 1 }),
        (12_000, Fault::Isolate { node: 1, length: 20_000 }),
        (12_000, Fault::CutStore { node: 1, length: 20_000 }),
        // The other nodes wait out its lease and then write.
        (12_000, Fault::Pause { node: 1, length: 14_000 }),
    ];
    let mut scenario = Scenario::scripted(21, 3, 0, 40_000, &faults);
    (scenario.clients, scenario.settings.read_lease) = (30, 5_000);
    caught(Mutant::ClockStopsAsleep, &scenario, "RealTime");
}

#[test]
fn a_restored_backup_is_detected_even_after_failed_starts() {
    let crash = |node, down, disk| Fault::Crash { node, down, disk };
    let faults = [
        (4_000, Fault::MoveTo { node: 0 }),
        (6_000, Fault::Backup { node: 1 }),
        (6_500, crash(1, 100, DiskFate::Kept)),
        // n0 and n1 commit entries that neither n2 nor the bucket has.
        (12_000, Fault::StoreDown { length: 6_000 }),
        (12_000, Fault::Isolate { node: 2, length: 2_500 }),
        // n0 crashes. n1 is restored from the backup and restarts repeatedly without reaching its registration.
        (14_000, crash(0, 60_000, DiskFate::Kept)),
        (14_000, crash(1, 20, DiskFate::Old)),
        (14_500, crash(1, 20, DiskFate::Kept)),
        (15_000, crash(1, 20, DiskFate::Kept)),
    ];
    let scenario = Scenario::scripted(22, 3, -1, 30_000, &faults);
    caught(Mutant::ForgetBootCounter, &scenario, "another entry is committed");
    let finding = caught(Mutant::RaiseBootFirst, &scenario, "another entry is committed");
    assert_eq!(finding.count("database_is_backup"), 1);
    assert_eq!(finding.count("quorum lost for good"), 0, "n0 comes back");
}

#[test]
fn a_confirmed_read_waits_for_the_applied_index() {
    let mut scenario = Scenario::scripted(23, 3, -1, 9_000, &[]);
    (scenario.weather.apply_ms, scenario.weather.contention) = ((5, 80), 500);
    caught(Mutant::ReadsBeforeShown, &scenario, "RealTime");
}

#[test]
fn a_late_upload_response_from_an_earlier_term_commits_nothing() {
    let faults = [
        (5_000, Fault::MoveTo { node: 0 }),
        (9_000, Fault::LateAnswers { node: 0, length: 200, by: 8_500 }),
        // Leadership moves away and back. When the late response arrives, n0 has another upload in flight, which fails.
        (9_200, Fault::Isolate { node: 0, length: 4_000 }),
        (15_000, Fault::MoveTo { node: 0 }),
        (17_000, Fault::CutStore { node: 0, length: 4_000 }),
        (16_950, Fault::Isolate { node: 0, length: 4_000 }),
    ];
    let mut scenario = Scenario::scripted(24, 3, 0, 22_000, &faults);
    (scenario.clients, scenario.settings.read_lease) = (12, 0);
    scenario.requests =
        vec![(17_100, 0, Request::Put(PutRequest { key: "k".into(), value: "v".into(), ..Default::default() }))];
    let finding = caught(Mutant::UploadAnswerOfAnyTerm, &scenario, "another entry is committed");
    assert!(finding.count("primary_begun") >= 3, "{:?}", finding.counters);
}

#[test]
fn obsolete_rows_are_not_deleted_before_they_are_uploaded() {
    let put = |key: &'static str| Request::Put(PutRequest { key: key.into(), value: "v".into(), ..Default::default() });
    let mut scenario = Scenario::scripted(25, 3, -1, 14_000, &[(5_000, Fault::MoveTo { node: 0 })]);
    (scenario.watchers, scenario.clients_from, scenario.weather.store_ms) = (0, 14_000, (100, 200));
    let keys = ["k0", "k1", "k2", "k3", "k4"];
    scenario.requests = keys.iter().enumerate().map(|(i, key)| (8_000 + 20 * i as u64, 0, put(key))).collect();
    let grants = (1..=40).map(|n| (9_000 + 10 * n, 0, Request::LeaseGrant { id: 1_000 + n as i64, ttl: 60 }));
    scenario.requests.extend(grants);
    // The newest revision is compacted. Leases are then revoked without changing the revision.
    scenario.requests.push((12_000, 0, Request::Compact { revision: 6 }));
    scenario.requests.extend((1..=40).map(|n| (12_010 + 40 * n, 0, Request::LeaseRevoke { id: 1_000 + n as i64 })));
    // Whether a revocation falls between the compaction's upload and its deletions depends on the bucket's latencies.
    let scenario = first_to_catch(Mutant::DeadRowsGoBeforeLogged, &scenario, 25..45);
    let finding = caught(Mutant::DeadRowsGoBeforeLogged, &scenario, "deleted rows of entry");
    assert!(finding.count("compaction_done") > 0);
}

#[test]
fn a_snapshot_is_abandoned_when_its_writer_installs_a_newer_one() {
    let faults = [
        (2_000, Fault::MoveTo { node: 2 }),
        (3_000, Fault::Stall { node: 0, work: Work::Blocking, length: 9_000 }),
        (4_500, Fault::Isolate { node: 0, length: 5_500 }),
    ];
    let mut scenario = Scenario::scripted(1, 3, -1, 14_000, &faults);
    let upkeep = &mut scenario.upkeep;
    (upkeep.chunk_age, upkeep.snapshot_records, upkeep.small_limits) = (100, 10, true);
    (upkeep.compaction_interval, upkeep.compaction_retention) = (500, 100);
    (scenario.watchers, scenario.weather.store_ms, scenario.lagging_nodes) = (0, (2, 10), vec![0]);
    // The stall must hit the read of the rows, and no step before it.
    let scenario = first_to_catch(Mutant::SnapshotAcrossInstall, &scenario, 106..400);
    assert!(caught(Mutant::SnapshotAcrossInstall, &scenario, "its rows give").count("restore_done") > 0);
}

#[test]
fn an_old_primary_does_not_expire_a_renewed_lease() {
    // The old Primary must not expire a lease that its successor renewed.
    let keep_alive = |at, node| (at, node, Request::LeaseKeepAlive { id: 1_001 });
    let faults = [
        (5_000, Fault::MoveTo { node: 0 }),
        // n0 is paused and partitioned while the next Primary renews the lease but takes no writes.
        (11_000, Fault::Isolate { node: 0, length: 7_700 }),
        (11_000, Fault::CutStore { node: 0, length: 7_700 }),
        (11_000, Fault::Pause { node: 0, length: 7_500 }),
        // n0 resumes and finds the lease expired. The other Primary crashes, so n0's log could be the one that
        // continues.
        (18_400, Fault::CrashPrimary { down: 60_000, disk: DiskFate::Kept }),
    ];
    let mut scenario = Scenario::scripted(26, 3, -1, 40_000, &faults);
    (scenario.watchers, scenario.clients_from) = (0, 30_000);
    scenario.requests =
        vec![(10_000, 0, Request::LeaseGrant { id: 1_001, ttl: 8 }), keep_alive(16_000, 1), keep_alive(16_000, 2)];
    scenario.requests.extend([keep_alive(22_000, 0), keep_alive(22_100, 1), keep_alive(22_200, 2)]);
    let finding = caught(Mutant::RenewalLeavesNoEntry, &scenario, "LeaseEarly");
    assert!(finding.count("primary_begun") >= 4);
}

#[test]
fn committing_an_earlier_entry_does_not_confirm_leadership_for_a_request() {
    // n0 is partitioned with an entry that n1 has stored and that its own disk is slow to sync.
    let put = |value: &'static str| {
        Request::Put(PutRequest { key: "k".into(), value: value.into(), ..PutRequest::default() })
    };
    let nothing = Request::DeleteRange(DeleteRangeRequest { key: "none".into(), ..DeleteRangeRequest::default() });
    let faults = [
        (5_000, Fault::MoveTo { node: 0 }),
        (9_000, Fault::Isolate { node: 2, length: 300 }),
        (9_000, Fault::SlowDisk { node: 0, length: 2_000 }),
        (9_000, Fault::CutStore { node: 0, length: 9_000 }),
        (9_100, Fault::Isolate { node: 0, length: 8_900 }),
    ];
    let mut scenario = Scenario::scripted(27, 3, -1, 30_000, &faults);
    (scenario.watchers, scenario.clients_from, scenario.weather.slow_sync_ms) = (0, 28_000, (4_500, 4_500));
    // The others have a new Primary by the time that n0 receives a no-op delete. Then n0's sync completes.
    scenario.requests = vec![(9_010, 0, put("old")), (11_500, 1, put("new")), (12_500, 0, nothing)];
    let finding = caught(Mutant::CommitBeforeProves, &scenario, "RealTime");
    assert!(finding.count("primary_begun") >= 3);
}

#[test]
fn failover_waits_for_one_throttled_lock_write_at_most() {
    // Each node is Primary in turn, so one of the three is also the Elector. The crashes cover a whole renewal period.
    for node in 0..3 {
        let gap = |crash: u64| {
            let faults =
                [(6_000, Fault::MoveTo { node }), (crash, Fault::Crash { node, down: 6_000, disk: DiskFate::Kept })];
            let mut scenario = Scenario::scripted(40, 3, -1, crash + 7_000, &faults);
            scenario.weather.write_interval_ms = 1_000;
            let put = |at: u64| PutRequest { key: "k".into(), value: at.to_string().into(), ..PutRequest::default() };
            let times = (crash..crash + 5_000).step_by(50);
            scenario.requests = times.map(|at| (at, (node + 1) % 3, Request::Put(put(at)))).collect();
            // Responses in flight at the crash do not count.
            clean(scenario).puts.into_iter().find(|at| *at > crash + 50).expect("writes resume") - crash
        };
        let mut gaps: Vec<u64> = (12_000..13_100).step_by(100).map(gap).collect();
        gaps.sort_unstable();
        println!("n{node}: writes resume after {gaps:?} ms");
        assert!(gaps[gaps.len() / 2] <= 1_200 && gaps[gaps.len() - 1] <= 1_500, "n{node}: {gaps:?}");
    }
}

#[test]
fn uneven_store_latency_does_not_get_lock_renewals_throttled() {
    let throttled_until = |end| {
        let mut scenario = Scenario::scripted(41, 1, -1, end, &[]);
        (scenario.weather.write_interval_ms, scenario.weather.store_ms) = (1_000, (5, 900));
        clean(scenario).count("write throttled")
    };
    assert_eq!(throttled_until(60_000), throttled_until(15_000), "only startup may be throttled");
}

#[test]
fn a_late_first_manifest_replaces_none() {
    // n0 pauses at some point of its start, and n1 creates the cluster meanwhile.
    let scenario = |at| {
        let join = Fault::Crash { node: 1, down: 1, disk: DiskFate::Kept };
        let mut scenario =
            Scenario::scripted(1, 2, -1, 10_000, &[(at, Fault::Pause { node: 0, length: 8_000 }), (1_000, join)]);
        (scenario.started, scenario.clients, scenario.watchers) = (1, 1, 0);
        scenario
    };
    let is_caught =
        |scenario: &Scenario| !run(scenario.clone(), Some(Mutant::BlindFirstManifest), false).violations.is_empty();
    clean((100..1_000).step_by(10).map(scenario).find(is_caught).expect("a pause just before the first write"));
}

/// n0 is Primary, and the bucket is down from 6 s to 60 s.
fn outage(faults: &[(u64, Fault)]) -> RunResult {
    let mut all = vec![(3_000, Fault::MoveTo { node: 0 }), (6_000, Fault::StoreDown { length: 54_000 })];
    all.extend(faults);
    clean(Scenario::scripted(1, 3, -1, 68_000, &all))
}

fn puts_between(finding: &RunResult, from: u64, to: u64) -> usize {
    finding.puts.iter().filter(|at| (from..to).contains(at)).count()
}

#[test]
fn replicas_restart_one_after_the_other_during_an_outage() {
    let crash = |node, down| Fault::Crash { node, down, disk: DiskFate::Kept };
    let stop = Fault::Stop { node: 1, down: 100 };
    // In the end only n0 and n2 are left.
    let finding = outage(&[(7_000, stop), (28_000, crash(2, 100)), (42_000, crash(1, 30_000))]);
    assert_eq!((finding.count("start_without_bucket"), finding.count("witnessed")), (2, 2));
    assert!(puts_between(&finding, 30_000, 35_000) > 0 && puts_between(&finding, 50_000, 60_000) > 0);
    assert_eq!((finding.count("registered_late"), finding.count("database_set_aside")), (1, 0));
}

#[test]
fn two_replicas_of_three_that_restart_together_wait_for_the_bucket() {
    let finding = outage(&[1, 2].map(|node| (10_000, Fault::Crash { node, down: 100, disk: DiskFate::Kept })));
    assert_eq!(finding.count("start_without_bucket"), 2);
    assert_eq!(puts_between(&finding, 11_000, 60_000), 0);
}

#[test]
fn a_backup_from_before_a_start_without_the_bucket_elects_nobody() {
    let crash = |node, down, disk| Fault::Crash { node, down, disk };
    // n0 and n1 alone commit writes. Then n0 is away, and n1 has forgotten them.
    let faults = [
        (3_000, Fault::MoveTo { node: 0 }),
        (6_000, Fault::StoreDown { length: 24_000 }),
        (8_000, crash(1, 100, DiskFate::BackedUp)),
        (20_000, Fault::Cut { from: 0, to: 2, length: 10_000 }),
        (29_000, crash(0, 15_000, DiskFate::Kept)),
        (29_000, crash(1, 2_000, DiskFate::Old)),
    ];
    let scenario = Scenario::scripted(1, 3, -1, 50_000, &faults);
    assert_eq!(clean(scenario.clone()).count("database_unusable"), 1);
    assert!(!run(scenario, Some(Mutant::StampsIgnored), false).violations.is_empty());
}
