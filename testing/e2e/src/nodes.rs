//! A harness cluster with a file store, and the operator's view of it.

use crate::retry;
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
        let directory = Directory::temporary_in(&std::env::temp_dir()).expect("the cluster's directory");
        let store = Store::File(directory.path().join(STORE));
        Self { cluster: Cluster::new(&spec, directory, Net::loopback(), store).expect("a cluster") }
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

    /// Waits until the first running node reports a Primary, and returns the Primary's number.
    pub async fn primary(&mut self) -> usize {
        retry(30, async || {
            let running = self.cluster.nodes.iter_mut().position(Server::is_running).expect("a node runs");
            let list = self.command(running + 1, &["member", "list"])?;
            let primary = list.lines().next().and_then(|line| line.split_once("Primary n"));
            let found = primary.and_then(|(_, rest)| rest.split(',').next()?.parse::<usize>().ok());
            // A killed node may still be listed as Primary.
            found.filter(|found| self.node(*found).is_running()).ok_or_else(|| format!("no Primary: {list}"))
        })
        .await
    }

    /// Waits until `member list` on node n`number` shows this many voters.
    pub async fn await_voters(&mut self, number: usize, voters: usize) {
        retry(30, async || {
            let list = self.command(number, &["member", "list"])?;
            let voting = list.lines().filter(|line| line.contains("  voter  ") || line.contains("  Primary  "));
            if voting.count() == voters { Ok(()) } else { Err(format!("expected {voters} voters:\n{list}")) }
        })
        .await;
    }
}

/// Edits a JSON object in a file store as an operator would: as schema 2, which has no checksum.
pub fn edit_object(path: &Path, edit: impl FnOnce(&mut Value)) {
    let mut object: Value = serde_json::from_slice(&std::fs::read(path).expect("read")).expect("JSON");
    object.as_object_mut().expect("an object").remove("checksum");
    object["schema_version"] = 2.into();
    edit(&mut object);
    std::fs::write(path, object.to_string()).expect("write");
}
