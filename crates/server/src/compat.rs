//! Released items that others have superseded.

use crate::gateway::GatewayOptions;
use crate::server::{Server, ServerConfig, ServerError};
use crate::sockets::{Ports, Sockets, Starting};
use crate::transport::listener::{Acceptor, Plain};
use netsy_node::Node;
use netsy_service::Options;
use std::net::SocketAddr;
use tokio::sync::watch;

impl Sockets {
    /// The former name of [`serve_probes`](Self::serve_probes).
    #[deprecated(note = "renamed to `serve_probes`")]
    pub fn answer_probes(self, why: watch::Receiver<String>) -> Result<Starting, ServerError> {
        self.serve_probes(why)
    }
}

impl Server {
    /// Listens without TLS for clients on `client` and, if given, for probes and scrapers on
    /// `health`. Must be called in a Tokio runtime.
    pub async fn start(
        config: ServerConfig,
        node: Node,
        client: SocketAddr,
        health: Option<SocketAddr>,
    ) -> Result<Self, ServerError> {
        Self::start_with(config, node, client, health, Plain).await
    }

    /// Like [`Self::start`], with a custom acceptor for client connections.
    pub async fn start_with<A: Acceptor>(
        config: ServerConfig,
        node: Node,
        client: SocketAddr,
        health: Option<SocketAddr>,
        acceptor: A,
    ) -> Result<Self, ServerError> {
        let ports = Ports::listen(client, health).await?;
        Self::start_on(config, node, ports, acceptor)
    }

    /// Like [`Self::start_with`], on ports that are already bound.
    pub fn start_on<A: Acceptor>(
        config: ServerConfig,
        node: Node,
        ports: Ports,
        acceptor: A,
    ) -> Result<Self, ServerError> {
        let settings = (config, Options::default(), GatewayOptions::default());
        Self::launch(settings, node, ports.0, acceptor, A::IDENTIFIES)
    }
}
