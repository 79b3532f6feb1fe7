//! `netsy dev --nodes N`: a cluster on one machine, with one process per node so that nodes can be killed.
//!
//! A node that exits stays down until the user restarts it, because the point is to watch the cluster run without it.

#![allow(unsafe_code, reason = "runs code between fork and exec")]

use super::node_client::NodeArgs;
use super::terminal::say;
use crate::logs::LogArgs;
use crate::signals::{self, StopSignals};
use anyhow::{Context, anyhow, bail, ensure};
use netsy_api::operator::{ClusterRequest, ClusterView};
use std::fs::File;
use std::net::SocketAddr;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

/// More nodes add nothing to a trial on one machine.
pub const NODES_MAX: u16 = 9;
/// How long to wait for the nodes before printing the welcome message anyway.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval for polling the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A stopping node may take `drain_timeout` to transfer leadership, `drain_timeout` again to finish its requests, and
/// 15 s for the rest. It is killed after both drain timeouts plus this.
const STOP_GRACE: Duration = Duration::from_secs(20);
/// Log lines to print for a node that failed.
const LOG_LINES: usize = 5;

/// The settings of a development cluster.
pub struct Cluster {
    /// The absolute path of the directory that holds all files.
    pub data_dir: PathBuf,
    /// That directory as the user typed it.
    pub display_dir: PathBuf,
    /// The cluster file, which is rewritten on each start.
    pub config: PathBuf,
    pub nodes: u16,
    /// The first node's client address. Each node takes two consecutive ports: one for clients, then one for peers.
    pub listen_client: SocketAddr,
    pub drain_timeout: Duration,
    /// `replication.voters_max`.
    pub voters_max: usize,
    /// The nodes' log settings.
    pub logs: LogArgs,
}

struct Node {
    name: String,
    client: SocketAddr,
    peer: SocketAddr,
    data_dir: PathBuf,
    log: PathBuf,
    child: Option<Child>,
}

/// Prints a line. Unlike `println!`, it does not panic on a closed standard output, which would stop the nodes.
fn print_line(line: &str) {
    let _ = say(&format!("{line}\n"));
}

/// Runs the nodes until Ctrl-C or SIGTERM.
pub fn run(cluster: &Cluster) -> anyhow::Result<()> {
    // Single-threaded, because the parent-death signal fires when the thread that spawned a node exits.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    let result = runtime.block_on(serve(cluster));
    // A pending read of standard input must not delay the exit.
    runtime.shutdown_background();
    result
}

fn nodes_of(cluster: &Cluster) -> anyhow::Result<Vec<Node>> {
    let port = |number: u16| {
        let port = cluster.listen_client.port().checked_add(number);
        port.map(|port| SocketAddr::new(cluster.listen_client.ip(), port)).ok_or_else(|| {
            anyhow!("--listen-client {}: not enough ports follow it; choose a lower port", cluster.listen_client)
        })
    };
    (1..=cluster.nodes)
        .map(|number| {
            let name = format!("dev-{number}");
            // The first node uses the same directory as `netsy dev` without --nodes.
            let dir_name = if number == 1 { "node".to_string() } else { format!("node-{number}") };
            Ok(Node {
                client: port(2 * (number - 1))?,
                peer: port(2 * (number - 1) + 1)?,
                data_dir: cluster.data_dir.join(dir_name),
                log: cluster.data_dir.join(format!("{name}.log")),
                name,
                child: None,
            })
        })
        .collect()
}

impl Node {
    fn start(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        let log = File::options().create(true).append(true).open(&self.log);
        let log = log.with_context(|| format!("log {}", self.log.display()))?;

        let binary = std::env::current_exe().context("locating the netsy binary")?;
        let mut command = std::process::Command::new(binary);
        command
            .arg("server")
            .arg("--config")
            .arg(&cluster.config)
            .args(["--node-id", &self.name])
            .arg("--data-dir")
            .arg(&self.data_dir)
            .args(["--bind-client", &self.client.to_string()])
            .args(["--bind-peer", &self.peer.to_string()])
            .args(["--bind-health", &SocketAddr::new(self.client.ip(), 0).to_string()])
            .arg("--insecure-loopback-only")
            .stdin(Stdio::null())
            .stdout(log.try_clone().context("the log")?)
            .stderr(log)
            // Ctrl-C goes to this process, which stops the nodes.
            .process_group(0);

        // Inherited variables must not configure another node or certificates.
        for (name, _) in std::env::vars_os() {
            let configures_node = name.to_str().is_some_and(|name| {
                name.starts_with("NETSY_")
                    && !["NETSY_TEST_", "NETSY_LOG", "NETSY_ENCRYPTION_"].iter().any(|kept| name.starts_with(kept))
            });
            if configures_node {
                command.env_remove(name);
            }
        }
        command.envs(cluster.logs.environment());

        // Only Linux has a parent-death signal. Elsewhere the nodes outlive a supervisor that is killed with SIGKILL.
        #[cfg(target_os = "linux")]
        // SAFETY: prctl is async-signal-safe, and nothing else happens between fork and exec.
        unsafe {
            command.pre_exec(|| {
                let term = rustix::process::Signal::TERM;
                rustix::process::set_parent_process_death_signal(Some(term)).map_err(Into::into)
            });
        }

        let child = Command::from(command).spawn().with_context(|| format!("starting {}", self.name))?;
        self.child = Some(child);
        Ok(())
    }

    fn pid(&self) -> Option<u32> {
        self.child.as_ref().and_then(Child::id)
    }

    fn signal(&self, signal: rustix::process::Signal) -> anyhow::Result<()> {
        let pid = self.pid().and_then(|pid| i32::try_from(pid).ok()).and_then(rustix::process::Pid::from_raw);
        let pid = pid.ok_or_else(|| anyhow!("{} is not running", self.name))?;
        rustix::process::kill_process(pid, signal).with_context(|| format!("sending {} a signal", self.name))
    }

    /// The exit status, if the node has exited since the last call.
    fn exit_status(&mut self) -> anyhow::Result<Option<ExitStatus>> {
        let Some(child) = &mut self.child else { return Ok(None) };
        let exit_status = child.try_wait().with_context(|| format!("checking {}", self.name))?;
        if exit_status.is_some() {
            self.child = None;
        }
        Ok(exit_status)
    }

    fn last_lines(&self) -> String {
        let text = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().rev().take(LOG_LINES).collect();
        lines.into_iter().rev().map(|line| format!("  {line}\n")).collect()
    }

    async fn view(&self) -> Option<ClusterView> {
        let view = NodeArgs::at(self.client).call_async("Cluster", &ClusterRequest {}).await;
        view.ok().filter(|view: &ClusterView| !view.primary.is_empty())
    }
}

async fn serve(cluster: &Cluster) -> anyhow::Result<()> {
    let StopSignals { mut terminate, mut interrupt } = signals::take_over()?;

    let mut nodes = nodes_of(cluster)?;
    for node in &nodes {
        for address in [node.client, node.peer] {
            // Report a port conflict here rather than through a node's exit.
            std::net::TcpListener::bind(address)
                .with_context(|| format!("{} cannot listen on {address}: choose --listen-client", node.name))?;
        }
    }

    for node in &mut nodes {
        node.start(cluster)?;
    }

    // The limit stops endless input such as /dev/zero, and is more than anyone types.
    let commands = tokio::io::AsyncReadExt::take(tokio::io::stdin(), 1 << 20);
    let mut commands = BufReader::new(commands).lines();
    let mut is_stdin_open = true;

    let started = Instant::now();
    let mut welcomed = false;
    let mut stop = false;
    let mut start_failure = None;
    while !stop {
        tokio::select! {
            _ = terminate.recv() => stop = true,
            _ = interrupt.recv() => stop = true,
            line = commands.next_line(), if is_stdin_open => match line {
                Ok(Some(line)) => {
                    if let Err(error) = run_command(&mut nodes, cluster, &line) {
                        print_line(&format!("{error:#}"));
                    }
                }
                // Standard input is closed or unreadable. The nodes keep running.
                _ => is_stdin_open = false,
            },
            () = tokio::time::sleep(POLL_INTERVAL) => {
                for node in &mut nodes {
                    let Some(status) = node.exit_status()? else { continue };
                    let has_failed_to_start = !welcomed && status.signal().is_none();
                    if has_failed_to_start {
                        start_failure = Some(anyhow!("{} exited ({status}) before it was ready:\n{}", node.name, node.last_lines()));
                        stop = true;
                    } else {
                        print_line(&format!("{} exited ({status}); `start {}` starts it again", node.name, node.name));
                    }
                }

                if !welcomed && !stop {
                    // `None` until every node sees a Primary and the voter set is complete.
                    let view = all_serve(&nodes, cluster.voters_max).await;
                    if view.is_some() || started.elapsed() > READY_TIMEOUT {
                        welcome(cluster, &nodes, view.as_ref());
                        welcomed = true;
                    }
                }
            }
        }
    }

    print_line("stopping the nodes; Ctrl-C again kills them");
    let stopped = stop_all(&mut nodes, cluster.drain_timeout * 2 + STOP_GRACE, &mut interrupt).await;
    start_failure.map_or(stopped, Err)
}

/// The last node's view of the cluster, once every node sees a Primary and the voter set is complete.
async fn all_serve(nodes: &[Node], voters_max: usize) -> Option<ClusterView> {
    let mut last = None;
    for node in nodes {
        last = Some(node.view().await?);
    }
    last.filter(|view| all_vote(view, nodes.len(), voters_max))
}

/// Whether the voter set is complete. With a quorum of N receipts, at most 2N + 1 nodes vote.
fn all_vote(view: &ClusterView, nodes: usize, voters_max: usize) -> bool {
    let receipts = usize::try_from(view.quorum).ok().filter(|receipts| *receipts > 0);
    let limit = receipts.map_or(voters_max, |receipts| voters_max.min(2 * receipts + 1));
    view.nodes.iter().filter(|n| !n.voting_database.is_empty()).count() >= nodes.min(limit)
}

/// Runs one interactive command.
fn run_command(nodes: &mut [Node], cluster: &Cluster, line: &str) -> anyhow::Result<()> {
    const COMMANDS: &str =
        "kill N (kill -9), stop N (SIGTERM), start N, wipe N (its database, once it has exited), list";

    let mut words = line.split_whitespace();
    let (Some(verb), target) = (words.next(), words.next()) else { return Ok(()) };
    ensure!(words.next().is_none(), "{line:?} has too many arguments: {COMMANDS}");

    if verb == "list" {
        for node in nodes.iter() {
            match node.pid() {
                Some(pid) => print_line(&format!("{}  {}  pid {pid}", node.name, node.client)),
                None => print_line(&format!("{}  {}  not running", node.name, node.client)),
            }
        }
        return Ok(());
    }

    let target = target.ok_or_else(|| anyhow!("{line:?} is not a command: {COMMANDS}"))?;
    let name = if target.starts_with("dev-") { target.to_string() } else { format!("dev-{target}") };
    let node = nodes.iter_mut().find(|node| node.name == name).ok_or_else(|| anyhow!("there is no node {name}"))?;

    match verb {
        "kill" => node.signal(rustix::process::Signal::KILL),
        "stop" => node.signal(rustix::process::Signal::TERM),
        "start" => {
            ensure!(node.child.is_none(), "{name} is already running");
            node.start(cluster)?;
            print_line(&format!("{name} is starting, pid {}", node.pid().unwrap_or_default()));
            Ok(())
        }
        "wipe" => {
            ensure!(node.child.is_none(), "{name} is running: kill it or stop it first");
            match std::fs::remove_dir_all(&node.data_dir) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    Err(error).with_context(|| format!("removing {}", node.data_dir.display()))
                }
                _ => {
                    print_line(&format!(
                        "deleted the database of {name}: at its next start it restores from the other nodes or the \
                         store"
                    ));
                    Ok(())
                }
            }
        }
        _ => bail!("{verb} is not a command: {COMMANDS}"),
    }
}

async fn stop_all(
    nodes: &mut [Node],
    kill_after: Duration,
    interrupt: &mut tokio::signal::unix::Signal,
) -> anyhow::Result<()> {
    let none_runs = nodes.iter().all(|node| node.child.is_none());

    // Signal all nodes at once. The cluster orders their shutdown itself.
    for node in nodes.iter().filter(|node| node.child.is_some()) {
        if let Err(error) = node.signal(rustix::process::Signal::TERM) {
            print_line(&format!("{error:#}"));
        }
    }

    let begun = Instant::now();
    let mut unclean_exits = vec![];
    let mut has_announced_kill = false;
    while nodes.iter().any(|node| node.child.is_some()) {
        let must_kill = tokio::select! {
            _ = interrupt.recv() => true,
            () = tokio::time::sleep(POLL_INTERVAL) => begun.elapsed() > kill_after,
        };
        if must_kill && !has_announced_kill {
            has_announced_kill = true;
            print_line("killing the remaining nodes: writes that were not uploaded are in their databases");
        }

        for node in nodes.iter_mut() {
            // `exit_status` clears `child` once the node has exited, which ends the outer loop.
            if let Some(status) = node.exit_status()?
                && !status.success()
            {
                unclean_exits.push(format!(
                    "{} exited with {status}; the end of {}:\n{}",
                    node.name,
                    node.log.display(),
                    node.last_lines()
                ));
            } else if must_kill && node.child.is_some() {
                node.signal(rustix::process::Signal::KILL)?;
            }
        }
    }

    ensure!(unclean_exits.is_empty(), "{}", unclean_exits.join("\n"));
    if none_runs {
        print_line("no node was running: writes that killed nodes had not uploaded are only in their databases");
    } else {
        print_line("stopped: the same command starts the cluster again");
    }
    Ok(())
}

fn welcome(cluster: &Cluster, nodes: &[Node], view: Option<&ClusterView>) {
    let endpoints: Vec<String> = nodes.iter().map(|node| node.client.to_string()).collect();
    print_line(&format!(
        "netsy {}: {} nodes for development, one cluster, serving the etcd v3 API\n",
        netsy::version::FULL,
        nodes.len()
    ));

    for node in nodes {
        let relative =
            |path: &Path| cluster.display_dir.join(path.file_name().unwrap_or_default()).display().to_string();
        print_line(&format!(
            "  {}  {}  pid {:<8}  database {}  log {}",
            node.name,
            node.client,
            node.pid().unwrap_or_default(),
            relative(&node.data_dir),
            relative(&node.log)
        ));
    }
    print_line(&format!(
        "\n  object store  {}    the permanent copy of everything",
        cluster.display_dir.join("store").display()
    ));
    match view {
        Some(view) => print_line(&format!("  durability    {}\n  Primary       {}", view.survives, view.primary)),
        None => print_line("  not all nodes are ready yet: see the logs"),
    }

    let example = nodes.last().and_then(Node::pid).unwrap_or_default();
    print_line(&format!(
        "\n\
         Try:  etcdctl --endpoints={all} put hello world\n\
         \x20     etcdctl --endpoints={last} get hello\n\
         \x20     netsy status --endpoints {first}    or http://{first}/ in a browser\n\n\
         Try a failover: kill a node, the Primary or another, and keep writing:\n\
         \x20     kill -9 {example}        or type `kill {count}` here\n\
         A node that exited stays down until you type `start {count}`; `wipe {count}` before that deletes its \
         database.\n\
         `stop {count}` is a graceful shutdown, `list` shows the pids. With {majority} of {count} nodes down, writes wait.\n\
         With \"bucket\" elections, a Primary that is left commits them through the object store instead.\n\n\
         Ctrl-C stops all; the same command resumes with the same data.",
        all = endpoints.join(","),
        last = endpoints.last().map(String::as_str).unwrap_or_default(),
        first = endpoints.first().map(String::as_str).unwrap_or_default(),
        count = nodes.len(),
        majority = nodes.len() / 2 + 1,
    ));
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::operator::NodeView;

    #[test]
    fn the_expected_voter_count_follows_voters_max_and_quorum() {
        let voter = |_| NodeView { voting_database: "d".to_owned(), ..NodeView::default() };
        let view = |voters: usize, quorum: i32| {
            let nodes = (0..voters).map(voter).collect();
            ClusterView { nodes, quorum, ..ClusterView::default() }
        };
        let cases = [(3, 5, -1, 3), (9, 5, 0, 5), (5, 3, -1, 3), (5, 5, 1, 3), (9, 9, -1, 9)];
        for (nodes, voters_max, quorum, most) in cases {
            assert!(all_vote(&view(most, quorum), nodes, voters_max), "{nodes}, {voters_max}, {quorum}");
            assert!(!all_vote(&view(most - 1, quorum), nodes, voters_max), "{nodes}, {voters_max}, {quorum}");
        }
    }
}
