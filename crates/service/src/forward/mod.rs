//! Runs a request on the Primary: here if this node is it, otherwise by forwarding.
//!
//! A request that was sent is never sent again unless it is idempotent. One that was not is retried until its deadline.

mod confirmation;
mod incoming;
mod relay;

pub(crate) use incoming::FromPeers;

use crate::Service;
use crate::body::Body;
use crate::context::RequestContext;
use crate::deadline::until;
use crate::errors::{StatusCause, no_leader, server_stopped, status, timed_out};
use crate::metrics::{RequestType, Timing};
use crate::request::{Envelope, Request};
use crate::rpc::Rpc;
use crate::status::{Code, Status};
use netsy_api::ids::NodeId;
use netsy_api::writer::Writer;
use netsy_mvcc::{ResultEstimate, WriteRequest};
use netsy_node::fair_queue::{Admission, Flow, Gate, Permit};
use netsy_node::metrics::Proposal;
use netsy_node::{SHORT_BYTES_MAX, Unavailable};
use relay::{ForwardOutcome, forward_to_primary, is_transient};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The pause before retrying an unreachable Primary. A change of Primary ends it early.
const RETRY_PAUSE: Duration = Duration::from_millis(5);
/// How often a draining node without a Primary checks again.
const DRAIN_PAUSE: Duration = Duration::from_millis(50);

/// Charges a key write that etcd executes during a migration. It takes no turn, because it does not share a stream.
pub(crate) fn charge(gate: &Arc<Gate>, rpc: Rpc, bytes: usize) -> Result<Option<Permit>, Status> {
    if !matches!(rpc, Rpc::Put | Rpc::DeleteRange | Rpc::Txn) {
        return Ok(None);
    }
    gate.bypass(bytes as u64).map(Some).map_err(unavailable)
}

/// Admits or queues a key write. Forwarded calls share one ordered stream, so the Primary's own gate would be too late.
fn enter(
    gate: &Arc<Gate>,
    client: impl FnOnce() -> Writer,
    request: &Request,
    bytes: usize,
) -> Result<Option<Admission>, Status> {
    let admission = match request {
        Request::Put(put) => gate.enter(bytes as u64, || Flow::of(&client(), &put.key)),
        Request::DeleteRange(delete) => gate.enter(bytes as u64, || Flow::of(&client(), &delete.key)),
        Request::Txn(txn) => gate.enter(bytes as u64, || Flow::of_txn(&client(), txn)),
        Request::WritePlan(_) => gate.bypass(bytes as u64).map(Admission::Now),
        _ => return Ok(None),
    };
    admission.map(Some).map_err(unavailable)
}

fn unavailable(why: Unavailable) -> Status {
    status(why.into())
}

/// Runs a valid request on whichever node is or becomes the Primary.
pub(crate) async fn on_primary(service: &Service, cx: &RequestContext, envelope: Envelope) -> Result<Body, Status> {
    let Envelope { request, encoded: body } = envelope;
    let rpc = request.rpc();
    // A replica keeps only the encoded request, and decodes it again if it becomes Primary.
    let (mut decoded, _permit, result_bytes) = if service.node.is_primary() {
        (Some(request), None, 0)
    } else {
        let (permit, result_bytes) = admit_forward(service, cx, request, body.len()).await?;
        (None, permit, result_bytes)
    };

    let mut write_metrics: Option<ForwardedWrite<'_>> = None;
    loop {
        // The node that could not serve this attempt.
        let stale_primary;
        if service.node.is_primary() {
            // Local execution records its own metrics.
            if let Some(write_metrics) = write_metrics.take() {
                write_metrics.forget();
            }
            let request = decoded.take().map_or_else(|| Request::decode(rpc, body.clone()), Ok)?;
            match service.run(cx, request).await {
                // `is_transient` holds only for an idempotent request that failed with `Unavailable`.
                Err(status) if StatusCause::of(&status) == StatusCause::NotPrimary || is_transient(rpc, &status) => {
                    // This node may still appear to be Primary for a moment, so pause before the retry.
                    stale_primary = service.node.identity().node_id.clone();
                }
                outcome => return outcome,
            }
        } else if let Some(primary) = service.node.other_primary() {
            write_metrics = write_metrics.or_else(|| ForwardedWrite::begin(service, cx, rpc));
            match forward_to_primary(service, cx, rpc, body.clone(), &primary, result_bytes).await {
                ForwardOutcome::Done(outcome) => {
                    if let Some(write_metrics) = write_metrics {
                        write_metrics.finish(&outcome);
                    }
                    return outcome;
                }
                // The request was not executed, or is idempotent.
                ForwardOutcome::Retry => stale_primary = primary,
            }
        } else {
            // This node may still appear to be Primary for a moment after its term has ended.
            stale_primary = service.node.identity().node_id.clone();
        }
        write_metrics = write_metrics.or_else(|| ForwardedWrite::begin(service, cx, rpc));

        if cx.require_leader && !service.has_leader() {
            return Err(no_leader());
        }
        if Instant::now() >= cx.deadline {
            return Err(if is_operator_rpc(rpc) && !service.has_leader() { no_primary(service) } else { timed_out() });
        }

        // This node is stopping and has no Primary to forward to, so fail now rather than at the deadline.
        let draining = service.is_draining();
        if draining && service.node.other_primary().is_none() && service.node.is_over() {
            return Err(server_stopped());
        }

        pause_before_retry(service, cx, stale_primary, draining).await;
    }
}

/// Waits for the request's turn to be forwarded. Returns its permit, and the estimated size of its result in bytes.
async fn admit_forward(
    service: &Service,
    cx: &RequestContext,
    request: Request,
    request_bytes: usize,
) -> Result<(Option<Permit>, usize), Status> {
    let mut permit = match enter(&service.forwarding, || cx.writer(), &request, request_bytes)? {
        Some(Admission::Now(permit)) => Some(permit),
        Some(Admission::Queued(ticket)) => Some(until(cx.deadline, timed_out, ticket).await?.map_err(unavailable)?),
        None => None,
    };

    let Request::Txn(txn) = request else { return Ok((permit, 0)) };
    let estimate = ResultEstimate::new(&WriteRequest::Txn(txn), service.node.config().txn_ops_max);
    let Some(estimate) = estimate else { return Ok((permit, 0)) };
    let result_bytes = until(cx.deadline, timed_out, service.node.estimate_result(estimate)).await?;

    let expects_long_result = result_bytes > SHORT_BYTES_MAX;
    if expects_long_result && let Some(permit) = &mut permit {
        permit.leave_window();
    }
    Ok((permit, result_bytes))
}

/// Pauses until a node other than `stale_primary` is Primary, or a retry is due anyway.
async fn pause_before_retry(service: &Service, cx: &RequestContext, stale_primary: NodeId, draining: bool) {
    // This differs from the clients' `has_leader`: a stopped node still knows of a Primary, and must not retry it at once.
    let knows_primary = service.node.knows_primary();

    // Without a Primary, the next one may be the same node again.
    let stale_primary = knows_primary.then_some(stale_primary);
    let pause = match (knows_primary, draining) {
        (true, _) => RETRY_PAUSE,
        (false, true) => DRAIN_PAUSE,
        (false, false) => cx.deadline - Instant::now(),
    };
    tokio::select! {
        biased;
        () = service.node.leader_changed(&stale_primary) => {}
        () = tokio::time::sleep(pause) => {}
        () = service.draining(), if !draining => {}
    }
}

/// Whether this is an operator RPC. No etcd client calls those, so their errors need not use etcd's texts.
fn is_operator_rpc(rpc: Rpc) -> bool {
    matches!(
        rpc,
        Rpc::OperatorMovePrimary
            | Rpc::OperatorSetCluster
            | Rpc::OperatorSetElections
            | Rpc::OperatorSetDataKey
            | Rpc::OperatorMoveBucket
            | Rpc::OperatorMigration
            | Rpc::OperatorMigrate
            | Rpc::OperatorCheckCutover
            | Rpc::OperatorRemoveNode
            | Rpc::WritePlan
    )
}

/// The error when there is no Primary, with the cause if this node knows it, or else advice.
fn no_primary(service: &Service) -> Status {
    let status = service.node.status();
    let why = status.bucket_missed.or(status.quorum_lost);
    let why = why.unwrap_or_else(|| "try another node, or wait until `netsy status` shows a Primary".to_owned());
    Status::new(Code::Unavailable, format!("netsy: this node knows of no Primary to handle the request: {why}"))
}

/// The metrics of a write that waits for another node. Dropping it counts the write as failed.
struct ForwardedWrite<'a> {
    proposal: Proposal<'a>,
    timing: Timing<'a>,
}

impl<'a> ForwardedWrite<'a> {
    /// Returns `None` if `rpc` is not a write.
    fn begin(service: &'a Service, cx: &RequestContext, rpc: Rpc) -> Option<Self> {
        let what = RequestType::of_write(rpc)?;
        let timing = service.metrics.request(what, cx.started);
        Some(Self { proposal: service.node.metrics().proposal(), timing })
    }

    /// Discards the timing, because this node executes the write after all.
    fn forget(self) {
        self.proposal.responded();
        self.timing.forget();
    }

    fn finish(self, outcome: &Result<Body, Status>) {
        let failed = |status: &Status| {
            matches!(status.code, Code::Unavailable | Code::DeadlineExceeded | Code::Unknown | Code::Internal)
        };
        if !outcome.as_ref().is_err_and(failed) {
            self.proposal.responded();
            self.timing.ended(true);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Metadata;

    /// The size of the future that `make` returns; it is not called.
    fn bytes_of<'a, F>(
        _make: impl FnOnce(&'a Service, Option<std::net::SocketAddr>, Metadata, Envelope) -> F,
    ) -> usize {
        size_of::<F>()
    }

    #[test]
    fn the_future_of_a_call_is_small() {
        // Each call's future is copied to the heap, and a thousand of them should fit in a CPU cache.
        assert!(bytes_of(Service::call_from) <= 4_096, "{}", bytes_of(Service::call_from));
    }

    #[test]
    fn writes_that_wait_for_another_node_are_bounded_in_bytes() {
        let gate = Gate::new(10_000);
        let put = Request::Put(Default::default());
        let refusal = |request: &Request| enter(&gate, || Writer::Unknown, request, 6_000).err();
        let first = charge(&gate, Rpc::Put, 6_000).expect("space");
        assert_eq!(refusal(&put).expect("refused").message, "etcdserver: too many requests");
        assert!(refusal(&Request::LeaseKeepAlive(Default::default())).is_none(), "renewals are not held up");
        drop(first);
        assert!(refusal(&put).is_none());
    }
}
