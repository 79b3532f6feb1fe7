//! etcdserverpb.KV/RangeStream: a range in slices, all of one revision (etcd 3.7).

use super::encode::{LazyMessage, kv_len};
use crate::Service;
use crate::auth::access::Access;
use crate::context::RequestContext;
use crate::deadline::until;
use crate::errors::{cancelled, status, timed_out};
use crate::migration;
use crate::rpc::Rpc;
use crate::status::{Code, Status};
use crate::stream::{Requests, Responses};
use crate::traffic::Observed;
use netsy_api::etcdserverpb::RangeRequest;
use netsy_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use netsy_mvcc::RangeResult;
use netsy_node::{NodeError, RangePages};
use prost::Message;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;

/// Field number of `RangeStreamResponse.range_response`.
const RANGE_RESPONSE: u8 = 1;
/// The keys in the first slice: enough to estimate their size.
const FIRST_KEYS: usize = 10;
/// How long a stream may continue after a compaction has passed its revision. Meanwhile its rows cannot be deleted, so
/// a physical compaction waits for the slowest client.
const COMPACTED_MAX: Duration = Duration::from_secs(10);
/// How often to check for such a compaction while the client is not reading.
const COMPACTION_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The most keys in one slice, which is what the node reads in one step. With a higher target, slices of large values
/// would take many rounds to shrink. A step of long keys ends sooner.
const KEYS_MAX: usize = netsy_node::KEYS_PER_STEP;

/// RangeStream.
pub(crate) async fn range_stream(
    service: &Service,
    cx: &RequestContext,
    addr: Option<SocketAddr>,
    requests: &mut dyn Requests,
    sink: &mut dyn Responses,
) -> Result<(), Status> {
    let request: RangeRequest = requests.single().await?;
    service.metrics.received(Rpc::RangeStream);
    let mut observed = Observed::begin(&service.traffic, Rpc::RangeStream, addr, cx.started);
    observed.set_caller(&cx.caller);
    observed.set_range(&request.key, &request.range_end, request.encoded_len());
    let outcome = send_slices(service, cx, request, sink, &mut observed).await;
    observed.set_code(outcome.as_ref().err().map_or(Code::Ok, |status| status.code));
    outcome
}

/// Authorizes the range and sends it. Permissions and the migration are checked again for each slice.
async fn send_slices(
    service: &Service,
    cx: &RequestContext,
    request: RangeRequest,
    sink: &mut dyn Responses,
    observed: &mut Observed<'_>,
) -> Result<(), Status> {
    // This refuses revision filters, and any explicit sort order other than ascending by key.
    check(&request)?;
    if request.serializable {
        service.require_data(cx.deadline).await?;
    }

    let access = Access::read(&request.key, &request.range_end);
    if service.checks_access() {
        service.authorize(cx, &access).await?;
    }

    let migration_copies_before = service.node.migration_copies();
    migration::proxy::before_read(service, cx, request.serializable, request.revision).await?;

    // Bounds the connection's long responses; see `long_read`.
    let _slot = cx.connection.long_reads.clone().acquire_owned().await.ok();
    service.node.metrics().etcd.operations.range();
    let deadline = Instant::now() + service.request_timeout;

    if request.sort_target != SortTarget::Key as i32 {
        // Without a sort order, Range sorts by the target. Only the whole result can be sorted, so it is one slice.
        if !request.serializable {
            until(deadline, timed_out, service.node.read_index()).await?.map_err(status)?;
        }
        let read = while_connected(sink, service.node.range_reserved(&request, true, cx.flow())).await?;
        let (result, reservation) = read.loaded().map_err(status)?;
        service.check_not_copied(migration_copies_before)?;
        access.check(&service.node, &service.node.auth(), &cx.caller)?;

        let header = Some(service.header_at(result.header_revision, service.node.term()));
        let message = LazyMessage::default().nested(RANGE_RESPONSE, LazyMessage::range(header, result));
        service.metrics.sent(Rpc::RangeStream);
        let body = message.into_body(reservation)?;
        observed.add_response(&body);
        return sink.send_body(body).await;
    }

    let pages = service.node.range_pages(request, FIRST_KEYS);
    let mut pages = until(deadline, timed_out, pages).await?.map_err(status)?;

    let mut slice_keys = FIRST_KEYS;
    let mut reservation = cx.reservation();
    let mut compacted_since = None;
    // No read-ahead: the next slice could wait for the memory that the unsent one holds.
    while let Some(mut slice) = while_connected(sink, pages.next_reserved(slice_keys, &mut reservation)).await? {
        service.check_not_copied(migration_copies_before)?;
        access.check(&service.node, &service.node.auth(), &cx.caller)?;

        slice_keys = next_keys(slice_keys, &slice, service.request_bytes_max);
        // Only the last message carries the header, `more` and `count`.
        let header = if pages.is_finished() {
            Some(service.header_at(slice.header_revision, service.node.term()))
        } else {
            slice.more = false;
            slice.count = 0;
            None
        };
        let message = LazyMessage::default().nested(RANGE_RESPONSE, LazyMessage::range(header, slice));
        let body = message.into_body(reservation.take())?;
        observed.add_response(&body);

        // The stream is finite, so a graceful stop waits for it, as for a Range.
        // A compaction fails the stream only once its revision has been compacted for `COMPACTED_MAX`.
        let mut sending = sink.send_body(body);
        loop {
            tokio::select! {
                biased;
                sent = &mut sending => break sent?,
                () = tokio::time::sleep(COMPACTION_CHECK_INTERVAL) => {}
            }
            fail_if_compacted(&pages, &mut compacted_since)?;
        }
        fail_if_compacted(&pages, &mut compacted_since)?;
        service.metrics.sent(Rpc::RangeStream);
    }

    Ok(())
}

/// Runs a read, which may wait long for memory, unless the client abandons the call.
async fn while_connected<T>(
    sink: &mut dyn Responses,
    read: impl Future<Output = Result<T, NodeError>>,
) -> Result<T, Status> {
    tokio::select! {
        biased;
        result = read => result.map_err(status),
        () = sink.gone() => Err(cancelled()),
    }
}

/// Fails once the read revision has been compacted for [`COMPACTED_MAX`]. `since` records when that was first seen.
fn fail_if_compacted(pages: &RangePages, since: &mut Option<Instant>) -> Result<(), Status> {
    if !pages.is_compacted() {
        return Ok(());
    }
    let since = *since.get_or_insert_with(Instant::now);
    if since.elapsed() < COMPACTED_MAX { Ok(()) } else { Err(status(NodeError::Mvcc(netsy_mvcc::Error::Compacted))) }
}

fn check(request: &RangeRequest) -> Result<(), Status> {
    if request.key.is_empty() {
        return Err(Status::new(Code::InvalidArgument, "etcdserver: key is not provided"));
    }
    let plain = request.sort_order == SortOrder::None as i32
        || (request.sort_order == SortOrder::Ascend as i32 && request.sort_target == SortTarget::Key as i32);
    if SortOrder::try_from(request.sort_order).is_err() || SortTarget::try_from(request.sort_target).is_err() {
        return Err(Status::new(Code::InvalidArgument, "etcdserver: invalid sort option"));
    }
    if !plain {
        return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
    }
    let filters =
        [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision];
    if filters.iter().any(|&revision| revision != 0) {
        return Err(Status::unimplemented("RangeStream does not support revision filters"));
    }
    Ok(())
}

/// The number of keys for the slice after `slice`, adjusted so that slices approach `bytes_target`.
fn next_keys(keys: usize, slice: &RangeResult, bytes_target: usize) -> usize {
    let bytes: usize = slice.kvs.iter().map(kv_len).sum();
    if bytes * 2 < bytes_target {
        (keys * 2).min(KEYS_MAX)
    } else if bytes > bytes_target * 2 {
        (keys / 2).max(1)
    } else {
        keys
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use netsy_api::ids::{LeaseId, Revision};
    use netsy_mvcc::{KvRef, ValueRef};

    #[test]
    fn the_first_large_values_after_many_small_ones_make_slices_shorter() {
        let slice = |value_bytes: usize| {
            let kv = KvRef {
                key: Bytes::from_static(b"k"),
                create_revision: Revision(2),
                mod_revision: Revision(2),
                version: 1,
                lease: LeaseId(0),
                value: ValueRef::Here(Bytes::from(vec![0; value_bytes])),
            };
            RangeResult { kvs: vec![kv; 512], ..RangeResult::default() }
        };
        let target = 1 << 20;
        let keys = (0..20).fold(FIRST_KEYS, |keys, _| next_keys(keys, &slice(10), target));
        assert_eq!(next_keys(keys, &slice(100 << 10), target), 256);
    }
}
