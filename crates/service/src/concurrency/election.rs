//! v3electionpb.Election.

use super::changes::Changes;
use super::queue::acquire;
use super::{if_created_at, queue_end};
use crate::Service;
use crate::body::Body;
use crate::context::RequestContext;
use crate::errors::server_stopped;
use crate::request::Request;
use crate::rpc::Rpc;
use crate::status::{Code, Status};
use crate::stream::{Requests, Responses};
use netsy_api::etcdserverpb::range_request::SortOrder;
use netsy_api::etcdserverpb::request_op::Request as Operation;
use netsy_api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, TxnResponse};
use netsy_api::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};

/// Campaign. Waits until the client's deadline; the server's does not apply.
pub(crate) async fn campaign(service: &Service, cx: &RequestContext, request: CampaignRequest) -> Result<Body, Status> {
    let (ticket, header) = acquire(service, cx, request.name.clone(), request.lease, Some(request.value)).await?;
    let leader = LeaderKey { name: request.name, key: ticket.key, rev: ticket.revision, lease: ticket.lease };
    Ok(Body::of(&CampaignResponse { header: Some(header), leader: Some(leader) }))
}

/// Proclaim.
pub(crate) async fn proclaim(service: &Service, cx: &RequestContext, request: ProclaimRequest) -> Result<Body, Status> {
    let LeaderKey { key, rev, lease, .. } = required(request.leader)?;
    let put =
        Operation::RequestPut(PutRequest { key: key.clone(), value: request.value, lease, ..PutRequest::default() });
    let response: TxnResponse = service.nested(cx, if_created_at(&key, rev, put, None)).await?;
    if !response.succeeded {
        return Err(Status::new(Code::Unknown, "election: not leader"));
    }
    Ok(Body::of(&ProclaimResponse { header: response.header }))
}

/// Resign. Idempotent.
pub(crate) async fn resign(service: &Service, cx: &RequestContext, request: ResignRequest) -> Result<Body, Status> {
    let LeaderKey { key, rev, .. } = required(request.leader)?;
    let delete =
        Operation::RequestDeleteRange(DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() });
    let response: TxnResponse = service.nested(cx, if_created_at(&key, rev, delete, None)).await?;
    Ok(Body::of(&ResignResponse { header: response.header }))
}

fn required(leader: Option<LeaderKey>) -> Result<LeaderKey, Status> {
    leader.ok_or_else(|| Status::new(Code::Unknown, r#""leader" field must be provided"#))
}

/// Leader.
pub(crate) async fn leader(service: &Service, cx: &RequestContext, request: LeaderRequest) -> Result<Body, Status> {
    let response = leader_at(service, cx, &request.name, None).await?;
    if response.kv.is_none() {
        return Err(Status::new(Code::Unknown, "election: no leader"));
    }
    Ok(Body::of(&response))
}

/// Reads the leader at a revision that this node has applied, or linearizably.
async fn leader_at(
    service: &Service,
    cx: &RequestContext,
    name: &[u8],
    revision: Option<i64>,
) -> Result<LeaderResponse, Status> {
    let first = queue_end(name, SortOrder::Ascend);
    let range = RangeRequest { revision: revision.unwrap_or(0), serializable: revision.is_some(), ..first };
    let mut found: RangeResponse = service.nested(cx, Request::Range(range)).await?;
    Ok(LeaderResponse { header: found.header, kv: found.kvs.pop() })
}

/// Observe: the current leader, then each new leader and each new value.
pub(crate) async fn observe(
    service: &Service,
    cx: &RequestContext,
    requests: &mut dyn Requests,
    responses: &mut dyn Responses,
) -> Result<(), Status> {
    let LeaderRequest { name } = requests.single().await?;
    service.metrics.received(Rpc::Observe);

    let mut last_sent = None;
    loop {
        let mut current = leader_at(service, cx, &name, None).await?;
        let RangeRequest { key, range_end, .. } = queue_end(&name, SortOrder::Ascend);
        let mut changes = Changes::new(service, cx.require_leader);
        changes.watch(key, range_end, current.header.unwrap_or_default().revision);

        // Ends when a compaction has overtaken the stream, which then starts again from the current leader.
        loop {
            if current.kv.is_some() && current.kv != last_sent {
                responses.send_body(Body::of(&current)).await?;
                service.metrics.sent(Rpc::Observe);
                last_sent = current.kv;
            }

            let revision = tokio::select! {
                biased;
                () = responses.gone() => return Err(crate::errors::cancelled()),
                () = service.dismissing_clients() => return Err(server_stopped()),
                revision = changes.next() => revision?,
            };
            let Some(revision) = revision else { break };

            current = match leader_at(service, cx, &name, Some(revision)).await {
                Err(status) if status.code == Code::OutOfRange => break,
                outcome => outcome?,
            };
        }
    }
}
