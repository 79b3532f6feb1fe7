//! The queue behind locks and elections: one key per lease, served in order of creation.

use super::changes::Changes;
use super::{if_created_at, queue_end, txn_if_created_at};
use crate::Service;
use crate::context::RequestContext;
use crate::errors::{cancelled, server_stopped, timed_out, wrong_outcome};
use crate::request::Request;
use crate::status::{Code, Status};
use bytes::Bytes;
use netsy_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use netsy_api::etcdserverpb::range_request::SortOrder;
use netsy_api::etcdserverpb::request_op::Request as Operation;
use netsy_api::etcdserverpb::response_op::Response;
use netsy_api::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseGrantResponse, PutRequest, RangeRequest, RangeResponse,
    RequestOp, ResponseHeader, TxnRequest, TxnResponse,
};
use std::time::Duration;
use tokio::sync::oneshot;

/// The lease of a request that names none. Nobody renews it.
const DEFAULT_TTL_SECONDS: i64 = 60;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A key in a queue.
#[derive(Clone)]
pub(super) struct Ticket {
    pub(super) key: Bytes,
    pub(super) lease: i64,
    /// The key's create revision.
    pub(super) revision: i64,
    /// This request created the key. Otherwise an earlier request of the same lease did, which may hold the lock.
    is_new: bool,
}

/// Joins the queue `name` and waits to be first. `value`, if given, replaces that of a key that is already queued.
///
/// A request that fails or is abandoned leaves the queue, so the work runs in a task that outlives it.
pub(super) async fn acquire(
    service: &Service,
    cx: &RequestContext,
    name: Bytes,
    lease: i64,
    value: Option<Bytes>,
) -> Result<(Ticket, ResponseHeader), Status> {
    let service = service.this.upgrade().ok_or_else(server_stopped)?;
    let cx = cx.clone();
    let (mut result, waited) = oneshot::channel();
    netsy_runtime::spawn(async move {
        let ticket = match enqueue(&service, &cx, &name, lease, value).await {
            Ok(ticket) => ticket,
            Err(status) => return drop(result.send(Err(status))),
        };
        let client_deadline = async {
            match cx.client_deadline {
                Some(deadline) => tokio::time::sleep_until(deadline).await,
                None => std::future::pending().await,
            }
        };
        let outcome = tokio::select! {
            biased;
            () = result.closed() => Err(cancelled()),
            first = wait_until_first(&service, &cx, &name, &ticket) => first,
            () = client_deadline => Err(timed_out()),
            () = service.dismissing_clients() => Err(server_stopped()),
        };
        match outcome {
            Ok(header) => {
                if result.send(Ok((ticket.clone(), header))).is_err() {
                    leave(&service, &cx, &name, &ticket).await;
                }
            }
            // The key goes first, because the server may exit once the client has its response.
            Err(status) => {
                leave(&service, &cx, &name, &ticket).await;
                drop(result.send(Err(status)));
            }
        }
    });
    waited.await.map_err(|_| server_stopped())?
}

async fn enqueue(
    service: &Service,
    cx: &RequestContext,
    name: &[u8],
    mut lease: i64,
    value: Option<Bytes>,
) -> Result<Ticket, Status> {
    if lease == 0 {
        let grant = Request::LeaseGrant(LeaseGrantRequest { ttl: DEFAULT_TTL_SECONDS, id: 0 });
        lease = service.nested::<LeaseGrantResponse>(cx, grant).await?.id;
    }
    let sign = if lease < 0 { "-" } else { "" };
    let key = Bytes::from([name, format!("/{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat());
    let put = |value| Operation::RequestPut(PutRequest { key: key.clone(), value, lease, ..PutRequest::default() });
    let get = Operation::RequestRange(RangeRequest { key: key.clone(), ..RangeRequest::default() });
    let create = if_created_at(&key, 0, put(value.clone().unwrap_or_default()), Some(get));
    let created: TxnResponse = service.nested(cx, create).await?;
    if created.succeeded {
        return Ok(Ticket { revision: created.header.unwrap_or_default().revision, key, lease, is_new: true });
    }
    let queued = first_range(created)?.kvs.pop().ok_or_else(|| wrong_outcome("lock"))?;
    if let Some(value) = value.filter(|value| *value != queued.value) {
        service.nested::<TxnResponse>(cx, if_created_at(&key, queued.create_revision, put(value), None)).await?;
    }
    Ok(Ticket { revision: queued.create_revision, key, lease, is_new: false })
}

/// Each waiter watches only its predecessor and its own key, so a release wakes one of them.
async fn wait_until_first(
    service: &Service,
    cx: &RequestContext,
    name: &[u8],
    ticket: &Ticket,
) -> Result<ResponseHeader, Status> {
    let earlier = RangeRequest { max_create_revision: ticket.revision - 1, ..queue_end(name, SortOrder::Descend) };
    loop {
        let read = if_created_at(&ticket.key, ticket.revision, Operation::RequestRange(earlier.clone()), None);
        let found: TxnResponse = match service.nested(cx, read).await {
            // A waiter keeps its place across a failover.
            Err(status) if status.code == Code::Unavailable && !cx.require_leader => {
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            }
            found => found?,
        };
        if !found.succeeded {
            return Err(Status::new(Code::Unknown, "mutex: session is expired"));
        }
        let header = found.header.unwrap_or_default();
        let Some(predecessor) = first_range(found)?.kvs.pop() else { return Ok(header) };
        let mut changes = Changes::new(service, cx.require_leader);
        for key in [predecessor.key, ticket.key.clone()] {
            changes.watch(key, Bytes::new(), header.revision);
        }
        changes.next().await?;
    }
}

/// Deletes the ticket's key, unless an earlier request created it and it is first in the queue.
async fn leave(service: &Service, cx: &RequestContext, name: &[u8], ticket: &Ticket) {
    let delete = DeleteRangeRequest { key: ticket.key.clone(), ..DeleteRangeRequest::default() };
    let mut txn = txn_if_created_at(&ticket.key, ticket.revision, Operation::RequestDeleteRange(delete), None);
    if !ticket.is_new {
        let RangeRequest { key, range_end, .. } = queue_end(name, SortOrder::Ascend);
        let is_first = Compare {
            result: CompareResult::Greater as i32,
            target: CompareTarget::Create as i32,
            key,
            range_end,
            target_union: Some(TargetUnion::CreateRevision(ticket.revision - 1)),
        };
        let failure = vec![RequestOp { request: Some(Operation::RequestTxn(txn)) }];
        txn = TxnRequest { compare: vec![is_first], success: vec![], failure };
    }
    if let Err(status) = service.nested::<TxnResponse>(cx, Request::Txn(txn)).await {
        tracing::debug!(%status, lease = ticket.lease, "an abandoned lock request stays queued until its lease ends");
    }
}

fn first_range(response: TxnResponse) -> Result<RangeResponse, Status> {
    match response.responses.into_iter().next().and_then(|op| op.response) {
        Some(Response::ResponseRange(range)) => Ok(range),
        _ => Err(wrong_outcome("lock")),
    }
}
