//! Races that a script forces, so that they do not depend on a seed.

mod bumps;
mod candidates;
mod compactions;
mod failovers;
mod keep_alives;
mod moves;
mod registrations;
mod removals;
mod snapshots;

use netsy_api::etcdserverpb::PutRequest;
use netsy_history::Request;
use netsy_mutants::Mutant;
use netsy_sim::scenario::{DiskFate, Fault, Scenario};
use netsy_sim::script::{Cluster, run};

/// Milliseconds that outlast any script.
const FOR_GOOD: u64 = 600_000;
/// Milliseconds in which a released task finishes its work.
const A_WHILE: u64 = 500;

/// Three nodes that upload promptly, and compact only on request.
fn scenario() -> Scenario {
    let mut scenario = Scenario::scripted(1, 3, -1, 0, &[]);
    scenario.watchers = 0;
    scenario.upkeep.chunk_age = 100;
    scenario.upkeep.compaction_interval = 0;
    scenario
}

/// One seed, or as many as `NETSY_SIM_SEEDS` says.
fn seeds() -> impl Iterator<Item = u64> {
    let count = std::env::var("NETSY_SIM_SEEDS").map_or(1, |count| count.parse().expect("a number of seeds"));
    1..=count
}

/// The script must cause no violation.
fn passes<F>(mutant: Option<Mutant>, scenario: &Scenario, script: fn(Cluster) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    for seed in seeds() {
        let violations = run(Scenario { seed, ..scenario.clone() }, mutant, script).violations;
        assert!(violations.is_empty(), "seed {seed} with {mutant:?}: {violations:?}");
    }
}

/// The script must pass, and must fail with the mutant for `reason`.
fn catches<F>(mutant: Mutant, reason: &str, scenario: &Scenario, script: fn(Cluster) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    passes(None, scenario, script);

    for seed in seeds() {
        let violations = run(Scenario { seed, ..scenario.clone() }, Some(mutant), script).violations;
        let is_caught = violations.iter().any(|violation| violation.contains(reason));
        assert!(is_caught, "seed {seed} with {mutant:?}: {violations:?}");
    }
}

fn put(key: &'static str) -> Request {
    Request::Put(PutRequest { key: key.into(), value: "v".into(), ..PutRequest::default() })
}

/// The node stays down until the script starts it, or ends.
fn crash(node: usize) -> Fault {
    Fault::Crash { node, down: FOR_GOOD, disk: DiskFate::Kept }
}

/// Writes two versions of `key`, and compacts the first.
async fn overwrite_and_compact(cluster: &Cluster, key: &'static str) {
    cluster.call(put(key)).await;
    let revision = cluster.call(put(key)).await.revision;
    cluster.call(Request::Compact { revision }).await;
}
