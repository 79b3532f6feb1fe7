//! netsy.plan.Plans/WritePlan: the single commit of an undelete or a revert.

use crate::body::Body;
use crate::context::RequestContext;
use crate::deadline::until;
use crate::errors::{refused, status, timed_out};
use crate::request::{ETCD_ENVELOPE_BYTES, decode};
use crate::service::Service;
use crate::status::{Code, Status};
use bytes::Bytes;
use netsy_api::plan::{BYTES_MAX, PlannedWrite, WRITES_MAX, WritePlanRequest};
use netsy_mvcc::plan::Plan;
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use std::collections::BTreeMap;
use tokio::sync::{Semaphore, SemaphorePermit};

const WRITES_FIELD: u32 = 1;
/// Enough for one plan of any size to wait for another.
const QUEUE_BYTES_MAX: usize = 2 * (BYTES_MAX + WRITES_MAX * size_of::<PlannedWrite>());

/// Admits one plan at a time, because a few would take all the memory for pending writes.
pub(crate) struct PlanQueue {
    bytes: Semaphore,
    turn: Semaphore,
}

impl Default for PlanQueue {
    fn default() -> Self {
        Self { bytes: Semaphore::new(QUEUE_BYTES_MAX), turn: Semaphore::new(1) }
    }
}

impl PlanQueue {
    /// Waits for the plan's turn, unless the queue is full. An empty plan, which only probes, needs none.
    async fn enter(&self, request: &WritePlanRequest) -> Result<Option<[SemaphorePermit<'_>; 2]>, Status> {
        if request.writes.is_empty() {
            return Ok(None);
        }

        let busy = || Status::new(Code::Unavailable, "netsy: too many plans are being written: try again");
        let bytes = request.encoded_len() + size_of_val(&request.writes[..]);
        let space = self.bytes.try_acquire_many(u32::try_from(bytes).unwrap_or(u32::MAX)).map_err(|_| busy())?;
        Ok(Some([space, self.turn.acquire().await.map_err(|_| busy())?]))
    }
}

fn invalid(why: String) -> Status {
    Status::new(Code::InvalidArgument, format!("netsy: {why}"))
}

/// Counts the writes first, because an empty one takes forty times its encoded size in memory.
pub(crate) fn decode_plan(encoded: Bytes) -> Result<WritePlanRequest, Status> {
    let mut rest = &encoded[..];
    let mut writes = 0;
    // The decoder reports a malformed field.
    while let Ok((field, wire_type)) = decode_key(&mut rest)
        && skip_field(wire_type, field, &mut rest, DecodeContext::default()).is_ok()
    {
        writes += usize::from(field == WRITES_FIELD);
    }
    if writes > WRITES_MAX || encoded.len() > BYTES_MAX {
        return Err(invalid(format!(
            "the plan has {writes} writes in {} bytes: split it into plans of at most {WRITES_MAX} writes and {BYTES_MAX} bytes",
            encoded.len()
        )));
    }
    decode(encoded)
}

/// Identifies a write by its number, because errors are logged and keys must not be.
pub(crate) fn check_plan(request: &WritePlanRequest) -> Result<(), Status> {
    let mut seen: BTreeMap<&[u8], usize> = BTreeMap::new();
    for (index, write) in request.writes.iter().enumerate() {
        let problem = if write.key.is_empty() {
            "has no key: name one".to_owned()
        } else if let Some(other) = seen.insert(&write.key, index) {
            format!("has the key of write {other}: write each key once")
        } else if write.mod_revision < i64::from(write.delete) {
            format!("expects mod revision {}: give that of the key, or 0 to create it", write.mod_revision)
        } else if write.delete && (write.lease != 0 || !write.value.is_empty()) {
            "is a delete with a value or a lease: leave them out".to_owned()
        } else {
            continue;
        };
        return Err(invalid(format!("write {index} of the plan {problem}")));
    }
    Ok(())
}

/// Where plans are not available, the code is that of a server that does not know them, so that clients fall back.
pub(crate) async fn write_plan(
    service: &Service,
    cx: &RequestContext,
    request: WritePlanRequest,
) -> Result<Body, Status> {
    if service.node.is_migrating() {
        return Err(Status::unimplemented("netsy: this cluster follows etcd, which has no plans: write each key"));
    }
    service.check_writable()?;
    let _turn = until(cx.deadline, timed_out, service.plans.enter(&request)).await??;
    let plan = Plan { request, put_bytes_max: service.request_bytes_max.saturating_sub(ETCD_ENVELOPE_BYTES) };
    let written = until(cx.deadline, timed_out, service.node.write_plan(cx.caller.clone(), cx.writer(), plan)).await?;
    Ok(Body::of(&written.map_err(status)?.map_err(refused)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn an_invalid_plan_is_refused_with_the_write_at_fault() {
        let put = |key: &'static str| PlannedWrite { key: key.into(), ..PlannedWrite::default() };
        let delete = PlannedWrite { delete: true, mod_revision: 2, ..put("b") };
        let check = |second| check_plan(&WritePlanRequest { writes: vec![put("a"), second], skip_conflicts: false });
        assert_eq!(check(delete.clone()), Ok(()));
        for (write, problem) in [
            (put(""), "has no key"),
            (put("a"), "has the key of write 0"),
            (PlannedWrite { mod_revision: -1, ..put("b") }, "expects mod revision -1"),
            (PlannedWrite { mod_revision: 0, ..delete.clone() }, "expects mod revision 0"),
            (PlannedWrite { lease: 7, ..delete }, "is a delete with"),
        ] {
            let message = check(write).expect_err("invalid").message;
            assert!(message.contains(&format!("write 1 of the plan {problem}")), "{message}");
        }
    }

    #[test]
    fn a_plan_waits_for_another_unless_the_queue_is_full() {
        let write = PlannedWrite { key: "a".into(), value: vec![0; BYTES_MAX - 64].into(), ..PlannedWrite::default() };
        let largest = WritePlanRequest { writes: vec![write], skip_conflicts: false };
        let queue = PlanQueue::default();

        let first = queue.enter(&largest).now_or_never().expect("its turn").expect("admitted");
        let mut second = Box::pin(queue.enter(&largest));
        assert!(second.as_mut().now_or_never().is_none());
        assert!(queue.enter(&largest).now_or_never().expect("refused at once").is_err());

        drop(first);
        assert!(second.now_or_never().expect("its turn").is_ok());
    }

    #[test]
    fn too_many_writes_are_refused_before_they_are_decoded() {
        let empty_writes = |count: usize| decode_plan([0x0a, 0].repeat(count).into());
        assert_eq!(empty_writes(WRITES_MAX).expect("within the limit").writes.len(), WRITES_MAX);
        assert!(empty_writes(WRITES_MAX + 1).expect_err("too many").message.contains("split it"));
    }
}
