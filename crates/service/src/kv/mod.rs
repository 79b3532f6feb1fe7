//! etcdserverpb.KV: keys, transactions, compaction.

pub(crate) mod deep_txn;
pub(crate) mod encode;
pub(crate) mod messages;
mod pieces;
pub(crate) mod plan;
pub(crate) mod range_stream;
mod responses;
mod unloaded;

use crate::body::Body;
use crate::context::RequestContext;
use crate::deadline::until;
use crate::errors::{refused, status, timed_out, wrong_outcome};
use crate::metrics::{RequestType, Timing};
use crate::service::{Service, in_own_task};
use crate::status::Status;
use encode::range_response;
use futures::{FutureExt, TryFutureExt};
use netsy_api::etcdserverpb::request_op::Request;
use netsy_api::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use netsy_api::ids::Revision;
use netsy_mvcc::auth::AuthError;
use netsy_mvcc::{Outcome, WriteRequest};
use netsy_node::{NodeError, RangeRead, Reservation, Unavailable, Written};
use responses::{delete_response, put_response, txn_response};
use std::future::Future;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use unloaded::unloaded_response;

/// A range that may scan more keys than this runs in its own task, so that it does not block the connection's other
/// calls.
const INLINE_KEYS_MAX: i64 = 64;

/// Range.
pub(crate) async fn range(service: &Service, cx: &RequestContext, request: RangeRequest) -> Result<Body, Status> {
    let timing = service.metrics.read(RequestType::Range, cx.started, &service.node);
    let node = service.node.clone();
    let flow = cx.flow();
    let serializable = request.serializable;
    let (read, slot) = if may_take_long(&request) {
        long_read(service, cx, serializable, async move { node.range_reserved(&request, true, flow).await })
            .boxed()
            .await?
    } else {
        (until(cx.deadline, timed_out, node.range_reserved(&request, serializable, flow)).await?.map_err(status)?, None)
    };
    let RangeRead { result, reservation, unloaded } = read;
    timing.ended(true);
    service.node.metrics().etcd.operations.range();
    let header = service.header_at(result.header_revision, service.node.term());
    let body = match unloaded {
        None => range_response(header, result, reservation)?,
        // Boxed to keep this rare path out of every read's future.
        Some(unloaded) => Box::pin(unloaded_response(header, result, unloaded, reservation)).await?,
    };
    Ok(body.with_slot(slot))
}

/// Put.
pub(crate) async fn put(service: &Service, cx: &RequestContext, request: PutRequest) -> Result<Body, Status> {
    let mut reservation = cx.reservation();
    let written = write_reserved(service, cx, RequestType::Put, WriteRequest::Put(request), &mut reservation).await?;
    let Outcome::Put { prev } = written.outcome else { return Err(wrong_outcome("put")) };
    put_response(service.header_at(written.revision, written.term), prev, reservation)
}

/// DeleteRange.
pub(crate) async fn delete_range(
    service: &Service,
    cx: &RequestContext,
    request: DeleteRangeRequest,
) -> Result<Body, Status> {
    let mut reservation = cx.reservation();
    let written =
        write_reserved(service, cx, RequestType::DeleteRange, WriteRequest::DeleteRange(request), &mut reservation)
            .await?;
    let Outcome::DeleteRange { deleted, prevs } = written.outcome else { return Err(wrong_outcome("delete")) };
    delete_response(service.header_at(written.revision, written.term), deleted, prevs, reservation)
}

/// Txn. A read-only one is served like a range, without a log entry.
pub(crate) async fn txn(service: &Service, cx: &RequestContext, request: TxnRequest) -> Result<Body, Status> {
    if netsy_mvcc::is_read_only(&request) {
        let timing = service.metrics.read(RequestType::ReadonlyTxn, cx.started, &service.node);
        let node = service.node.clone();
        let serializable = netsy_mvcc::all_serializable(&request);
        let compares = request.compare.len();
        let flow = cx.flow();
        let (read, slot) = if has_long_range(&request) {
            // `long_read` waits for the read index if one is needed, so the read itself is serializable.
            long_read(service, cx, serializable, async move { node.read_txn_reserved(&request, true, flow).await })
                .boxed()
                .await?
        } else {
            let read = until(cx.deadline, timed_out, node.read_txn_reserved(&request, serializable, flow)).await?;
            (read.map_err(status)?, None)
        };
        let ((result, revision), reservation) = read;

        timing.ended(true);
        service.node.metrics().etcd.operations.read_txn(compares, &result);
        let header = service.header_at(revision, service.node.term());
        return Ok(txn_response(header, result, reservation)?.with_slot(slot));
    }

    let mut reservation = cx.reservation();
    let written = write_reserved(service, cx, RequestType::Txn, WriteRequest::Txn(request), &mut reservation).await?;
    let Outcome::Txn(result) = written.outcome else { return Err(wrong_outcome("transaction")) };
    txn_response(service.header_at(written.revision, written.term), result, reservation)
}

/// Compact.
pub(crate) async fn compact(
    service: &Service,
    cx: &RequestContext,
    request: CompactionRequest,
) -> Result<Body, Status> {
    let revision = Revision(request.revision);
    let timing = timing(service, cx, RequestType::Compaction);
    service.check_writable()?;
    let compaction = WriteRequest::Compact { revision };
    let mut reservation = Reservation::default();
    let result =
        until(cx.deadline, timed_out, service.node.write_for(cx.caller.clone(), compaction, &mut reservation)).await?;
    // An earlier compaction's rows may still exist, and etcd also waits for them before it rejects a physical one.
    let is_compacted = matches!(result, Ok(Ok(_)) | Err(NodeError::Mvcc(netsy_mvcc::Error::Compacted)));
    let written = written(timing, result);
    if request.physical && is_compacted {
        // No deadline applies, as in etcd.
        service.node.compact_wait(revision).await.map_err(status)?;
    }
    let written = written?;
    Ok(Body::of(&CompactionResponse { header: Some(service.header_at(written.revision, written.term)) }))
}

/// Proposes a write and waits for it to commit.
pub(crate) async fn write(
    service: &Service,
    cx: &RequestContext,
    what: RequestType,
    request: WriteRequest,
) -> Result<Written, Status> {
    write_reserved(service, cx, what, request, &mut Reservation::default()).await
}

/// Like [`write`], for a result that contains keys and must stay covered by `reservation`.
async fn write_reserved(
    service: &Service,
    cx: &RequestContext,
    what: RequestType,
    request: WriteRequest,
    reservation: &mut Reservation,
) -> Result<Written, Status> {
    let timing = timing(service, cx, what);
    service.check_writable()?;
    written(
        timing,
        until(cx.deadline, timed_out, service.node.write_by(cx.caller.clone(), cx.writer(), request, reservation))
            .await?,
    )
}

/// Starts timing a write, unless it was forwarded, in which case the forwarding node times it.
pub(crate) fn timing<'a>(service: &'a Service, cx: &RequestContext, what: RequestType) -> Option<Timing<'a>> {
    (!cx.forwarded).then(|| service.metrics.request(what, cx.started))
}

/// Records a write's metrics and converts its result. It is not async, because its future would store the write's large
/// future twice.
pub(crate) fn written(
    timing: Option<Timing<'_>>,
    result: Result<Result<Written, AuthError>, NodeError>,
) -> Result<Written, Status> {
    if let Some(timing) = timing {
        match &result {
            // As in etcd, a request that was evaluated counts as a success, whatever its result.
            Ok(_) | Err(NodeError::Mvcc(_)) => timing.ended(true),
            // The request will be forwarded to the Primary.
            Err(NodeError::Unavailable(Unavailable::NotPrimary)) => timing.forget(),
            Err(_) => timing.ended(false),
        }
    }
    result.map_err(status)?.map_err(refused)
}

/// Runs a potentially long read, once the connection has a slot for it. Hold the returned slot until the response is
/// sent: that bounds the memory of a connection's long responses.
///
/// The server's timeout covers only the read index. A list waits its turn for the slot and for memory, and as in etcd,
/// a slow scan is still useful.
async fn long_read<T: Send + 'static>(
    service: &Service,
    cx: &RequestContext,
    serializable: bool,
    read: impl Future<Output = Result<T, NodeError>> + Send + 'static,
) -> Result<(T, Option<OwnedSemaphorePermit>), Status> {
    let run = async {
        let queued = Instant::now();
        // The semaphore is never closed. If it were, running without a slot would be the better failure.
        let slot = cx.connection.long_reads.clone().acquire_owned().await.ok();
        if !serializable {
            until(cx.deadline + queued.elapsed(), timed_out, service.node.read_index()).await?.map_err(status)?;
        }
        Ok((in_own_task(read.map_err(status)).await?, slot))
    };
    match cx.client_deadline {
        Some(gives_up) => until(gives_up, timed_out, run).await?,
        None => run.await,
    }
}

/// Whether a range may scan many keys.
fn may_take_long(request: &RangeRequest) -> bool {
    let small =
        request.limit > 0 && request.limit <= INLINE_KEYS_MAX && request.sort_order == 0 && request.sort_target == 0;
    !request.range_end.is_empty() && !small
}

fn has_long_range(request: &TxnRequest) -> bool {
    let long = |op: &RequestOp| matches!(&op.request, Some(Request::RequestRange(range)) if may_take_long(range));
    request.success.iter().any(long) || request.failure.iter().any(long)
}
