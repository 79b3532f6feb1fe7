//! A harness cluster with a file store, and the operator's view of it.

use crate::{retry, wait_for};
use netsy_harness::net::Net;
use netsy_harness::{Cluster, Directory, Kind, Server, Spec, Store, name};
use serde_json::Value;
use std::path::{Path, PathBuf};

const STORE: &str = "objects";

/// A cluster of nodes n1, n2, … with one store. Dropping it kills them.
pub struct Nodes {
    cluster: Cluster,
}

impl Nodes {
    /// Nodes that are not started yet. `settings` are further members of the cluster file's JSON object.
    pub fn new(count: usize, settings: &str) -> Self {
        let mut spec = Spec::new(Kind::Netsy, &Kind::Netsy.binary(), count);
        spec.config = format!(r#"{{ {settings} "cluster_id": "e2e" }}"#).parse::<Value>().expect("the settings");
        Self::of(&spec)
    }

    /// The nodes of `spec`, which are not started yet.
    pub fn of(spec: &Spec) -> Self {
        let directory = Directory::temporary_in(&std::env::temp_dir()).expect("the cluster's directory");
        let store = Store::File(directory.path().join(STORE));
        Self { cluster: Cluster::new(spec, directory, Net::loopback(), store).expect("a cluster") }
    }

    /// The same, with each node's own arguments in place of `--insecure-loopback-only`.
    pub fn with(count: usize, settings: &str, arguments: impl Fn(&str) -> Vec<String>) -> Self {
        let mut nodes = Self::new(count, settings);
        for (index, node) in nodes.cluster.nodes.iter_mut().enumerate() {
            node.options_mut().extra_args.splice(1.., arguments(&name(index)));
        }
        nodes
    }

    /// Starts all nodes at once and waits until they are ready.
    pub async fn start(&mut self) {
        self.spawn();
        for server in &mut self.cluster.nodes {
            server.await_ready().await;
        }
    }

    /// Starts every node that is not running, without waiting.
    pub fn spawn(&mut self) {
        for server in self.cluster.nodes.iter_mut() {
            if !server.is_running() {
                server.spawn();
            }
        }
    }

    /// Sends SIGKILL to all nodes.
    pub fn kill_all(&mut self) {
        self.cluster.nodes.iter_mut().for_each(Server::kill);
    }

    /// The node n`number`.
    pub fn node(&mut self, number: usize) -> &mut Server {
        &mut self.cluster.nodes[number - 1]
    }

    /// `--endpoints` of all nodes.
    pub fn endpoints(&self) -> String {
        let addresses: Vec<&str> = self.cluster.nodes.iter().map(Server::address).collect();
        addresses.join(",")
    }

    /// The directory of the file store.
    pub fn store(&self) -> PathBuf {
        self.directory().join(STORE)
    }

    /// The cluster's directory, which a test may use for its own files.
    pub fn directory(&self) -> &Path {
        self.cluster.directory()
    }

    /// Runs an operator command against node n`number`, and returns its output.
    pub fn command(&self, number: usize, args: &[&str]) -> Result<String, String> {
        let server = &self.cluster.nodes[number - 1];
        let mut all = args.to_vec();
        all.extend(["--endpoints", server.address()]);
        server.command(&all)
    }

    /// Runs the netsy binary, and returns its output.
    pub fn run_netsy(&self, args: &[&str]) -> Result<String, String> {
        self.cluster.nodes[0].command(args)
    }

    /// The numbers of the nodes that run and are not paused. Every wait covers all of these nodes.
    fn responding(&self) -> Vec<usize> {
        let can_respond = |number: &usize| self.cluster.nodes[number - 1].process.can_respond();
        let numbers: Vec<usize> = (1..=self.cluster.nodes.len()).filter(can_respond).collect();
        assert!(!numbers.is_empty(), "no node runs");
        numbers
    }

    /// Waits until every running node reports the same running Primary, and returns the Primary's number.
    pub async fn primary(&self) -> usize {
        retry(60, async || {
            let responding = self.responding();
            let mut reported = Vec::new();
            for &number in &responding {
                let list = self.command(number, &["member", "list"])?;
                reported.push(primary_in(&list).ok_or_else(|| format!("n{number} knows no Primary: {list}"))?);
            }

            // A killed node may still be listed as Primary.
            let primary = reported[0];
            let all_agree = reported.iter().all(|other| *other == primary);
            if all_agree && responding.contains(&primary) {
                return Ok(primary);
            }
            Err(format!("the nodes {responding:?} report the Primaries {reported:?}"))
        })
        .await
    }

    /// Waits until every running node lists this many voters.
    pub async fn await_voters(&self, voters: usize) {
        self.await_output(&["member", "list"], |list| voters_in(list) == voters).await;
    }

    /// Waits until an operator command has the expected output on every running node. Returns the last node's output.
    pub async fn await_output(&self, args: &[&str], is_expected: impl Fn(&str) -> bool) -> String {
        retry(60, async || {
            let mut output = String::new();
            for number in self.responding() {
                output = self.command(number, args)?;
                if !is_expected(&output) {
                    return Err(format!("{args:?} on n{number} still prints:\n{output}"));
                }
            }
            Ok(output)
        })
        .await
    }

    /// [Holds](netsy_harness::Process::hold) the background work `name` on every node.
    pub fn hold(&self, name: &str) {
        for server in &self.cluster.nodes {
            server.process.hold(name);
        }
    }

    /// Releases the work `name` on every node.
    pub fn release(&self, name: &str) {
        for server in &self.cluster.nodes {
            server.process.release(name);
        }
    }

    /// Runs one round of the held work `name` on every running node. For work that only the Primary does, step its process.
    pub async fn step(&self, name: &str) {
        for number in self.responding() {
            self.cluster.nodes[number - 1].process.step(name).await;
        }
    }

    /// Steps `name` until `is_done`. One round may be too early, because a node records an upload after it has responded.
    pub async fn step_until(&self, name: &str, is_done: impl Fn() -> bool) {
        wait_for(&format!("the effect of {name}"), async || {
            self.step(name).await;
            is_done()
        })
        .await;
    }
}

/// The number of the Primary in the output of `member list`.
pub fn primary_in(list: &str) -> Option<usize> {
    let (_, rest) = list.lines().next()?.split_once("Primary n")?;
    rest.split(',').next()?.parse().ok()
}

/// Counts the voters in the output of `member list`.
pub fn voters_in(list: &str) -> usize {
    list.lines().filter(|line| line.contains("  voter  ") || line.contains("  Primary  ")).count()
}

/// Edits a JSON object in a file store as an operator would: as schema 2, which has no checksum.
pub fn edit_object(path: &Path, edit: impl FnOnce(&mut Value)) {
    let mut object: Value = serde_json::from_slice(&std::fs::read(path).expect("read")).expect("JSON");
    object.as_object_mut().expect("an object").remove("checksum");
    object["schema_version"] = 2.into();
    edit(&mut object);
    std::fs::write(path, object.to_string()).expect("write");
}
