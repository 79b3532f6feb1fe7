//! etcdserverpb.Watch: one stream, any number of watchers.
//!
//! `netsy_watch` decides which events a watcher receives and in which order; this module encodes
//! them. The events of a revision are encoded once and copied into each watcher's response, and all
//! responses that are ready for a stream are sent together.

mod encode;
mod gate;
mod guard;
mod session;
#[cfg(test)]
mod tests;

pub(crate) use session::ended;

use crate::context::RequestContext;
use crate::errors::{cancelled, no_leader, server_stopped};
use crate::metrics::Metrics;
use crate::rpc::Rpc;
use crate::status::Status;
use crate::stream::{Requests, Responses};
use crate::{Metadata, Service, migration};
use encode::Encoder;
use gate::Gate;
use guard::Guard;
use netsy_api::ids::Term;
use netsy_watch::WatchStream;
use session::Session;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::task::Poll;

/// A response is fragmented once it exceeds the request size limit by this much.
const FRAGMENT_OVERHEAD_BYTES: usize = 512 << 10;

/// The server properties that a stream's responses depend on.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    /// For the headers.
    pub cluster_id: u64,
    /// For the headers.
    pub member_id: u64,
    /// Determines the size of fragments.
    pub request_bytes_max: usize,
}

/// Watch.
pub(crate) async fn watch(
    service: &Service,
    addr: Option<SocketAddr>,
    mut metadata: Metadata,
    requests: &mut dyn Requests,
    responses: &mut dyn Responses,
) -> Result<(), Status> {
    let token = metadata.token.take();
    let cx = service.context(metadata, Rpc::Watch)?;
    if !service.has_caught_up() {
        // Boxed, so that the future of a stream stays small.
        Box::pin(caught_up(service, &cx, responses)).await?;
    }

    let identity = service.node.identity();
    let origin = Origin {
        cluster_id: identity.cluster_id,
        member_id: identity.member_id(),
        request_bytes_max: service.request_bytes_max,
    };
    let stream = service.node.watch_hub().open(cx.require_leader);
    let session = Session::new(stream, requests, origin.encoder(), Some(Guard::new(service, cx, addr, token)));

    let stopped = async {
        tokio::select! {
            biased;
            () = service.dismissing_clients() => {}
            () = migration::stops_serving(&service.node) => {}
        }
    };
    drive(session, || service.node.term(), &service.metrics, stopped, responses).await
}

/// Waits until the node has caught up for the first time since it started. Before that, a watch without a start revision
/// would begin in the past. A node without data may never catch up, so it sends its client elsewhere.
async fn caught_up(service: &Service, cx: &RequestContext, responses: &mut dyn Responses) -> Result<(), Status> {
    let mut caught_up = service.caught_up.subscribe();
    tokio::select! {
        biased;
        // The sender lives as long as the service.
        _ = caught_up.wait_for(|&caught_up| caught_up) => Ok(()),
        () = responses.gone() => Err(cancelled()),
        () = service.dismissing_clients() => Err(server_stopped()),
        () = service.node.leader_lost(), if cx.require_leader => Err(no_leader()),
        Err(refusal) = service.require_data(cx.deadline) => Err(refusal),
    }
}

/// Serves a stream of a hub that belongs to no node, and so has no permissions. For tests of a transport.
pub async fn serve_unguarded(
    stream: WatchStream,
    origin: Origin,
    term: impl Fn() -> Term,
    metrics: &Metrics,
    draining: impl Future<Output = ()>,
    requests: &mut dyn Requests,
    responses: &mut dyn Responses,
) -> Result<(), Status> {
    drive(Session::new(stream, requests, origin.encoder(), None), term, metrics, draining, responses).await
}

impl Origin {
    fn encoder(self) -> Encoder {
        Encoder::new(self.cluster_id, self.member_id, self.request_bytes_max + FRAGMENT_OVERHEAD_BYTES)
    }
}

/// Drives one stream to its end.
async fn drive(
    mut session: Session<'_>,
    term: impl Fn() -> Term,
    metrics: &Metrics,
    draining: impl Future<Output = ()>,
    responses: &mut dyn Responses,
) -> Result<(), Status> {
    let drain_gate = Gate::new();
    let mut draining = pin!(draining);
    poll_fn(|cx| {
        if drain_gate.poll(cx, |cx| draining.as_mut().poll(cx)).is_ready() {
            return Poll::Ready(Err(server_stopped()));
        }
        session.in_term(term());
        let end = session.poll(cx, responses);
        let (received, sent) = session.take_counts();
        metrics.exchanged(Rpc::Watch, received, sent);
        end
    })
    .await
}
