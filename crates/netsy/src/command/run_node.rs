//! Runs a node as the whole process: its runtime, signals, systemd's notifications and exit status.

use super::systemd;
use crate::signals::{self, StopSignals};
use crate::traces::Traces;
use anyhow::{Context, anyhow, bail};
use async_trait::async_trait;
use netsy::launch::{self, Host, Launch, Listen, Mode, Outcome, StartStatus};
use netsy_api::ids::ClusterIdentity;
use netsy_net::tls::RELOAD_INTERVAL;
use netsy_node::{Node, StartError, failpoint, open_files};
use netsy_objects::Buckets;
use netsy_server::Server;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;
use tokio::signal::unix::SignalKind;
use tokio::task::LocalSet;

/// The target of the `ready` and `durability` events.
pub const LOG_TARGET: &str = module_path!();

/// What the process needs from a command that runs a node.
pub trait NodeCommand: Mode {
    /// The node's name in traces.
    fn name(&self) -> &str;

    /// Spawns the tasks that reload certificates.
    fn watch_certificates(&self);

    /// Whether a requested stop exits with status 0 even before the node served, or with its drain incomplete.
    fn stop_always_succeeds(&self) -> bool {
        false
    }
}

impl NodeCommand for Listen {
    fn name(&self) -> &str {
        self.node_id.as_str()
    }

    fn watch_certificates(&self) {
        if let Some(tls) = &self.tls {
            tokio::spawn(tls.clone().watch(RELOAD_INTERVAL));
        }
    }
}

/// What a node announces once it serves.
pub struct Started {
    pub client: SocketAddr,
    pub survives: String,
}

/// Parses the list of `NETSY_PEERS`. An entry without a scheme gets `scheme`.
pub fn peer_urls(what: &str, list: &str, scheme: &str) -> anyhow::Result<Vec<String>> {
    let mut urls = vec![];
    for entry in crate::input::list(list) {
        let url = if entry.contains("://") { entry.to_owned() } else { format!("{scheme}://{entry}") };
        let has_member_name = entry.contains('=');
        let url = match url.parse::<netsy_net::Url>() {
            Ok(url) if !has_member_name => url,
            _ => anyhow::bail!("{what} has {entry:?}: write {scheme}://HOST:PORT for each node"),
        };

        // The number of entries decides what a majority is.
        anyhow::ensure!(!urls.contains(&url.to_string()), "{what} has {entry:?} twice: give one address for each node");
        urls.push(url.to_string());
    }
    Ok(urls)
}

/// Reads a cluster identity as netsy prints it.
pub fn cluster_uid(text: &str) -> anyhow::Result<ClusterIdentity> {
    text.trim()
        .parse()
        .map_err(|_| anyhow!("{text:?} is not a cluster identity: copy the 32 hexadecimal digits from the error"))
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

/// Runs a node. Returns `Ok` once it has stopped gracefully.
/// If `command.stop_always_succeeds()`, a stop during startup or with an incomplete drain also returns `Ok`.
pub fn run(launch: Launch, command: &dyn NodeCommand, welcome: &(dyn Fn(&Started) + Sync)) -> anyhow::Result<()> {
    let launch = Launch { executable: executable(), ..launch };

    // The database holds all keys and values, so every file created from here on, including SQLite's, is private.
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    open_files::raise_limit();
    netsy_runtime::activity::track();
    failpoint::arm_from_environment().map_err(|error| StartError::Config(error.to_string()))?;

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .thread_keep_alive(crate::memory::IDLE_THREAD_LIFETIME)
        .on_thread_park(declare_worker)
        .enable_all()
        .build()
        .context("starting the runtime")?;

    let result = runtime.block_on(async {
        command.watch_certificates();
        tokio::spawn(crate::memory::release_while_idle());
        let traces = Traces::start(&launch.cluster.cluster_id, command.name())?;

        // A command may spawn local tasks.
        let ended = LocalSet::new().run_until(until_end(&launch, command, &Process { welcome })).await;
        if let Some(traces) = traces {
            traces.finish().await;
        }
        ended
    });

    // Threads that are blocked on a hung store must not delay the exit.
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

/// The path by which this process was started. Links stay unresolved, because an upgrade may point one elsewhere.
fn executable() -> Option<PathBuf> {
    let resolved = std::env::current_exe().ok()?;
    let name = PathBuf::from(std::env::args_os().next()?);
    let search_path = std::env::var_os("PATH").unwrap_or_default();

    let in_search_path = std::env::split_paths(&search_path).map(|directory| directory.join(&name));
    let mut candidates = std::iter::once(name.clone()).chain(in_search_path);
    let as_started = candidates.find(|path| path.canonicalize().is_ok_and(|target| target == resolved));
    Some(as_started.unwrap_or(resolved))
}

/// Of Tokio's threads, only the workers park. The name tells them from the blocking pool in `ps` and in profiles.
fn declare_worker() {
    if netsy_runtime::serving::set(true) {
        #[cfg(target_os = "linux")]
        let _ = rustix::thread::set_name(c"netsy-serve");
    }
}

async fn until_end(launch: &Launch, command: &dyn NodeCommand, process: &Process<'_>) -> anyhow::Result<()> {
    let signal = stop_signal()?;
    let mut is_sigterm = false;
    let stop = Box::pin(async { is_sigterm = signal.await == SignalKind::terminate() });
    let outcome = launch::run(launch, command, process, stop).await?;
    match outcome {
        Outcome::Stopped => Ok(()),
        Outcome::Failed(why) => bail!("the node cannot continue: {why}"),
        Outcome::NotClosed(error) => Err(error.into()),
        _ if command.stop_always_succeeds() => Ok(()),
        Outcome::Incomplete(undone) => bail!("shutdown incomplete: {undone}"),
        Outcome::StoppedOpening if is_sigterm => bail!("stopped by SIGTERM during startup"),
        Outcome::StoppedOpening | Outcome::StoppedUnannounced => bail!("stopped during startup"),
        Outcome::StoppedUnusable { is_damaged: true } => bail!("shutdown incomplete: the local database is damaged"),
        Outcome::StoppedUnusable { is_damaged: false } => {
            bail!("stopped with an unusable local database, which the next start rebuilds")
        }
    }
}

/// Resolves with the signal that stops the process. The handlers are installed at once and last across restarts: a new
/// listener would miss a signal that arrived while the previous node was closing.
fn stop_signal() -> anyhow::Result<impl Future<Output = SignalKind>> {
    let StopSignals { mut terminate, mut interrupt } = signals::take_over()?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => SignalKind::terminate(),
            _ = interrupt.recv() => SignalKind::interrupt(),
        }
    })
}

/// The binary, as a node's host.
struct Process<'a> {
    welcome: &'a (dyn Fn(&Started) + Sync),
}

#[async_trait]
impl Host for Process<'_> {
    async fn open_bucket(&self, launch: &Launch) -> anyhow::Result<(Buckets, Option<String>)> {
        let storage = &launch.cluster.storage;
        if uses_crashfs()? {
            #[cfg(feature = "crashfs")]
            {
                let vfs = super::crashfs::track(launch.prepared.data_dir())?;
                return Ok((super::crashfs::open(storage).await.context("object storage")?, Some(vfs)));
            }
        }
        Ok((netsy_objects::open(storage).await.context("object storage")?, None))
    }

    async fn while_opening(&self, status: &StartStatus) {
        systemd::extend_start(|| status.obstacle().is_none()).await;
    }

    fn opened_without_bucket(&self) {
        // It serves what it can from its disk, and a restart after a start timeout would not help.
        systemd::notify("READY=1");
    }

    async fn announce(&self, node: &Node, server: &Server) {
        crate::traces::report_failures_to(node);

        let served = tokio::select! {
            biased;
            served = node.serving() => served,
            () = systemd::extend_start(|| node.is_loading()) => unreachable!("it never returns"),
        };
        if served.is_err() {
            return;
        }
        let started = Started { client: server.client_addr(), survives: node.first_durability() };
        // A node that does not know it yet logs it once it does.
        if !started.survives.is_empty() {
            tracing::info!(event = "durability", "durability: {}", started.survives);
        }
        (self.welcome)(&started);
        tracing::info!(
            event = "ready",
            client = %started.client,
            revision = node.revision().0,
            "ready to serve client requests"
        );
        systemd::notify("READY=1");
    }

    fn stopping(&self) {
        systemd::notify("STOPPING=1");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_are_urls_or_addresses_with_a_port() {
        let parse = |list| peer_urls("NETSY_PEERS", list, "https").map_err(|error| error.to_string());
        assert_eq!(parse(""), Ok(vec![]));
        assert_eq!(
            parse(" a:1, http://b:2 ,[::1]:3,").expect("valid"),
            ["https://a:1", "http://b:2", "https://[::1]:3"]
        );
        for (list, wrong) in
            [("a:1,b", "\"b\": write https://HOST:PORT"), ("a=https://a:1", "write"), ("a:1,https://a:1", "twice")]
        {
            assert!(parse(list).is_err_and(|error| error.contains(wrong)), "{list}: {:?}", parse(list));
        }
    }

    #[tokio::test]
    async fn a_signal_that_comes_while_a_node_is_closed_reaches_the_next_one() {
        // Nothing polls this while a node closes.
        let stop = stop_signal().expect("handlers");
        let mut told = signals::take_over().expect("handlers").terminate;
        rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM).expect("sent");
        // A listener created after this misses the signal.
        told.recv().await;
        let received = tokio::time::timeout(Duration::from_secs(10), stop).await;
        assert_eq!(received.expect("the next node gets the signal"), SignalKind::terminate());
    }
}
