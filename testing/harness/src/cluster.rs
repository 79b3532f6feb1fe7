//! A cluster of real processes, with its network, object store and certificates.

use crate::net::{Host, Net};
use crate::server::{ETCD_ARGS, READY_TIMEOUT};
use crate::shim::Shim;
use crate::{Certificates, Directory, Kind, NodeView, Options, Server, Store};
use anyhow::{Context, Result, bail, ensure};
use netsy_fakestore::real::{KEY_ID, SECRET};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::time::Duration;

const SERVER_ARGS: &str = include_str!("../templates/server.args");
static NETSY_ETCD_ARGS: LazyLock<String> = LazyLock::new(|| format!("etcd\n{ETCD_ARGS}"));

/// Longer than the default `drain_timeout`.
const STOP_TIMEOUT: Duration = Duration::from_secs(40);
const STATUS_TIMEOUT: Duration = Duration::from_millis(1500);

/// How netsy is started. etcd always takes its own flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum CommandLine {
    /// `netsy server`, with a cluster file.
    Server,
    /// `netsy etcd`, with etcd's flags and a file store.
    Etcd,
    /// `netsy dev`: one node with its own file store.
    Dev,
}

/// What to run.
#[derive(Clone, Debug)]
pub struct Spec {
    pub kind: Kind,
    pub binary: PathBuf,
    pub command_line: CommandLine,
    pub nodes: usize,
    /// Merged into the cluster file of `netsy server`.
    pub config: Value,
    /// Mutual TLS for clients and peers. Not for `netsy dev`.
    pub tls: bool,
    /// The netsy binary that creates the certificates; by default `binary`, which must then be netsy.
    pub certs_binary: Option<PathBuf>,
    /// Another cluster's CA certificate, with its key beside it, to use instead of a new one.
    pub ca: Option<PathBuf>,
    /// Mounts a tmpfs of this size for each node's data. Needs isolation.
    pub disk_mib: Option<u64>,
    /// Preloads the library that delays fsync and shifts the clock.
    pub shim: bool,
    /// The nodes' peer addresses, in place of free ports.
    pub peer_addresses: Vec<SocketAddr>,
    /// Every node's initial options.
    pub options: Options,
}

impl Spec {
    /// `netsy server` or etcd, with default settings.
    pub fn new(kind: Kind, binary: &Path, nodes: usize) -> Self {
        Self {
            kind,
            binary: binary.to_owned(),
            command_line: CommandLine::Server,
            nodes,
            config: Value::Null,
            tls: false,
            certs_binary: None,
            ca: None,
            disk_mib: None,
            shim: false,
            peer_addresses: Vec::new(),
            options: Options::default(),
        }
    }
}

/// Dropping it kills the nodes and the store.
pub struct Cluster {
    pub kind: Kind,
    /// `n1` has index 0. Its files are in the subdirectory `n1`.
    pub nodes: Vec<Server>,
    pub store: Store,
    pub net: Net,
    pub certificates: Option<Certificates>,
    directory: Directory,
    disks: Vec<PathBuf>,
}

impl Cluster {
    /// Prepares the nodes without starting them.
    pub fn new(spec: &Spec, directory: Directory, net: Net, store: Store) -> Result<Self> {
        let command_line = if spec.kind == Kind::Etcd { CommandLine::Etcd } else { spec.command_line };
        ensure!(command_line != CommandLine::Dev || !spec.tls, "`netsy dev` cannot be started with TLS");
        ensure!(command_line != CommandLine::Dev || spec.nodes == 1, "`netsy dev` is started as one node");
        ensure!(
            command_line != CommandLine::Dev || matches!(store, Store::File(_)),
            "`netsy dev` has its own file store"
        );
        let mut config = json!({ "cluster_id": "tests", "storage": store.config() });
        merge(&mut config, &spec.config);
        let mut cluster =
            Self { kind: spec.kind, nodes: Vec::new(), store, net, certificates: None, directory, disks: Vec::new() };
        if spec.tls {
            let id = config["cluster_id"].as_str().context("cluster_id is not a string")?;
            let directory = cluster.directory().join("certificates");
            let binary = spec.certs_binary.as_ref().unwrap_or(&spec.binary);
            cluster.certificates = Some(Certificates::create(binary, directory, id, spec.ca.as_deref())?);
        }
        let shim = spec.shim.then(|| Shim::build(cluster.directory())).transpose()?;
        for index in 0..spec.nodes {
            let directory = Directory::at(&cluster.directory().join(name(index)))?;
            let host = cluster.net.address(Host::Node(index));
            let mut node = Server::at(spec.kind, &name(index), host, directory, spec.options.clone());
            node.set_binary(&spec.binary)?;
            if let Some(address) = spec.peer_addresses.get(index) {
                node.peer_address = address.to_string();
            }
            node.namespace = cluster.net.namespace(index);
            if let Some(certificates) = &cluster.certificates {
                certificates.issue(&name(index), host)?;
                node.tls = Some(certificates.operator_config()?);
            }
            if let Some(mib) = spec.disk_mib {
                cluster.mount(&node.data_dir(), mib)?;
            }
            if let Some(shim) = &shim {
                node.shim = Some(shim.preload(&name(index), &mut node.options_mut().env)?);
            }
            cluster.nodes.push(node);
        }
        for index in 0..spec.nodes {
            match command_line {
                CommandLine::Server => cluster.configure_server(index, &config),
                CommandLine::Etcd => cluster.configure_etcd(index)?,
                CommandLine::Dev => {}
            }
        }
        Ok(cluster)
    }

    fn configure_server(&mut self, index: usize, config: &Value) {
        let node = &mut self.nodes[index];
        let mut args = vec![format!("--node-id={}", name(index))];
        match &self.certificates {
            Some(certificates) => {
                let files = ["ca-cert", "server-cert", "server-key"].into_iter().zip(certificates.node(&name(index)));
                args.extend(files.map(|(flag, file)| format!("--tls-{flag}={}", file.display())));
            }
            None => args.push("--insecure-loopback-only".to_owned()),
        }
        let options = node.options_mut();
        options.template = Some((SERVER_ARGS, format!("{config:#}")));
        options.extra_args.splice(..0, args);
        // Static keys, so that no node queries a metadata service.
        options.env.push(("AWS_ACCESS_KEY_ID".into(), KEY_ID.into()));
        options.env.push(("AWS_SECRET_ACCESS_KEY".into(), SECRET.into()));
    }

    fn configure_etcd(&mut self, index: usize) -> Result<()> {
        let scheme = self.nodes[index].scheme();
        let member = |(index, node): (usize, &Server)| format!("{}={scheme}://{}", name(index), node.peer_address());
        let members: Vec<String> = self.nodes.iter().enumerate().map(member).collect();
        // The last occurrence of a flag wins.
        let mut args = vec![format!("--initial-cluster={}", members.join(","))];
        if let Some(certificates) = &self.certificates {
            for prefix in ["--", "--peer-"] {
                let files = ["trusted-ca", "cert", "key"].into_iter().zip(certificates.node(&name(index)));
                args.extend(files.map(|(flag, file)| format!("{prefix}{flag}-file={}", file.display())));
                args.push(format!("{prefix}client-cert-auth"));
            }
        }
        let options = self.nodes[index].options_mut();
        options.extra_args.splice(..0, args);
        if self.kind == Kind::Netsy {
            let Store::File(path) = &self.store else { bail!("`netsy etcd` is started with a file store only") };
            options.template = Some((&NETSY_ETCD_ARGS, String::new()));
            options.env.push(("NETSY_STORAGE_URL".into(), format!("file://{}", path.display())));
        }
        Ok(())
    }

    /// The mount is in this process's own namespace, so it cannot outlive the process.
    fn mount(&mut self, at: &Path, mib: u64) -> Result<()> {
        self.net.require_isolation().context("mount a node's disk")?;
        std::fs::create_dir_all(at)?;
        let options = format!("size={mib}m");
        let status = Command::new("mount").args(["-t", "tmpfs", "-o", &options, "netsy-cluster"]).arg(at).status()?;
        ensure!(status.success(), "mount a tmpfs at {}: {status}", at.display());
        self.disks.push(at.to_owned());
        Ok(())
    }

    /// Starts a node without waiting.
    pub fn start(&mut self, node: usize) -> Result<()> {
        self.nodes[node].try_spawn()
    }

    /// Starts all nodes at once and waits until each is ready.
    pub async fn start_all(&mut self) -> Result<()> {
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        self.start_some(&all).await
    }

    /// Starts these nodes at once and waits until each is ready.
    pub async fn start_some(&mut self, nodes: &[usize]) -> Result<()> {
        for node in nodes {
            self.start(*node)?;
        }
        for node in nodes {
            self.ready(*node).await?;
        }
        Ok(())
    }

    /// Waits until the node serves a linearizable read.
    pub async fn ready(&mut self, node: usize) -> Result<()> {
        self.nodes[node].try_await_ready(READY_TIMEOUT).await
    }

    /// Sends SIGTERM and waits for the exit, whose code must be zero unless `may_fail`.
    pub async fn stop(&mut self, node: usize, may_fail: bool) -> Result<()> {
        let status = self.nodes[node].process.stop(STOP_TIMEOUT).await?;
        let accepted = status.success() || self.kind == Kind::Etcd || (may_fail && status.code().is_some());
        ensure!(accepted, "after SIGTERM {} exited with {status}", name(node));
        Ok(())
    }

    /// Kills a node and removes its database.
    pub fn wipe(&mut self, node: usize) -> Result<()> {
        let node = &mut self.nodes[node];
        node.process.kill()?;
        match std::fs::remove_dir_all(node.database_dir()) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(error).with_context(|| format!("remove {}", node.database_dir().display()))
            }
            _ => Ok(()),
        }
    }

    /// The node that reports itself as leader in the highest term.
    pub async fn primary(&self) -> Option<usize> {
        let requests = self.nodes.iter().enumerate().map(|(index, node)| {
            let client = node.connect();
            tokio::spawn(tokio::time::timeout(STATUS_TIMEOUT, async move {
                let status = client.await.ok()?.status().await.ok()?;
                let header = status.header?;
                (status.leader != 0 && status.leader == header.member_id).then_some((header.raft_term, index))
            }))
        });
        let mut found = None;
        for request in requests.collect::<Vec<_>>() {
            found = found.max(request.await.ok().and_then(|response| response.ok()?));
        }
        found.map(|(_, index)| index)
    }

    /// The holder of the Elector lock.
    pub fn elector(&self) -> Option<usize> {
        let lock: Value = serde_json::from_slice(&self.store.object("elector.json")?).ok()?;
        (0..self.nodes.len()).find(|node| lock["node_id"] == name(*node))
    }

    /// The voters in the manifest.
    pub fn voters(&self) -> Option<Vec<usize>> {
        let manifest: Value = serde_json::from_slice(&self.store.object("cluster.json")?).ok()?;
        let voters = manifest["voters"].as_array()?;
        Some((0..self.nodes.len()).filter(|node| voters.iter().any(|voter| voter["node_id"] == name(*node))).collect())
    }

    /// The directory with all of the cluster's files.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Keeps the directory for debugging, and returns it.
    pub fn keep(&mut self) -> PathBuf {
        self.directory.keep().to_owned()
    }

    pub fn views(&self) -> Vec<NodeView> {
        self.nodes.iter().map(|node| node.view.clone()).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // A disk cannot be unmounted while its node runs.
        self.nodes.clear();
        for disk in &self.disks {
            let _ = Command::new("umount").arg(disk).status();
        }
    }
}

/// The name of the node with this index: `n1`, `n2`, ...
pub fn name(node: usize) -> String {
    format!("n{}", node + 1)
}

fn merge(into: &mut Value, from: &Value) {
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            for (key, value) in from {
                merge(into.entry(key.clone()).or_insert(Value::Null), value);
            }
        }
        (_, Value::Null) => {}
        (into, from) => *into = from.clone(),
    }
}
