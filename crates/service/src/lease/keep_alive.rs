//! etcdserverpb.Lease/LeaseKeepAlive: each request renews one lease and gets one response, in request order.
//!
//! A stream's renewals run concurrently, so that many share one leadership confirmation, or one write on the connection
//! to the Primary.

use crate::Service;
use crate::body::Body;
use crate::context::RequestContext;
use crate::deadline::until;
use crate::errors::{no_leader, server_stopped, status, timed_out};
use crate::frames::Frames;
use crate::request::Request;
use crate::rpc::Rpc;
use crate::status::Status;
use crate::stream::{Requests, Responses};
use futures::StreamExt;
use futures::stream::FuturesOrdered;
use netsy_api::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use netsy_api::ids::LeaseId;
use std::future::poll_fn;
use std::pin::pin;

/// The most concurrent renewals per stream. Further requests wait in the connection.
const RENEWALS_MAX: usize = 256;

/// LeaseKeepAlive.
pub(crate) async fn keep_alive(
    service: &Service,
    context: &RequestContext,
    token: Option<&[u8]>,
    requests: &mut dyn Requests,
    sink: &mut dyn Responses,
) -> Result<(), Status> {
    // This also resolves when the node stalls.
    let mut draining = pin!(service.dismissing_clients());
    let mut leaderless = pin!(service.node.leader_lost());
    let mut renewals = FuturesOrdered::new();
    // The unsent part of a response. Keep reading requests while it is blocked: a partly decompressed request would
    // stall all compressed requests on the connection.
    let mut sending = Frames::default();
    // How the stream ends, once the pending renewals have their responses.
    let mut end = None;

    loop {
        let all_responses_sent = renewals.is_empty() && sending.is_empty();
        if all_responses_sent && let Some(end) = end.take() {
            return end;
        }
        if end.is_some() {
            requests.close();
        }

        tokio::select! {
            biased;
            sent = poll_fn(|cx| sink.poll_send(cx, &mut sending)), if !sending.is_empty() => {
                sent?;
                if sending.is_empty() {
                    service.metrics.sent(Rpc::LeaseKeepAlive);
                }
            }
            Some(response) = renewals.next(), if sending.is_empty() => {
                let response: Body = response?;
                sending = response.into_contiguous(service.node.response_budget()).await?.into();
            }
            request = requests.next(), if end.is_none() && renewals.len() < RENEWALS_MAX => match request {
                Ok(Some(request)) => {
                    service.metrics.received(Rpc::LeaseKeepAlive);
                    renewals.push_back(route_renewal(service, context, token, request));
                }
                Ok(None) => end = Some(Ok(())),
                Err(status) if sending.is_empty() => return Err(status),
                // Finish the partly sent response first.
                Err(status) => end = Some(Err(status)),
            },
            () = &mut draining, if end.is_none() => end = Some(Err(server_stopped())),
            () = &mut leaderless, if context.require_leader && sending.is_empty() => return Err(no_leader()),
        }
    }
}

/// Routes one renewal to the Primary.
async fn route_renewal(
    service: &Service,
    context: &RequestContext,
    token: Option<&[u8]>,
    request: LeaseKeepAliveRequest,
) -> Result<Body, Status> {
    let cx = service.admit_on_stream(context, token).await?;
    // Each renewal waits for a Primary; the stream itself ends if there is none for long.
    service.route(&cx, Request::LeaseKeepAlive(request).into()).await
}

/// Renews one lease, on the Primary.
pub(crate) async fn renew(
    service: &Service,
    cx: &RequestContext,
    request: LeaseKeepAliveRequest,
) -> Result<Body, Status> {
    // As in etcd, the header is taken before the renewal.
    let header = service.header_at(service.node.revision_now(), service.node.term());
    let renewed = service.node.lease_keep_alive_with(LeaseId(request.id), cx.confirmer.as_deref().copied());
    let ttl = until(cx.deadline, timed_out, renewed).await?.map_err(status)?;
    // A TTL of 0 means that the lease no longer exists.
    Ok(Body::of(&LeaseKeepAliveResponse { header: Some(header), id: request.id, ttl: ttl.unwrap_or(0) }))
}
