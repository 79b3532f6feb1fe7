//! The plan of an undelete is all or nothing, and watchers miss none of it, whenever the Primary dies.

use netsy_protocol::delegation::Elections;
use netsy_sim::run::run;
use netsy_sim::scenario::{DiskFate, Fault, Scenario};
use std::collections::BTreeMap;

const AT: u64 = 8_000;
const KEYS: usize = 40;
const DELAYS_MS: [u64; 8] = [0, 1, 2, 3, 5, 10, 40, 400];

/// Kills n0, the Primary, at each delay after the plan was sent to it or to a replica.
fn kill_the_primary_during_the_commit(quorum: i32, elections: Elections) {
    let kills =
        [Fault::Crash { node: 0, down: 2_000, disk: DiskFate::Kept }, Fault::PowerLoss { node: 0, down: 2_000 }];
    let cases = DELAYS_MS.into_iter().flat_map(|delay| [(delay, 0), (delay, 1)]);
    // By whether it was committed, and whether it was acknowledged.
    let mut outcomes: BTreeMap<(u64, u64), usize> = BTreeMap::new();
    for (seed, (delay, node)) in (1_u64..).zip(cases) {
        let faults = [(4_000, Fault::MoveTo { node: 0 }), (AT + delay, kills[seed as usize / 2 % 2])];
        let mut scenario = Scenario::scripted(seed, 3, quorum, 12_000, &faults);
        (scenario.elections, scenario.plan) = (elections, Some((AT, node, KEYS)));
        (scenario.clients_from, scenario.watchers) = (AT - 1_000, 4);
        (scenario.upkeep.small_limits, scenario.upkeep.snapshot_records) = (seed % 3 == 0, 30);
        let result = run(scenario, None, false);
        assert!(result.violations.is_empty(), "seed {seed}, n{node}, {delay} ms: {:?}", result.violations);
        *outcomes.entry((result.count("plan committed"), result.count("plan acknowledged"))).or_default() += 1;
    }
    println!("{outcomes:?}");
    assert_eq!(outcomes.keys().collect::<Vec<_>>(), [&(0, 0), &(1, 0), &(1, 1)], "{outcomes:?}");
}

#[test]
fn a_plan_that_commits_on_disks_is_all_or_nothing() {
    kill_the_primary_during_the_commit(-1, Elections::Voters);
}

#[test]
fn a_plan_that_commits_through_the_bucket_is_all_or_nothing() {
    kill_the_primary_during_the_commit(0, Elections::Bucket);
}
