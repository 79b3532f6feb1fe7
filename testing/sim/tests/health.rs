//! An all-clear of `netsy status` is a promise, and a cluster whose machines are replaced or hidden keeps serving.

use netsy_mutants::Mutant;
use netsy_protocol::delegation::Elections;
use netsy_sim::run::{RunResult, run};
use netsy_sim::scenario::{DiskFate, Fault, Scenario};

/// Longer than any run.
const FOR_GOOD: u64 = 1_000_000;

fn scenario(nodes: usize, elections: Elections, calm_at: u64, faults: &[(u64, Fault)]) -> Scenario {
    // A client that waits for a failed node must not be the last one that could write.
    Scenario { elections, clients: 12, think_time_max: 400, ..Scenario::scripted(1, nodes, -1, calm_at, faults) }
}

fn clean(scenario: Scenario) -> RunResult {
    let seed = scenario.seed;
    let result = run(scenario, None, false);
    assert!(result.violations.is_empty(), "seed {seed}: {:?}", result.violations);
    result
}

fn writes_between(result: &RunResult, from: u64, to: u64) -> bool {
    result.puts.iter().any(|at| (from..to).contains(at))
}

fn crash(node: usize, down: u64) -> Fault {
    Fault::Crash { node, down, disk: DiskFate::Kept }
}

#[test]
fn each_kind_of_all_clear_holds_under_lasting_faults() {
    let mut untested = vec!["held to --can-stop", "held to spare voters", "held to --check"];
    for seed in 1..=100 {
        let result = clean(Scenario::of_verdicts(seed));
        untested.retain(|held| result.count(held) == 0);
        if untested.is_empty() {
            return;
        }
    }
    panic!("never {untested:?}");
}

/// Only the Primary writes often enough to notice.
#[test]
fn the_all_clears_hold_while_the_store_refuses_only_writes() {
    let refused = vec![Fault::StoreRefuses { length: FOR_GOOD, reads: false }];
    for seed in 1..=3 {
        let lasting_faults = vec![refused.clone(); 3];
        clean(Scenario { seed, lasting_faults, think_time_max: 2_000, ..scenario(3, Elections::Bucket, 0, &[]) });
    }
}

/// The voters elect without the bucket, but a restarted node could not register.
#[test]
fn no_stop_is_agreed_that_a_read_only_store_would_make_final() {
    let refused = vec![Fault::StoreRefuses { length: FOR_GOOD, reads: false }];
    for seed in 1..=3 {
        clean(Scenario { seed, lasting_faults: vec![refused.clone(); 3], ..scenario(3, Elections::Voters, 0, &[]) });
    }
}

#[test]
fn the_oracle_notices_a_hidden_condition() {
    let refused = vec![Fault::RefuseNewConnections { node: 0, length: FOR_GOOD }];
    let scenario = Scenario { lasting_faults: vec![refused], ..scenario(2, Elections::Bucket, 0, &[]) };

    // The oracle tests one of the all-clears, and the spare voter is true even now.
    let is_caught = |seed| {
        let broken = run(Scenario { seed, ..scenario.clone() }, Some(Mutant::HidesUnreconnectablePeer), false);
        broken.violations.iter().any(|violation| violation.contains("does not rejoin"))
    };
    assert!((1..=10).any(is_caught));
    clean(scenario);
}

#[test]
fn a_majority_serves_whichever_member_cannot_be_dialed() {
    for elections in [Elections::Voters, Elections::Bucket] {
        // The hidden member has the longer log, so it wins the election.
        let faults = [
            (3_000, Fault::MoveTo { node: 0 }),
            (5_000, Fault::ClosePeerPort { node: 2, length: FOR_GOOD }),
            (7_500, Fault::Cut { from: 0, to: 1, length: FOR_GOOD }),
            (8_000, crash(0, FOR_GOOD)),
        ];
        let scenario = scenario(3, elections, 16_000, &faults);
        let result = clean(scenario.clone());
        assert!(writes_between(&result, 8_500, 12_000), "{elections:?}");

        // The Elector's Primary could still commit through the bucket.
        if elections == Elections::Voters {
            let broken = run(scenario, Some(Mutant::RequestsNeedOwnConnection), false);
            assert!(!writes_between(&broken, 8_500, 16_000));
        }
    }
}

#[test]
fn a_group_whose_machines_are_all_replaced_keeps_serving() {
    // The newcomer starts either before the voter has fallen silent, or long afterwards.
    for (elections, delay) in [(Elections::Voters, 10), (Elections::Voters, 2_000), (Elections::Bucket, 10)] {
        let replace = |old: usize| {
            let at = 5_000 * (old as u64 + 1);
            [(at, crash(old, FOR_GOOD)), (at, crash(old + 3, delay))]
        };
        let faults: Vec<_> = (0..3).flat_map(replace).collect();
        let scenario = Scenario { started: 3, ..scenario(6, elections, 24_000, &faults) };

        let result = clean(scenario.clone());
        assert!(writes_between(&result, 20_000, 24_000), "{elections:?}, {delay} ms");

        // A Primary that survives can commit through the bucket without a quorum.
        if elections == Elections::Voters {
            let broken = run(scenario, Some(Mutant::VotersGrowAroundDead), false);
            assert!(!writes_between(&broken, 20_000, 24_000), "{delay} ms");
        }
    }
}
