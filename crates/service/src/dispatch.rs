//! The path of every request: authenticate, validate, forward, authorize, execute.

use crate::auth::access::Access;
use crate::auth::{admin, certificate};
use crate::body::Body;
use crate::concurrency::{election, lock};
use crate::context::{Metadata, Origin, RequestContext};
use crate::errors::{no_leader, stalled};
use crate::request::{Envelope, Request};
use crate::rpc::{Flow, Rpc};
use crate::status::Status;
use crate::stream::{Requests, Responses};
use crate::traffic::Observed;
use crate::{Service, cluster, forward, health, kv, lease, maintenance, migration, operator, snapshot, watch};
use futures::future::BoxFuture;
use prost::Message;
use std::future::ready;
use std::net::SocketAddr;

impl Service {
    /// Serves a request that has one response. Dropping the future abandons a read or a wait for a lock; a write may
    /// still happen.
    pub async fn call(&self, metadata: Metadata, envelope: Envelope) -> Result<Body, Status> {
        self.call_from(None, metadata, envelope).await
    }

    /// Like [`call`](Self::call), for a client with an address.
    // Not an `async fn`, whose future would store the envelope twice.
    pub fn call_from(
        &self,
        addr: Option<SocketAddr>,
        metadata: Metadata,
        envelope: Envelope,
    ) -> impl Future<Output = Result<Body, Status>> {
        let rpc = envelope.request.rpc();
        let mut observed = Observed::begin(&self.traffic, rpc, addr, metadata.started);
        observed.set_request(&envelope);
        async move {
            let cx = self
                .admit(Origin::of(observed.addr()), metadata, rpc)
                .await
                .inspect_err(|status| observed.set_code(status.code))?;
            observed.set_caller(&cx.caller);
            let outcome = self.route(&cx, envelope).await;
            observed.respond(outcome)
        }
    }

    /// Serves a streaming call to its end.
    pub async fn stream(
        &self,
        metadata: Metadata,
        rpc: Rpc,
        requests: &mut dyn Requests,
        responses: &mut dyn Responses,
    ) -> Result<(), Status> {
        self.stream_from(None, metadata, rpc, requests, responses).await
    }

    /// Like [`stream`](Self::stream), for a client with an address.
    pub async fn stream_from(
        &self,
        addr: Option<SocketAddr>,
        metadata: Metadata,
        rpc: Rpc,
        requests: &mut dyn Requests,
        responses: &mut dyn Responses,
    ) -> Result<(), Status> {
        // A watch reports a bad token in the response to each create request, as etcd does.
        if rpc == Rpc::Watch {
            return watch::watch(self, addr, metadata, requests, responses).await;
        }
        let token = metadata.token.clone();
        let cx = self.admit(Origin::of(addr), metadata, rpc).await?;
        self.run_stream(&cx, token.as_deref(), addr, rpc, requests, responses).await
    }

    fn run_stream<'a>(
        &'a self,
        cx: &'a RequestContext,
        token: Option<&'a [u8]>,
        addr: Option<SocketAddr>,
        rpc: Rpc,
        requests: &'a mut dyn Requests,
        responses: &'a mut dyn Responses,
    ) -> BoxFuture<'a, Result<(), Status>> {
        match rpc {
            Rpc::LeaseKeepAlive => Box::pin(lease::keep_alive::keep_alive(self, cx, token, requests, responses)),
            Rpc::RangeStream => Box::pin(kv::range_stream::range_stream(self, cx, addr, requests, responses)),
            Rpc::Observe => Box::pin(election::observe(self, cx, requests, responses)),
            Rpc::HealthWatch => Box::pin(health::watch(self, requests, responses)),
            Rpc::Snapshot => Box::pin(snapshot::snapshot(self, cx, requests, responses)),
            _ => {
                Box::pin(ready(Err(Status::unimplemented(format!("netsy: {} is not a streaming call", rpc.method())))))
            }
        }
    }

    /// Applies the checks that need only the metadata, and authenticates the caller.
    async fn admit(&self, origin: Origin, mut metadata: Metadata, rpc: Rpc) -> Result<RequestContext, Status> {
        let token = metadata.token.take();
        let mut cx = self.context(metadata, rpc)?;
        cx.origin = origin;

        if let Some(token) = token
            && !Access::is_public(rpc)
        {
            cx.caller = self.authenticate(&cx, &token).await?;
        }
        Ok(cx)
    }

    /// The context of a request whose origin is not known yet, and whose token, if any, has yet to be verified.
    pub(crate) fn context(&self, metadata: Metadata, rpc: Rpc) -> Result<RequestContext, Status> {
        let Metadata { started, timeout, require_leader, connection, .. } = metadata;
        // This restricts only calls that change the cluster. A client without a certificate passes.
        certificate::permit(rpc, connection.certificate.as_ref(), self.plain_clients_operate)?;
        if let Some(reason) = self.node.stall()
            && rpc.is_refused_in_stall()
        {
            return Err(stalled(reason));
        }

        // A new stream gets the same grace period as an open one, because its client's node may just have crashed.
        let is_leaderless = || if rpc.flow() == Flow::Unary { !self.has_leader() } else { self.node.is_leaderless() };
        if require_leader && is_leaderless() {
            return Err(no_leader());
        }

        let client_deadline = timeout.map(|timeout| started + timeout);
        let deadline = client_deadline.into_iter().fold(started + self.request_timeout, Ord::min);
        let caller = connection.caller();
        Ok(RequestContext {
            started,
            forwarded: false,
            confirmer: None,
            deadline,
            client_deadline,
            require_leader,
            connection,
            caller,
            origin: Origin::Unknown,
        })
    }

    /// Validates a request, then runs it here or on the Primary.
    pub(crate) async fn route(&self, cx: &RequestContext, envelope: Envelope) -> Result<Body, Status> {
        self.validate(&envelope)?;

        // During a migration, only etcd knows all leases.
        let lists_etcd_leases = matches!(envelope.request, Request::LeaseLeases(_)) && self.node.is_migrating();
        if envelope.request.needs_primary() || lists_etcd_leases {
            forward::on_primary(self, cx, envelope).await
        } else {
            self.run(cx, envelope.request).await
        }
    }

    /// Makes a request on behalf of the caller of `cx`, with a deadline of its own.
    pub(crate) async fn nested<M: Message + Default>(
        &self,
        cx: &RequestContext,
        request: Request,
    ) -> Result<M, Status> {
        let cx = cx.nested(self.request_timeout);
        self.route_boxed(&cx, request.into()).await?.decode(self.node.response_budget()).await
    }

    /// Erases the future's type, which would otherwise contain itself.
    fn route_boxed<'a>(&'a self, cx: &'a RequestContext, envelope: Envelope) -> BoxFuture<'a, Result<Body, Status>> {
        Box::pin(self.route(cx, envelope))
    }

    pub(crate) fn validate(&self, envelope: &Envelope) -> Result<(), Status> {
        envelope.validate(self.node.config().txn_ops_max, self.request_bytes_max)
    }

    /// Authorizes and executes a valid request on this node.
    pub(crate) async fn run(&self, cx: &RequestContext, request: Request) -> Result<Body, Status> {
        if self.lacks_data() && !request.works_without_data() {
            Box::pin(self.require_data(cx.deadline)).await?;
        }
        if !self.has_caught_up() && (request.reads_data() || request.rpc() == Rpc::Status) {
            // This waits only in etcd mode, and at most until `STARTUP_GRACE` after the start.
            Box::pin(self.await_first_catch_up(cx.deadline)).await?;
        }

        let records_generation_before = self.node.auth_generation();
        let reads_data = request.reads_data();
        let access = self.checks_access().then(|| Access::of(&request));
        if let Some(access) = &access {
            self.authorize(cx, access).await?;
        }

        let migration_copies_before = self.node.migration_copies();
        // etcd executes writes and lease calls. A linearizable read waits for etcd's revision, then runs below.
        if self.node.is_migrating()
            && let Some(response) = migration::proxy::intercept(self, cx, &request).await?
        {
            return Ok(response);
        }

        let response = match request {
            Request::Range(request) => kv::range(self, cx, request).await,
            Request::Put(request) => kv::put(self, cx, request).await,
            Request::DeleteRange(request) => kv::delete_range(self, cx, request).await,
            Request::Txn(request) => kv::txn(self, cx, request).await,
            other => self.execute_other_boxed(cx, other).await,
        }?;

        // A read may have seen a later state than the one that authorized it. The generation changes with any system
        // record, so also when a migration copies keys.
        if reads_data && self.node.auth_generation() != records_generation_before {
            self.check_not_copied(migration_copies_before)?;
            self.reauthorize(cx, access.as_ref())?;
        }
        Ok(response)
    }

    /// Keeps the futures of the frequent requests small. As a plain function it is also compiled only here, whereas an
    /// `async fn` is compiled again in each crate that awaits it.
    fn execute_other_boxed<'a>(
        &'a self,
        cx: &'a RequestContext,
        request: Request,
    ) -> BoxFuture<'a, Result<Body, Status>> {
        Box::pin(self.execute_other(cx, request))
    }

    async fn execute_other(&self, cx: &RequestContext, request: Request) -> Result<Body, Status> {
        match request {
            Request::Compact(request) => kv::compact(self, cx, request).await,
            Request::LeaseGrant(request) => lease::grant(self, cx, request).await,
            Request::LeaseRevoke(request) => lease::revoke(self, cx, request).await,
            Request::LeaseKeepAlive(request) => lease::keep_alive::renew(self, cx, request).await,
            Request::LeaseTimeToLive(request) => lease::time_to_live(self, cx, request).await,
            Request::LeaseLeases(request) => lease::leases(self, cx, request).await,
            Request::MemberList(request) => cluster::member_list(self, cx, request).await,
            Request::MemberAdd(request) => cluster::member_add(self, cx, request).await,
            Request::MemberPromote(request) => cluster::member_promote(self, cx, request).await,
            Request::MemberUpdate(request) => cluster::member_update(self, cx, request).await,
            Request::MemberRemove(request) => cluster::member_remove(self, cx, request).await,
            Request::Alarm(request) => maintenance::alarm(self, cx, request).await,
            Request::Status(request) => maintenance::node_status(self, cx, request).await,
            Request::Defragment(request) => maintenance::defragment(self, cx, request).await,
            Request::Hash(request) => maintenance::hash(self, cx, request).await,
            Request::HashKv(request) => maintenance::hash_kv(self, cx, request).await,
            Request::MoveLeader(request) => maintenance::move_leader(self, cx, request).await,
            Request::Lock(request) => lock::lock(self, cx, request).await,
            Request::Unlock(request) => lock::unlock(self, cx, request).await,
            Request::Campaign(request) => election::campaign(self, cx, request).await,
            Request::Proclaim(request) => election::proclaim(self, cx, request).await,
            Request::Leader(request) => election::leader(self, cx, request).await,
            Request::Resign(request) => election::resign(self, cx, request).await,
            Request::OperatorCluster(request) => operator::cluster(self, cx, request).await,
            Request::OperatorMovePrimary(request) => operator::move_primary(self, cx, request).await,
            Request::OperatorSetCluster(request) => operator::set_cluster(self, cx, request).await,
            Request::OperatorElections(_) => Ok(operator::elections(self)),
            Request::OperatorSetElections(request) => operator::set_elections(self, cx, request).await,
            Request::OperatorMoveBucket(request) => operator::move_bucket(self, cx, request).await,
            Request::OperatorSetDataKey(request) => operator::set_data_key(self, cx, request).await,
            Request::OperatorMigration(_) => migration::operator::view(self, cx).await,
            Request::OperatorMigrate(request) => Box::pin(migration::operator::migrate(self, cx, request)).await,
            Request::OperatorCheckCutover(request) => {
                Box::pin(migration::operator::check_cutover(self, cx, request)).await
            }
            Request::OperatorMigrationBarrier(request) => Box::pin(migration::proxy::barrier(self, cx, request)).await,
            Request::OperatorRemoveNode(request) => operator::remove_node(self, cx, request).await,
            Request::OperatorRecover(request) => operator::recover(self, cx, request).await,
            Request::OperatorUsage(request) => Box::pin(operator::usage(self, cx, request)).await,
            Request::WritePlan(request) => Box::pin(kv::plan::write_plan(self, cx, request)).await,
            Request::OperatorTop(_) => Ok(operator::top(self)),
            Request::Authenticate(request) => admin::authenticate(self, cx, request).await,
            Request::Downgrade(request) => Err(maintenance::downgrade(self, &request)),
            Request::HealthCheck(request) => health::check(self, &request),
            other if other.rpc().changes_auth() => admin::change(self, cx, other).await,
            other => admin::query(self, cx, other).await,
        }
    }
}
