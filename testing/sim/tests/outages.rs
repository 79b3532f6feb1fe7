//! Where the voters elect, writes continue through failures during a bucket outage. Each run also checks that the bucket
//! catches up afterwards and restores the same log.

use netsy_api::etcdserverpb::PutRequest;
use netsy_history::Request;
use netsy_protocol::delegation::Elections;
use netsy_sim::run::{RunResult, run};
use netsy_sim::scenario::{DiskFate, Fault, Scenario};

const OUTAGE_AT: u64 = 6_000;
const FAULT_AT: u64 = 9_000;
const END: u64 = 30_000;
/// Longer than any run.
const FOR_GOOD: u64 = 100_000;

const OUTAGE: (u64, Fault) = (OUTAGE_AT, Fault::StoreDown { length: FOR_GOOD });

fn scenario(nodes: usize, faults: &[(u64, Fault)]) -> Scenario {
    let mut scenario = Scenario::scripted(7, nodes, -1, END, faults);
    (scenario.elections, scenario.settings.copies_min) = (Elections::Voters, nodes.min(2));
    // A client that waits for a failed node must not be the last one that could write.
    (scenario.clients, scenario.think_time_max) = (12, 200);
    scenario
}

fn clean(scenario: Scenario) -> RunResult {
    let result = run(scenario, None, false);
    assert!(result.violations.is_empty(), "{:?}", result.violations);
    result
}

fn writes_between(result: &RunResult, from: u64, to: u64) -> bool {
    result.puts.iter().any(|at| (from..to).contains(at))
}

/// Whether writes were acknowledged shortly before the faults ended.
fn recovers(nodes: usize, faults: &[(u64, Fault)]) -> bool {
    // All the random clients may be waiting for a node that is cut off, so each node also gets a scripted put.
    let put = |node| PutRequest { key: "k1".into(), value: format!("late {node}").into(), ..PutRequest::default() };
    let requests = (0..nodes).map(|node| (END - 4_000, node, Request::Put(put(node)))).collect();
    writes_between(&clean(Scenario { requests, ..scenario(nodes, faults) }), END - 5_000, END)
}

fn crash(node: usize, down: u64) -> Fault {
    Fault::Crash { node, down, disk: DiskFate::Kept }
}

/// The node and its disk never return.
fn lose(node: usize) -> Fault {
    Fault::Crash { node, down: FOR_GOOD, disk: DiskFate::Wiped }
}

#[test]
fn only_the_voters_replace_a_crashed_primary_during_an_outage() {
    let faults = [OUTAGE, (FAULT_AT, Fault::CrashPrimary { down: FOR_GOOD, disk: DiskFate::Kept })];
    assert!(writes_between(&clean(scenario(3, &faults)), FAULT_AT + 100, FAULT_AT + 600));
    let by_bucket = clean(Scenario { elections: Elections::Bucket, ..scenario(3, &faults) });
    assert!(!writes_between(&by_bucket, FAULT_AT + 100, END));
}

#[test]
fn a_partitioned_or_paused_primary_is_replaced() {
    for fault in [Fault::IsolatePrimary { length: FOR_GOOD }, Fault::PausePrimary { length: END - FAULT_AT }] {
        assert!(recovers(3, &[OUTAGE, (FAULT_AT, fault)]), "{fault:?}");
    }
}

#[test]
fn five_voters_lose_two_primaries() {
    let crash = Fault::CrashPrimary { down: FOR_GOOD, disk: DiskFate::Kept };
    assert!(recovers(5, &[OUTAGE, (FAULT_AT, crash), (FAULT_AT + 3_000, crash)]));
}

#[test]
fn members_restart_one_by_one() {
    let stops = (0..3).map(|node| (FAULT_AT + 5_000 * node as u64, Fault::Stop { node, down: 200 }));
    let result = clean(scenario(3, &stops.chain([OUTAGE]).collect::<Vec<_>>()));
    assert_eq!(result.count("start_without_bucket"), 3);
    assert!(writes_between(&result, END - 5_000, END));
}

#[test]
fn members_restart_all_at_once() {
    for nodes in [1, 2, 3] {
        assert!(recovers(nodes, &[OUTAGE, (FAULT_AT, Fault::StopAll { down: 200 })]), "{nodes} stopped");
        let losses = (0..nodes).map(|node| (FAULT_AT, Fault::PowerLoss { node, down: 500 }));
        assert!(recovers(nodes, &losses.chain([OUTAGE]).collect::<Vec<_>>()), "{nodes} lost power");
    }
}

#[test]
fn members_restart_from_their_disks_whatever_the_store_does() {
    let (length, back_at) = (FOR_GOOD, FAULT_AT + 500);
    for (fault, within) in [
        (Fault::StoreRefuses { length, reads: false }, 2_000),
        (Fault::StoreRefuses { length, reads: true }, 2_000),
        (Fault::StoreSlow { length, by: 2_000 }, 7_000),
        (Fault::StoreSlow { length, by: 10_000 }, 7_000),
    ] {
        for nodes in [1, 3] {
            let losses = (0..nodes).map(|node| (FAULT_AT, Fault::PowerLoss { node, down: 500 }));
            let result = clean(scenario(nodes, &losses.chain([(OUTAGE_AT, fault)]).collect::<Vec<_>>()));
            let first = result.puts.iter().find(|at| **at > back_at);
            assert!(writes_between(&result, back_at, back_at + within), "{nodes} nodes, {fault:?}: {first:?}");
            assert_eq!(result.count("start_without_bucket"), nodes as u64);
        }
    }
}

#[test]
fn a_slow_store_still_exposes_a_backup() {
    let faults = [
        (3_000, Fault::Backup { node: 2 }),
        (4_000, crash(2, 200)),
        (FAULT_AT - 100, Fault::StoreSlow { length: 15_000, by: 3_000 }),
        (FAULT_AT, Fault::Crash { node: 2, down: 200, disk: DiskFate::Old }),
    ];
    let result = clean(scenario(3, &faults));
    assert_eq!((result.count("database_is_backup"), result.count("start_without_bucket")), (1, 0));
}

#[test]
fn leadership_moves_without_a_failed_request() {
    let result = clean(scenario(3, &[OUTAGE, (FAULT_AT, Fault::Move), (FAULT_AT + 3_000, Fault::Move)]));
    assert_eq!(result.count("the Primary is transferring leadership"), 2);
    assert_eq!((result.count("operator request rejected"), result.count("op failed")), (0, 0));
}

#[test]
fn two_members_and_the_bucket_survive_the_loss_of_any_one() {
    let isolate = Fault::Isolate { node: 0, length: FOR_GOOD };
    for fault in [crash(0, FOR_GOOD), crash(1, FOR_GOOD), lose(0), lose(1), isolate, OUTAGE.1] {
        // Half of the requests wait for the lost node, so writes are sparse.
        let result = clean(scenario(2, &[(FAULT_AT, fault)]));
        assert!(writes_between(&result, FAULT_AT + 5_000, END), "{fault:?}");
    }
}

#[test]
fn a_member_that_alone_cannot_reach_the_bucket_restarts_and_votes() {
    let cut = (OUTAGE_AT, Fault::CutStore { node: 2, length: FOR_GOOD });
    assert!(recovers(3, &[cut, (FAULT_AT, crash(2, 200)), (FAULT_AT + 10_000, crash(1, FOR_GOOD))]));
}

#[test]
fn a_member_whose_entries_were_compacted_away_catches_up_from_a_peer() {
    let (outage, back) = (Fault::StoreDown { length: FOR_GOOD }, 13_000);
    let faults = [(3_000, crash(2, back - 3_000)), (back - 500, outage), (back, crash(1, FOR_GOOD))];
    let result = clean(scenario(3, &faults));
    assert_eq!(result.count("peer_snapshot_done"), 1);
    assert!(writes_between(&result, END - 5_000, END));
}

#[test]
fn a_member_that_cannot_reach_the_bucket_elects_with_a_voter_that_joined_since() {
    let (cut, wipe) = (Fault::CutStore { node: 2, length: FOR_GOOD }, DiskFate::Wiped);
    let faults = [
        (3_000, Fault::MoveTo { node: 0 }),
        (OUTAGE_AT, cut),
        (FAULT_AT, Fault::Crash { node: 1, down: 200, disk: wipe }),
        (FAULT_AT + 6_000, crash(0, FOR_GOOD)),
    ];
    assert!(recovers(3, &faults));
}

#[test]
fn a_primary_that_alone_cannot_reach_the_bucket_transfers_leadership() {
    let result = clean(scenario(3, &[(OUTAGE_AT, Fault::CutStoreOfPrimary { length: FOR_GOOD })]));
    assert_eq!((result.count("the Primary is transferring leadership"), result.count("op failed")), (1, 0));
}

#[test]
fn a_cluster_scales_to_zero_and_back() {
    for nodes in [1, 3] {
        let wipes = (0..nodes).map(|node| (14_500, Fault::Wipe { node }));
        let result =
            clean(scenario(nodes, &wipes.chain([(6_000, Fault::StopAll { down: 9_000 })]).collect::<Vec<_>>()));
        assert_eq!((result.count("drain_done"), result.count("drain_incomplete")), (nodes as u64, 0));
        assert!(writes_between(&result, END - 5_000, END));
    }
}

#[test]
fn a_cluster_that_stopped_before_an_outage_starts_only_if_it_kept_its_votes() {
    let faults = [(OUTAGE_AT, Fault::StopAll { down: 5_000 }), (FAULT_AT, OUTAGE.1)];
    for keep_vote_on_stop in [false, true] {
        let result = clean(Scenario { keep_vote_on_stop, ..scenario(3, &faults) });
        assert_eq!(writes_between(&result, END - 5_000, END), keep_vote_on_stop);
    }
}

#[test]
fn the_setting_is_switched_both_ways_under_load() {
    for (from, to) in [(Elections::Bucket, Elections::Voters), (Elections::Voters, Elections::Bucket)] {
        let crash = Fault::CrashPrimary { down: FOR_GOOD, disk: DiskFate::Kept };
        let faults = [(OUTAGE_AT - 1_500, Fault::SetElections { elections: to }), OUTAGE, (FAULT_AT, crash)];
        let result = clean(Scenario { elections: from, ..scenario(3, &faults) });
        assert_eq!(result.count("operator request rejected"), 0);
        assert_eq!(writes_between(&result, FAULT_AT + 100, END), to == Elections::Voters);
    }
}

#[test]
fn a_switch_that_a_crash_interrupts_can_be_repeated() {
    for (from, to) in [(Elections::Bucket, Elections::Voters), (Elections::Voters, Elections::Bucket)] {
        for delay in [1, 20, 60] {
            let switch = Fault::SetElections { elections: to };
            let faults = [
                (OUTAGE_AT, switch),
                (OUTAGE_AT + delay, Fault::CrashPrimary { down: 500, disk: DiskFate::Kept }),
                (14_000, switch),
                (17_000, OUTAGE.1),
                (20_000, Fault::CrashPrimary { down: FOR_GOOD, disk: DiskFate::Kept }),
            ];
            let result = clean(Scenario { elections: from, ..scenario(3, &faults) });
            assert!(writes_between(&result, OUTAGE_AT + 1_000, 14_000), "{to:?}, {delay} ms");
            assert_eq!(writes_between(&result, 20_100, END), to == Elections::Voters, "{to:?}, {delay} ms");
        }
    }
}

#[test]
fn only_a_quorum_of_disks_fails_over_during_an_outage() {
    let crash = (FAULT_AT, Fault::CrashPrimary { down: FOR_GOOD, disk: DiskFate::Kept });
    for (nodes, quorum) in [(3, 0), (3, 1), (5, 2)] {
        let writes = |faults: &[(u64, Fault)]| {
            let mut scenario = scenario(nodes, faults);
            scenario.settings.quorum = quorum;
            writes_between(&clean(scenario), FAULT_AT + 100, END)
        };
        assert!(writes(&[crash]), "quorum {quorum}");
        assert_eq!(writes(&[OUTAGE, crash]), quorum > 0, "quorum {quorum}");
    }
}

#[test]
fn a_recovery_continues_after_terms_that_the_bucket_never_saw() {
    let faults = [
        (OUTAGE_AT, Fault::StoreDown { length: 10_000 }),
        (FAULT_AT, Fault::Move),
        (FAULT_AT + 2_000, Fault::Move),
        (15_000, lose(1)),
        (15_000, lose(2)),
        (20_000, Fault::Recover),
    ];
    let result = clean(scenario(3, &faults));
    assert_eq!(result.count("recovered"), 1);
    assert!(writes_between(&result, END - 5_000, END));
}

/// A cost of R12. Each side must still be consistent with its own log, and only the recovered one may remain.
#[test]
fn voters_that_were_wrongly_declared_lost_serve_until_they_reach_the_bucket() {
    let mut faults = vec![(FAULT_AT, Fault::Isolate { node: 0, length: FOR_GOOD }), (FAULT_AT + 4_000, Fault::Recover)];
    for node in [1, 2] {
        faults.extend([(FAULT_AT, crash(node, 8_000)), (FAULT_AT, Fault::CutStore { node, length: FOR_GOOD })]);
    }
    let result = clean(scenario(3, &faults));
    assert_eq!(result.count("lost voters served"), 1);
    assert_eq!(result.count("database_set_aside"), 2);
}
