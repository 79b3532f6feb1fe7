//! Serves clients while etcd orders the writes: reads wait for etcd's revision, and writes and lease calls go to etcd.

use super::check_serves;
use super::connection::Failure;
use super::etcd::Etcd;
use crate::Service;
use crate::body::Body;
use crate::context::RequestContext;
use crate::deadline::until;
use crate::errors::{refused, status, timed_out};
use crate::forward::charge;
use crate::metrics::RequestType;
use crate::operator::declined;
use crate::request::Request;
use crate::rpc::Rpc;
use crate::status::{Code, Status};
use futures::future::BoxFuture;
use netsy_api::etcdserverpb as pb;
use netsy_api::ids::{LeaseId, Revision};
use netsy_api::operator::{MigrationBarrierRequest, MigrationBarrierResponse};
use netsy_api::record::Migration;
use netsy_api::record::migration::State;
use netsy_mvcc::mirror::Step;
use netsy_mvcc::{ResultEstimate, WriteRequest};
use netsy_node::{Reservation, Unavailable};
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Returns `None` if this node must execute the request as usual.
pub(crate) fn intercept<'a>(
    service: &'a Service,
    cx: &'a RequestContext,
    request: &'a Request,
) -> BoxFuture<'a, Result<Option<Body>, Status>> {
    let proxy = Proxy { service, cx, rpc: request.rpc() };
    Box::pin(async move { until(cx.deadline, timed_out, proxy.serve(request)).await? })
}

/// Afterwards, a read index includes every write that etcd had acknowledged. `revision` is the one to be read, or 0.
pub(crate) async fn before_read(
    service: &Service,
    cx: &RequestContext,
    serializable: bool,
    revision: i64,
) -> Result<(), Status> {
    if pending(service)?.is_some() && !serializable {
        let request = Request::OperatorMigrationBarrier(MigrationBarrierRequest { revision });
        let MigrationBarrierResponse {} = service.nested(cx, request).await?;
    }
    Ok(())
}

/// The Primary's part of [`before_read`].
pub(crate) async fn barrier(
    service: &Service,
    cx: &RequestContext,
    request: MigrationBarrierRequest,
) -> Result<Body, Status> {
    until(cx.deadline, timed_out, catch_up(service, request.revision)).await??;
    Ok(Body::of(&MigrationBarrierResponse {}))
}

async fn catch_up(service: &Service, at: i64) -> Result<(), Status> {
    while let Some(record) = pending(service)? {
        let etcd = etcd_of_primary(service, &record)?;
        let read = async { etcd.revision(&*etcd.trusted_member().await?, at).await };
        match unless_changed(service, &record, read).await {
            Some(Ok(revision)) => return service.node.wait_revision(revision).await.map_err(status),
            // etcd may have compacted `at`, and netsy not yet.
            Some(Err(Failure::Status(error))) if still_holds(service, &record).await? => return Err(error),
            Some(Err(_)) => tokio::time::sleep(RETRY_PAUSE).await,
            None => {}
        }
    }
    Ok(())
}

/// The record, until the cutover. Fails if the keys are not served.
fn pending(service: &Service) -> Result<Option<Arc<Migration>>, Status> {
    let record = service.node.migration();
    check_serves(record.as_ref(), super::copy_count(record.as_ref()))?;
    Ok(record.filter(|record| record.is_pending()))
}

fn etcd_of_primary(service: &Service, record: &Migration) -> Result<Arc<Etcd>, Status> {
    if service.node.is_primary() && service.migrator.auth_is_stale.load(Ordering::Relaxed) {
        return Err(Status::new(
            Code::Unavailable,
            "netsy: etcd's changed users cannot be copied: see `netsy migrate status`",
        ));
    }
    let etcd = service.node.is_primary().then(|| service.migrator.etcd(&service.node, record));
    etcd.ok_or_else(|| status(Unavailable::NotPrimary.into()))
}

/// Drops `work` if the applied record changes first.
async fn unless_changed<T>(service: &Service, record: &Arc<Migration>, work: impl Future<Output = T>) -> Option<T> {
    let mut records = service.node.watch_migration();
    tokio::select! {
        biased;
        _ = records.wait_for(|now| now.as_ref() != Some(record)) => None,
        output = work => Some(output),
    }
}

/// Whether no other record was committed before this call. A fenced etcd still responds to a deposed Primary.
async fn still_holds(service: &Service, record: &Arc<Migration>) -> Result<bool, Status> {
    service.node.read_index().await.map_err(status)?;
    Ok(service.node.migration().as_ref() == Some(record))
}

trait Response: Message + Default + 'static {
    fn header(&mut self) -> &mut Option<pb::ResponseHeader>;
}

macro_rules! responses {
    ($($name:ident)*) => {$(
        impl Response for pb::$name {
            fn header(&mut self) -> &mut Option<pb::ResponseHeader> {
                &mut self.header
            }
        }
    )*};
}

responses! {
    PutResponse DeleteRangeResponse TxnResponse CompactionResponse LeaseGrantResponse LeaseRevokeResponse
    LeaseKeepAliveResponse LeaseTimeToLiveResponse LeaseLeasesResponse
}

struct Proxy<'a> {
    service: &'a Service,
    cx: &'a RequestContext,
    rpc: Rpc,
}

impl Proxy<'_> {
    /// Returns etcd's response to a write or a lease call, or `None` if this node must execute the request. That is the
    /// case for key reads, and for every write and lease call once this cluster has taken over.
    async fn serve(&self, request: &Request) -> Result<Option<Body>, Status> {
        let service = self.service;
        let cx = self.cx;
        match request {
            Request::Range(range) => before_read(service, cx, range.serializable, range.revision).await.map(|()| None),
            Request::Txn(txn) if netsy_mvcc::is_read_only(txn) => {
                before_read(service, cx, netsy_mvcc::all_serializable(txn), 0).await.map(|()| None)
            }
            Request::Put(put) => self.write::<pb::PutResponse>(put, WriteRequest::Put(put.clone())).await,
            Request::DeleteRange(delete) => {
                self.write::<pb::DeleteRangeResponse>(delete, WriteRequest::DeleteRange(delete.clone())).await
            }
            Request::Txn(txn) => self.write::<pb::TxnResponse>(txn, WriteRequest::Txn(txn.clone())).await,
            Request::LeaseGrant(grant) => {
                let id = LeaseId(grant.id);
                let ttl_seconds = grant.ttl;
                let write = WriteRequest::LeaseGrant { id, ttl_seconds, candidates: vec![], now_ms: 0 };
                self.write::<pb::LeaseGrantResponse>(grant, write).await
            }
            Request::LeaseRevoke(revoke) => {
                self.write::<pb::LeaseRevokeResponse>(revoke, WriteRequest::LeaseRevoke { id: LeaseId(revoke.id) })
                    .await
            }
            Request::Compact(compaction) => self.compact(Revision(compaction.revision)).await,
            Request::LeaseKeepAlive(renew) => {
                self.respond(self.query::<pb::LeaseKeepAliveResponse>(renew).await?).await
            }
            Request::LeaseLeases(list) => self.respond(self.query::<pb::LeaseLeasesResponse>(list).await?).await,
            Request::LeaseTimeToLive(ttl) => {
                let response = self.query::<pb::LeaseTimeToLiveResponse>(ttl).await?;
                let auth = service.node.auth();
                let may_read = |lease: &pb::LeaseTimeToLiveResponse| {
                    lease.keys.iter().try_for_each(|key| auth.require_read(&cx.caller, key, &[]))
                };
                response.iter().try_for_each(may_read).map_err(refused)?;
                self.respond(response).await
            }
            _ if self.rpc.changes_auth() => {
                Err(declined("this cluster follows etcd: change users and roles there, or after the cutover"))
            }
            _ if request.reads_data() => pending(service).map(|_| None),
            _ => Ok(None),
        }
    }

    /// Waits out a fence. Returns `None` once this cluster has taken over.
    async fn following(&self) -> Result<Option<(Arc<Migration>, Arc<Etcd>)>, Status> {
        while let Some(record) = pending(self.service)? {
            if record.state() == State::Following {
                return etcd_of_primary(self.service, &record).map(|etcd| Some((record, etcd)));
            }
            unless_changed(self.service, &record, std::future::pending::<()>()).await;
        }
        Ok(None)
    }

    /// Sends a write again only if etcd certainly did not execute it. etcd sees netsy's user, so permissions are checked here.
    async fn write<M: Response>(
        &self,
        request: &(impl Message + Clone + 'static),
        write: WriteRequest,
    ) -> Result<Option<Body>, Status> {
        let service = self.service;
        let _charge = charge(&service.forwarding, self.rpc, request.encoded_len())?;
        let mut reservation = self.cx.reservation();
        if let Some(estimate) = ResultEstimate::new(&write, service.node.config().txn_ops_max) {
            let bytes = service.node.estimate_result(estimate).await;
            service.node.response_budget().resize(&mut reservation, bytes).await.map_err(status)?;
        }

        // The permission to use a lease depends on its keys.
        if service.node.auth().require_root(&self.cx.caller).is_err() {
            catch_up(service, 0).await?;
        }

        // This waits out a fence. It returns `None` after the cutover, and the caller then executes the write here.
        while let Some((record, etcd)) = self.following().await? {
            service.node.authorize_write(&self.cx.caller, &write).map_err(refused)?;

            let send = async {
                let member = etcd.trusted_member().await?;
                if let WriteRequest::LeaseGrant { id, ttl_seconds, .. } = write {
                    service.migrator.grants.record(id, ttl_seconds);
                }
                member.forward::<M>(self.rpc, request.clone()).await
            };
            let outcome = match send.await {
                Ok(response) => self.adopt(response, reservation).await.map(Some),
                Err(Failure::Status(error)) => Err(error),
                Err(Failure::Unknown(_) | Failure::AuthNotEnabled) => Err(timed_out()),
                Err(Failure::Fenced | Failure::NotRun(_)) => {
                    unless_changed(service, &record, tokio::time::sleep(RETRY_PAUSE)).await;
                    continue;
                }
            };

            if let Some(timing) =
                RequestType::of_write(self.rpc).and_then(|what| crate::kv::timing(service, self.cx, what))
            {
                timing.ended(outcome.is_ok());
            }
            return outcome;
        }

        Ok(None)
    }

    /// etcd must not compact what netsy still needs.
    async fn compact(&self, revision: Revision) -> Result<Option<Body>, Status> {
        let node = &self.service.node;
        catch_up(self.service, 0).await?;

        let request = pb::CompactionRequest { revision: revision.0, physical: false };
        let response = self.write::<pb::CompactionResponse>(&request, WriteRequest::Compact { revision }).await?;

        if let Some((term, _)) = node.leadership()
            && response.is_some()
        {
            // If this fails, the next poll finds the compaction.
            drop(node.mirror(term, vec![Step::Compact(revision)]).await);
        }
        Ok(response)
    }

    /// An idempotent lease call. A fence does not stop these, so a response counts only if no fence had begun by then.
    /// The cutover then gives every lease its full TTL after this renewal.
    async fn query<M: Response>(&self, request: &(impl Message + Clone + 'static)) -> Result<Option<M>, Status> {
        while let Some((record, etcd)) = self.following().await? {
            let send = async { etcd.member().await?.call::<M>(self.rpc, request.clone()).await };
            match unless_changed(self.service, &record, send).await {
                Some(Ok(response)) if still_holds(self.service, &record).await? => return Ok(Some(response)),
                Some(Err(Failure::Status(error))) => return Err(error),
                Some(Err(_)) => tokio::time::sleep(RETRY_PAUSE).await,
                Some(Ok(_)) | None => {}
            }
        }
        Ok(None)
    }

    async fn respond(&self, response: Option<impl Response>) -> Result<Option<Body>, Status> {
        let Some(response) = response else { return Ok(None) };
        self.adopt(response, Reservation::default()).await.map(Some)
    }

    /// Gives etcd's response this node's header, once this node's reads and watches have its revision.
    async fn adopt(&self, mut response: impl Response, estimate: Reservation) -> Result<Body, Status> {
        let node = &self.service.node;
        let mut revision = Revision(response.header().unwrap_or_default().revision);
        if self.rpc == Rpc::LeaseKeepAlive {
            // The TTL is already running.
            revision = revision.min(node.revision());
        }
        // etcd has executed the request, so an error must not say that it was refused.
        node.wait_revision(revision).await.map_err(|_| timed_out())?;
        // Somebody lifted the fence, so the revision here is another write's.
        if node.migration().is_some_and(|record| !record.is_pending() && revision.0 > record.final_revision) {
            return Err(timed_out());
        }
        drop(estimate);
        *response.header() = Some(self.service.header_at(revision, node.term()));
        self.service.budgeted(self.cx, response).await.map_err(|_| timed_out())
    }
}
