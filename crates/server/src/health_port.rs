//! The listeners for probes and metrics scrapes.

use crate::metrics::Metrics;
use crate::tls::PerListener;
use crate::transport::connection::ConnectionLimits;
use crate::transport::listener::Listening;
use crate::transport::{Incoming, Routes, Work};
use crate::web;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Request, Response};
use netsy_node::open_files::ConnectionCaps;
use netsy_service::Service;
use std::sync::Arc;
use tokio::sync::watch;

/// Connections to the health port; probes and scrapers need few.
const HEALTH_CONNECTIONS_MAX: usize = 256;
/// Concurrent requests per connection. An unread response stays in memory, and these clients are not authenticated.
const HEALTH_CALLS_MAX: u32 = 8;
/// Requests per connection that may be reset before they are accepted.
const HEALTH_RESETS_MAX: usize = 200;
/// The flow-control window for request bodies, which are never read.
const HEALTH_WINDOW_BYTES: u32 = 64 << 10;

pub(crate) fn listening<R>(routes: R, acceptor: PerListener, metrics: &Metrics) -> Listening<R, PerListener> {
    Listening {
        routes: Arc::new(routes),
        acceptor,
        limits: health_limits(),
        connections_max: HEALTH_CONNECTIONS_MAX.min(ConnectionCaps::current().probes),
        always_evictable: true,
        closes_socket: true,
        traffic: metrics.health_traffic(),
        connections: metrics.health_connections(),
    }
}

fn health_limits() -> ConnectionLimits {
    ConnectionLimits {
        streams_max: HEALTH_CALLS_MAX,
        calls_max: HEALTH_CALLS_MAX as usize,
        resets_max: HEALTH_RESETS_MAX,
        stream_window_bytes: HEALTH_WINDOW_BYTES,
        connection_window_bytes: HEALTH_WINDOW_BYTES,
        frame_overhead_bytes_max: HEALTH_WINDOW_BYTES as usize,
        ..ConnectionLimits::default()
    }
}

/// The health port: HTTP only.
pub(crate) struct HealthPort(pub(crate) Arc<Service>);

impl Routes for HealthPort {
    fn start(self: &Arc<Self>, incoming: Incoming) -> Work {
        let service = self.0.clone();
        Work::Here(web::over_http2(incoming, move |request| web::health_port(service, request)).boxed())
    }

    fn http(self: Arc<Self>, request: Request<()>) -> BoxFuture<'static, Response<Bytes>> {
        web::health_port(self.0.clone(), request).boxed()
    }
}

/// The health port before there is a node.
pub(crate) struct NoNodeYet(pub(crate) watch::Receiver<String>);

impl NoNodeYet {
    fn answer(&self, head: &http::request::Parts) -> Response<Bytes> {
        let why = self.0.borrow().clone();
        web::while_starting(head, &why)
    }
}

impl Routes for NoNodeYet {
    fn start(self: &Arc<Self>, incoming: Incoming) -> Work {
        let Incoming { head, send, shared, .. } = incoming;
        let response = self.answer(&head);
        Work::Here(crate::grpc::reply::Responder { send, shared }.finish_http(head.method, response).boxed())
    }

    fn http(self: Arc<Self>, request: Request<()>) -> BoxFuture<'static, Response<Bytes>> {
        let response = self.answer(&request.into_parts().0);
        std::future::ready(response).boxed()
    }
}
