//! One netsy or etcd server: its command line, addresses, directory and process.
//!
//! Methods that return no `Result` panic on failure, which is how a test fails.

use crate::{Client, Directory, Process, ShimControl, net, ports, process, template};
use anyhow::{Result, anyhow, ensure};
use serde::Deserialize;
use std::fmt::Display;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tonic::transport::{ClientTlsConfig, Endpoint};

const DEV_ARGS: &str = include_str!("../templates/dev.args");
const DEV_CONFIG: &str = include_str!("../templates/dev.jsonc");
/// The template of etcd's flags.
pub const ETCD_ARGS: &str = include_str!("../templates/etcd.args");

/// From a start to the first response, on a busy machine.
pub const READY_TIMEOUT: Duration = Duration::from_secs(60);
const READ_TIMEOUT_MIN: Duration = Duration::from_secs(2);
const READ_TIMEOUT_MAX: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// From the first response to the `ready` event. It passes in vain if a log filter hides the event.
const READY_EVENT_TIMEOUT: Duration = Duration::from_secs(3);
/// An idle server has nothing to drain.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// Which server is tested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// What this project builds.
    Netsy,
    /// A real etcd, to check the tests themselves.
    Etcd,
}

impl Kind {
    /// `NETSY_E2E_SERVER`: `netsy` (default) or `etcd`.
    pub fn under_test() -> Self {
        match std::env::var("NETSY_E2E_SERVER").as_deref() {
            Err(_) | Ok("" | "netsy") => Self::Netsy,
            Ok("etcd") => Self::Etcd,
            Ok(other) => panic!("NETSY_E2E_SERVER is {other:?}: set it to netsy or etcd"),
        }
    }

    /// The binary, as seen from a cargo test.
    pub fn binary(self) -> PathBuf {
        match self {
            Self::Netsy => find_binary("NETSY_BIN", &["netsy", "../release/netsy"], "build it: cargo build -p netsy"),
            Self::Etcd => {
                find_binary("ETCD_BIN", &["../../.tools/etcd37/bin/etcd"], "build it: scripts/tools.sh etcd37")
            }
        }
    }
}

/// The binary that `variable` names, or the first of `places` (relative to `target/PROFILE`) that exists.
pub fn find_binary(variable: &str, places: &[&str], remedy: &str) -> PathBuf {
    if let Some(path) = std::env::var_os(variable) {
        return PathBuf::from(path);
    }
    let own = std::env::current_exe().expect("the path of this test binary");
    let build = own.ancestors().nth(5).expect("a test binary is in target/PROFILE/build/PACKAGE/HASH/out");
    places
        .iter()
        .map(|place| build.join(place))
        .find(|path| path.exists())
        .unwrap_or_else(|| panic!("{} is not in {}: {remedy}, or set {variable}", places[0], build.display()))
}

/// Overrides of the defaults. The first five fill the template placeholders of the same name.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Interval between watch progress notifications.
    pub progress_interval: Option<&'static str>,
    /// Database size that raises NOSPACE.
    pub quota_bytes: Option<u64>,
    /// Minimum disks that must hold a write to acknowledge it before upload.
    pub copies_min: Option<u8>,
    /// Changed records that trigger a snapshot.
    pub snapshot_records: Option<u32>,
    /// How long objects that a snapshot covers are retained.
    pub snapshot_retention: Option<&'static str>,
    /// Templates of the arguments and of the file `{config}`; by default those of `netsy dev` or of etcd. They may also
    /// use `{name}`, `{scheme}`, the directory `{data}`, and the addresses `{client}`, `{peer}` and `{health}`.
    pub template: Option<(&'static str, String)>,
    /// Another binary.
    pub binary: Option<PathBuf>,
    /// Additional environment variables.
    pub env: Vec<(String, String)>,
    /// Arguments after the template's.
    pub extra_args: Vec<String>,
    /// File permissions apply to the server even if the test runs as root.
    pub obeys_permissions: bool,
}

/// What a client needs to know about a node.
#[derive(Clone, Debug)]
pub struct NodeView {
    /// Its client address.
    pub address: SocketAddr,
    /// How often it has been started.
    pub starts: Arc<AtomicU64>,
}

/// Dropping it kills the process.
pub struct Server {
    pub process: Process,
    pub view: NodeView,
    /// Set if the cluster preloads the shim.
    pub shim: Option<ShimControl>,
    pub(crate) namespace: Option<Arc<File>>,
    pub(crate) tls: Option<ClientTlsConfig>,
    pub(crate) peer_address: String,
    kind: Kind,
    name: String,
    options: Options,
    directory: Directory,
    client_address: String,
    health_address: String,
}

impl Server {
    /// Starts an empty server and waits until it is ready.
    pub async fn start() -> Self {
        Self::start_with(Options::default()).await
    }

    /// Like [`start`](Self::start), with options.
    pub async fn start_with(options: Options) -> Self {
        let mut server = Self::new(options);
        server.start_again().await;
        server
    }

    /// A stopped server of the kind under test, in a temporary directory.
    pub fn new(options: Options) -> Self {
        let directory = Directory::temporary_in(&std::env::temp_dir()).expect("the server's directory");
        Self::at(Kind::under_test(), "default", Ipv4Addr::LOCALHOST, directory, options)
    }

    pub(crate) fn at(kind: Kind, name: &str, host: Ipv4Addr, directory: Directory, options: Options) -> Self {
        let [client, peer, health] = [(); 3].map(|()| SocketAddr::from((host, ports::free_ports(1))));
        Self {
            process: Process::new(name, directory.path().join("server.log")),
            view: NodeView { address: client, starts: Arc::default() },
            shim: None,
            namespace: None,
            tls: None,
            kind,
            name: name.to_owned(),
            options,
            directory,
            client_address: client.to_string(),
            peer_address: peer.to_string(),
            health_address: health.to_string(),
        }
    }

    /// Starts the process with the same directory and ports, and waits until it is ready.
    pub async fn start_again(&mut self) {
        self.spawn();
        self.await_ready().await;
    }

    /// Starts the process without waiting. Panics if the previous one exited and nobody waited for it.
    pub fn spawn(&mut self) {
        self.process.check().expect("no unnoticed exit");
        self.try_spawn().expect("start the server");
    }

    /// Starts the process without waiting.
    pub fn try_spawn(&mut self) -> Result<()> {
        // Checked first, because a process that is starting may be reading the configuration file.
        ensure!(!self.is_running(), "{} is already running", self.name);
        let config = self.directory.path().join("config.jsonc");
        let values = [
            ("name", Some(self.name.clone())),
            ("scheme", Some(self.scheme().to_owned())),
            ("config", Some(config.display().to_string())),
            ("data", Some(self.data_dir().display().to_string())),
            ("client", Some(self.client_address.clone())),
            ("peer", Some(self.peer_address.clone())),
            ("health", Some(self.health_address.clone())),
            ("progress_interval", self.options.progress_interval.map(str::to_owned)),
            ("quota_bytes", self.options.quota_bytes.map(|bytes| bytes.to_string())),
            ("copies_min", self.options.copies_min.map(|copies| copies.to_string())),
            ("snapshot_records", self.options.snapshot_records.map(|records| records.to_string())),
            ("snapshot_retention", self.options.snapshot_retention.map(str::to_owned)),
        ];
        let (args, settings) = match (&self.options.template, self.kind) {
            (Some((args, settings)), _) => (*args, settings.as_str()),
            (None, Kind::Netsy) => (DEV_ARGS, DEV_CONFIG),
            (None, Kind::Etcd) => (ETCD_ARGS, ""),
        };
        std::fs::write(&config, template::fill(settings, &values).join("\n"))?;
        let mut command = self.binary_command();
        command.args(template::fill(args, &values)).args(&self.options.extra_args).current_dir(self.directory.path());
        let has_filter =
            std::env::var_os("NETSY_LOG").is_some() || self.options.env.iter().any(|(name, _)| name == "NETSY_LOG");
        if args.starts_with("dev\n") && !has_filter {
            // Tests read events that `netsy dev` hides by default.
            command.env("NETSY_LOG", "info");
        }
        if let Some(namespace) = &self.namespace {
            net::enter(&mut command, namespace);
        }
        if self.options.obeys_permissions {
            process::obey_permissions(&mut command);
        }
        self.process.start(&mut command)?;
        self.view.starts.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    /// The binary that it runs.
    pub fn binary(&self) -> PathBuf {
        self.options.binary.clone().unwrap_or_else(|| self.kind.binary())
    }

    /// Replaces the binary from the next start on.
    pub fn set_binary(&mut self, binary: &Path) -> Result<()> {
        ensure!(binary.exists(), "{} does not exist: build it, or name another binary", binary.display());
        // The server runs in its own directory.
        self.options.binary = Some(std::path::absolute(binary)?);
        Ok(())
    }

    fn binary_command(&self) -> Command {
        let mut command = Command::new(self.binary());
        command.envs(self.options.env.iter().map(|(name, value)| (name, value)));
        command
    }

    /// Waits until the server serves a linearizable read, and its log has the lines of its start.
    pub async fn await_ready(&mut self) {
        self.try_await_ready(READY_TIMEOUT).await.unwrap_or_else(|error| panic!("{error}"));
        let is_ready = |log: String| log.contains("event=ready\n") || log.contains(r#""event":"ready""#);
        let start = Instant::now();
        while self.kind == Kind::Netsy && !is_ready(self.process.log_since_start()) {
            if start.elapsed() > READY_EVENT_TIMEOUT {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Waits until the server serves a linearizable read. The error includes the end of its log.
    pub async fn try_await_ready(&mut self, limit: Duration) -> Result<()> {
        let start = Instant::now();
        loop {
            self.process.check()?;
            ensure!(self.process.pid().is_some(), "{} is not running", self.name);
            let read = async { self.connect().await?.try_get("ready?").await.map_err(|status| anyhow!("{status}")) };
            let last = match tokio::time::timeout(limit.clamp(READ_TIMEOUT_MIN, READ_TIMEOUT_MAX), read).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(error)) => format!("{error:#}"),
                Err(_) => "no response".to_owned(),
            };
            ensure!(
                start.elapsed() < limit,
                "{} is not ready after {limit:?} ({last}); its log ends with:\n{}",
                self.name,
                self.log_tail()
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill(&mut self) {
        self.process.kill().expect("kill the server");
    }

    /// Sends SIGTERM and asserts a clean exit.
    pub async fn stop(&mut self) {
        self.try_stop().await.unwrap_or_else(|error| panic!("{error}; its log ends with:\n{}", self.log_tail()));
    }

    /// Sends SIGTERM and fails unless the exit is clean.
    pub async fn try_stop(&mut self) -> Result<()> {
        let status = self.process.stop(STOP_TIMEOUT).await?;
        let clean = status.success() || (self.kind == Kind::Etcd && status.signal() == Some(libc::SIGTERM));
        ensure!(clean, "after SIGTERM the server exited with {status}");
        Ok(())
    }

    /// Returns `None` if it is still running after `limit`.
    pub async fn wait_for_exit(&mut self, limit: Duration) -> Option<ExitStatus> {
        self.process.wait(limit).await.expect("wait for the server")
    }

    pub fn is_running(&mut self) -> bool {
        self.process.is_running()
    }

    /// Sends a signal. After SIGSTOP, returns once the process has stopped.
    pub fn signal(&self, signal: i32) {
        assert!(self.process.pid().is_some(), "the server is not running");
        self.process.signal(signal).expect("signal the server");
        if signal == libc::SIGSTOP {
            self.process.block_until_paused();
        }
    }

    /// Removes the local database and keeps the object store, as after the loss of a machine.
    pub fn wipe_local_database(&self) {
        assert_eq!(self.kind, Kind::Netsy, "only netsy can restore from an object store");
        assert!(self.process.pid().is_none(), "stop the server first");
        assert!(self.has_local_database(), "{} holds no database and store", self.data_dir().display());
        std::fs::remove_dir_all(self.database_dir()).expect("remove the local database");
    }

    /// Whether it has a local database and an object store.
    pub fn has_local_database(&self) -> bool {
        let store = self.options.template.is_some() || self.data_dir().join("store").exists();
        self.database_dir().exists() && store
    }

    /// Runs the binary with other arguments, such as an operator's command, and returns its output.
    pub fn command(&self, args: &[&str]) -> Result<String, String> {
        let output = self.binary_command().args(args).output().map_err(|error| format!("run {args:?}: {error}"))?;
        if output.status.success() {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        } else {
            Err(format!("{args:?} ended with {}: {}", output.status, String::from_utf8_lossy(&output.stderr)))
        }
    }

    /// The options of the next start.
    pub fn options_mut(&mut self) -> &mut Options {
        &mut self.options
    }

    /// Opens a connection.
    pub async fn client(&self) -> Client {
        Client::connect(&self.url()).await
    }

    /// Opens a connection, with the cluster's operator certificate if it has one.
    pub(crate) fn connect(&self) -> impl Future<Output = Result<Client>> + use<> {
        let (url, tls) = (self.url(), self.tls.clone());
        async move {
            let mut endpoint = Endpoint::from_shared(url)?.connect_timeout(CONNECT_TIMEOUT).tcp_nodelay(true);
            if let Some(tls) = tls {
                endpoint = endpoint.tls_config(tls)?;
            }
            Ok(Client::over(endpoint.connect().await?))
        }
    }

    /// The client URL.
    pub fn url(&self) -> String {
        format!("{}://{}", self.scheme(), self.client_address)
    }

    /// The scheme of its client and peer URLs.
    pub(crate) fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// `HOST:PORT` for clients.
    pub fn address(&self) -> &str {
        &self.client_address
    }

    /// `HOST:PORT` for peers.
    pub fn peer_address(&self) -> &str {
        &self.peer_address
    }

    /// `HOST:PORT` for health checks, if the command line has such a listener.
    pub fn health_address(&self) -> &str {
        &self.health_address
    }

    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// `{data}` in the templates.
    pub fn data_dir(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    /// The part of the data directory that holds the local database.
    pub fn database_dir(&self) -> PathBuf {
        self.data_dir().join("node")
    }

    /// The output of every start. Search this to show that something was never logged.
    pub fn whole_log(&self) -> String {
        let bytes = std::fs::read(self.process.log()).expect("read the server's log");
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// The output of the latest start. Search this for an expected line, which an earlier start may have logged too.
    pub fn log_since_start(&self) -> String {
        self.process.log_since_start()
    }

    /// The end of the log, for messages.
    pub fn log_tail(&self) -> impl Display + use<> {
        self.process.log_tail()
    }

    /// Resident memory (VmRSS).
    pub fn resident_bytes(&self) -> u64 {
        let path = format!("/proc/{}/status", self.process.pid().expect("the server is running"));
        let status = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("read {path}: {error}"));
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("a VmRSS line");
        let kib: u64 = line.trim().trim_end_matches("kB").trim().parse().expect("VmRSS is a number of kB");
        kib * 1024
    }

    /// Keeps the server's directory for debugging, and returns it.
    pub fn keep_directory(&mut self) -> &Path {
        self.directory.keep()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- end of the log of {}\n{}\n---", self.name, self.log_tail());
        }
    }
}
