//! A cluster that was stopped gracefully starts again: from its disks without the bucket, or from the bucket without its disks
//! (R21, R32).

use crate::disks_first::{clean, scenario, writes_between};
use netsy_mutants::Mutant;
use netsy_sim::run::{RunResult, run};
use netsy_sim::scenario::{Fault, Scenario};

const STOP_AT: u64 = 5_000;
const RESTART_AT: u64 = 20_000;
const END: u64 = 38_000;
const FOR_GOOD: u64 = 100_000;

/// Members with etcd mode's defaults stop in turn, `gap` apart, and start again together. The Primary is member 0, and
/// `first` begins.
fn stopped(nodes: usize, first: usize, gap: u64, more: &[(u64, Fault)]) -> Scenario {
    let mut faults = vec![(3_000, Fault::MoveTo { node: 0 })];
    for turn in 0..nodes {
        let at = STOP_AT + gap * turn as u64;
        faults.push((at, Fault::Stop { node: (first + turn) % nodes, down: RESTART_AT - at }));
    }
    faults.extend(more);
    Scenario { keep_vote_on_stop: true, calm_at: END, ..scenario(nodes, &faults) }
}

fn wipes(nodes: usize) -> Vec<(u64, Fault)> {
    (0..nodes).map(|node| (RESTART_AT - 500, Fault::Wipe { node })).collect()
}

const OUTAGE: (u64, Fault) = (RESTART_AT - 500, Fault::StoreDown { length: FOR_GOOD });

#[test]
fn stopped_members_start_from_their_disks_without_the_bucket() {
    for (nodes, first, gap) in
        [(1, 0, 0), (2, 0, 0), (2, 0, 2_000), (2, 1, 2_000), (3, 0, 0), (3, 0, 2_000), (4, 1, 2_000)]
    {
        let result = clean(stopped(nodes, first, gap, &[OUTAGE]));
        assert!(writes_between(&result, RESTART_AT, END), "{nodes} members, from {first}, {gap} ms apart");
        assert_eq!(result.count("revision_bumped"), 0);
    }
}

#[test]
fn a_majority_of_the_stopped_members_is_enough() {
    for absent in 0..3 {
        let isolated = (RESTART_AT - 500, Fault::Isolate { node: absent, length: FOR_GOOD });
        let result = clean(stopped(3, 0, 2_000, &[OUTAGE, isolated]));
        assert!(writes_between(&result, RESTART_AT, END), "without member {absent}");
    }
}

#[test]
fn a_recovery_after_a_graceful_stop_loses_no_write() {
    let discarded = |(nodes, first, gap)| {
        let mut faults = wipes(nodes);
        faults.push((END - 2_000, Fault::Recover));
        Scenario { think_time_max: 40, ..stopped(nodes, first, gap, &faults) }
    };
    let orders =
        [(1, 0, 0), (2, 0, 5), (2, 1, 2_000), (3, 0, 0), (3, 0, 5), (3, 0, 30), (3, 1, 5), (3, 0, 2_000), (5, 0, 5)];

    for order in orders {
        let result = clean(discarded(order));
        assert_eq!(["recovered", "recovery lost entries"].map(|event| result.count(event)), [1, 0], "{order:?}");
    }

    let loses_writes =
        |order| run(discarded(order), Some(Mutant::KeptVoteSkipsUpload), false).count("recovery lost entries") > 0;
    assert!(orders.into_iter().any(loses_writes));
}

#[test]
fn a_cluster_that_empty_disks_could_resume_does_not_start_from_its_disks_by_default() {
    let default_applies = (RESTART_AT - 500, Fault::KeepVotes { is_stated: false });
    let scenario = Scenario { keep_vote_on_stop: false, ..stopped(1, 0, 0, &[OUTAGE, default_applies]) };
    assert!(!writes_between(&clean(scenario.clone()), RESTART_AT, END));
    assert!(writes_between(&run(scenario, Some(Mutant::ResumesAfterEmptyDisks), false), RESTART_AT, END));
}

#[test]
fn the_last_primary_reports_writes_that_it_could_not_upload() {
    let outage = (STOP_AT - 1_500, Fault::StoreDown { length: FOR_GOOD });
    for (nodes, first, gap) in [(1, 0, 0), (3, 0, 0), (3, 0, 30), (3, 0, 2_000), (3, 1, 5), (3, 1, 3_000)] {
        let incomplete = |faults| clean(stopped(nodes, first, gap, faults)).count("drain_incomplete");
        assert!(incomplete(std::slice::from_ref(&outage)) > 0, "{nodes} members, from {first}, {gap} ms apart");
        assert_eq!(incomplete(&[]), 0, "{nodes} members, from {first}, {gap} ms apart");
    }
}

#[test]
fn no_write_is_acknowledged_from_disks_once_the_settings_state_quorum_0() {
    let mut faults: Vec<_> = (0..3).map(|node| (STOP_AT, Fault::StateQuorum { node, quorum: 0 })).collect();
    let lasting_outage = stopped(3, 0, 0, &[&faults[..], &[OUTAGE]].concat());
    assert!(!writes_between(&clean(lasting_outage.clone()), RESTART_AT, END));
    assert!(writes_between(&run(lasting_outage, Some(Mutant::WritesBeforeStatedDurability), false), RESTART_AT, END));

    faults.push((RESTART_AT - 500, Fault::StoreDown { length: 3_000 }));
    assert!(writes_between(&clean(stopped(3, 0, 0, &faults)), RESTART_AT, END));
}

/// Three nodes of `netsy server`, which give up their votes when they stop.
fn scaled_to_zero(quorum: i32, more: &[(u64, Fault)]) -> Scenario {
    let mut scenario = Scenario { listed: false, keep_vote_on_stop: false, ..stopped(3, 1, 1_000, more) };
    scenario.settings.quorum = quorum;
    scenario
}

fn greatest_revision(result: &RunResult) -> i64 {
    result.history.iter().filter_map(|op| op.done()).map(|done| done.revision).max().expect("a response")
}

/// The least revision of the linearizable requests that were served after the restart.
fn least_revision_after_restart(result: &RunResult) -> i64 {
    let later = result.history.iter().filter(|op| op.returned > RESTART_AT && !op.request.is_serializable());
    let revisions = later.filter_map(|op| op.done()).map(|done| done.revision);
    // A response without a header has revision 0.
    revisions.filter(|revision| *revision > 0).min().expect("a response")
}

#[test]
fn a_resumption_without_the_disks_bumps_the_revision() {
    let scenario = scaled_to_zero(-1, &wipes(3));
    let result = clean(scenario.clone());
    assert_eq!(result.count("revision_bumped"), 1);
    assert!(least_revision_after_restart(&result) > 1_000_000_000);
    assert!(greatest_revision(&run(scenario, Some(Mutant::ResumptionReusesRevisions), false)) < 1_000_000);
}

#[test]
fn a_resumption_keeps_the_revision_with_the_disks_or_if_only_the_bucket_commits() {
    for scenario in [scaled_to_zero(-1, &[]), scaled_to_zero(0, &wipes(3))] {
        let result = clean(scenario);
        assert!(writes_between(&result, RESTART_AT, END));
        assert_eq!(result.count("revision_bumped"), 0);
    }
}
