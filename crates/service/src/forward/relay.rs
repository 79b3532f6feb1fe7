//! Sends a request to the Primary, and adopts its response.

use super::incoming::{encode_certificate, encode_client};
use super::{confirmation, is_operator_rpc};
use crate::Service;
use crate::body::{Body, PREFIX_BYTES, put_prefix};
use crate::context::RequestContext;
use crate::deadline::until;
use crate::errors::{StatusCause, status, timed_out};
use crate::kv::encode::PIECE_BYTES;
use crate::request::decode;
use crate::rpc::Rpc;
use crate::status::{Code, Status};
use bytes::{BufMut, Bytes, BytesMut};
use futures::FutureExt;
use netsy_api::etcdserverpb::{CompactionRequest, ResponseHeader};
use netsy_api::fields::put_length;
use netsy_api::ids::{NodeId, Revision, Term};
use netsy_mutants::{Mutant, is_mutant};
use netsy_node::Reservation;
use netsy_node::trace::{self, Span};
use netsy_peer::{CallError, ForwardRequest, NoResponse, Outcome};
use prost::Message;
use std::time::Duration;
use tokio::time::Instant;

/// How long a response waits for this node to apply the write. A node that lags further, for example on a stalled disk,
/// still reports the result.
const CATCH_UP_MAX: Duration = Duration::from_secs(4);
/// The header's field number in every response.
const HEADER_FIELD: u8 = 1;
/// The header's first byte.
const HEADER_TAG: u8 = 0x0a;

pub(super) enum ForwardOutcome {
    Done(Result<Body, Status>),
    /// Safe to retry: the request was not executed, or is idempotent.
    Retry,
}

/// Whether `rpc` is idempotent. As in etcd, it is then retried if its outcome is unknown.
fn is_idempotent(rpc: Rpc) -> bool {
    matches!(rpc, Rpc::LeaseKeepAlive | Rpc::LeaseTimeToLive | Rpc::OperatorMigrationBarrier)
}

/// R8: a request whose outcome is unknown may have been executed, so only an idempotent one is forwarded again.
fn may_forward_again(rpc: Rpc) -> bool {
    is_idempotent(rpc) || is_mutant(Mutant::ForwardAgain)
}

/// Whether `rpc` changes state other than keys, so that its response's revision does not show whether this node has
/// applied it.
fn changes_more_than_keys(rpc: Rpc) -> bool {
    matches!(rpc, Rpc::LeaseGrant | Rpc::LeaseRevoke | Rpc::Compact | Rpc::Alarm) || rpc.changes_auth()
}

/// Whether `status` is a transient failure of an idempotent request, which the same or the next Primary may serve.
pub(super) fn is_transient(rpc: Rpc, status: &Status) -> bool {
    is_idempotent(rpc) && status.code == Code::Unavailable
}

/// Makes one attempt to run a request on `primary`. A physical compaction is forwarded as a logical one, and then waits
/// until this node has deleted its own rows.
pub(super) async fn forward_to_primary(
    service: &Service,
    cx: &RequestContext,
    rpc: Rpc,
    body: Bytes,
    primary: &NodeId,
    result_bytes: usize,
) -> ForwardOutcome {
    let (body, physical_revision) = match rpc {
        Rpc::Compact => match only_logical(body) {
            Ok(split) => split,
            Err(status) => return ForwardOutcome::Done(Err(status)),
        },
        Rpc::LeaseKeepAlive => return Box::pin(forward_renewal(service, cx, body, primary)).await,
        _ => (body, None),
    };
    let attempt = send(service, cx, rpc, body, primary, result_bytes).await;

    let is_compacted = match &attempt {
        ForwardOutcome::Done(Ok(_)) => true,
        ForwardOutcome::Done(Err(status)) => StatusCause::of(status) == StatusCause::Compacted,
        ForwardOutcome::Retry => false,
    };
    if is_compacted
        && let Some(revision) = physical_revision
        && let Err(error) = service.node.compact_wait(revision).await
    {
        return ForwardOutcome::Done(Err(status(error)));
    }
    attempt
}

async fn forward_renewal(service: &Service, cx: &RequestContext, body: Bytes, primary: &NodeId) -> ForwardOutcome {
    let term = service.node.confirmed_term();
    let attempt = send(service, cx, Rpc::LeaseKeepAlive, confirmation::offer(&body, term), primary, 0).await;
    if term.is_none_or(|offered| still_confirms(service, offered)) { attempt } else { ForwardOutcome::Retry }
}

/// R9: a confirmation must follow the renewal, so the replica checks the `offered` term again when the response arrives.
fn still_confirms(service: &Service, offered: Term) -> bool {
    service.node.confirmed_term() == Some(offered) || is_mutant(Mutant::ForwardedRenewalUnchecked)
}

/// Clears `physical` in a compaction, so that the Primary responds once it commits. If it was set, also returns the
/// revision whose rows the forwarding node must delete before it responds.
fn only_logical(body: Bytes) -> Result<(Bytes, Option<Revision>), Status> {
    let mut request: CompactionRequest = decode(body.clone())?;
    if !std::mem::take(&mut request.physical) {
        return Ok((body, None));
    }
    Ok((request.encode_to_vec().into(), Some(Revision(request.revision))))
}

/// Sends the request once. A successful write returns after this node has applied it, or after [`CATCH_UP_MAX`]. An
/// unknown outcome is retried only if the request is idempotent.
async fn send(
    service: &Service,
    cx: &RequestContext,
    rpc: Rpc,
    body: Bytes,
    primary: &NodeId,
    result_bytes: usize,
) -> ForwardOutcome {
    // Reserve the estimated size now, while the write can still be refused.
    let mut reservation = cx.reservation();
    let reserved = service.node.response_budget().resize(&mut reservation, result_bytes);
    if let Err(refused) = until(cx.deadline, timed_out, reserved).await.and_then(|reserved| reserved.map_err(status)) {
        return ForwardOutcome::Done(Err(refused));
    }

    let span = trace::current().map(|span| span.call("forward", primary));
    // Boxed, as each nested future would otherwise store its own copy.
    let request = Box::new(ForwardRequest {
        path: rpc.path().to_owned(),
        body,
        deadline: cx.deadline,
        client: cx.connection.certificate.as_ref().map(encode_certificate).unwrap_or_default(),
        require_leader: cx.require_leader,
        token: encode_client(&cx.caller, cx.origin),
        trace: span.as_ref().map(Span::headers).unwrap_or_default(),
    });

    let sent_to = is_idempotent(rpc).then(|| primary.clone());
    let outcome = tokio::select! {
        biased;
        outcome = service.node.forward(primary, request) => outcome,
        // An unresponsive Primary may have stalled, so retry an idempotent request as soon as another is elected.
        () = service.node.leader_changed(&sent_to), if sent_to.is_some() => return ForwardOutcome::Retry,
    };
    drop(span);

    match outcome {
        Ok(Outcome::Answer { begin, rest }) => {
            ForwardOutcome::Done(adopt_response(service, cx, rpc, begin, rest, reservation).await)
        }
        Ok(Outcome::Status(status)) => {
            let code = i32::try_from(status.code).map_or(Code::Unknown, Code::from_i32);
            let status = Status::new(code, status.message);
            if is_transient(rpc, &status) { ForwardOutcome::Retry } else { ForwardOutcome::Done(Err(status)) }
        }
        Err(CallError::NotSent(reason)) => {
            tracing::debug!(%primary, %reason, "a request was not forwarded");
            ForwardOutcome::Retry
        }
        Err(CallError::Unknown(NoResponse::Deadline)) => ForwardOutcome::Done(Err(timed_out())),
        Err(CallError::Unknown(reason)) => {
            tracing::debug!(%primary, %reason, "a forwarded request got no response");
            if may_forward_again(rpc) {
                return ForwardOutcome::Retry;
            }
            // The write may have been executed. This is etcd's text for that case.
            let text = "etcdserver: request timed out, possibly due to connection lost";
            ForwardOutcome::Done(Err(Status::new(Code::Unavailable, text)))
        }
    }
}

/// Adopts the Primary's response: puts this node's member ID in the header, and waits until this node has applied the
/// write, so that later local reads see it. The wait lasts at most [`CATCH_UP_MAX`].
async fn adopt_response(
    service: &Service,
    cx: &RequestContext,
    rpc: Rpc,
    begin: Bytes,
    rest: Vec<Bytes>,
    mut reservation: Reservation,
) -> Result<Body, Status> {
    // The last argument of `with_own_header` caps the header's revision, and does not replace it.
    let (begin, revision_to_await) = match rpc {
        // Operator responses have no header.
        _ if is_operator_rpc(rpc) => (begin, None),
        // The TTL is already running, so do not delay the client until this node has caught up.
        Rpc::LeaseKeepAlive => {
            let (begin, _) = with_own_header(begin, service.node.identity().member_id(), service.node.revision_now())?;
            (begin, None)
        }
        _ => with_own_header(begin, service.node.identity().member_id(), Revision(i64::MAX))?,
    };

    let length = begin.len() + rest.iter().map(Bytes::len).sum::<usize>();
    // The write is committed, so the error must not say that it was refused.
    let adopted = service.node.response_budget().adopt(&mut reservation, length);
    until(cx.deadline, timed_out, adopted).await?.map_err(|_| timed_out())?;

    if let Some(revision) = revision_to_await {
        // Ignore a timeout or a shutdown: the write is committed regardless.
        let catch_up_deadline = cx.deadline.min(Instant::now() + CATCH_UP_MAX);
        let _ = if changes_more_than_keys(rpc) {
            until(catch_up_deadline, timed_out, service.node.read_index().boxed()).await
        } else {
            until(catch_up_deadline, timed_out, service.node.wait_revision(revision)).await
        };
    }

    let mut framed = BytesMut::with_capacity(PREFIX_BYTES + begin.len());
    put_prefix(&mut framed, length);
    framed.extend_from_slice(&begin);
    if rest.is_empty() && length <= PIECE_BYTES {
        return Ok(Body::Whole(framed.freeze()));
    }
    Ok(Body::long(std::iter::once(framed.freeze()).chain(rest), PREFIX_BYTES + length, reservation))
}

/// Sets `member_id` in an encoded response's header, and caps the header's revision at `latest`. Also returns that
/// revision. A response without a header is unchanged.
fn with_own_header(response: Bytes, member_id: u64, latest: Revision) -> Result<(Bytes, Option<Revision>), Status> {
    if response.first() != Some(&HEADER_TAG) {
        return Ok((response, None));
    }
    let bad = |e: prost::DecodeError| Status::internal(format!("netsy: the Primary's response cannot be decoded: {e}"));
    let mut rest = response.slice(1..);
    let length = prost::encoding::decode_varint(&mut rest).map_err(bad)?;
    let length = usize::try_from(length).ok().filter(|length| *length <= rest.len());
    let Some(length) = length else {
        return Err(Status::internal("netsy: the Primary's response is truncated"));
    };
    let mut header = ResponseHeader::decode(rest.split_to(length)).map_err(bad)?;
    header.member_id = member_id;
    header.revision = header.revision.min(latest.0);
    let revision = (header.revision > 0).then_some(Revision(header.revision));
    let mut out = BytesMut::with_capacity(response.len() + 16);
    put_length(HEADER_FIELD, header.encoded_len(), &mut out);
    header.encode_raw(&mut out);
    out.put(rest);
    Ok((out.freeze(), revision))
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::etcdserverpb::PutResponse;

    #[test]
    fn a_physical_compaction_is_forwarded_as_a_logical_one() {
        let request = |physical| Bytes::from(CompactionRequest { revision: 7, physical }.encode_to_vec());
        assert_eq!(only_logical(request(false)), Ok((request(false), None)));
        assert_eq!(only_logical(request(true)), Ok((request(false), Some(Revision(7)))));
        assert!(only_logical(Bytes::from_static(&[0xff])).is_err());
    }

    #[test]
    fn a_forwarded_response_gets_this_nodes_header() {
        let header = ResponseHeader { cluster_id: 1, member_id: 2, revision: 300, raft_term: 4 };
        let prev_kv = Some(netsy_api::mvccpb::KeyValue { key: "k".into(), ..Default::default() });
        let response = PutResponse { header: Some(header), prev_kv };
        let patched =
            |latest| with_own_header(response.encode_to_vec().into(), u64::MAX, Revision(latest)).expect("an answer");
        assert_eq!(patched(200).1, Some(Revision(200)), "not later than what this node shows");
        let (patched, revision) = patched(i64::MAX);
        assert_eq!(revision, Some(Revision(300)));
        let mut expected = response;
        expected.header.as_mut().expect("a header").member_id = u64::MAX;
        assert_eq!(PutResponse::decode(patched), Ok(expected));
        let bare = Bytes::from_static(&[0x12, 0]);
        assert_eq!(with_own_header(bare.clone(), 1, Revision(1)), Ok((bare, None)));
        assert!(with_own_header(Bytes::from_static(&[HEADER_TAG, 9, 1]), 1, Revision(1)).is_err());
    }
}
