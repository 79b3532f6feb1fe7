//! A cluster moves to another bucket (R31). Each run also checks that the new bucket alone restores it afterwards.

use crate::disks_first::{AT, clean, holds, scenario};
use netsy_protocol::mutant::Mutant;
use netsy_sim::scenario::{Encryption, Fault, Loss, Move, Scenario};

const PLANNED: Move =
    Move { is_old_store_dead: false, restarts_early: false, abandons_first_target: false, pause: 2_000 };

#[test]
fn three_members_move_without_a_pause_from_a_working_and_from_a_dead_store() {
    for is_old_store_dead in [false, true] {
        for listed in [false, true] {
            let faults = [(AT, Fault::MoveBucket(Move { is_old_store_dead, ..PLANNED }))];
            let result = clean(Scenario { listed, think_time_max: 100, ..scenario(3, &faults) });
            let counts = ["bucket filled", "old_bucket_marked", "move not confirmed"].map(|event| result.count(event));
            assert_eq!(counts, [1, u64::from(!is_old_store_dead), 0], "dead: {is_old_store_dead}");

            let pauses = result.puts.windows(2).filter(|pair| pair[1] > AT).map(|pair| pair[1] - pair[0]);
            let longest = pauses.max().expect("writes");
            assert!(longest < 1_000, "{longest} ms without a write; dead: {is_old_store_dead}, listed: {listed}");
        }
    }
}

#[test]
fn clusters_of_every_size_move_with_their_encryption() {
    for nodes in 1..=5 {
        let faults = [(AT, Fault::MoveBucket(PLANNED))];
        let result = clean(Scenario { encryption: Encryption::FromStart, ..scenario(nodes, &faults) });
        assert_eq!(result.count("bucket filled"), 1, "{nodes} nodes");
    }
}

#[test]
fn a_second_move_replaces_the_mark_of_a_target_that_was_abandoned() {
    let result = clean(scenario(3, &[(AT, Fault::MoveBucket(Move { abandons_first_target: true, ..PLANNED }))]));
    assert_eq!(result.count("bucket_move_complete"), 2);
    assert_eq!(result.count("old_bucket_marked"), 2);
}

#[test]
fn a_claim_alone_lets_no_primary_fill_the_bucket() {
    let early = Move { restarts_early: true, pause: 5_000, ..PLANNED };
    let faults = [(AT, Fault::MoveBucket(early)), (AT + 2_500, Fault::MoveTo { node: 0 })];
    holds(Mutant::AnyClaimFilled, "has not moved", scenario(3, &faults));
}

#[test]
fn an_old_bucket_that_is_emptied_stays_empty() {
    let slow = Move { pause: 6_000, ..PLANNED };
    let faults = [(AT, Fault::MoveBucket(slow)), (AT + 2_500, Fault::LoseObjects(Loss::All))];
    let refills = |mutant| netsy_sim::run::run(scenario(3, &faults), mutant, false).count("bucket_refilled");
    assert_eq!(refills(Some(Mutant::OldBucketRefilled)), 1);

    let result = clean(scenario(3, &faults));
    assert_eq!(["objects lost", "bucket_refilled"].map(|event| result.count(event)), [1, 0]);
}
