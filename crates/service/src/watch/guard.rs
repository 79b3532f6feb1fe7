//! Authorizes the watches of one stream, when they are created and for as long as they run.

use crate::Service;
use crate::auth::access::Access;
use crate::context::RequestContext;
use crate::migration::{check_serves, copies};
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
    checking: Option<BoxFuture<'a, Result<Caller, Status>>>,
    /// The state under which all of the stream's watches are permitted, and its generation.
    permitted_by: (u64, Arc<SystemRecords>),
}

impl<'a> Guard<'a> {
    pub(super) fn new(
        service: &'a Service,
        cx: RequestContext,
        addr: Option<SocketAddr>,
        token: Option<Bytes>,
    ) -> Self {
        let permitted_by = (service.node.auth_generation(), service.node.system_records());
        Self { service, cx, addr, token, checking: None, permitted_by }
    }

    /// Accounts for the replay that an authorized create request may cause.
    pub(super) fn observe_replay(&self, create: &WatchCreateRequest) -> Option<OnReplayEnd> {
        (create.start_revision > 0).then(|| observe_replay(&self.service.traffic, self.addr, &self.cx.caller, create))
    }

    /// Decides on a create request; poll with the same one until it is ready. The inner error refuses only this watch,
    /// the outer one ends the stream.
    pub(super) fn poll_create(
        &mut self,
        cx: &mut Context<'_>,
        create: &WatchCreateRequest,
    ) -> Poll<Result<Result<(), Status>, Status>> {
        let service = self.service;
        let key = if create.key.is_empty() { Bytes::from_static(&[0]) } else { create.key.clone() };

        if service.node.is_auth_enabled() || self.checking.is_some() {
            let checking = self.checking.get_or_insert_with(|| {
                let stream = self.cx.clone();
                let token = self.token.clone();
                let identify = async move {
                    let request = service.admit_on_stream(&stream, token.as_deref()).await?;
                    service.current_auth(&request).await.map(|_| request.caller)
                };
                identify.boxed()
            });

            let identified = ready!(checking.poll_unpin(cx));
            self.checking = None;
            match identified {
                Ok(caller) => self.cx.caller = caller,
                // The client tries another node.
                Err(status) if status.code == Code::Unavailable => return Poll::Ready(Err(status)),
                Err(status) => return Poll::Ready(Ok(Err(status))),
            }
        }

        self.recheck()?;
        self.check_migration(&self.permitted_by.1)?;
        let access = Access::read(&key, &create.range_end);
        let verdict = access.check(&service.node, &self.permitted_by.1.auth, &self.cx.caller);
        Poll::Ready(Ok(verdict))
    }

    /// The events of a copy from etcd are incomplete.
    fn check_migration(&self, now: &SystemRecords) -> Result<(), Status> {
        check_serves(now.migration.as_ref(), copies(self.permitted_by.1.migration.as_ref()))
    }

    /// Ends the stream if the caller has lost any read permission. Clients then create their watches again, and learn
    /// which are still permitted. Call it after taking events from the hub and before sending them.
    pub(super) fn recheck(&mut self) -> Result<(), Status> {
        let node = &self.service.node;
        let generation = node.auth_generation();
        if generation == self.permitted_by.0 {
            return Ok(());
        }
        let records = node.system_records();
        self.check_migration(&records)?;
        if !records.auth.keeps_read_access(&self.permitted_by.1.auth, &self.cx.caller) {
            return Err(Status::new(Code::Unavailable, "netsy: permissions have changed: create the watches again"));
        }
        self.permitted_by = (generation, records);
        Ok(())
    }
}
