//! The settings of an embedded node.

use super::{Embedded, Error, supervisor};
use crate::config::{self, Loaded};
use crate::input;
use netsy_api::ids::{ClusterUid, NodeId};
use netsy_net::tls::{TlsFiles, TlsStore};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

/// Configures and starts a node. By default it opens no port and runs alone.
pub struct Builder {
    pub(super) loaded: Loaded,
    pub(super) node_id: NodeId,
    pub(super) data_dir: PathBuf,
    pub(super) peers: Option<Port>,
    pub(super) clients: Option<Port>,
    pub(super) health: Option<SocketAddr>,
    pub(super) tls: Option<Arc<TlsStore>>,
    pub(super) resume_cluster: Option<ClusterUid>,
}

pub(super) struct Port {
    pub(super) bind: SocketAddr,
    pub(super) advertise: Option<String>,
}

impl Builder {
    /// `config` is the text of the cluster file (docs/configuration.md), and `node_id` is unique in the cluster.
    pub fn new(config: &str, node_id: &str, data_dir: impl Into<PathBuf>) -> Result<Self, Error> {
        let loaded = config::parse(config).map_err(|problems| Error::Config(problems.join("\n")))?;
        let node_id = NodeId::new(input::node_name(node_id)).map_err(|error| Error::Config(error.to_string()))?;
        Ok(Self {
            loaded,
            node_id,
            data_dir: data_dir.into(),
            peers: None,
            clients: None,
            health: None,
            tls: None,
            resume_cluster: None,
        })
    }

    /// Listens for other nodes, and joins those that use the same bucket. `advertise` is the URL at which they reach this
    /// node; it defaults to the bound address.
    #[must_use]
    pub fn peers(self, bind: SocketAddr, advertise: Option<&str>) -> Self {
        Self { peers: Some(Port { bind, advertise: advertise.map(str::to_owned) }), ..self }
    }

    /// Also serves etcd clients and netsy's operator commands.
    #[must_use]
    pub fn clients(self, bind: SocketAddr, advertise: Option<&str>) -> Self {
        Self { clients: Some(Port { bind, advertise: advertise.map(str::to_owned) }), ..self }
    }

    /// Also serves health checks, metrics and the status page, without TLS.
    #[must_use]
    pub fn health(self, bind: SocketAddr) -> Self {
        Self { health: Some(bind), ..self }
    }

    /// Secures the peer and client ports with certificates from `netsy certs`, which are reloaded when they change. Without
    /// them, both ports must be on loopback.
    pub fn tls(self, files: TlsFiles) -> Result<Self, Error> {
        let tls = TlsStore::load(files, &self.loaded.config.cluster_id, &self.node_id);
        Ok(Self { tls: Some(tls.map_err(|error| Error::Config(format!("TLS: {error}")))?), ..self })
    }

    /// Lets a node with an empty data directory resume the cluster with this identity, although its nodes trusted another CA.
    /// The error of such a start names the identity.
    pub fn resume_cluster(self, identity: &str) -> Result<Self, Error> {
        let uid = identity.parse::<ClusterUid>().map_err(|error| Error::Config(error.to_string()))?;
        Ok(Self { resume_cluster: Some(uid), ..self })
    }

    /// Starts the node on the current Tokio runtime, and waits until it serves linearizable reads.
    ///
    /// That can take indefinitely long while the bucket or a quorum is unreachable. Dropping the future stops the node.
    pub async fn start(mut self) -> Result<Embedded, Error> {
        for (name, port) in [("peer", &self.peers), ("client", &self.clients)] {
            port.as_ref().map_or(Ok(()), |port| port.check(name, self.tls.is_some())).map_err(Error::Config)?;
        }
        let moved = config::location::keep_existing(&mut self.loaded).await;
        self.loaded.warnings.extend(moved.map_err(|error| Error::Config(format!("{error:#}")))?);
        for warning in &self.loaded.warnings {
            let warning = warning.replace(char::is_control, " ");
            tracing::warn!(event = "config_warning", "{warning}");
        }
        supervisor::start(self).await
    }

    pub(super) fn url(&self, port: &Port, bound: SocketAddr) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        port.advertise.clone().unwrap_or_else(|| format!("{scheme}://{bound}"))
    }
}

impl Port {
    fn check(&self, name: &str, has_tls: bool) -> Result<(), String> {
        let bind = self.bind;
        if !has_tls && !bind.ip().is_loopback() {
            return Err(format!("the {name} address {bind} is not a loopback address: call Builder::tls"));
        }
        match &self.advertise {
            Some(url) if input::host_and_port(url).is_none_or(|(_, port)| port.is_none()) => {
                Err(format!("the advertised {name} URL {url:?} is invalid: write https://HOST:PORT"))
            }
            None if bind.ip().is_unspecified() => {
                Err(format!("others cannot connect to {bind}: advertise a {name} URL"))
            }
            // The node registers this URL before the client port is served.
            None if name == "client" && bind.port() == 0 => {
                Err(format!("the client address {bind} needs a fixed port"))
            }
            _ => Ok(()),
        }
    }
}
