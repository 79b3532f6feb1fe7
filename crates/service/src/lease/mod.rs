//! The unary calls of etcdserverpb.Lease.

pub(crate) mod keep_alive;

use crate::Service;
use crate::body::{Body, PREFIX_BYTES, check_length, put_prefix};
use crate::context::RequestContext;
use crate::deadline::until;
use crate::errors::{refused, status, timed_out, wrong_outcome};
use crate::kv::{timing, write, written};
use crate::metrics::RequestType;
use crate::status::Status;
use bytes::Bytes;
use netsy_api::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest,
    LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use netsy_api::fields::{field_len, put_length};
use netsy_api::ids::LeaseId;
use netsy_mvcc::{KeyList, Outcome, WriteRequest};
use prost::Message;

/// Field number of `LeaseTimeToLiveResponse.keys`.
const TIME_TO_LIVE_KEYS: u8 = 5;

/// LeaseGrant.
pub(crate) async fn grant(service: &Service, cx: &RequestContext, request: LeaseGrantRequest) -> Result<Body, Status> {
    let timing = timing(service, cx, RequestType::LeaseGrant);
    service.check_writable()?;
    let granted = service.node.lease_grant_for(cx.caller.clone(), LeaseId(request.id), request.ttl);
    let written = written(timing, until(cx.deadline, timed_out, granted).await?)?;
    let Outcome::LeaseGrant { id, ttl_seconds } = written.outcome else { return Err(wrong_outcome("lease grant")) };
    Ok(Body::of(&LeaseGrantResponse {
        header: Some(service.header_at(written.revision, written.term)),
        id: id.0,
        ttl: ttl_seconds,
        error: String::new(),
    }))
}

/// LeaseRevoke.
pub(crate) async fn revoke(
    service: &Service,
    cx: &RequestContext,
    request: LeaseRevokeRequest,
) -> Result<Body, Status> {
    let written =
        write(service, cx, RequestType::LeaseRevoke, WriteRequest::LeaseRevoke { id: LeaseId(request.id) }).await?;
    Ok(Body::of(&LeaseRevokeResponse { header: Some(service.header_at(written.revision, written.term)) }))
}

/// LeaseTimeToLive. An unknown lease gets a TTL of -1, not an error.
pub(crate) async fn time_to_live(
    service: &Service,
    cx: &RequestContext,
    request: LeaseTimeToLiveRequest,
) -> Result<Body, Status> {
    let requested = service.node.lease_time_to_live(LeaseId(request.id), request.keys);
    let found = until(cx.deadline, timed_out, requested).await?.map_err(status)?;

    // Keys may have been attached since the request was authorized.
    let auth = service.node.auth();
    if auth.require_root(&cx.caller).is_err() {
        let mut keys = found.iter().flat_map(|info| info.keys.iter());
        keys.try_for_each(|key| auth.require_read(&cx.caller, key, &[])).map_err(refused)?;
    }

    let header = Some(service.header());
    let (ttl, granted_ttl, keys) = match found {
        Some(info) => (info.ttl, info.granted_ttl, info.keys),
        None => (-1, 0, KeyList::default()),
    };
    let head = LeaseTimeToLiveResponse { header, id: request.id, ttl, granted_ttl, keys: vec![] };
    service.budgeted_frame(cx, framed_with_keys(&head, &keys)?).await
}

fn framed_with_keys(head: &LeaseTimeToLiveResponse, keys: &KeyList) -> Result<Bytes, Status> {
    let length = head.encoded_len() + keys.iter().map(|key| field_len(key.len())).sum::<usize>();
    check_length(length)?;

    let mut out = Vec::with_capacity(PREFIX_BYTES + length);
    put_prefix(&mut out, length);
    head.encode_raw(&mut out);
    for key in keys.iter() {
        put_length(TIME_TO_LIVE_KEYS, key.len(), &mut out);
        out.extend_from_slice(key);
    }
    Ok(out.into())
}

/// LeaseLeases.
pub(crate) async fn leases(service: &Service, cx: &RequestContext, _: LeaseLeasesRequest) -> Result<Body, Status> {
    let leases = until(cx.deadline, timed_out, service.node.leases()).await?.map_err(status)?;
    let response = LeaseLeasesResponse {
        header: Some(service.header()),
        leases: leases.into_iter().map(|id| LeaseStatus { id: id.0 }).collect(),
    };
    service.budgeted(cx, response).await
}
