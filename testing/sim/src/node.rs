//! The main function of a simulated process: it runs a production node as the binary does, without the network server.

use crate::environment::process::Process;
use crate::environment::{bucket, key_service, network};
use crate::mistakes::{self, DEFAULT_PEER_URL, Mistake};
use crate::operator;
use crate::scenario::Encryption;
use crate::world::{World, sleep, within};
use netsy_api::ids::NodeId;
use netsy_net::Listener;
use netsy_node::membership::{Join, MemberFlags};
use netsy_node::{
    Exit, Node, NodeConfig, NodeSettings, Opened, PeerEndpoint, REQUEST_TIMEOUT, Refusal, StartError, StartFailure,
    StartSettings, wait_for_bucket,
};
use netsy_runtime::simulation::{self, Point, Simulator};
use netsy_service::auth::AuthOptions;
use netsy_service::metrics::Metrics;
use netsy_service::{Client, Limits, Options, Service};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc, watch};

pub(crate) const CLUSTER_ID: &str = "sim";
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The pause before a process that failed is started again.
const RESTART_MS: u64 = 500;

/// A node that has started.
#[derive(Clone)]
pub(crate) struct Running {
    pub(crate) node: Node,
    pub(crate) service: Arc<Service>,
    pub(crate) client: Client,
    /// Distinguishes the starts of one machine's node.
    pub(crate) start: u64,
    /// Cloned for each request in flight.
    pub(crate) requests: Arc<()>,
    pub(crate) draining: watch::Receiver<bool>,
    stop: Arc<Notify>,
}

pub(crate) fn node_id(machine: usize) -> NodeId {
    NodeId::new(format!("n{machine}")).expect("a valid name")
}

/// Starts a process on `machine` after `delay` milliseconds, unless one runs there by then.
pub(crate) fn boot_after(world: &Arc<World>, machine: usize, delay: u64) {
    world.spawn(|world| async move {
        sleep(delay).await;
        if world.process(machine).is_none() {
            let process = Process::new(&world, machine);
            process.state.lock().location = world.machine(machine).location;
            world.machine(machine).process = Some(process.clone());
            process.spawn(Box::pin(main(process.clone())));
        }
    });
}

/// Sends SIGTERM. The machine boots again `down` milliseconds after the exit.
pub(crate) fn terminate(process: &Process, down: u64) -> bool {
    let mut state = process.state.lock();
    let Some(running) = state.running.as_ref().filter(|_| state.stop.is_none()) else { return false };
    running.stop.notify_one();
    state.stop = Some(down);
    true
}

async fn main(process: Arc<Process>) {
    let (world, name) = (&process.world, node_id(process.machine));
    let mistake = world.machine(process.machine).next_mistake.take();
    process.state.lock().mistake = mistake.as_ref().map(|(mistake, _)| *mistake);
    if let Some((mistake, _turn)) = mistake.filter(|(mistake, _)| mistake.uses_other_store()) {
        mistakes::start_on_other_store(&process, mistake).await;
        process.kill();
        return boot_after(world, process.machine, RESTART_MS);
    }
    let exit = loop {
        match serve(&process).await {
            Ok(Exit::Restart) if process.state.lock().stop.is_none() => process.state.lock().running = None,
            exit => break exit,
        }
    };
    let (disk_failed, lacks_key, stop) = {
        let state = process.state.lock();
        (state.disk_failed, state.lacks_key, state.stop)
    };
    let (was_refused, is_voter) = (process.state.lock().was_refused, world.has_voters_disk(process.machine));
    let is_remedied = match &exit {
        Err(StartFailure::Refused(refusal)) => operator::follow_remedy(&process, refusal).await,
        Ok(Exit::Failed(why)) => operator::explains_exit(&process, why),
        _ => false,
    };
    match exit {
        _ if is_remedied => {}
        Ok(Exit::Stopped | Exit::Restart | Exit::Incomplete(_)) => {}
        Ok(Exit::Failed(_)) | Err(_) if disk_failed => world.journal.count("exit after a disk error"),
        Err(StartFailure::Error(StartError::Database(error))) if error.is_disk_full() => {
            world.journal.count("start on a full disk");
        }
        // The guarantees name this exit and the next. The node must still serve once the faults have ended.
        // For a node that depends on the bucket, a refusal may mean wrong settings.
        Err(StartFailure::Error(error)) if error.is_failed_request() && was_refused && !is_voter => {
            world.journal.count("start refused by the store");
        }
        // A Primary that cannot commit without the bucket exits after a lasting refusal, so that another node can try.
        Ok(Exit::Failed(why)) if !world.scenario.lasting_faults.is_empty() && why.ends_with("status code: 403") => {
            world.journal.count("exit after a lasting refusal");
        }
        // A partition can hide from a new machine that its earlier process is gone, or that the cluster is its own.
        Err(failure) if !is_voter && failure.refusal().is_some_and(|refusal| is_unsure(world, refusal)) => {
            world.journal.count("replacement refused");
        }
        Err(failure)
            if matches!(failure.refusal(), Some(Refusal::DeclaredLost { .. }))
                && world.log.lock().recovery_requested =>
        {
            world.journal.count("lost voter refused");
        }
        // The first rotation overtook a slow start. The next process has the key.
        Err(error) if lacks_key && error.to_string().contains("needs the wrapping key") => {
            world.journal.count("start without the wrapping key");
        }
        Ok(Exit::Failed(why)) => world.journal.violation(format!("{name} halts: {why}")),
        Err(error) => world.journal.violation(format!("{name} cannot start: {error}")),
    }
    // A real exit takes a moment, in which the node's other threads keep running.
    simulation::hold_at(Point::Exit).await;
    sleep(world.between((0, if world.chance(300) { 1_000 } else { 20 }))).await;
    process.kill();
    let is_calm = world.clients.lock().calm;
    boot_after(world, process.machine, stop.filter(|_| !is_calm).unwrap_or(RESTART_MS));
}

/// The settings of the next start of the process's node.
pub(crate) fn settings(process: &Process) -> NodeSettings {
    let world = &process.world;
    let mut settings = NodeSettings::new(config(world, process.machine, world.journal.counted("start") + 1));
    (settings.peer_tls, settings.contains_panics) = (Some(None), true);
    if world.scenario.names_peers {
        settings.peers = (0..world.scenario.nodes).map(network::stable_url).collect();
    }
    // They are never reached, but their usage is checked at the end.
    let quota = |pattern: &str| netsy_node::PrefixQuota { pattern: pattern.to_owned(), bytes_max: 1 << 40 };
    settings.prefix_quotas = vec![quota("k"), quota("k1")];
    settings
}

fn is_unsure(world: &World, refusal: &Refusal) -> bool {
    match refusal {
        Refusal::NameInUse { .. } => world.scenario.new_machines || world.scenario.reboots,
        Refusal::PrefixInUse { .. } => world.scenario.may_delegate(),
        _ => false,
    }
}

/// The flags of `netsy etcd` for the member that `config` describes. Without `has_flags`, the `--initial-*` ones are missing.
pub(crate) fn member_flags(world: &World, config: &NodeConfig, has_flags: bool) -> MemberFlags {
    let name = config.node_id.to_string();
    let peer_urls = if has_flags { config.advertise_peer.clone() } else { vec![DEFAULT_PEER_URL.to_owned()] };
    let all =
        (0..world.scenario.nodes).map(|machine| (node_id(machine).to_string(), vec![world.machine(machine).url()]));
    let was_added = |machine| node_id(machine) == config.node_id && world.machine(machine).node_id != config.node_id;
    let join = Join {
        cluster_id: config.cluster_id.clone(),
        initial_cluster: if has_flags { all.collect() } else { vec![(name.clone(), peer_urls.clone())] },
        existing: (0..world.scenario.nodes).any(was_added),
        has_data: netsy_node::has_joined(&config.data_dir, CLUSTER_ID),
        name,
        peer_urls,
    };
    MemberFlags {
        join,
        sets_peer_urls: has_flags,
        sets_cluster_id: false,
        is_imported: false,
        unused_local_store: None,
    }
}

/// Opens a node as soon as the bucket or its own disk allows, by the same calls as the binary. `listen` opens its peer port.
pub(crate) async fn open(
    process: &Arc<Process>,
    mut settings: NodeSettings,
    listen: impl FnOnce(),
) -> Result<Opened, StartFailure> {
    let (buckets, is_outage) = (bucket::buckets(process), StartFailure::bucket_is_out);
    if settings.member.is_some() {
        wait_for_bucket(|| netsy_node::ask_members(&settings, &buckets, false), is_outage).await?;
        settings.has_asked_members = true;
    }
    listen();
    wait_for_bucket(|| Opened::attempt(&settings, buckets.clone()), is_outage).await
}

/// Opens and starts the process's node.
pub(crate) async fn start(process: &Arc<Process>, mut settings: NodeSettings) -> Result<Node, StartFailure> {
    let (world, has_flags) = (&process.world, process.state.lock().mistake != Some(Mistake::DroppedFlags));
    world.journal.count("start");
    let urls = settings.config.advertise_peer.clone();
    if world.scenario.listed {
        let flags = member_flags(world, &settings.config, has_flags);
        settings.config.advertise_peer.clone_from(&flags.join.peer_urls);
        settings.member = Some(flags);
    }
    let (listener, incoming) = mpsc::channel(64);
    let opened = open(process, settings, || process.state.lock().listener = Some(listener)).await?;
    let peers = PeerEndpoint { listeners: [Listener::simulated(incoming)].into_iter().collect(), tls: None };
    let node = Node::start_on(opened, Some(peers))?;
    // A member that restarts between its MemberUpdate and its move advertises the new URL already.
    let updated = Some(world.machine(process.machine)).filter(|machine| machine.is_url_updated).map(|m| m.next_url());
    let advertised = node.config().advertise_peer.first();
    if advertised.is_none() || advertised != urls.first() && advertised != updated.as_ref() {
        world.journal.violation(format!("{} advertises {:?}", node.config().node_id, node.config().advertise_peer));
    }
    Ok(node)
}

async fn serve(process: &Arc<Process>) -> Result<Exit, StartFailure> {
    let world = &process.world;
    let mut settings = settings(process);
    // The wait for a claim would only shorten the part of a run that has faults.
    settings.claim_wait = Some(Duration::ZERO);
    settings.default_elections = world.scenario.elections;
    settings.keep_vote_on_stop = *world.keeps_votes.lock();
    settings.stated_durability.quorum = world.stated_quorums.lock().get(&process.machine).copied();
    if world.scenario.checks_restart || !world.scenario.lasting_faults.is_empty() {
        // The rehearsal has no settings to read here, but it dials, and uses the bucket.
        settings.rehearsal = Some(StartSettings::default());
    }
    // A node that has a wrapping key creates an encrypted cluster, so an operator configures it later.
    let has_cluster = world.store.lock().objects.contains_key(netsy_objects::layout::CLUSTER);
    let lacks_key = world.scenario.encryption == Encryption::AfterRestarts && !has_cluster;
    process.state.lock().lacks_key = lacks_key;
    if world.scenario.encryption != Encryption::Off && !lacks_key {
        settings.keys = key_service::settings(world);
    }
    let start = world.journal.counted("start") + 1;
    let node = self::start(process, settings).await?;
    world.check_returned_disk(process.machine);

    let (drain, draining) = watch::channel(false);
    let limits =
        Limits { request_bytes_max: REQUEST_BYTES_MAX, request_timeout: REQUEST_TIMEOUT, require_certificates: true };
    // No token expires during a run.
    let auth = AuthOptions::new("simple", Duration::from_secs(3_600), 4).expect("valid options");
    let metrics = Metrics::new().expect("distinct metrics");
    let service =
        Service::start(node.clone(), limits, Options { auth, ..Options::default() }, metrics, draining.clone());
    let (requests, stop) = (Arc::new(()), Arc::new(Notify::new()));
    let in_flight = Arc::downgrade(&requests);
    process.state.lock().running = Some(Running {
        node: node.clone(),
        service: service.clone(),
        client: Client::new(service),
        start,
        requests,
        draining,
        stop: stop.clone(),
    });

    tokio::select! {
        biased;
        () = stop.notified() => {}
        () = node.needs_closing() => {}
        () = node.removed() => {}
    }
    let stop_serving = async {
        drain.send_replace(true);
        let finished = async {
            while in_flight.strong_count() > 1 {
                sleep(5).await;
            }
        };
        within(world.scenario.settings.drain_timeout, finished).await;
    };
    Ok(node.close(stop_serving).await?)
}

pub(crate) fn config(world: &World, machine: usize, start: u64) -> NodeConfig {
    let (scenario, ms) = (&world.scenario, Duration::from_millis);
    let (settings, upkeep) = (&scenario.settings, &scenario.upkeep);
    let url = world.machine(machine).url();
    NodeConfig {
        cluster_id: CLUSTER_ID.to_owned(),
        node_id: node_id(machine),
        data_dir: world.machine(machine).data_dir(),
        advertise_client: vec![],
        advertise_peer: vec![url],
        quorum: settings.quorum,
        copies_min: settings.copies_min,
        quorum_timeout: ms(settings.quorum_timeout),
        voters_max: settings.voters_max,
        heartbeat_interval: ms(settings.heartbeat_interval),
        degradation_count: settings.degradation_count,
        deregistration_timeout: ms(settings.deregistration_timeout),
        leader_timeout: ms(settings.leader_timeout),
        read_lease: ms(scenario.other_lease.filter(|_| start.is_multiple_of(2)).unwrap_or(settings.read_lease)),
        chunk_bytes: 4 << 20,
        chunk_age: ms(upkeep.chunk_age),
        snapshot_records: upkeep.snapshot_records,
        snapshot_bytes: 256 << 20,
        snapshot_age: Duration::from_secs(3_600),
        snapshot_retention: ms(upkeep.snapshot_retention),
        compaction_interval: ms(upkeep.compaction_interval),
        compaction_retention: ms(upkeep.compaction_retention),
        watch_progress_interval: Duration::from_secs(1),
        drain_timeout: ms(settings.drain_timeout),
        request_bytes_max: REQUEST_BYTES_MAX,
        txn_ops_max: 128,
        db_bytes_max: 8 << 30,
        value_cache_bytes_max: if upkeep.small_limits { 64 } else { 1 << 20 },
        sqlite_vfs: None,
    }
}
