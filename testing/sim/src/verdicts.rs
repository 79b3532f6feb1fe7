//! The oracle of `netsy status`: it asks for verdicts under lasting faults, and holds the cluster to each all-clear.

use crate::environment::process::Process;
use crate::faults::FAULTS;
use crate::node::{boot_after, terminate};
use crate::run::{SETTLE_MAX, describe, wait_until};
use crate::scenario::{DiskFate, Fault};
use crate::world::{World, sleep};
use netsy_history::{Op, Request};
use netsy_node::Depth;
use netsy_node::report::ClusterStatus;
use netsy_service::cluster_status;
use std::sync::Arc;
use std::time::Duration;

/// Milliseconds that outlast any run.
const FOR_GOOD: u64 = 10_000_000;
/// The nodes notice a fault within this many milliseconds. A verdict is not held to a fault that is younger.
const NOTICED_AFTER: u64 = 8_000;
/// Most verdicts are requested within this many further milliseconds, and the others within the second limit.
const EARLY_VERDICT_MAX: u64 = 3_000;
const LATE_VERDICT_MAX: u64 = 60_000;
/// How many times the status is requested for one verdict, a second apart. The first request starts the rehearsals.
const REQUESTS_MAX: u64 = 20;
/// `--check` passes within this many milliseconds after every fault has healed.
const ALL_CLEAR_MAX: u64 = 60_000;
/// A node that can dial nobody waits for its peers to list the registrations, which they do every 30 s.
const REJOIN_MAX: u64 = 30_000 + SETTLE_MAX;

/// A status whose rehearsals must be at most `age_max` old, as after the command line's wait.
struct Verdicts {
    status: ClusterStatus,
    age_max: Duration,
}

/// What an all-clear promises.
#[derive(Clone, Copy, Debug)]
enum Promise {
    /// `--can-stop` agrees for this machine.
    CanStop(usize),
    /// The cluster can spare this many voters.
    Spare(usize),
    /// `--check` passes.
    NoProblems,
}

/// Runs one round for each group of the scenario's lasting faults. A round heals its faults before it ends.
pub(crate) async fn run(world: &Arc<World>) {
    expect_all_clear(world).await;

    for faults in &world.scenario.lasting_faults {
        for fault in faults {
            world.journal.print(format_args!("FAULT {fault:?}"));
            if world.inject(*fault) {
                world.journal.count(FAULTS);
            }
        }
        // Timeouts change what the nodes know: conditions are raised, and absent voters lose their votes.
        let later_by_max = if world.chance(250) { LATE_VERDICT_MAX } else { EARLY_VERDICT_MAX };
        sleep(NOTICED_AFTER + world.between((0, later_by_max))).await;

        if let Some(verdicts) = ask(world).await {
            match world.pick(&promises(world, &verdicts)) {
                Some(promise) => hold(world, promise, &verdicts).await,
                None => world.journal.count("no all-clear"),
            }
        }

        world.heal();
        expect_all_clear(world).await;
    }
}

/// Asks a random node, as the command line does. `None` if no node responds.
async fn ask(world: &World) -> Option<Verdicts> {
    let process = world.pick(&world.started())?;
    let began = world.now();
    let mut verdicts = Verdicts { status: status_of(&process).await?, age_max: Duration::ZERO };
    for _ in 1..REQUESTS_MAX {
        sleep(1_000).await;
        let age_max = Duration::from_millis(world.now() - began);
        verdicts = Verdicts { status: status_of(&process).await?, age_max };
        if verdicts.status.without_recent_restart_check(age_max).is_empty() {
            break;
        }
    }
    Some(verdicts)
}

async fn status_of(process: &Process) -> Option<ClusterStatus> {
    let service = process.state.lock().running.as_ref()?.service.clone();
    process.run(async move { cluster_status::of(&service, Depth::Bucket).await }).await
}

impl Verdicts {
    fn can_stop(&self, world: &World, machine: usize) -> Result<(), String> {
        let node_id = world.machine(machine).node_id.clone();
        self.status.can_stop(node_id.as_str(), self.age_max).map_err(|refusal| refusal.to_string())
    }

    fn is_healthy(&self, world: &World, machine: usize) -> bool {
        let node_id = world.machine(machine).node_id.clone();
        self.status.nodes.iter().any(|node| node.name == node_id.as_str() && node.is_healthy())
    }
}

/// The all-clears among the `verdicts`.
fn promises(world: &World, verdicts: &Verdicts) -> Vec<Promise> {
    let mut promises = Vec::new();
    for process in world.started() {
        if verdicts.can_stop(world, process.machine).is_ok() {
            promises.push(Promise::CanStop(process.machine));
        }
    }

    let spare = verdicts.status.cluster.spare_voters;
    if spare > 0 {
        promises.push(Promise::Spare(spare));
    }

    // This one is rare under a fault, so it gets half of the draws.
    if verdicts.status.check(verdicts.age_max).is_ok() {
        promises.extend(vec![Promise::NoProblems; promises.len().max(1)]);
    }
    promises
}

async fn hold(world: &Arc<World>, promise: Promise, verdicts: &Verdicts) {
    world.journal.print(format_args!("PROMISE {promise:?} by {}", verdicts.status.seen_by));

    match promise {
        Promise::CanStop(machine) => {
            stop(world, machine).await;
            expect_write(world, promise).await;

            // A restart takes nothing from a node that is of no use now.
            if verdicts.is_healthy(world, machine) {
                expect_rejoin(world, machine, promise).await;
            }
            world.journal.count("held to --can-stop");
        }
        Promise::Spare(count) => {
            for _ in 0..count {
                let mut voters = world.started();
                voters.retain(|process| verdicts.is_healthy(world, process.machine));
                world.pick(&voters).inspect(|process| process.kill());
            }
            expect_write(world, promise).await;
            world.journal.count("held to spare voters");
        }
        // The end of the run checks that the bucket restores.
        Promise::NoProblems => {
            for machine in 0..world.scenario.nodes {
                stop(world, machine).await;
                expect_rejoin(world, machine, promise).await;
            }
            expect_write(world, promise).await;
            world.journal.count("held to --check");
        }
    }
}

/// Kills a node or shuts it down. It stays down.
async fn stop(world: &Arc<World>, machine: usize) {
    let Some(process) = world.process(machine) else { return };
    let shuts_down = world.chance(500) && terminate(&process, FOR_GOOD);
    if shuts_down {
        wait_until(SETTLE_MAX, || !process.is_alive()).await;
    }

    if process.is_alive() {
        world.inject(Fault::Crash { node: machine, down: FOR_GOOD, disk: DiskFate::Kept });
    }
}

async fn expect_write(world: &World, promise: Promise) {
    let since = world.now();
    let is_new_put = |op: &Op| matches!(op.request, Request::Put(_)) && op.done().is_some() && op.invoked > since;
    if !wait_until(SETTLE_MAX, || world.clients.lock().ops.iter().any(is_new_put)).await {
        world.journal.violation(format!("no write, although the status said {promise:?}: {}", describe(world)));
    }
}

async fn expect_rejoin(world: &Arc<World>, machine: usize, promise: Promise) {
    boot_after(world, machine, 0);
    let status = || world.process(machine)?.status();
    if !wait_until(REJOIN_MAX, || status().is_some_and(|status| status.primary_ready)).await {
        let state = describe(world);
        world.journal.violation(format!("n{machine} does not rejoin, although the status said {promise:?}: {state}"));
    }
}

/// Without faults, `--check` passes, and each of two or more voters can stop.
async fn expect_all_clear(world: &World) {
    let deadline = world.now() + ALL_CLEAR_MAX;
    while let Err(refusal) = all_clear(world).await {
        if world.now() >= deadline {
            world.journal.violation(format!("no all-clear although nothing is wrong: {refusal}: {}", describe(world)));
        }
        sleep(500).await;
    }
}

async fn all_clear(world: &World) -> Result<(), String> {
    let verdicts = ask(world).await.ok_or("no node responds")?;
    let with_problems = |refusal| format!("{refusal} {:?}", verdicts.status.trouble);
    verdicts.status.check(verdicts.age_max).map_err(|refusal| with_problems(refusal.to_string()))?;

    if world.scenario.nodes > 1 {
        for machine in 0..world.scenario.nodes {
            verdicts.can_stop(world, machine).map_err(with_problems)?;
        }
    }
    Ok(())
}

/// A fault that lasts until the round ends. `draw` picks its kind.
pub(crate) fn lasting_fault(draw: u64, node: usize, other: usize) -> Fault {
    let length = FOR_GOOD;
    match draw % 12 {
        0..=2 => Fault::ClosePeerPort { node, length },
        3 | 4 => Fault::RefuseNewConnections { node, length },
        5 => Fault::Crash { node, down: length, disk: DiskFate::Kept },
        6 => Fault::Isolate { node, length },
        7 => Fault::Cut { from: node, to: other, length },
        8 => Fault::CutStore { node, length },
        9 => Fault::StoreDown { length },
        10 => Fault::StoreRefuses { length, reads: node <= other },
        _ => Fault::FullDisk { node, length },
    }
}
