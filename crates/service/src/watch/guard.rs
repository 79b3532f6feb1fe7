//! Authorizes the watches of one stream, when they are created and for as long as they run.

use crate::Service;
use crate::auth::access::Access;
use crate::context::RequestContext;
use crate::migration::{check_serves, copy_count};
use crate::status::{Code, Status};
use crate::traffic::observe_replay;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use netsy_api::etcdserverpb::WatchCreateRequest;
use netsy_mvcc::auth::Caller;
use netsy_mvcc::system_records::SystemRecords;
use netsy_watch::OnReplayEnd;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

pub(super) struct Guard<'a> {
    service: &'a Service,
    cx: RequestContext,
    addr: Option<SocketAddr>,
    /// Verified for each create request. A running watch outlives its token, but not a change of the password.
    token: Option<Bytes>,
    identifying: Option<BoxFuture<'a, Result<Caller, Status>>>,
    permitted_by: PermittedBy,
}

/// The state under which all of a stream's watches are permitted.
struct PermittedBy {
    /// Read before `records`. It changes after they do.
    generation: u64,
    records: Arc<SystemRecords>,
}

/// The decision on a create request.
pub(super) enum Create {
    Permit,
    /// The stream's other watches continue.
    RefuseWatch(Status),
    EndStream(Status),
}

impl<'a> Guard<'a> {
    pub(super) fn new(
        service: &'a Service,
        cx: RequestContext,
        addr: Option<SocketAddr>,
        token: Option<Bytes>,
    ) -> Self {
        let node = &service.node;
        let permitted_by = PermittedBy { generation: node.auth_generation(), records: node.system_records() };
        Self { service, cx, addr, token, identifying: None, permitted_by }
    }

    /// Accounts for the replay that an authorized create request may cause.
    pub(super) fn observe_replay(&self, create: &WatchCreateRequest) -> Option<OnReplayEnd> {
        (create.start_revision > 0).then(|| observe_replay(&self.service.traffic, self.addr, &self.cx.caller, create))
    }

    /// Decides on a create request; poll with the same one until it is ready.
    pub(super) fn poll_create(&mut self, cx: &mut Context<'_>, create: &WatchCreateRequest) -> Poll<Create> {
        let service = self.service;
        let key = if create.key.is_empty() { Bytes::from_static(&[0]) } else { create.key.clone() };

        if service.node.is_auth_enabled() || self.identifying.is_some() {
            let identifying = self.identifying.get_or_insert_with(|| {
                let stream = self.cx.clone();
                let token = self.token.clone();
                let identify = async move {
                    let request = service.admit_on_stream(&stream, token.as_deref()).await?;
                    service.current_auth(&request).await.map(|_| request.caller)
                };
                identify.boxed()
            });

            let identified = ready!(identifying.poll_unpin(cx));
            self.identifying = None;
            match identified {
                Ok(caller) => self.cx.caller = caller,
                // The client tries another node.
                Err(status) if status.code == Code::Unavailable => return Poll::Ready(Create::EndStream(status)),
                Err(status) => return Poll::Ready(Create::RefuseWatch(status)),
            }
        }

        // The stream ends if the caller has lost any read permission, or a migration has made the keys incomplete or
        // stale.
        if let Err(status) = self.recheck().and_then(|()| self.check_migration(&self.permitted_by.records)) {
            return Poll::Ready(Create::EndStream(status));
        }
        let access = Access::read(&key, &create.range_end);
        match access.check(&service.node, &self.permitted_by.records.auth, &self.cx.caller) {
            Ok(()) => Poll::Ready(Create::Permit),
            Err(status) => Poll::Ready(Create::RefuseWatch(status)),
        }
    }

    /// The events of a copy from etcd are incomplete.
    fn check_migration(&self, now: &SystemRecords) -> Result<(), Status> {
        check_serves(now.migration.as_ref(), copy_count(self.permitted_by.records.migration.as_ref()))
    }

    /// Ends the stream if the caller has lost any read permission. Clients then create their watches again, and learn
    /// which are still permitted. Call it after taking events from the hub and before sending them.
    pub(super) fn recheck(&mut self) -> Result<(), Status> {
        let node = &self.service.node;
        let generation = node.auth_generation();
        if generation == self.permitted_by.generation {
            return Ok(());
        }
        let records = node.system_records();
        self.check_migration(&records)?;
        if !records.auth.keeps_read_access(&self.permitted_by.records.auth, &self.cx.caller) {
            return Err(Status::new(Code::Unavailable, "netsy: permissions have changed: create the watches again"));
        }
        self.permitted_by = PermittedBy { generation, records };
        Ok(())
    }
}
