//! An operator's mistakes with buckets (R13, R20). The process that is wrong must stop, and the cluster must not notice.

use crate::environment::machine::{Faults, copy_database};
use crate::environment::process::Process;
use crate::environment::{bucket, network};
use crate::node::{self, node_id};
use crate::scenario::Fault;
use crate::world::{World, sleep, within};
use netsy_api::etcdserverpb::PutRequest;
use netsy_mvcc::WriteRequest;
use netsy_node::{ClusterCache, Exit, Node, NodeConfig, NodeSettings, Opened, Refusal, StartFailure};
use std::sync::Arc;

/// The peer URL of a process that was given none. It reaches no simulated machine.
pub(crate) const DEFAULT_PEER_URL: &str = "http://localhost:2380";
/// A process on the wrong store must have stopped after this many milliseconds.
const STOP_MAX: u64 = 20_000;
/// Counts as one more machine, because the guarantees do not cover the loss of two voters' disks at once.
const LOSES_DISK: u8 = 1 << 7;

/// What is wrong with a machine's next process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mistake {
    OtherStore,
    /// Another store, which holds an earlier cluster with this node's name.
    OldPrefix,
    /// Another store, whose empty bucket has the same name.
    OtherEndpoint,
    DroppedFlags,
    /// It runs on an image of a machine, in a network of such copies.
    Copy,
}

impl Mistake {
    pub(crate) fn uses_other_store(self) -> bool {
        !matches!(self, Self::DroppedFlags | Self::Copy)
    }
}

/// Marks a mistake as in progress. Two at once never concern the same machine, so that each has one correct outcome.
pub(crate) struct Turn {
    world: Arc<World>,
    machines: u8,
}

impl Turn {
    /// `None` if the mistakes in progress leave no room for `mistake`.
    pub(crate) fn take(world: &Arc<World>, mistake: Fault) -> Option<Self> {
        let spare = 1 << world.scenario.nodes;
        let machines = match mistake {
            _ if !world.scenario.overlaps_mistakes => u8::MAX,
            Fault::MountLate { machines, .. } => machines | LOSES_DISK,
            Fault::Rejoin { node, .. } => 1 << node | LOSES_DISK,
            Fault::ForeignDisk { node } => 1 << node | spare | LOSES_DISK,
            Fault::NewAddresses { machines, .. } => machines,
            Fault::UpdateAddress { node } | Fault::OtherEndpoint { node } => 1 << node,
            Fault::CloneDisk { node, .. } => 1 << node | spare,
            Fault::Drill { .. } | Fault::SecondInstallation => spare,
            _ => u8::MAX,
        };
        let is_possible = machines & LOSES_DISK == 0 || !world.scenario.overlaps_mistakes || world.has_every_vote();
        let mut others = world.mistakes.lock();
        match others[..] {
            _ if !is_possible => return None,
            [] => world.other_store.lock().objects.clear(),
            [other] if other & machines == 0 => world.journal.count("two mistakes at once"),
            _ => return None,
        }
        others.push(machines);
        Some(Self { world: world.clone(), machines })
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.world.mistakes.lock().retain(|machines| *machines != self.machines);
    }
}

/// Makes the checks of a start, and closes the database again.
async fn open(process: Arc<Process>, config: NodeConfig, is_member: bool) -> Result<(), StartFailure> {
    let member = is_member.then(|| node::member_flags(&process.world, &config, true));
    let mut settings = NodeSettings::new(config);
    // As in the binary.
    (settings.peer_tls, settings.member) = (Some(None), member);
    node::open(&process, settings, || ()).await.map(drop)
}

fn refusal(opened: &Option<Result<(), StartFailure>>) -> Option<&Refusal> {
    opened.as_ref()?.as_ref().err()?.refusal()
}

/// A new node on the spare machine starts on this cluster's bucket, and reaches none of its nodes.
pub(crate) fn install_again(world: &Arc<World>, turn: Turn) {
    world.spawn(|world| async move {
        let (spare, _turn) = (world.scenario.nodes, turn);
        let process = Process::new(&world, spare);
        world.machine(spare).faults.cut.fill(u64::from(u32::MAX));
        let opened = process.run(open(process.clone(), foreign_config(&world, spare), false)).await;
        match refusal(&opened) {
            // The spare machine's name is still registered if it has been a member.
            Some(Refusal::PrefixInUse { .. } | Refusal::NameInUse { is_remote: true, .. }) => {
                world.journal.count("second installation refused");
            }
            _ => world.journal.violation(format!("a second installation was not refused: {opened:?}")),
        }
        process.kill();
    });
}

/// A process on the spare machine starts on this cluster's bucket under the name of `machine`'s node. With `has_database`, it
/// has run as another cluster first. Unless it `reaches_peers`, only the bucket can tell it about the member.
pub(crate) fn intrude(world: &Arc<World>, turn: Turn, machine: usize, has_database: bool, reaches_peers: bool) {
    world.spawn(|world| async move {
        let (config, _turn) = (foreign_config(&world, machine), turn);
        if has_database {
            run_other_cluster(&world, config.clone()).await;
        }
        let process = Process::new(&world, world.scenario.nodes);
        world.machine(process.machine).faults.cut.fill(if reaches_peers { 0 } else { u64::from(u32::MAX) });
        let opened = process.run(open(process.clone(), config, false)).await;
        match (refusal(&opened), has_database) {
            (Some(Refusal::OtherCluster { .. }), true) => world.journal.count("foreign database refused"),
            (Some(Refusal::NameInUse { .. }), false) => world.journal.count("foreign node refused"),
            _ => world
                .journal
                .violation(format!("a foreign process was not refused as {}: {opened:?}", node_id(machine))),
        }
        process.kill();
    });
}

/// A process on the spare machine starts on a copy of the data directory of `machine`'s node.
pub(crate) fn clone_disk(world: &Arc<World>, turn: Turn, machine: usize, renamed: bool) {
    world.spawn(|world| async move {
        let (mut config, _turn) = (foreign_config(&world, machine), turn);
        let (original, source) = (world.process(machine), world.machine(machine).data_dir());
        copy_database(&source, &config.data_dir).expect("a writable directory");
        // A node writes this file within half a second of its first manifest. Until then, only R23 refuses its clone.
        let has_cache = ClusterCache::read(&config.data_dir).is_some();
        if renamed {
            config.node_id = node_id(world.scenario.nodes);
        }
        let process = Process::new(&world, world.scenario.nodes);
        world.machine(process.machine).faults.cut.fill(0);
        let opened = process.run(open(process.clone(), config, false)).await;
        let is_refused = match refusal(&opened) {
            Some(Refusal::OriginalRuns { .. }) => !process.state.lock().has_written,
            Some(Refusal::NameInUse { .. }) => !has_cache && !process.state.lock().has_registered,
            _ => false,
        };
        if is_refused {
            world.journal.count("clone refused");
        } else if original.is_some_and(|original| original.is_alive()) {
            world.journal.violation(format!("a clone of {} was not refused at once: {opened:?}", node_id(machine)));
        } else if !renamed && process.state.lock().has_registered {
            // The disk may have been moved to this machine. Its higher boot counter makes the original a backup (R11).
            world.machine(machine).superseded += 1;
            world.journal.count("clone of a stopped node started");
        }
        process.kill();
    });
}

/// A process on the spare machine starts as `machine`'s member, on the data directory of `owner`. Both members are down.
pub(crate) fn swap_disks(world: &Arc<World>, turn: Turn, machine: usize, owner: usize) {
    let mut config = foreign_config(world, machine);
    config.advertise_peer = vec![network::url(machine)];
    copy_database(&world.machine(owner).data_dir(), &config.data_dir).expect("a writable directory");
    world.spawn(|world| async move {
        let (process, _turn) = (Process::new(&world, world.scenario.nodes), turn);
        world.machine(process.machine).faults = Faults::none(world.scenario.nodes);
        let opened = process.run(open(process.clone(), config, true)).await;
        match refusal(&opened) {
            Some(Refusal::SwappedDirectory { .. }) if !process.state.lock().has_written => {
                world.journal.count("swapped disk refused");
            }
            _ => world.journal.violation(format!("{} ran on a swapped disk: {opened:?}", node_id(machine))),
        }
        process.kill();
    });
}

/// Ends the `turn` once `machine`'s node, which runs on an older disk, has a vote with a new database.
pub(crate) fn await_vote(world: &Arc<World>, turn: Turn, machine: usize) {
    let rebuilds = world.journal.counted("database_is_backup");
    world.spawn(|world| async move {
        let (_turn, has_vote) = (turn, || world.process(machine).is_some_and(|process| World::has_vote(&process)));
        while world.journal.counted("database_is_backup") == rebuilds || !has_vote() {
            sleep(100).await;
        }
        world.journal.count("older disk replaced");
    });
}

/// The main function of a member that starts on another store: another cluster's if it has a database or the prefix is an old
/// one, or else an empty one.
pub(crate) async fn start_on_other_store(process: &Arc<Process>, mistake: Mistake) {
    let (world, name) = (&process.world, node_id(process.machine));
    let has_database = netsy_localdb::LocalDb::is_in(&world.machine(process.machine).data_dir());
    if has_database && mistake != Mistake::OtherEndpoint || mistake == Mistake::OldPrefix {
        run_other_cluster(world, foreign_config(world, process.machine)).await;
    }
    let serves = async {
        let node = node::start(process, node::settings(process)).await?;
        let serves = tokio::select! {
            biased;
            () = node.needs_closing() => false,
            served = node.serving() => served.is_ok(),
        };
        node.finish().await;
        node.release();
        Ok::<_, StartFailure>(serves)
    };
    match within(STOP_MAX, serves).await {
        Some(Ok(false) | Err(_)) if mistake == Mistake::OldPrefix && process.state.lock().has_written => {
            world.journal.violation(format!("{name} wrote to an old prefix"));
        }
        Some(Ok(false) | Err(StartFailure::Refused(_))) => world.journal.count("stopped on another store"),
        Some(Ok(true)) => world.journal.violation(format!("{name} serves another store")),
        other => world.journal.violation(format!("{name} did not stop on another store: {other:?}")),
    }
}

pub(crate) fn foreign_config(world: &World, machine: usize) -> NodeConfig {
    world.journal.count("foreign process");
    let data_dir =
        world.machine(world.scenario.nodes).data_dir().join(world.journal.counted("foreign process").to_string());
    NodeConfig { data_dir, advertise_peer: vec![DEFAULT_PEER_URL.to_owned()], ..node::config(world, machine, 1) }
}

/// Leaves a stopped cluster of one node, with this cluster's name and a key, in the other store.
pub(crate) async fn run_other_cluster(world: &Arc<World>, config: NodeConfig) {
    let process = Process::new(world, world.scenario.nodes);
    process.state.lock().mistake = Some(Mistake::OtherStore);
    let buckets = bucket::buckets(&process);
    let exit = process.run(async move {
        let settings = netsy_node::NodeSettings::new(config);
        let open = || Opened::with_settings(&settings, buckets.clone());
        let node =
            Node::start_on(netsy_node::wait_for_bucket(open, netsy_node::StartError::bucket_is_out).await?, None)?;
        let put = PutRequest { key: "other".into(), ..PutRequest::default() };
        let written = node.serving().await.is_ok() && node.write(WriteRequest::Put(put)).await.is_ok();
        let exit = node.close(async {}).await;
        node.release();
        exit.map(|exit| written && exit == Exit::Stopped)
    });
    match exit.await {
        Some(Ok(true)) => {}
        other => world.journal.violation(format!("the other cluster did not run: {other:?}")),
    }
    process.kill();
}
