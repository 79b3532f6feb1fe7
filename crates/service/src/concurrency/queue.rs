//! The queue behind locks and elections: one key per lease, served in order of creation.
//!
//! Calls with the same lease share a key. A client that retries has two of them, on different nodes, and the first may
//! clean up long after the second has succeeded. So the calls take turns to own the key:
//!
//! - A call *claims* the key by writing it, and owns it until the next write.
//! - Only the owner reports success.
//! - Only the owner deletes the key, and only if no other call can have succeeded before its claim.

use super::changes::Changes;
use super::{equals, if_created_at, queue_end, txn};
use crate::Service;
use crate::context::RequestContext;
use crate::errors::{cancelled, server_stopped, timed_out, wrong_outcome};
use crate::request::Request;
use crate::status::{Code, Status};
use bytes::Bytes;
use netsy_api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use netsy_api::etcdserverpb::range_request::SortOrder;
use netsy_api::etcdserverpb::request_op::Request as Operation;
use netsy_api::etcdserverpb::response_op::Response;
use netsy_api::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseGrantResponse, PutRequest, RangeRequest, RangeResponse, ResponseHeader,
    TxnResponse,
};
use netsy_api::mvccpb::KeyValue;
use netsy_runtime::hold;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The lease of a request that names none. Nobody renews it.
const DEFAULT_TTL_SECONDS: i64 = 60;
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How often a call tries to join a queue while other calls create and delete its key.
const JOIN_ATTEMPTS_MAX: usize = 16;
/// How long, and how often, a node tries to delete an abandoned key while the cluster is unavailable.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(600);
const LEAVE_PAUSE: Duration = Duration::from_secs(1);

/// A key in a queue.
#[derive(Clone)]
pub(super) struct Ticket {
    pub(super) key: Bytes,
    pub(super) lease: i64,
    /// The key's create revision.
    pub(super) revision: i64,
    /// The revision of this call's claim.
    claimed_at: i64,
    /// The key was already first when this call claimed it, so another call may have reported success.
    may_be_held: bool,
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
    let (result, waited) = oneshot::channel();
    netsy_runtime::spawn(async move { Call { service: &service, cx: &cx, name }.run(lease, value, result).await });
    waited.await.map_err(|_| server_stopped())?
}

type Reply = oneshot::Sender<Result<(Ticket, ResponseHeader), Status>>;

/// One Lock or Campaign.
struct Call<'a> {
    service: &'a Service,
    cx: &'a RequestContext,
    name: Bytes,
}

impl Call<'_> {
    /// Joins the queue, and replies once the key is first. If the wait fails or the caller is gone, leaves the queue.
    async fn run(&self, lease: i64, value: Option<Bytes>, mut reply: Reply) {
        let mut ticket = match self.join(lease, value, &reply).await {
            Ok(ticket) => ticket,
            Err(status) => return drop(reply.send(Err(status))),
        };

        let client_deadline = async {
            match self.cx.client_deadline {
                Some(deadline) => tokio::time::sleep_until(deadline).await,
                None => std::future::pending().await,
            }
        };
        let outcome = tokio::select! {
            biased;
            () = reply.closed() => Err(cancelled()),
            first = self.wait_until_first(&mut ticket) => first,
            () = client_deadline => Err(timed_out()),
            () = self.service.dismissing_clients() => Err(server_stopped()),
        };

        // `leave` keeps the key if another call has claimed it since, or may hold the lock.
        let leave_outcome = match outcome {
            Ok(header) => match reply.send(Ok((ticket.clone(), header))) {
                Ok(()) => return,
                Err(_) => self.leave(&ticket).await,
            },
            // The key goes first, because the server may exit once the client has its response.
            Err(status) => {
                let leave_outcome = self.leave(&ticket).await;
                drop(reply.send(Err(status)));
                leave_outcome
            }
        };
        if let Err(status) = self.retry_leave(&ticket, leave_outcome).await {
            tracing::debug!(%status, lease = ticket.lease, "an abandoned lock request stays queued until its lease ends");
        }
    }

    /// Creates the lease's key, or claims the one that is queued.
    async fn join(&self, mut lease: i64, value: Option<Bytes>, reply: &Reply) -> Result<Ticket, Status> {
        if lease == 0 {
            let grant = Request::LeaseGrant(LeaseGrantRequest { ttl: DEFAULT_TTL_SECONDS, id: 0 });
            lease = self.service.nested::<LeaseGrantResponse>(self.cx, grant).await?.id;
        }
        let sign = if lease < 0 { "-" } else { "" };
        let key = Bytes::from([&self.name[..], format!("/{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat());
        let put =
            PutRequest { key: key.clone(), value: value.clone().unwrap_or_default(), lease, ..PutRequest::default() };

        for _ in 0..JOIN_ATTEMPTS_MAX {
            let created = self.txn(if_created_at(&key, 0, Operation::RequestPut(put.clone()), Some(get(&key)))).await?;
            if created.succeeded {
                let revision = revision_of(&created);
                return Ok(Ticket { key, lease, revision, claimed_at: revision, may_be_held: false });
            }

            // A request that was delayed until its client gave up must not take the key from the client's retry.
            let is_overdue = self.cx.client_deadline.is_some_and(|deadline| Instant::now() >= deadline);
            if reply.is_closed() || is_overdue {
                return Err(cancelled());
            }
            let revision = key_read_by(&created, 0)?.ok_or_else(|| wrong_outcome("lock"))?.create_revision;
            let mut ticket = Ticket { key: key.clone(), lease, revision, claimed_at: 0, may_be_held: true };
            if self.claim(&mut ticket, value.clone()).await?.succeeded {
                return Ok(ticket);
            }
        }
        Err(timed_out())
    }

    /// Makes this call the owner of the ticket's key. The transaction fails if the key is gone.
    async fn claim(&self, ticket: &mut Ticket, value: Option<Bytes>) -> Result<TxnResponse, Status> {
        let put = PutRequest {
            key: ticket.key.clone(),
            lease: ticket.lease,
            ignore_value: value.is_none(),
            value: value.unwrap_or_default(),
            ..PutRequest::default()
        };
        let claimed = self.with_predecessor(ticket, Operation::RequestPut(put)).await?;
        if claimed.succeeded {
            ticket.claimed_at = revision_of(&claimed);
            ticket.may_be_held = key_read_by(&claimed, 0)?.is_none();
        }
        Ok(claimed)
    }

    /// Each waiter watches only its predecessor and its own key, so a release wakes one of them.
    async fn wait_until_first(&self, ticket: &mut Ticket) -> Result<ResponseHeader, Status> {
        loop {
            let (header, predecessor) = match self.try_take(ticket).await {
                // A waiter keeps its place across a failover.
                Err(status) if status.code == Code::Unavailable && !self.cx.require_leader => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                    continue;
                }
                taken => taken?,
            };
            let Some(predecessor) = predecessor else { return Ok(header) };

            let mut changes = Changes::new(self.service, self.cx.require_leader);
            for key in [predecessor, ticket.key.clone()] {
                changes.watch(key, Bytes::new(), header.revision);
            }
            changes.next().await?;
        }
    }

    /// Returns the key before the ticket's. If there is none, this call owns its key as of the header's revision.
    async fn try_take(&self, ticket: &mut Ticket) -> Result<(ResponseHeader, Option<Bytes>), Status> {
        let read = still_queued(self.with_predecessor(ticket, get(&ticket.key)).await?)?;
        let predecessor = key_read_by(&read, 0)?.map(|kv| kv.key.clone());
        let is_owner = key_read_by(&read, 1)?.is_some_and(|kv| kv.mod_revision == ticket.claimed_at);
        if predecessor.is_some() || is_owner {
            return Ok((read.header.unwrap_or_default(), predecessor));
        }

        let claimed = still_queued(self.claim(ticket, None).await?)?;
        Ok((claimed.header.unwrap_or_default(), None))
    }

    /// Deletes the ticket's key, unless another call has claimed it since or may hold the lock. Safe at any later time.
    async fn leave(&self, ticket: &Ticket) -> Result<(), Status> {
        if ticket.may_be_held {
            return Ok(());
        }
        hold::point("lock.leaving").await;

        let is_owner = equals(&ticket.key, CompareTarget::Mod, TargetUnion::ModRevision(ticket.claimed_at));
        let delete = DeleteRangeRequest { key: ticket.key.clone(), ..DeleteRangeRequest::default() };
        self.txn(txn(is_owner, [Operation::RequestDeleteRange(delete)], None)).await.map(drop)
    }

    /// Repeats an attempt to leave that found the cluster unavailable, because the key would block the queue.
    async fn retry_leave(&self, ticket: &Ticket, mut leave_outcome: Result<(), Status>) -> Result<(), Status> {
        let deadline = Instant::now() + LEAVE_TIMEOUT;
        let is_transient = |status: &Status| matches!(status.code, Code::Unavailable | Code::ResourceExhausted);
        while leave_outcome.as_ref().is_err_and(is_transient) && Instant::now() < deadline {
            tokio::select! {
                biased;
                () = self.service.draining() => break,
                () = tokio::time::sleep(LEAVE_PAUSE) => leave_outcome = self.leave(ticket).await,
            }
        }
        leave_outcome
    }

    /// If the ticket's key is still queued, reads the key before it and then runs `operation`.
    async fn with_predecessor(&self, ticket: &Ticket, operation: Operation) -> Result<TxnResponse, Status> {
        let last = queue_end(&self.name, SortOrder::Descend);
        let predecessor = RangeRequest { max_create_revision: ticket.revision - 1, ..last };
        let is_queued = equals(&ticket.key, CompareTarget::Create, TargetUnion::CreateRevision(ticket.revision));
        self.txn(txn(is_queued, [Operation::RequestRange(predecessor), operation], None)).await
    }

    async fn txn(&self, request: Request) -> Result<TxnResponse, Status> {
        self.service.nested(self.cx, request).await
    }
}

fn get(key: &Bytes) -> Operation {
    Operation::RequestRange(RangeRequest { key: key.clone(), ..RangeRequest::default() })
}

fn revision_of(response: &TxnResponse) -> i64 {
    response.header.unwrap_or_default().revision
}

fn still_queued(response: TxnResponse) -> Result<TxnResponse, Status> {
    if response.succeeded { Ok(response) } else { Err(Status::new(Code::Unknown, "mutex: session is expired")) }
}

/// The key that a transaction's range at index `at` has found.
fn key_read_by(response: &TxnResponse, at: usize) -> Result<Option<&KeyValue>, Status> {
    match response.responses.get(at).and_then(|op| op.response.as_ref()) {
        Some(Response::ResponseRange(RangeResponse { kvs, .. })) => Ok(kvs.first()),
        _ => Err(wrong_outcome("lock")),
    }
}
