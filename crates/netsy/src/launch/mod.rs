//! Starts a node and its server, rebuilds the node when necessary, and stops it.
//!
//! `netsy server`, `netsy dev`, `netsy etcd` and embedded nodes all [prepare](netsy_node::prepare) their start, and then
//! go through [`run`]. A [`Mode`] decides who the node is, and a [`Host`] connects it to the process around it.

mod listen;
mod start;
mod supervise;

pub use listen::Listen;
pub use start::StartStatus;
pub use supervise::{Outcome, run};

use crate::config::ClusterConfig;
use anyhow::Context;
use async_trait::async_trait;
use netsy_api::ids::{ClusterIdentity, NodeId};
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_net::{Accepts, ListenAddress, ListenError, Listener};
use netsy_node::{Node, NodeSettings, PeerEndpoint, Prepared, SettingsReader, StartSettings};
use netsy_objects::Buckets;
use netsy_server::{Endpoint, Endpoints, GatewayOptions, Options, Security, Server, Tls};
use std::path::PathBuf;

/// In the data directory: the URL of the node's bucket, for `--data-dir` of `netsy history` and its like.
pub const BUCKET_URL_FILE: &str = "bucket-url";

/// What is known about a node before it starts.
pub struct Launch {
    pub cluster: ClusterConfig,
    /// The data directory and the listen addresses.
    pub prepared: Prepared,
    pub endpoints: Endpoints,
    pub feature_level_max: FeatureLevel,
    pub resume_cluster: Option<ClusterIdentity>,
    /// `NETSY_PEERS`.
    pub peers: Vec<String>,
    pub options: Options,
    pub gateway: GatewayOptions,
    /// The process outlives the node. It must survive the node's panics, and get its ports, threads and files back.
    pub is_embedded: bool,
    /// Reads the files of the settings again, as the next start would.
    pub read_settings: Option<SettingsReader>,
    /// What the next start would run, unless the node is embedded.
    pub executable: Option<PathBuf>,
}

impl Launch {
    /// A node in a process of its own, with default options. `tls` has the certificates for clients.
    pub fn new(cluster: ClusterConfig, prepared: Prepared, tls: Option<&Tls>) -> anyhow::Result<Self> {
        let start = prepared.start();
        let endpoints = Endpoints {
            clients: endpoints(&start.clients.listen, tls)?,
            http: endpoints(&start.http, tls)?,
            metrics: endpoints(&start.health, tls)?,
            ..Endpoints::default()
        };

        Ok(Self {
            cluster,
            prepared,
            endpoints,
            feature_level_max: FeatureLevel::MAX,
            resume_cluster: None,
            peers: vec![],
            options: Options::default(),
            gateway: GatewayOptions::default(),
            is_embedded: false,
            read_settings: None,
            executable: None,
        })
    }

    /// The node's settings, for its [`Mode`] to complete.
    pub fn settings(&self, node_id: NodeId) -> NodeSettings {
        let mut settings = self.cluster.node_settings(node_id, self.prepared.data_dir().to_owned());
        settings.config.advertise_client.clone_from(&self.prepared.start().clients.advertised);
        settings.feature_level_max = self.feature_level_max;
        settings.resume_cluster = self.resume_cluster;
        settings.peers.clone_from(&self.peers);
        settings.contains_panics = self.is_embedded;
        settings.rehearsal = Some(StartSettings {
            started: self.prepared.start().clone(),
            read_again: self.read_settings.clone(),
            executable: self.executable.clone(),
        });
        settings
    }

    /// Returns each listener for peers, with whether it serves TLS. Must be called in a Tokio runtime.
    pub fn listen_for_peers(&self) -> Result<Vec<(Listener, bool)>, ListenError> {
        let listen = |ListenAddress { address, accepts }: &ListenAddress| {
            let listener = Listener::bind(address).map_err(|error| ListenError { address: address.clone(), error })?;
            Ok((listener, *accepts == Accepts::Tls))
        };
        self.prepared.start().peers.listen.iter().map(listen).collect()
    }
}

fn endpoints(listeners: &[ListenAddress], tls: Option<&Tls>) -> anyhow::Result<Vec<Endpoint>> {
    let endpoint = |ListenAddress { address, accepts }: &ListenAddress| {
        let tls = || tls.cloned().with_context(|| format!("{address} has no certificate: set --cert-file"));
        let security = match accepts {
            Accepts::Plain => Security::Plain,
            Accepts::Tls => Security::Tls(tls()?),
            Accepts::Either => Security::Either(tls()?),
        };
        Ok(Endpoint { address: address.clone(), security })
    };
    listeners.iter().map(endpoint).collect()
}

/// What differs between netsy's own configuration and etcd's.
#[async_trait]
pub trait Mode: Sync {
    /// Determines the node's identity and listens for peers. Retried while object storage is unreachable.
    async fn identify(&self, launch: &Launch, buckets: &Buckets, status: &StartStatus) -> anyhow::Result<Identified>;

    /// Runs beside the node, which stops gracefully when this returns.
    async fn supervise(&self, _node: &Node) {
        std::future::pending().await
    }
}

/// The result of [`Mode::identify`].
pub struct Identified {
    pub settings: NodeSettings,
    pub peers: Option<PeerEndpoint>,
}

/// What differs between the binary and a program that embeds a node. Every start, also that of a rebuild, calls the
/// methods in this order.
#[async_trait]
pub trait Host: Sync {
    /// Opens the bucket. Also returns the SQLite VFS for the local database, if it is not the default.
    async fn open_bucket(&self, launch: &Launch) -> anyhow::Result<(Buckets, Option<String>)>;

    /// Runs while the node is identified and opened. Must not return.
    async fn while_opening(&self, _status: &StartStatus) {
        std::future::pending().await
    }

    /// The node starts from its disk alone, during an outage.
    fn opened_without_bucket(&self) {}

    /// Announces the node. Until this returns, a node that no other depends on may stop without a drain.
    async fn announce(&self, node: &Node, server: &Server);

    /// A requested, graceful stop begins.
    fn stopping(&self) {}
}
