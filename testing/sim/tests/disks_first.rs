//! Where the voters elect, nothing in the bucket and no starting process stops a healthy majority (R19 to R30). Each run also
//! checks that the bucket alone restores the cluster afterwards.

use netsy_api::etcdserverpb::PutRequest;
use netsy_history::Request;
use netsy_mutants::Mutant;
use netsy_protocol::delegation::Elections;
use netsy_sim::run::{RunResult, run};
use netsy_sim::scenario::{DiskFate, Encryption, Fault, Loss, Scenario};

pub(crate) const AT: u64 = 8_000;
const END: u64 = 25_000;
/// Longer than any run.
const FOR_GOOD: u64 = 100_000;

const CRASH_PRIMARY: Fault = Fault::CrashPrimary { down: 5_000, disk: DiskFate::Kept };

/// Members of one `--initial-cluster`.
pub(crate) fn scenario(nodes: usize, faults: &[(u64, Fault)]) -> Scenario {
    let mut scenario = Scenario::scripted(7, nodes, -1, END, faults);
    (scenario.elections, scenario.listed, scenario.settings.copies_min) = (Elections::Voters, true, nodes.min(2));
    // A client that waits for a failed node must not be the last one that could write.
    (scenario.clients, scenario.think_time_max) = (12, 400);
    scenario
}

pub(crate) fn clean(scenario: Scenario) -> RunResult {
    let faults = scenario.faults.clone();
    let result = run(scenario, None, false);
    assert!(result.violations.is_empty(), "{faults:?}: {:?}", result.violations);
    result
}

/// Runs the scenario, which must pass, and must fail with the mutant for the reason `text`.
pub(crate) fn holds(mutant: Mutant, text: &str, scenario: Scenario) -> RunResult {
    let broken = run(scenario.clone(), Some(mutant), false).violations;
    assert!(broken.iter().any(|violation| violation.contains(text)), "{mutant:?}: {broken:?}");
    clean(scenario)
}

pub(crate) fn writes_between(result: &RunResult, from: u64, to: u64) -> bool {
    result.puts.iter().any(|at| (from..to).contains(at))
}

fn lose(loss: Loss) -> (u64, Fault) {
    (AT, Fault::LoseObjects(loss))
}

#[test]
fn a_deleted_prefix_is_refilled_without_a_failed_request() {
    for nodes in [1, 2, 3] {
        let result = clean(scenario(nodes, &[lose(Loss::All)]));
        let counts =
            ["bucket_refilled", "bucket_repaired", "primary_begun", "op failed"].map(|event| result.count(event));
        assert_eq!(counts, [1, 1, 1, 0], "{nodes} nodes");
    }
    holds(Mutant::OldBucketTrusted, "the bucket lacks", scenario(3, &[lose(Loss::All)]));
}

#[test]
fn members_that_all_restart_on_an_emptied_prefix_refill_it() {
    for (nodes, encryption) in [(1, Encryption::Off), (3, Encryption::Off), (3, Encryption::FromStart)] {
        let restarts = (0..nodes).map(|node| (AT, Fault::PowerLoss { node, down: 500 }));
        let faults: Vec<_> = [lose(Loss::All)].into_iter().chain(restarts).collect();
        let result = clean(Scenario { encryption, ..scenario(nodes, &faults) });
        assert!(writes_between(&result, AT + 500, AT + 2_500), "{nodes} nodes");
        assert_eq!(result.count("registered_late"), nodes as u64);
    }
}

#[test]
fn a_corrupt_manifest_is_replaced_whether_the_members_run_or_restart() {
    let running = clean(scenario(3, &[lose(Loss::CorruptManifest)]));
    assert_eq!(["bucket_refilled", "op failed"].map(|event| running.count(event)), [1, 0]);

    let restarts = (0..3).map(|node| (AT, Fault::PowerLoss { node, down: 500 }));
    let faults: Vec<_> = [lose(Loss::CorruptManifest)].into_iter().chain(restarts).collect();
    let restarted = holds(Mutant::CorruptManifestStops, "cannot start", scenario(3, &faults));
    assert!(writes_between(&restarted, AT + 500, AT + 2_500));
    assert_eq!(restarted.count("bucket_refilled"), 1);
}

#[test]
fn a_successor_continues_a_log_that_has_lost_its_end() {
    for loss in [Loss::Newest(3), Loss::Rollback] {
        let faults = [(3_000, Fault::CopyBucket), (4_000, Fault::Move), lose(loss), (AT, CRASH_PRIMARY)];
        let result = holds(Mutant::ContinuesShortLog, "", scenario(3, &faults));
        assert!(writes_between(&result, AT + 100, AT + 2_000), "{loss:?}");
        assert_eq!(result.count("log_gap_skipped"), 1, "{loss:?}");
    }
}

/// The voters have elected a successor, which is cut off from the bucket.
#[test]
fn a_deposed_primary_does_not_refill_the_bucket() {
    let mut faults = vec![(4_000, Fault::MoveTo { node: 0 }), (AT, Fault::Pause { node: 0, length: 4_000 })];
    faults.extend([1, 2].map(|node| (AT, Fault::CutStore { node, length: FOR_GOOD })));
    faults
        .extend([(AT, Fault::Isolate { node: 0, length: FOR_GOOD }), (AT + 3_000, Fault::LoseObjects(Loss::Control))]);
    faults.push((AT + 6_000, Fault::LoseObjects(Loss::Control)));
    // It notices the lost quorum only after a timeout, in which it finds the manifest missing.
    let mut scenario = scenario(3, &faults);
    scenario.settings.quorum_timeout = 5_000;
    let refills = |result: RunResult| result.count("bucket_refilled");
    assert_eq!(refills(run(scenario.clone(), Some(Mutant::RefillsUnconfirmed), false)), 2);
    assert_eq!(refills(clean(scenario)), 1);
}

#[test]
fn an_unrelated_cluster_is_left_alone() {
    let result = clean(scenario(3, &[(AT, Fault::UnrelatedCluster { length: 10_000 })]));
    assert_eq!(
        ["unrelated cluster removed", "bucket_refilled", "op failed"].map(|event| result.count(event)),
        [1, 1, 0]
    );
}

#[test]
fn an_empty_disk_on_an_emptied_prefix_waits_for_the_refill() {
    let mut faults = vec![(4_000, Fault::MoveTo { node: 0 }), lose(Loss::All), (AT, Fault::Replace { node: 1 })];
    faults.extend([0, 2].map(|node| (AT, Fault::CutStore { node, length: 2_000 })));
    let result = holds(Mutant::StartsUnasked, "", scenario(3, &faults));
    assert_eq!((result.count("disk lost"), result.count("cluster_created")), (1, 1));
}

#[test]
fn members_that_restart_remember_a_voter_whose_registration_is_lost() {
    let mut faults =
        vec![lose(Loss::Registrations), (AT, Fault::Crash { node: 2, down: 5_000, disk: DiskFate::Wiped })];
    faults.extend([0, 1].map(|node| (AT, Fault::PowerLoss { node, down: 200 })));
    clean(scenario(3, &faults));
}

#[test]
fn the_member_list_is_linearizable_whatever_the_bucket_does() {
    let losses = [Loss::RegistrationRollback, Loss::Rollback, Loss::Registrations, Loss::All];
    for loss in losses {
        let mut faults =
            vec![(AT - 3_000, Fault::CopyBucket), lose(loss), (AT + 6_000, Fault::StoreDown { length: 6_000 })];
        faults.extend((0..3).map(|node| (AT, Fault::PowerLoss { node, down: 200 })));
        let scenario = Scenario { member_calls: true, ..scenario(3, &faults) };
        let result = holds(Mutant::RegistrationOverridesList, "member list", scenario);
        assert!(
            result.count("member changed") > 10 && result.count("member list checked") > 10,
            "{:?}",
            result.counters
        );
    }
}

#[test]
fn a_rollback_to_before_a_replacement_does_not_end_it() {
    // A new Primary lists the registrations.
    let rollback = |loss| {
        let mut faults = vec![(3_000, Fault::MoveTo { node: 1 }), (4_000, Fault::CopyBucket)];
        faults.extend([(4_000, Fault::Replace { node: 0 }), (14_000, Fault::LoseObjects(loss))]);
        faults.push((14_000, Fault::MoveTo { node: 0 }));
        scenario(3, &faults)
    };
    clean(rollback(Loss::RegistrationRollback));
    clean(rollback(Loss::Rollback));
}

#[test]
fn an_old_prefix_does_not_resume_beside_its_cluster() {
    let result = holds(Mutant::StartsUnasked, "", scenario(3, &[(AT, Fault::OldPrefix { node: 1 })]));
    assert_eq!(result.count("stopped on another store"), 1);
}

#[test]
fn a_clone_is_refused_under_any_name() {
    let faults = [false, true].map(|renamed| (AT + 4_000 * u64::from(renamed), Fault::CloneDisk { node: 1, renamed }));
    assert_eq!(clean(scenario(3, &faults)).count("clone refused"), 2);
}

#[test]
fn a_swapped_disk_is_refused() {
    assert_eq!(clean(scenario(3, &[(AT, Fault::SwappedDisks { node: 1 })])).count("swapped disk refused"), 1);
}

/// Only the Primary and node 1 have the last writes. The Primary fails, and node 1 returns without them.
#[test]
fn the_members_expose_an_older_disk_during_an_outage() {
    let faults = [
        (3_000, Fault::MoveTo { node: 0 }),
        (4_000, Fault::Backup { node: 1 }),
        (4_000, Fault::Crash { node: 1, down: 200, disk: DiskFate::Kept }),
        (AT, Fault::Cut { from: 0, to: 2, length: 5_000 }),
        (AT + 700, Fault::OlderDisk { node: 1, length: 8_000 }),
        (AT + 700, CRASH_PRIMARY),
    ];
    let result = holds(Mutant::OlderDiskAdmitted, "", scenario(3, &faults));
    assert_eq!(result.count("older disk replaced"), 1);
    assert!(writes_between(&result, AT + 5_700, AT + 8_700), "the other two serve before the outage ends");
}

/// Nodes 0 and 1 elect a term. Node 1 then forgets it, and elects it again with node 2.
#[test]
fn a_node_with_another_term_of_the_same_number_reports_its_writes_as_lost() {
    // Node 0 returns during the outage, or after the Primary has compacted what it lacks.
    for (down, outage) in [(6_000, FOR_GOOD), (22_000, 6_000)] {
        let faults = [
            (4_000, Fault::MoveTo { node: 0 }),
            (AT, Fault::StoreRefuses { length: outage, reads: true }),
            (AT, Fault::Backup { node: 1 }),
            (AT, Fault::Crash { node: 2, down: 3_000, disk: DiskFate::Kept }),
            (AT, Fault::Crash { node: 0, down: 200, disk: DiskFate::Kept }),
            (AT + 2_500, Fault::Crash { node: 0, down, disk: DiskFate::Kept }),
            (AT + 2_500, Fault::TrustedImage { node: 1, down: 500 }),
        ];
        let scenario = Scenario { calm_at: 40_000, ..scenario(3, &faults) };
        let counts = |result: &RunResult| ["term_reused", "committed_entries_lost"].map(|event| result.count(event));
        let result = run(scenario.clone(), None, false);
        assert_eq!((counts(&result), result.count("digest_mismatch")), ([1, 1], 0), "down for {down}");
        assert!(result.settled_ms.is_some(), "down for {down}");

        // The node may still run into the conflict much later, after it has served the other history.
        assert_eq!(run(scenario, Some(Mutant::ReusedTermTrusted), false).count("term_reused"), 0, "down for {down}");
    }
}

#[test]
fn a_restart_is_no_change_of_the_voters() {
    let stops: Vec<_> = (0..3).map(|node| (AT + 3_000 * node as u64, Fault::Stop { node, down: 200 })).collect();
    let (calm, restarted) = (clean(scenario(3, &[])), clean(scenario(3, &stops)));
    assert_eq!((restarted.count("drain_disk_needed"), restarted.count("drain_incomplete")), (3, 0));
    assert_eq!(restarted.count("delegation_ended"), calm.count("delegation_ended"));
}

#[test]
fn the_last_member_serves_and_empty_disks_resume_after_it() {
    for nodes in [3, 5] {
        let last = AT + 2_000 * nodes as u64;
        let stops = (0..nodes).map(|node| {
            (AT + 2_000 * node as u64 + 2_000 * u64::from(node + 1 == nodes), Fault::Stop { node, down: FOR_GOOD })
        });
        let wipes = (0..nodes).map(|node| (END - 500, Fault::Wipe { node }));
        let scenario = Scenario { think_time_max: 50, ..scenario(nodes, &stops.chain(wipes).collect::<Vec<_>>()) };
        let result = clean(scenario.clone());
        assert!(writes_between(&result, last - 1_500, last) && !result.halted, "{nodes} nodes");
        assert_eq!((result.count("drain_disk_needed"), result.count("drain_incomplete")), (nodes as u64 / 2, 0));
        assert!(run(scenario, Some(Mutant::RestsWithoutQuorum), false).halted);
    }
}

#[test]
fn a_stop_while_the_store_refuses_writes_does_not_end_failover() {
    let faults = [
        (4_000, Fault::MoveTo { node: 0 }),
        (AT, Fault::StoreRefuses { length: FOR_GOOD, reads: false }),
        (AT, Fault::Stop { node: 1, down: FOR_GOOD }),
        (AT + 7_000, Fault::CrashPrimary { down: FOR_GOOD, disk: DiskFate::Kept }),
    ];
    // Outside etcd mode, a node that stops leaves the voters. No upload has failed by then.
    let scenario = Scenario { listed: false, clients_from: AT + 1_000, ..scenario(5, &faults) };
    assert!(writes_between(&clean(scenario.clone()), AT + 7_100, END));
    assert!(!writes_between(&run(scenario, Some(Mutant::RevokesUntested), false), AT + 7_100, END));
}

/// The nodes stop one after another, the Primary last, and return after these times.
fn stops(down: [u64; 3]) -> Vec<(u64, Fault)> {
    let stops = (0..3).map(|node| (6_000 + 1_000 * node as u64, Fault::Stop { node, down: down[node] }));
    stops.chain([(4_000, Fault::MoveTo { node: 2 })]).collect()
}

#[test]
fn a_stopped_cluster_starts_from_its_disks_once_every_member_keeps_its_vote() {
    for listed in [false, true] {
        let mut faults = stops([5_000; 3]);
        faults
            .extend([(10_000, Fault::StoreDown { length: FOR_GOOD }), (10_000, Fault::KeepVotes { is_stated: true })]);
        faults.push((32_000, Fault::CrashPrimary { down: FOR_GOOD, disk: DiskFate::Kept }));
        let result = clean(Scenario { listed, calm_at: 40_000, ..scenario(3, &faults) });
        assert_eq!(result.count("resuming_from_disks"), 1);
        assert!(writes_between(&result, 32_100, 40_000), "the voters elect a successor");
    }
}

#[test]
fn a_cluster_that_a_member_has_resumed_from_the_bucket_does_not_start_from_its_disks() {
    let mut faults = stops([4_000, 12_000, 12_000]);
    faults.extend([(17_000, Fault::StoreDown { length: FOR_GOOD }), (17_000, Fault::KeepVotes { is_stated: true })]);
    faults.push((17_000, Fault::Crash { node: 0, down: 500, disk: DiskFate::Kept }));
    let scenario = Scenario { listed: false, calm_at: 40_000, ..scenario(3, &faults) };
    assert_eq!(
        run(scenario.clone(), Some(Mutant::ResumesAfterLaterTerm), false).count("resuming_from_disks").min(1),
        1
    );
    let result = clean(scenario);
    assert!(writes_between(&result, 10_000, 17_000) && !writes_between(&result, 17_100, 40_000));
}

#[test]
fn volumes_that_are_mounted_late_keep_their_votes() {
    for (listed, machines) in [(true, 0b011), (false, 0b110), (true, 0b111)] {
        let scenario = Scenario { listed, ..scenario(3, &[(AT, Fault::MountLate { machines, length: 7_000 })]) };
        let result = holds(Mutant::RegistrationUnseatsVoter, "quarantined the intact database", scenario);
        assert_eq!(result.count("returned disk kept"), u64::from(machines.count_ones()));
        assert!(writes_between(&result, AT + 7_000, AT + 10_000), "{machines:b}");
    }
}

#[test]
fn a_volume_that_returns_after_its_replacement_is_quarantined() {
    let result = clean(scenario(3, &[(AT, Fault::MountLate { machines: 0b010, length: 7_000 })]));
    assert_eq!((result.count("returned disk was replaced"), result.count("database_set_aside")), (1, 1));
}

#[test]
fn copies_of_the_machines_leave_the_prefix_to_the_running_cluster() {
    let drill = |machines| scenario(3, &[(AT, Fault::Drill { machines, length: 15_000 })]);
    let result = holds(Mutant::CopiesVouch, "", drill(0b111));
    assert!(result.count("prefix_in_use") >= 3);
    for result in [result, clean(drill(0b001)), clean(drill(0b110))] {
        assert_eq!(["drill ended", "registered_late", "op failed"].map(|event| result.count(event)), [1, 0, 0]);
    }
}

#[test]
fn a_second_installation_on_the_prefix_is_refused() {
    let result = holds(Mutant::NewPlaceUnchecked, "was not refused", scenario(3, &[(AT, Fault::SecondInstallation)]));
    assert_eq!(result.count("second installation refused"), 1);
}

/// Node 0 holds the lock and reaches the bucket, but not the other two, whose machines restart.
#[test]
fn an_isolated_elector_does_not_keep_the_majority_from_uploading() {
    let mut faults = vec![(1_000, Fault::Crash { node: 1, down: 0, disk: DiskFate::Kept })];
    faults.push((1_000, Fault::Crash { node: 2, down: 0, disk: DiskFate::Kept }));
    faults.push((AT, Fault::Isolate { node: 0, length: FOR_GOOD }));
    faults.extend([1, 2].map(|node| (AT, Fault::PowerLoss { node, down: 500 })));

    // The workload's clients may all be waiting for node 0. A challenge takes five seconds.
    let put = PutRequest { key: "k0".into(), value: "written".into(), ..PutRequest::default() };
    let requests = vec![(AT + 3_500, 1, Request::Put(put))];
    let scenario = Scenario { started: 1, reboots: true, requests, ..scenario(3, &faults) };
    let result = clean(scenario.clone());
    assert!(writes_between(&result, AT + 500, AT + 4_000), "the challenge does not delay service");
    assert_eq!(["registered_late", "prefix_in_use"].map(|event| result.count(event)), [2, 0]);
    assert!(run(scenario, Some(Mutant::LeaderlessElectorOwns), false).count("prefix_in_use") > 0);
}

#[test]
fn a_damaged_registration_keeps_no_member_from_starting() {
    let restarts = (0..3).map(|node| (AT, Fault::PowerLoss { node, down: 500 }));
    let faults: Vec<_> = [lose(Loss::DamagedRegistration(2))].into_iter().chain(restarts).collect();
    let result = holds(Mutant::DamagedRegistrationStops, "cannot start", scenario(3, &faults));
    assert!(writes_between(&result, AT + 500, AT + 2_500));
}

#[test]
fn reverted_machines_continue_from_the_bucket() {
    let result = holds(Mutant::OlderDisksLead, "", scenario(3, &[(AT, Fault::RevertAll { age: 2_000 })]));
    assert_eq!(["machines reverted", "database_set_aside"].map(|event| result.count(event)), [1, 0]);
}

#[test]
fn a_member_with_another_endpoint_stops() {
    let result =
        holds(Mutant::EndpointIgnored, "another store", scenario(3, &[(AT, Fault::OtherEndpoint { node: 1 })]));
    assert_eq!(result.count("stopped on another store"), 1);
}

/// Nodes 1 and 2 return after a recovery on node 0. They reach the bucket and each other, but not node 0.
#[test]
fn voters_that_were_declared_lost_do_not_serve_after_a_reboot() {
    let mut faults = vec![(4_000, Fault::MoveTo { node: 0 }), (AT, Fault::Isolate { node: 0, length: FOR_GOOD })];
    faults.extend([1, 2].map(|node| (AT, Fault::PowerLoss { node, down: 25_000 })));
    faults.push((AT + 15_000, Fault::Recover));
    let result = clean(Scenario { reboots: true, calm_at: AT + 35_000, ..scenario(3, &faults) });
    assert_eq!(["recovered", "start_without_bucket"].map(|event| result.count(event).min(1)), [1, 0]);
    assert!(result.count("lost voter refused") >= 2);
}

#[test]
fn disks_with_the_only_copy_of_writes_wait_for_an_operator() {
    let mut faults: Vec<_> = (0..3).map(|node| (AT + 200, Fault::Backup { node })).collect();
    faults.push((AT + 2_000, Fault::ImagesTakeOver { length: 16_000 }));
    let short = [(AT, Fault::StoreDown { length: 3_000 })];
    // The originals elect a term, and the copies elect it again before they reach the bucket.
    let reused = [(AT, Fault::StoreRefuses { length: 8_000, reads: true }), (AT + 500, Fault::Move)];
    for (encryption, more) in
        [(Encryption::Off, &short[..]), (Encryption::FromStart, &short), (Encryption::Off, &reused)]
    {
        let scenario = Scenario { encryption, calm_at: 32_000, ..scenario(3, &[&faults, more].concat()) };
        let result = run(scenario.clone(), None, false);
        assert_eq!(result.count("database_set_aside"), 0);
        for node in ["n0", "n1", "n2"] {
            let is_refusal = |text: &String| text.starts_with(node) && text.contains("Two histories");
            assert!(result.violations.iter().any(is_refusal), "{node}: {:?}", result.violations.last());
        }
        assert_eq!(run(scenario, Some(Mutant::OnlyCopyQuarantined), false).count("database_set_aside"), 3);
    }
}

/// The rollback hides a start of node 1 that its backup has not seen. The clone's request makes the Primary check the bucket.
#[test]
fn a_registration_that_was_written_again_exposes_a_backup() {
    let faults = [
        (3_000, Fault::MoveTo { node: 0 }),
        (4_000, Fault::Backup { node: 1 }),
        (4_000, Fault::CopyBucket),
        (4_000, Fault::Crash { node: 1, down: 200, disk: DiskFate::Kept }),
        lose(Loss::RegistrationRollback),
        (AT + 1_000, Fault::CloneDisk { node: 0, renamed: false }),
        (AT + 5_000, Fault::TrustedImage { node: 1, down: 200 }),
    ];
    assert_eq!(clean(scenario(3, &faults)).count("database_is_backup"), 1);
    assert_eq!(run(scenario(3, &faults), Some(Mutant::LostRegistrationStays), false).count("database_is_backup"), 0);
}

#[test]
fn an_empty_disk_that_starts_first_on_an_emptied_prefix_does_not_block_the_refill() {
    for (listed, moves) in [(true, false), (false, false), (false, true)] {
        let faults = [(AT, Fault::EmptyDiskFirst { node: 2, lead: 3_000, moves })];
        let result = clean(Scenario { listed, names_peers: !listed, ..scenario(3, &faults) });
        let counts = ["founding_withdrawn", "bucket_refilled", "cluster_created"].map(|event| result.count(event));
        assert_eq!(counts, [1; 3], "listed: {listed}, moves: {moves}");
    }
}

#[test]
fn a_removed_voter_is_refused_and_returns_by_the_remedy() {
    // Node 0 is the Primary.
    for (node, is_down, as_learner) in [(1, false, true), (1, true, false), (0, false, true)] {
        let faults = [(4_000, Fault::MoveTo { node: 0 }), (AT, Fault::Rejoin { node, is_down, as_learner })];
        let result = clean(scenario(3, &faults));
        let counts = ["voter removed", "remedy followed", "learner promoted"].map(|event| result.count(event));
        assert_eq!(counts, [1, 1, u64::from(as_learner)], "{faults:?}");
    }
}

#[test]
fn members_that_all_move_during_an_outage_find_each_other_by_their_stable_names() {
    for (listed, names_peers) in [(true, false), (false, true), (false, false)] {
        let faults = [(AT, Fault::NewAddresses { machines: 0b111, outage: 12_000 })];
        let result = clean(Scenario { listed, names_peers, ..scenario(3, &faults) });
        assert_eq!(writes_between(&result, AT + 500, AT + 12_000), listed || names_peers, "listed: {listed}");
        assert_eq!(result.count("address changed"), 3);
    }
}

/// Node 0 is down while node 1 moves, and returns during an outage. From then on, every commit needs it.
#[test]
fn a_node_that_missed_a_move_learns_the_address_from_the_node_itself() {
    let faults = [
        (AT, Fault::NewAddresses { machines: 0b010, outage: 0 }),
        (AT, Fault::Crash { node: 0, down: 7_000, disk: DiskFate::Kept }),
        (AT + 4_000, Fault::MoveTo { node: 1 }),
        (AT + 6_000, Fault::StoreDown { length: FOR_GOOD }),
        (AT + 6_500, Fault::Crash { node: 2, down: FOR_GOOD, disk: DiskFate::Kept }),
    ];
    assert!(writes_between(&clean(Scenario { listed: false, ..scenario(3, &faults) }), AT + 7_000, END));
}

#[test]
fn a_member_moves_after_its_update_and_rejoins_after_a_foreign_disk() {
    let faults = [(AT, Fault::UpdateAddress { node: 1 }), (AT + 6_000, Fault::ForeignDisk { node: 1 })];
    let result = clean(scenario(3, &faults));
    assert_eq!(["address updated", "remedy followed"].map(|event| result.count(event)), [1, 1]);
}
