//! One run: faults under load, then calm, then the checks.

use crate::checks::{history, replicas};
use crate::environment::process::Process;
use crate::faults::FAULTS;
use crate::journal::Journal;
use crate::node::boot_after;
use crate::rare::OPS;
use crate::scenario::{EXTENSION_MAX, Fault, Scenario};
use crate::world::{World, sleep};
use crate::{verdicts, workload};
use netsy_bucket::control::manifest::ClusterManifest;
use netsy_history::{Op, Request};
use netsy_mutants::Mutant;
use std::collections::BTreeMap;
use std::hash::Hasher;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::oneshot;

/// Every node serves within this many milliseconds after the faults end.
pub const SETTLE_MAX: u64 = 30_000;
/// A move to another bucket, with its restarts, ends within this many milliseconds after the faults.
const MOVE_MAX: u64 = 120_000;
/// An operator waits this long before declaring voters lost.
const RECOVER_AFTER: u64 = 3_000;
/// Without requests, all nodes and the bucket agree after this long: leases expire and uploads fall due.
const QUIET_MAX: u64 = 25_000;
const POLL_INTERVAL: u64 = 100;

/// The result of a run.
#[derive(Debug, Default)]
pub struct RunResult {
    /// The violations. A run ends at the first.
    pub violations: Vec<String>,
    /// The nodes' log events by name, and the simulator's own events.
    pub counters: BTreeMap<String, u64>,
    /// Operations sent.
    pub ops: u64,
    /// Faults that had an effect.
    pub faults: u64,
    /// Too few voters were left for an election (R12).
    pub halted: bool,
    /// When puts were acknowledged, ascending.
    pub puts: Vec<u64>,
    /// Their keys, in the same order.
    pub put_keys: Vec<bytes::Bytes>,
    /// Every operation of the clients.
    pub history: Vec<Op>,
    /// Milliseconds from the end of the faults until every node followed one Primary.
    pub settled_ms: Option<u64>,
    /// The final `cluster.json`.
    pub manifest: Option<ClusterManifest>,
    /// Task polls.
    pub steps: u64,
    /// Simulated milliseconds.
    pub simulated: u64,
    /// A hash of every step and event with its time.
    pub digest: u64,
}

impl RunResult {
    /// Why a run without violations proves too little, if it does. A halted run may have been cut short.
    pub fn inconclusive(&self, (ops, faults): (u64, u64)) -> Option<String> {
        let enough = self.halted || !self.violations.is_empty() || self.ops >= ops && self.faults >= faults;
        (!enough)
            .then(|| format!("{} operations and {} faults, but {ops} and {faults} are required", self.ops, self.faults))
    }

    /// The value of a counter.
    pub fn count(&self, what: &str) -> u64 {
        self.counters.get(what).copied().unwrap_or(0)
    }
}

/// Runs and checks a scenario. With `trace`, prints the nodes' logs, the faults and the operations to standard error.
pub fn run(scenario: Scenario, mutant: Option<Mutant>, trace: bool) -> RunResult {
    simulate(scenario, mutant, trace, |world| async move { direct(&world).await })
}

/// Runs `script` in a new world, until it ends or there is a violation.
pub(crate) fn simulate<F: Future<Output = RunResult> + Send + 'static>(
    scenario: Scenario,
    mutant: Option<Mutant>,
    trace: bool,
    script: impl FnOnce(Arc<World>) -> F,
) -> RunResult {
    let directory = tempfile::Builder::new().prefix("netsy-sim-").tempdir_in(scratch()).expect("a temporary directory");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime").block_on(async {
        let journal = Journal::new(trace || std::env::var_os("NETSY_SIM_TRACE").is_some());
        let _subscribed = tracing::subscriber::set_default(journal.subscriber());
        let world = World::new(scenario, mutant, journal.clone(), directory.path());
        let (sender, directed) = oneshot::channel();
        let script = script(world.clone());
        world.spawn(|_| async move { drop(sender.send(script.await)) });
        let finding = world.scheduler.run(&world, directed).await.and_then(Result::ok).unwrap_or_default();

        let (ops, faults) = (journal.counted(OPS), journal.counted(FAULTS));
        let record = std::mem::take(&mut *journal.record.lock());
        (0..world.scenario.nodes).filter_map(|index| world.process(index)).for_each(|process| process.kill());
        std::mem::take(&mut *world.copies.lock()).values().for_each(Process::kill);
        world.scheduler.cancel(None);
        let (violations, counters, steps, digest) =
            (record.violations, record.counters, record.steps, record.digest.finish());
        RunResult {
            violations,
            counters,
            ops,
            faults,
            steps,
            digest,
            simulated: world.now(),
            manifest: world.manifest(),
            ..finding
        }
    })
}

/// Where the databases go. Their syncs are real, so memory is many times faster than a disk.
fn scratch() -> PathBuf {
    let memory = Path::new("/dev/shm");
    if std::env::var_os("TMPDIR").is_none() && memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() }
}

async fn direct(world: &Arc<World>) -> RunResult {
    for machine in 0..world.scenario.started {
        boot_after(world, machine, world.between((0, 300)));
    }
    world.spawn(World::inject_faults);
    workload::start(world);
    if !world.scenario.lasting_faults.is_empty() {
        verdicts::run(world).await;
    }
    suffer_faults(world).await;
    heal_and_check(world).await
}

/// Ends the faults, waits until the cluster serves the workload again, and makes the final checks.
pub(crate) async fn heal_and_check(world: &Arc<World>) -> RunResult {
    world.calm_down();
    if let Some(fault) = world.scenario.last_store_fault.filter(|_| world.is_delegated_for_good()) {
        serve_without_store(world, fault).await;
    }

    // A mistake with whole machines ends by itself.
    if !wait_until(SETTLE_MAX, || world.mistakes.lock().is_empty()).await && world.scenario.changes_members() {
        world.journal.violation(format!("a change of the members has not finished: {}", describe(world)));
    }
    if !wait_until(MOVE_MAX, || !world.locations.lock().is_moving).await {
        world.journal.violation(format!("a move to another bucket has not finished: {}", describe(world)));
    }
    let settled_ms = settle(world).await;
    let halted = settled_ms.is_none() && world.is_quorum_lost();
    if settled_ms.is_none() && !halted {
        world.journal.violation(format!("not settled {SETTLE_MAX} ms after the last fault: {}", describe(world)));
    }
    while !halted && world.journal.counted(OPS) < world.scenario.minimums.0 {
        sleep(POLL_INTERVAL).await;
    }
    world.clients.lock().stopped = true;
    let states = if halted {
        world.journal.count("quorum lost for good");
        vec![]
    } else {
        quiesce(world).await;
        replicas::states(world).await
    };
    check_backups(world);
    replicas::check_restore(world).await;
    wait_until(QUIET_MAX, || world.clients.lock().in_flight == 0).await;

    let acknowledged = |op: &Op| match &op.request {
        Request::Put(put) => op.done().map(|_| (op.returned, put.key.clone())),
        _ => None,
    };
    let (puts, put_keys) = world.clients.lock().ops.iter().filter_map(acknowledged).unzip();
    let history = world.clients.lock().ops.clone();
    workload::plan::check(world);
    history::check(world, states);
    RunResult { halted, puts, put_keys, history, settled_ms, ..RunResult::default() }
}

/// Unless a disk was really put back, a database counts as a backup only after another has taken its place.
fn check_backups(world: &World) {
    let backups = world.journal.record.lock().backups.clone();
    let is_unfounded =
        |machine: &usize| backups.iter().filter(|other| *other == machine).count() > world.machine(*machine).superseded;
    if (backups.iter().any(is_unfounded) || world.journal.counted("peer_forgetful") > 0)
        && ["backup restored", "machines reverted"].iter().all(|event| world.journal.counted(event) == 0)
    {
        world.journal.violation("a node took its intact database for a backup".to_owned());
    }
}

/// Lasts until the scenario's end, and longer while there have been too few operations or faults.
async fn suffer_faults(world: &Arc<World>) {
    let (calm_at, (ops, faults)) = (world.scenario.calm_at, world.scenario.minimums);
    world.sleep_until(calm_at).await;
    let mut had_quorum_at = calm_at;
    while (world.journal.counted(OPS) < ops || world.journal.counted(FAULTS) < faults)
        && world.now() < calm_at + EXTENSION_MAX
    {
        sleep(POLL_INTERVAL).await;
        // Only an operator can end a quorum loss (R12).
        if !world.is_quorum_lost() || world.now() >= had_quorum_at + RECOVER_AFTER && world.recover() {
            had_quorum_at = world.now();
        }
    }
}

/// A connected majority with intact disks serves, whatever the bucket has lost or refuses.
async fn serve_without_store(world: &Arc<World>, fault: Fault) {
    world.inject(fault);
    let since = world.now();
    let is_put = |op: &Op| matches!(op.request, Request::Put(_)) && op.done().is_some() && op.invoked >= since;
    if !wait_until(SETTLE_MAX, || world.clients.lock().ops.iter().any(is_put)).await {
        world.journal.violation(format!("no write although only the bucket fails: {}", describe(world)));
    }
    world.journal.count("served without the store");
    world.calm_down();
}

/// Waits until every node follows one Primary and has served a read and a write. Returns how long the first part took.
async fn settle(world: &World) -> Option<u64> {
    let calm_at = world.now();
    wait_until(SETTLE_MAX, || is_settled(world)).await.then_some(())?;
    let settled_at = world.now();
    let has_served = || {
        let served = &world.clients.lock().served;
        served.values().filter(|at| **at >= settled_at).count() == 2 * world.scenario.nodes
    };
    wait_until(SETTLE_MAX - (settled_at - calm_at).min(SETTLE_MAX), has_served).await.then_some(settled_at - calm_at)
}

pub(crate) fn is_settled(world: &World) -> bool {
    let Some(primary) = world.primary().and_then(|primary| primary.status()) else { return false };
    let follows = |index| {
        let status = world.process(index).and_then(|process| process.status());
        status.is_some_and(|status| status.primary_ready && !status.stopping && status.visible.0 + 20 >= primary.end.0)
    };
    !primary.changing && (0..world.scenario.nodes).all(follows)
}

/// Waits until all nodes, the bucket and the watchers have reached the end of the log.
async fn quiesce(world: &World) {
    let is_quiet = || {
        let (end, revision, uploaded) = {
            let log = world.log.lock();
            (log.last_index(), log.revision(), log.uploaded.len() as u64)
        };
        let is_applied = |process: &Arc<Process>| {
            process
                .node()
                .is_some_and(|node| process.enter(|| node.status().applied_index) == end && node.stall().is_none())
        };
        if uploaded != end.0 || !is_settled(world) || !world.started().iter().all(is_applied) {
            return false;
        }
        let clients = &mut *world.clients.lock();
        let is_quiet =
            clients.in_flight == 0 && clients.watchers.iter().all(|watcher| watcher.reached >= Some(revision));
        clients
            .watchers
            .iter_mut()
            .filter(|_| is_quiet)
            .for_each(|watcher| watcher.record().complete_through = Some(revision));
        is_quiet
    };
    if !wait_until(QUIET_MAX, is_quiet).await {
        let text = describe(world);
        world
            .journal
            .violation(format!("{QUIET_MAX} ms after the last request, a node, a watcher or the bucket lags: {text}"));
    }
}

/// Returns false if `condition` does not hold within `millis`.
pub(crate) async fn wait_until(millis: u64, condition: impl Fn() -> bool) -> bool {
    for _ in 0..millis / POLL_INTERVAL {
        if condition() {
            return true;
        }
        sleep(POLL_INTERVAL).await;
    }
    condition()
}

pub(crate) fn describe(world: &World) -> String {
    let node = |index| match world.process(index).and_then(|process| process.status()) {
        Some(s) => format!(
            "n{index} {:?} term {} promised {} primary {:?} ready {} elector {:?} applied {} end {} stopping {}",
            s.role,
            s.term,
            s.promised,
            s.primary.map(|(_, process)| process.node_id),
            s.primary_ready,
            s.elector,
            s.visible,
            s.end,
            s.stopping
        ),
        None => format!("n{index} has not started"),
    };
    let nodes: Vec<_> = (0..world.scenario.nodes).map(node).collect();
    let voters = world.manifest().map(|manifest| (manifest.term, manifest.quorum, manifest.voters));
    let (log, clients) = (world.log.lock(), world.clients.lock());
    let watchers: Vec<_> = clients.watchers.iter().map(|watcher| watcher.reached).collect();
    let ends = format!("committed {}, revision {}, uploaded {}", log.last_index(), log.revision(), log.uploaded.len());
    format!("{nodes:?}; {ends}; manifest {voters:?}; served {:?}; watchers {watchers:?}", clients.served)
}
