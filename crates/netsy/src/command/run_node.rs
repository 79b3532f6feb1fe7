//! Runs a node until it gets a signal or exits by itself.

use super::systemd;
use crate::config::{ClusterConfig, ElectionSettings, HistoryLimit};
use crate::traces::Traces;
use anyhow::{Context, anyhow, bail};

use netsy_api::ids::ClusterUid;
use netsy_node::{Exit, Node, NodeConfig, OpenOptions, Opened, PeerEndpoint, StartError, failpoint, open_files};
use netsy_objects::encryption::KeySettings;
use netsy_objects::feature_level::FeatureLevel;
use netsy_objects::{Buckets, StorageConfig};
use netsy_server::{Endpoints, GatewayOptions, Options, Server, Sockets};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

/// If startup takes longer than this, the node begins to respond to health probes meanwhile.
const PROBES_AFTER: Duration = Duration::from_secs(2);

const OPENING: &str = "opening the local database and object storage";

/// The target of the `ready` and `durability` events.
pub const LOG_TARGET: &str = module_path!();

/// What is known about a node before it starts.
pub struct Launch {
    pub history_limit: HistoryLimit,
    pub elections: ElectionSettings,
    pub keys: KeySettings,
    pub cluster: ClusterConfig,
    pub data_dir: PathBuf,
    pub feature_level_max: FeatureLevel,
    pub resume_cluster: Option<ClusterUid>,
    pub endpoints: Endpoints,
    pub options: Options,
    pub gateway: GatewayOptions,
}

/// What differs between netsy's own command line and etcd's.
pub trait Mode {
    /// Whether a requested stop exits with status 0 even before the node served, or with its drain incomplete.
    const STOP_ALWAYS_SUCCEEDS: bool = false;

    /// The node's name in traces.
    fn name(&self) -> &str;

    /// Spawns the tasks that reload certificates.
    fn watch_certificates(&self);

    /// Fingerprints of the CAs that the node trusts.
    fn trusted_cas(&self) -> Vec<String>;

    /// Whether the user chose `quorum` and `copies_min`, or at least could have.
    fn configures_replication(&self) -> bool {
        true
    }

    /// etcd's `--name`.
    fn member_name(&self) -> Option<String> {
        None
    }

    /// etcd's `--max-learners`.
    fn learners_max(&self) -> Option<usize> {
        None
    }

    /// Determines the node's identity and listens for peers. Retried while object storage is unreachable.
    async fn prepare(&self, buckets: &Buckets, status: &StartStatus) -> anyhow::Result<Prepared>;

    /// Runs beside the node, which stops gracefully when this returns.
    async fn supervise(&self, _node: &Node) {
        std::future::pending().await
    }
}

/// What probes report during startup. Only work extends systemd's start timeout.
pub struct StartStatus {
    probes: watch::Sender<String>,
    obstacle: watch::Sender<Option<String>>,
}

impl StartStatus {
    pub fn working(&self) {
        self.obstacle.send_replace(None);
        self.probes.send_replace(OPENING.to_owned());
    }

    pub fn waiting(&self, why: String) {
        self.obstacle.send_replace(Some(why.clone()));
        self.probes.send_replace(why);
    }

    /// What startup is waiting for.
    pub fn obstacle(&self) -> Option<String> {
        self.obstacle.borrow().clone()
    }
}

pub struct Prepared {
    pub config: NodeConfig,
    pub peers: Option<PeerEndpoint>,
}

/// What a node announces once it serves.
pub struct Started {
    pub client: SocketAddr,
    pub survives: String,
}

/// Reads a cluster identity as netsy prints it.
pub fn cluster_uid(text: &str) -> Result<ClusterUid, String> {
    text.trim()
        .parse()
        .map_err(|_| format!("{text:?} is not a cluster identity: copy the 32 hexadecimal digits from the error"))
}

/// For benchmarks and tests: latency added to each object storage call, to simulate a remote store.
pub fn store_latency_from_environment() -> anyhow::Result<Duration> {
    match std::env::var("NETSY_TEST_STORE_LATENCY") {
        Err(_) => Ok(Duration::ZERO),
        Ok(text) => crate::config::values::duration(&text).map_err(|e| anyhow!("NETSY_TEST_STORE_LATENCY: {e}")),
    }
}

/// For tests: whether to run on crashfs, which loses unsynced writes at a kill.
fn uses_crashfs() -> anyhow::Result<bool> {
    let asked = match std::env::var("NETSY_CRASHFS") {
        Err(_) => false,
        Ok(text) => match text.as_str() {
            "1" => true,
            "" | "0" => false,
            other => bail!("NETSY_CRASHFS={other:?}: set it to 1 or unset it"),
        },
    };
    if asked && !cfg!(feature = "crashfs") {
        bail!(
            "NETSY_CRASHFS=1: this netsy was built without crash injection; build it with --features crashfs, or \
             unset the variable"
        );
    }
    Ok(asked)
}

/// Opens the bucket. Also returns the SQLite VFS for the local database, if it is not the default.
async fn open_storage(storage: &StorageConfig, data_dir: &Path) -> anyhow::Result<(Buckets, Option<String>)> {
    if uses_crashfs()? {
        #[cfg(feature = "crashfs")]
        {
            let vfs = super::crashfs::track(data_dir)?;
            return Ok((super::crashfs::open(storage).await.context("object storage")?, Some(vfs)));
        }
    }
    let _ = data_dir;
    Ok((netsy_objects::open(storage).await.context("object storage")?, None))
}

/// Runs a node. Returns once it has stopped gracefully; anything else is an error.
pub fn run(launch: &Launch, mode: &impl Mode, announce: impl FnMut(&Started)) -> anyhow::Result<()> {
    // The database holds all keys and values, so every file created from here on, including SQLite's, is private.
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    open_files::raise_limit();
    netsy_runtime::activity::track();
    failpoint::arm_from_environment().map_err(StartError::Config)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().context("starting the runtime")?;
    let mut announce = announce;
    let result = runtime.block_on(async {
        mode.watch_certificates();
        let traces = Traces::start(&launch.cluster.cluster_id, mode.name())?;
        let ended = until_end(async |signals: &mut Signals| serve(launch, mode, &mut announce, signals).await).await;
        if let Some(traces) = traces {
            traces.finish().await;
        }
        ended
    });
    // Threads that are blocked on a hung store must not delay the exit.
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

/// The signals that stop the process.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

/// Calls `serve` again for as long as it requests a restart.
async fn until_end(mut serve: impl AsyncFnMut(&mut Signals) -> anyhow::Result<Next>) -> anyhow::Result<()> {
    // Install the handlers once, before anything slow. A new listener would miss a signal that arrived while the
    // previous node was closing.
    let mut signals = Signals {
        terminate: signal(SignalKind::terminate()).context("listening for SIGTERM")?,
        interrupt: signal(SignalKind::interrupt()).context("listening for SIGINT")?,
    };
    while let Next::Restart = serve(&mut signals).await? {}
    Ok(())
}

async fn serve<M: Mode>(
    launch: &Launch,
    mode: &M,
    announce: &mut impl FnMut(&Started),
    Signals { terminate, interrupt }: &mut Signals,
) -> anyhow::Result<Next> {
    let cluster = &launch.cluster;
    let stopped_early = |error| if M::STOP_ALWAYS_SUCCEEDS { Ok(Next::End) } else { Err(anyhow::Error::msg(error)) };
    // Bind before the node joins the cluster, so that a port conflict fails without side effects.
    let sockets = Sockets::listen(&launch.endpoints)?;
    let (node, sockets) = tokio::select! {
        started = start(launch, mode, sockets) => started?,
        _ = terminate.recv() => return stopped_early("stopped by SIGTERM during startup"),
        _ = interrupt.recv() => return stopped_early("stopped during startup"),
    };
    let started =
        Server::serve(cluster.server_config(), node.clone(), sockets, launch.options.clone(), launch.gateway.clone());
    let server = match started {
        Ok(server) => server,
        Err(error) => {
            node.finish_in_time().await;
            return Err(error.into());
        }
    };
    let client = server.client_addr();
    let mut announce = Some(announce);
    let mut supervised = std::pin::pin!(mode.supervise(&node));
    let mut extending = std::pin::pin!(systemd::extend_start(|| node.is_loading()));
    let requested = loop {
        tokio::select! {
            biased; // Check whether the node has served before handling a signal.
            served = node.serving(), if announce.is_some() => {
                let Some(announce) = announce.take().filter(|_| served.is_ok()) else { continue };
                let started = Started { client, survives: node.survives().unwrap_or_default() };
                tracing::info!(event = "durability", "durability: {}", started.survives);
                announce(&started);
                tracing::info!(
                    event = "ready",
                    client = %client,
                    revision = node.revision().0,
                    "ready to serve client requests"
                );
                systemd::notify("READY=1");
            }
            () = &mut extending, if announce.is_some() => {}
            _ = terminate.recv() => break true,
            _ = interrupt.recv() => break true,
            () = &mut supervised => break true,
            () = node.needs_closing() => break false,
        }
    };
    // No client got a response and no other node can take over, so it is as if the node had not started. A Primary may have
    // served a client just before the announcement, so it drains.
    if requested && announce.is_some() && !node.has_connected_peers() && !node.is_primary() {
        node.finish_in_time().await;
        return stopped_early("stopped during startup");
    }
    if requested {
        systemd::notify("STOPPING=1");
    }
    match node.close(server.stop()).await? {
        Exit::Restart if requested && node.damage().is_some() && !M::STOP_ALWAYS_SUCCEEDS => {
            bail!("shutdown incomplete: the local database is damaged")
        }
        Exit::Restart if requested => {
            stopped_early("stopped with an unusable local database, which the next start rebuilds")
        }
        Exit::Restart => Ok(Next::Restart),
        Exit::Incomplete(undone) if !M::STOP_ALWAYS_SUCCEEDS => bail!("shutdown incomplete: {undone}"),
        Exit::Stopped | Exit::Incomplete(_) => Ok(Next::End),
        Exit::Failed(why) => bail!("the node cannot continue: {why}"),
    }
}

async fn start(launch: &Launch, mode: &impl Mode, sockets: Sockets) -> anyhow::Result<(Node, Sockets)> {
    let (buckets, sqlite_vfs) = open_storage(&launch.cluster.storage, &launch.data_dir).await?;
    let (probes, status) = watch::channel(OPENING.to_owned());
    let why = StartStatus { probes, obstacle: watch::Sender::new(None) };
    let opening = async {
        let Prepared { config, peers } = wait_for_storage(&why, async || mode.prepare(&buckets, &why).await).await?;
        let config = NodeConfig { sqlite_vfs, ..config };
        let mut options = OpenOptions::new(launch.feature_level_max);
        options.peer_tls = Some(peers.as_ref().and_then(|peers| peers.tls.clone()));
        (options.trusted_cas, options.member_name) = (mode.trusted_cas(), mode.member_name());
        options.resume_cluster = launch.resume_cluster;
        launch.elections.apply(&mut options);
        options.keys = launch.keys.clone();
        let open = async || Ok(Opened::open_with(config.clone(), buckets.clone(), &options).await?);
        anyhow::Ok((wait_for_storage(&why, open).await?, peers))
    };
    let mut opening = std::pin::pin!(async {
        tokio::select! {
            opened = opening => opened,
            () = systemd::extend_start(|| why.obstacle().is_none()) => unreachable!("it never returns"),
        }
    });
    let ((opened, peers), sockets) = match tokio::time::timeout(PROBES_AFTER, &mut opening).await {
        Ok(opened) => (opened?, sockets),
        Err(_) => {
            let starting = sockets.serve_probes(status)?;
            (opening.await?, starting.resume().await?)
        }
    };
    let opened = opened.limit_history(launch.history_limit.bytes(&launch.cluster, &launch.data_dir));
    let opened = opened.configures_replication(mode.configures_replication());
    if !opened.is_registered() {
        // It serves what it can from its disk, and a restart after a start timeout would not help.
        systemd::notify("READY=1");
    }
    let node = Node::start_on(opened, peers)?;
    node.limit_learners(mode.learners_max()).await;
    Ok((node, sockets))
}

/// Retries while object storage is unreachable, and reports to probes why the node is not ready.
async fn wait_for_storage<T>(why: &StartStatus, attempt: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let is_outage = |error: &anyhow::Error| {
        let is_outage = error.downcast_ref().is_some_and(StartError::storage_is_out);
        if is_outage {
            why.waiting(format!("object storage is not responding: {error}"));
        }
        is_outage
    };
    let attempt = || async {
        let result = attempt().await;
        if result.is_ok() {
            why.working();
        }
        result
    };
    netsy_node::wait_for_storage(attempt, is_outage).await
}

/// Whether the process exits or restarts the node after it has stopped.
enum Next {
    End,
    Restart,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_signal_that_comes_while_a_node_is_closed_reaches_the_next_one() {
        let mut runs = 0;
        let ended = until_end(async |signals: &mut Signals| -> anyhow::Result<Next> {
            runs += 1;
            if runs == 1 {
                let mut told = signal(SignalKind::terminate())?;
                rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM)?;
                // A listener created after this misses the signal.
                told.recv().await;
                return Ok(Next::Restart);
            }
            let missed = tokio::time::timeout(Duration::from_secs(10), signals.terminate.recv()).await;
            missed.context("the signal was missed")?;
            Ok(Next::End)
        });
        ended.await.expect("the next node gets the signal");
        assert_eq!(runs, 2);
    }
}
