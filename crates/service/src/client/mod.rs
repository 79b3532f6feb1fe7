//! The etcd API for callers in the node's own process.

mod watch;

pub use watch::Watch;

use crate::errors::{panicked, server_stopped};
use crate::request::Request;
use crate::rpc::Rpc;
use crate::status::Status;
use crate::{Certificate, Connection, Metadata, Service};
use bytes::Bytes;
use futures::FutureExt;
use netsy_api::etcdserverpb as pb;
use prost::Message;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use tokio::time::Instant;

/// Calls a node without a socket. Clones are cheap.
///
/// Requests take the same path as those of a gRPC client: they are validated and authorized, and a replica forwards writes
/// to the Primary. Errors have etcd's codes and messages. After `Unavailable`, a write may or may not have taken effect.
#[derive(Clone)]
pub struct Client {
    service: Arc<Service>,
    connection: Arc<Connection>,
    token: Option<Bytes>,
}

impl Client {
    /// An anonymous client. If authentication is enabled, call [`login`](Self::login).
    pub fn new(service: Arc<Service>) -> Self {
        // A Primary that requires certificates rejects requests that are forwarded without one.
        let nameless = Certificate::Plain { common_name: "".into() };
        Self { service, connection: Connection::new(Some(nameless)), token: None }
    }

    /// A client that sends `token`, which any node of the cluster may have issued.
    #[must_use]
    pub fn with_token(&self, token: Option<Bytes>) -> Self {
        Self { token, ..self.clone() }
    }

    /// The token that this client sends.
    pub fn token(&self) -> Option<&Bytes> {
        self.token.as_ref()
    }

    /// A client that acts as the user `name`. Log in again when a request fails with `Unauthenticated`.
    pub async fn login(&self, name: &str, password: &str) -> Result<Self, Status> {
        let request = pb::AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
        let response: pb::AuthenticateResponse = self.call(Request::Authenticate(request)).await?;
        Ok(self.with_token(Some(response.token.into())))
    }

    /// Waits until the node serves linearizable reads, without a timeout. Fails if the node ends first.
    pub async fn ready(&self) -> Result<(), Status> {
        self.service.node.serving().await.map_err(crate::errors::status)
    }

    /// Makes any unary request. `M` must be the response type of its RPC.
    pub async fn call<M: Message + Default>(&self, request: Request) -> Result<M, Status> {
        let node = &self.service.node;
        let rpc = request.rpc();
        serve(&self.service, rpc, async {
            let body = Box::pin(self.service.call(self.metadata(), request.into())).await?;
            // The node may have failed during the call.
            if node.has_failed() {
                return Err(server_stopped());
            }
            body.decode(node.response_budget()).await.map_err(|cause| rpc.response_failure(cause))
        })
        .await
    }

    /// Sets `key` to `value`.
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<pb::PutResponse, Status> {
        self.put_with(pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }).await
    }

    /// Like [`put`](Self::put), with options such as a lease.
    pub async fn put_with(&self, request: pb::PutRequest) -> Result<pb::PutResponse, Status> {
        self.call(Request::Put(request)).await
    }

    /// The value of `key`, read linearizably.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Status> {
        let mut response = self.range(pb::RangeRequest { key: key.into(), ..Default::default() }).await?;
        Ok(response.kvs.pop().map(|kv| kv.value))
    }

    /// Reads a range of keys.
    pub async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        self.call(Request::Range(request)).await
    }

    /// Deletes a key or a range of keys.
    pub async fn delete(&self, request: pb::DeleteRangeRequest) -> Result<pb::DeleteRangeResponse, Status> {
        self.call(Request::DeleteRange(request)).await
    }

    /// Runs a transaction.
    pub async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        self.call(Request::Txn(request)).await
    }

    /// Creates a lease that expires `ttl_seconds` after its last renewal.
    pub async fn lease_grant(&self, ttl_seconds: i64) -> Result<pb::LeaseGrantResponse, Status> {
        self.call(Request::LeaseGrant(pb::LeaseGrantRequest { ttl: ttl_seconds, id: 0 })).await
    }

    /// Renews a lease once. A TTL of 0 in the response means that the lease no longer exists.
    pub async fn lease_keep_alive(&self, id: i64) -> Result<pb::LeaseKeepAliveResponse, Status> {
        self.call(Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id })).await
    }

    /// Ends a lease and deletes its keys.
    pub async fn lease_revoke(&self, id: i64) -> Result<pb::LeaseRevokeResponse, Status> {
        self.call(Request::LeaseRevoke(pb::LeaseRevokeRequest { id })).await
    }

    /// Starts a watch, and returns once the node has accepted or refused it. The first response says which.
    pub async fn watch(&self, request: pb::WatchCreateRequest) -> Result<Watch, Status> {
        Watch::open(self.service.clone(), self.metadata(), request).await
    }

    fn metadata(&self) -> Metadata {
        let token = self.token.clone();
        let connection = self.connection.clone();
        Metadata { started: Instant::now(), timeout: None, require_leader: false, token, connection }
    }
}

/// Does what a transport would: refuses calls to a node that has ended, and keeps a handler's panic from the caller.
async fn serve<T>(service: &Service, rpc: Rpc, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    if service.node.has_ended() || service.node.has_failed() {
        return Err(server_stopped());
    }
    AssertUnwindSafe(call).catch_unwind().await.unwrap_or_else(|_| Err(panicked(&service.metrics, rpc)))
}
