//! A server's listening sockets, bound before its node exists so that a taken port is found first.

use crate::endpoint::{Endpoint, Endpoints, Http2Options, Security, Tls};
use crate::health_port::{self, NoNodeYet};
use crate::metrics::Metrics;
use crate::server::{ServerError, join};
use crate::tls::PerListener;
use netsy_net::tls::EtcdTls;
use netsy_net::{ListenError, Listener, Listeners};
use netsy_service::metrics::Latencies;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Time for the probes that are in flight when the node begins to serve.
const STARTING_DRAIN: Duration = Duration::from_millis(500);

/// Listeners that serve the same routes.
pub(crate) struct Group {
    /// With the ports that the system chose.
    endpoints: Vec<Endpoint>,
    pub(crate) listeners: Listeners,
}

impl Group {
    fn listen(endpoints: &[Endpoint]) -> Result<Self, ListenError> {
        let mut endpoints = endpoints.to_vec();
        let mut listeners = vec![];
        for Endpoint { address, .. } in &mut endpoints {
            let failed = |error| ListenError { address: address.clone(), error };
            let listener = Listener::bind(address).map_err(failed)?;
            *address = listener.address().map_err(failed)?;
            listeners.push(listener);
        }
        Ok(Self { endpoints, listeners: listeners.into_iter().collect() })
    }

    fn try_clone(&self) -> Result<Self, ListenError> {
        let listeners = self.listeners.as_slice().iter().zip(&self.endpoints).map(|(listener, endpoint)| {
            listener.try_clone().map_err(|error| ListenError { address: endpoint.address.clone(), error })
        });
        Ok(Self { listeners: listeners.collect::<Result<_, _>>()?, endpoints: self.endpoints.clone() })
    }

    /// `None` if there are no listeners.
    pub(crate) fn first_addr(&self) -> Option<SocketAddr> {
        self.endpoints.first().map(|endpoint| endpoint.address.socket_addr())
    }

    /// etcd's flags give all of them the same certificates.
    pub(crate) fn etcd_tls(&self) -> Option<Arc<EtcdTls>> {
        self.endpoints.iter().find_map(|endpoint| match &endpoint.security {
            Security::Tls(Tls::Etcd(tls)) | Security::Either(Tls::Etcd(tls)) => Some(tls.clone()),
            _ => None,
        })
    }

    pub(crate) fn handshake(&self) -> PerListener {
        PerListener::new(self.endpoints.iter().map(|endpoint| endpoint.security.clone()).collect())
    }
}

/// The bound sockets of [`Endpoints`]. Connections queue until [`Server::serve`](crate::Server::serve) takes them.
pub struct Sockets {
    pub(crate) clients: Group,
    pub(crate) http: Group,
    pub(crate) metrics: Group,
    pub(crate) http2: Http2Options,
    pub(crate) latencies: Latencies,
}

impl Sockets {
    /// Binds every endpoint. Must be called in a Tokio runtime.
    pub fn listen(endpoints: &Endpoints) -> Result<Self, ListenError> {
        Ok(Self {
            clients: Group::listen(&endpoints.clients)?,
            http: Group::listen(&endpoints.http)?,
            metrics: Group::listen(&endpoints.metrics)?,
            http2: endpoints.http2,
            latencies: endpoints.latencies,
        })
    }

    /// For a slow start. The metrics listeners report `why`, and the others close, so that clients fail over instead of
    /// hanging. Must be called in a Tokio runtime.
    pub fn serve_probes(self, why: watch::Receiver<String>) -> Result<Starting, ServerError> {
        let (drain, draining) = watch::channel(false);
        let probes = self.metrics.try_clone()?;
        let mut listening = health_port::listening(NoNodeYet(why), probes.handshake(), &Metrics::new()?);
        listening.closes_socket = false;
        let task = tokio::spawn(listening.run(probes.listeners, draining, STARTING_DRAIN));
        Ok(Starting {
            clients: self.clients.endpoints,
            http: self.http.endpoints,
            metrics: self.metrics,
            http2: self.http2,
            latencies: self.latencies,
            drain,
            task,
        })
    }
}

/// [`Sockets`] that respond to probes and refuse clients.
pub struct Starting {
    clients: Vec<Endpoint>,
    http: Vec<Endpoint>,
    metrics: Group,
    http2: Http2Options,
    latencies: Latencies,
    drain: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Starting {
    /// Listens for clients again, and stops responding to probes.
    pub async fn resume(self) -> Result<Sockets, ListenError> {
        let clients = Group::listen(&self.clients)?;
        let http = Group::listen(&self.http)?;
        self.drain.send_replace(true);
        join(self.task).await;
        Ok(Sockets { clients, http, metrics: self.metrics, http2: self.http2, latencies: self.latencies })
    }
}
