//! The settings of an embedded node.

use super::{Embedded, Error, host};
use crate::config::{self, Loaded};
use crate::input;
use crate::launch::{Launch, Listen};
use netsy_api::ids::{ClusterIdentity, NodeId};
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_net::tls::{TlsFiles, TlsStore};
use std::net::SocketAddr;
use std::path::PathBuf;

/// Configures and starts a node. By default it opens no port and runs alone.
pub struct Builder {
    loaded: Loaded,
    listen: Listen,
    data_dir: PathBuf,
    resume_cluster: Option<ClusterIdentity>,
    feature_level_max: FeatureLevel,
}

impl Builder {
    /// `config` is the text of the cluster file (docs/reference/configuration.md), and `node_id` is unique in the cluster.
    pub fn new(config: &str, node_id: &str, data_dir: impl Into<PathBuf>) -> Result<Self, Error> {
        let loaded = config::parse(config).map_err(|problems| Error::Config(problems.join("\n")))?;
        let node_id = NodeId::new(input::node_name(node_id)).map_err(|error| Error::Config(error.to_string()))?;
        let listen = Listen::new(node_id);
        let data_dir = data_dir.into();
        Ok(Self { loaded, listen, data_dir, resume_cluster: None, feature_level_max: FeatureLevel::MAX })
    }

    /// Listens for other nodes, and joins those that use the same bucket. `advertise` is the URL at which they reach this
    /// node; it defaults to the bound address.
    #[must_use]
    pub fn peers(self, bind: SocketAddr, advertise: Option<&str>) -> Self {
        Self {
            listen: Listen { peer: Some(bind), advertise_peer: advertise.map(str::to_owned), ..self.listen },
            ..self
        }
    }

    /// Also serves etcd clients and netsy's operator commands.
    #[must_use]
    pub fn clients(self, bind: SocketAddr, advertise: Option<&str>) -> Self {
        let advertise_client = advertise.into_iter().map(str::to_owned).collect();
        Self { listen: Listen { client: Some(bind), advertise_client, ..self.listen }, ..self }
    }

    /// Also serves health checks, metrics and the status page, without TLS.
    #[must_use]
    pub fn health(self, bind: SocketAddr) -> Self {
        Self { listen: Listen { health: Some(bind), ..self.listen }, ..self }
    }

    /// Secures the peer and client ports with certificates from `netsy certs`, which are reloaded when they change. Without
    /// them, both ports must be on loopback.
    pub fn tls(self, files: TlsFiles) -> Result<Self, Error> {
        let tls = TlsStore::load(files, &self.loaded.config.cluster_id, &self.listen.node_id);
        let tls = Some(tls.map_err(|error| Error::Config(format!("TLS: {error}")))?);
        Ok(Self { listen: Listen { tls, ..self.listen }, ..self })
    }

    /// Lets a node with an empty data directory resume the cluster with this identity, although its nodes trusted another CA.
    /// The error of such a start names the identity.
    pub fn resume_cluster(self, identity: &str) -> Result<Self, Error> {
        let uid = identity.parse::<ClusterIdentity>().map_err(|error| Error::Config(error.to_string()))?;
        Ok(Self { resume_cluster: Some(uid), ..self })
    }

    /// Keeps the cluster from rising above this feature level, so that a rollback stays possible (docs/upgrades.md). It does
    /// not lower the level of a cluster that is already higher. Fails if this release does not know the level.
    pub fn feature_level_max(self, level: u32) -> Result<Self, Error> {
        let level = FeatureLevel(level);
        let min = FeatureLevel::FIRST;
        let max = FeatureLevel::MAX;
        if !(min..=max).contains(&level) {
            return Err(Error::Config(format!("feature level {level} is unknown: use {min} to {max}")));
        }
        Ok(Self { feature_level_max: level, ..self })
    }

    /// Starts the node on the current Tokio runtime, and waits until it serves linearizable reads.
    ///
    /// That can take indefinitely long while the bucket or a quorum is unreachable. Dropping the future stops the node.
    pub async fn start(mut self) -> Result<Embedded, Error> {
        let listen = self.listen;
        check_port("peer", listen.peer, listen.advertise_peer.as_ref(), listen.tls.is_some())?;
        check_port("client", listen.client, listen.advertise_client.first(), listen.tls.is_some())?;
        let moved = config::location::keep_existing(&mut self.loaded).await;
        self.loaded.warnings.extend(moved.map_err(|error| Error::Config(format!("{error:#}")))?);
        for warning in &self.loaded.warnings {
            let warning = warning.replace(char::is_control, " ");
            tracing::warn!(event = "config_warning", "{warning}");
        }

        let start = listen.next_start(&self.loaded.config, &self.data_dir);
        let launch = listen.prepare(self.loaded.config, start).map_err(|error| Error::Start(error.to_string()))?;
        let launch = Launch {
            feature_level_max: self.feature_level_max,
            resume_cluster: self.resume_cluster,
            is_embedded: true,
            ..launch
        };
        host::start(launch, listen).await
    }
}

fn check_port(name: &str, bind: Option<SocketAddr>, advertise: Option<&String>, has_tls: bool) -> Result<(), Error> {
    let Some(bind) = bind else { return Ok(()) };
    Err(Error::Config(match advertise {
        _ if !has_tls && !bind.ip().is_loopback() => {
            format!("the {name} address {bind} is not a loopback address: call Builder::tls")
        }
        Some(url) if input::host_and_port(url).is_none_or(|(_, port)| port.is_none()) => {
            format!("the advertised {name} URL {url:?} is invalid: write https://HOST:PORT")
        }
        None if bind.ip().is_unspecified() => format!("others cannot connect to {bind}: advertise a {name} URL"),
        // The node registers this URL before the client port is served.
        None if name == "client" && bind.port() == 0 => format!("the client address {bind} needs a fixed port"),
        _ => return Ok(()),
    }))
}
