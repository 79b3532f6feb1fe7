//! `netsy dev --nodes 3`, used interactively.

#![allow(unsafe_code, reason = "sends signals")]

use netsy_e2e::ports::free_ports;
use netsy_e2e::server::Kind;
use netsy_e2e::{Client, eventually, netsy_only, retry, wait_for};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

/// The timeout for each step, generous enough for a loaded machine.
const WITHIN: Duration = Duration::from_secs(60);

struct Dev {
    child: Child,
    keyboard: ChildStdin,
    screen: Receiver<String>,
    seen: Vec<String>,
    /// Reads standard output, and closes it at the first line after `screen` was dropped.
    reader: Option<std::thread::JoinHandle<()>>,
}

impl Dev {
    fn start(directory: &Path, first: &str) -> Self {
        let mut child = Command::new(Kind::Netsy.binary())
            .args(["dev", "--nodes", "3", "--log-format", "json", "--listen-client", first, "--data-dir"])
            .arg(directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .spawn()
            .expect("start netsy dev");
        let keyboard = child.stdin.take().expect("a pipe");
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        let (lines, screen) = channel();
        let reader = std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if lines.send(line).is_err() {
                    return;
                }
            }
        });
        Self { child, keyboard, screen, seen: vec![], reader: Some(reader) }
    }

    fn types(&mut self, line: &str) {
        writeln!(self.keyboard, "{line}").expect("it reads");
    }

    /// Waits for a line of output that contains `what`.
    fn await_line(&mut self, what: &str) -> String {
        loop {
            let line = self.screen.recv_timeout(WITHIN);
            let line = line.unwrap_or_else(|_| panic!("it does not show {what:?}, but\n{}", self.seen.join("\n")));
            self.seen.push(line.clone());
            if line.contains(what) {
                return line;
            }
        }
    }

    fn ctrl_c(&self) {
        let pid = i32::try_from(self.child.id()).expect("a pid");
        // SAFETY: kill takes two numbers; the pid is of our own child, not yet waited for.
        assert_eq!(unsafe { libc::kill(pid, libc::SIGINT) }, 0);
    }

    /// Sends Ctrl-C, and waits for the line `last` and the exit.
    fn interrupt(&mut self, last: &str) -> ExitStatus {
        self.ctrl_c();
        self.await_line(last);
        self.child.wait().expect("its end")
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        // Its nodes exit with it. An error means that it has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

async fn serves(url: &str) -> bool {
    let Ok(client) = Client::try_connect(url).await else { return false };
    client.try_get("k").await.is_ok()
}

fn pid_in(line: &str) -> i32 {
    let (_, rest) = line.split_once("pid ").expect("a pid");
    rest.split_whitespace().next().expect("a pid").parse().expect("a number")
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_in_one_command_to_try_failover_by_hand() {
    netsy_only!();
    let directory = tempfile::tempdir().expect("a directory");
    let port = free_ports(6);
    let first = format!("127.0.0.1:{port}");
    let url = |number: u16| format!("http://127.0.0.1:{}", port + 2 * (number - 1));
    let mut dev = Dev::start(directory.path(), &first);
    let pids: Vec<i32> = (1..=3).map(|number| pid_in(&dev.await_line(&format!("dev-{number}  127.0.0.1:")))).collect();
    let primary = dev.await_line("  Primary  ");
    let primary: u16 = primary.rsplit("dev-").next().expect("a node").trim().parse().expect("a node's number");
    dev.await_line("kill -9");
    dev.await_line("Ctrl-C stops all");
    // The first node may hear of the Primary before it has read the manifest.
    let shown = retry(60, async || {
        let shown = Command::new(Kind::Netsy.binary()).args(["cluster", "show", "--endpoints", &first]).output();
        let shown = String::from_utf8(shown.expect("netsy cluster show").stdout).expect("text");
        if shown.contains("not known yet") { Err(shown) } else { Ok(shown) }
    })
    .await;
    assert!(shown.contains("elections voters"), "{shown}");
    // The log flags apply to the nodes.
    let log = std::fs::read_to_string(directory.path().join("dev-2.log")).expect("a log");
    assert!(log.starts_with('{'), "{log}");
    // Other users cannot read the database.
    let database = std::fs::metadata(directory.path().join("node-2/db.sqlite3")).expect("a database");
    assert_eq!(database.permissions().mode() & 0o077, 0);
    let other = primary % 3 + 1;
    Client::connect(&url(other)).await.put("k", "1").await;
    // Kills the Primary from outside, as a user would.
    // SAFETY: kill takes two integers; the pid is that of a running node.
    assert_eq!(unsafe { libc::kill(pids[usize::from(primary) - 1], libc::SIGKILL) }, 0);
    dev.await_line(&format!("dev-{primary} exited"));
    Client::connect(&url(other)).await.put("k", "2").await;
    // It rejoins even without its database.
    dev.types(&format!("wipe {primary}"));
    dev.await_line("deleted the database of");
    dev.types(&format!("start {primary}"));
    dev.await_line(&format!("dev-{primary} is starting"));
    dev.types("kill 9");
    dev.await_line("there is no node dev-9");
    wait_for("the wiped node", async || serves(&url(primary)).await).await;
    assert_eq!(Client::connect(&url(primary)).await.get("k").await.expect("there").value, b"2"[..]);
    assert!(dev.interrupt("stopped: the same command starts the cluster again").success());
    // The same command resumes the cluster, even if a node has lost its database.
    std::fs::remove_dir_all(directory.path().join("node-2")).expect("its database");
    let mut dev = Dev::start(directory.path(), &first);
    dev.await_line("Ctrl-C stops all");
    assert_eq!(Client::connect(&url(2)).await.get("k").await.expect("there").value, b"2"[..]);
    // No node is left to upload the remaining entries.
    for number in 1..=3 {
        dev.types(&format!("kill {number}"));
        dev.await_line(&format!("dev-{number} exited"));
    }
    assert!(dev.interrupt("no node was running").success());
    // As with `| head`: the nodes keep running when standard output is closed.
    let mut dev = Dev::start(directory.path(), &first);
    let pid = pid_in(&dev.await_line("dev-1  127.0.0.1:"));
    dev.await_line("Ctrl-C stops all");
    dev.screen = channel().1;
    dev.types("list");
    eventually("standard output to close", || dev.reader.as_ref().is_some_and(|reader| reader.is_finished())).await;
    dev.types("list");
    // The effects of later commands show that `netsy dev` has outlived its attempt to print the list.
    dev.types("kill 1");
    eventually("the node to be reaped", || !Path::new(&format!("/proc/{pid}")).exists()).await;
    dev.types("start 1");
    wait_for("the node to serve", async || serves(&url(1)).await).await;
    dev.ctrl_c();
    assert!(dev.child.wait().expect("its end").success());
}

#[test]
fn commands_that_newcomers_guess_work_or_point_to_etcdctl() {
    let server = netsy_e2e::Server::new(Default::default());
    assert_eq!(server.command(&["version"]).unwrap(), server.command(&["--version"]).unwrap());
    for words in [&["get", "key", "--prefix"][..], &["put", "key", "value"]] {
        assert!(server.command(words).unwrap_err().contains("etcdctl get KEY"));
    }
    assert!(server.command(&["get", "svc/web", "-o", "ymal"]).unwrap_err().contains("yaml"));
}

#[tokio::test]
async fn the_command_line_and_the_status_give_the_same_version_and_commit() {
    netsy_only!();
    let mut server = netsy_e2e::Server::new(Default::default());
    server.start_again().await;
    let status = netsy_e2e::http::get(server.address(), "/status").await.expect("the status");
    let (_, body) = status.split_once("\r\n\r\n").expect("a body");
    let status: serde_json::Value = serde_json::from_str(body).expect("JSON");
    let version = status["version"].as_str().expect("a version");
    // A build outside a checkout has none.
    let commit = status["commit"].as_str();
    let suffix = commit.map(|commit| format!(" ({commit})")).unwrap_or_default();
    assert_eq!(server.command(&["--version"]).unwrap(), format!("netsy {version}{suffix}\n"));
    let as_etcd = server.command(&["etcd", "--version"]).unwrap();
    assert!(as_etcd.starts_with("etcd Version: ") && as_etcd.contains(commit.unwrap_or(version)), "{as_etcd}");
}

#[tokio::test]
async fn one_node_logs_no_module_paths_and_no_warning_at_ctrl_c() {
    netsy_only!();
    let directory = tempfile::tempdir().expect("a directory");
    let log = directory.path().join("log");
    let mut child = Command::new(Kind::Netsy.binary())
        .args(["dev", "--log", "info", "--listen-client", &format!("127.0.0.1:{}", free_ports(1))])
        .env_remove("NETSY_LOG")
        .current_dir(directory.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(std::fs::File::create(&log).expect("a file"))
        .spawn()
        .expect("start netsy dev");
    let keyboard = child.stdin.take().expect("a pipe");
    let mut dev = Dev { child, keyboard, screen: channel().1, seen: vec![], reader: None };
    let logged = || std::fs::read_to_string(&log).expect("the log");
    eventually("it is ready", || logged().contains("event=ready")).await;
    dev.ctrl_c();
    assert!(dev.child.wait().expect("its end").success());
    let text = logged();
    let ended = text.lines().rfind(|line| line.contains("event=primary_ended")).expect("it steps down");
    assert!(ended.contains(" INFO ") && !text.contains("netsy_node::"), "{text}");
    assert!(!text.split_once("event=ready").expect("it was ready").1.contains(" WARN "), "{text}");
}
