//! A cluster moves to another bucket (R31). Each run also checks that the new bucket alone restores it afterwards.

use crate::disks_first::{AT, clean, scenario};
use netsy_sim::scenario::{Encryption, Fault, Move, Scenario};

const PLANNED: Move = Move {
    is_old_store_dead: false,
    has_bad_target: false,
    restarts_early: false,
    abandons_first_target: false,
    pause: 2_000,
};

#[test]
fn three_members_move_without_a_pause_from_a_working_and_from_a_dead_store() {
    for is_old_store_dead in [false, true] {
        for listed in [false, true] {
            let faults = [(AT, Fault::MoveBucket(Move { is_old_store_dead, ..PLANNED }))];
            let result = clean(Scenario { listed, think_time_max: 100, ..scenario(3, &faults) });
            let counts = ["bucket filled", "old_bucket_marked", "move not confirmed"].map(|event| result.count(event));
            assert_eq!(counts, [1, u64::from(!is_old_store_dead), 0], "dead: {is_old_store_dead}");
            assert_eq!(result.count("bucket_damaged"), 0);
            assert!(result.count("elector_begun") < 10, "{} Electors", result.count("elector_begun"));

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
fn a_second_move_replaces_a_target_that_only_one_member_has_reached() {
    let result = clean(scenario(3, &[(AT, Fault::MoveBucket(Move { abandons_first_target: true, ..PLANNED }))]));
    assert_eq!(result.count("bucket filled"), 2);
}

#[test]
fn the_cluster_leaves_its_bucket_only_for_a_target_that_a_member_has() {
    let result = clean(scenario(3, &[(AT, Fault::MoveBucket(Move { has_bad_target: true, ..PLANNED }))]));
    let counts = ["bad target announced", "bucket_move_complete", "bucket filled"].map(|event| result.count(event));
    assert_eq!(counts, [2, 1, 1]);
}
