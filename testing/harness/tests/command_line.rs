//! The `netsy-harness` binary, as the Go, Python and shell checks use it.

#![allow(unsafe_code, reason = "sends signals")]

use netsy_harness::Kind;
use serde_json::Value;
use std::io::{BufRead, BufReader, Lines, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

struct Harness {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Harness {
    fn start(args: &[&str]) -> (Self, Value) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_netsy-harness"));
        command.args(args).env("NETSY_BIN", Kind::Netsy.binary()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut harness = Self { output: BufReader::new(child.stdout.take().unwrap()).lines(), child };
        let cluster = harness.read();
        (harness, cluster)
    }

    fn read(&mut self) -> Value {
        self.output.next().expect("a response").unwrap().parse().unwrap()
    }

    fn run(&mut self, command: &str) -> Value {
        writeln!(self.child.stdin.as_ref().unwrap(), "{command}").unwrap();
        self.read()
    }
}

fn listens(node: &Value) -> bool {
    TcpStream::connect(node["client"].as_str().unwrap()).is_ok()
}

fn signal(pid: u64, signal: i32) {
    // SAFETY: kill takes two numbers.
    assert_eq!(unsafe { libc::kill(pid as i32, signal) }, 0);
}

#[test]
fn runs_commands_until_its_input_closes() {
    let (mut harness, cluster) =
        Harness::start(&["--nodes=1", "--tls", "--store=fake", r#"--config={"cluster_id": "other"}"#]);
    let node = &cluster["nodes"][0];
    assert_eq!(harness.run("primary"), *node);
    for command in ["pause store", "resume store", "kill n1", "start n1", "ready n1", "stop n1", "check", "start n1"] {
        assert_eq!(harness.run(command)["error"], Value::Null, "{command}");
    }
    let config = Path::new(node["data"].as_str().unwrap()).with_file_name("config.jsonc");
    let modified = || config.metadata().unwrap().modified().unwrap();
    let written = modified();
    for command in ["start n1", "kill n2", "explode"] {
        assert!(harness.run(command)["error"].is_string(), "{command}");
    }
    assert_eq!(harness.run("ready n1")["error"], Value::Null);
    assert!(harness.run("start n1")["error"].is_string());
    assert_eq!(modified(), written, "a refused start rewrote the running node's configuration");
    assert!(listens(node));
    // This closes its standard input.
    assert!(harness.child.wait().unwrap().success());
    assert!(!listens(node));
}

#[test]
fn forms_a_cluster_from_etcd_flags_with_mutual_tls() {
    let (mut harness, cluster) = Harness::start(&["--command-line=etcd", "--tls"]);
    assert!(harness.run("primary")["url"].as_str().unwrap().starts_with("https://"));
    assert!(cluster["tls"]["cert"].is_string());
    assert!(harness.child.wait().unwrap().success());
}

#[test]
fn reports_a_crashed_node_and_kills_the_others_on_sigterm() {
    let (mut harness, cluster) = Harness::start(&["--command-line=etcd"]);
    signal(cluster["nodes"][0]["pid"].as_u64().unwrap(), libc::SIGKILL);
    let deadline = Instant::now() + Duration::from_secs(30);
    while !harness.run("check")["error"].as_str().is_some_and(|error| error.starts_with("n1 exited")) {
        assert!(Instant::now() < deadline, "the crash was not reported");
    }
    let _input = harness.child.stdin.take();
    signal(harness.child.id().into(), libc::SIGTERM);
    assert!(harness.child.wait().unwrap().success());
    assert!(!listens(&cluster["nodes"][1]));
}
