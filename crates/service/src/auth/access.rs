//! What each request requires of its caller.

use crate::Service;
use crate::context::RequestContext;
use crate::deadline::until;
use crate::errors::{refused, status, timed_out};
use crate::request::Request;
use crate::rpc::Rpc;
use crate::status::{Code, Status};
use bytes::Bytes;
use netsy_api::etcdserverpb::alarm_request::AlarmAction;
use netsy_api::etcdserverpb::request_op::Request as Operation;
use netsy_api::ids::LeaseId;
use netsy_mvcc::auth::{AuthError, AuthState, Caller};
use netsy_node::Node;
use std::sync::Arc;
use std::time::Duration;

/// How long a diagnostic call waits for a current auth state before it uses the applied one.
const DIAGNOSTIC_WAIT: Duration = Duration::from_millis(500);

/// As both key and range end, it selects every key.
static ALL_KEYS: Bytes = Bytes::from_static(&[0]);

/// A requirement.
pub(crate) enum Access {
    /// Nothing is checked here: the call is public, or it is a write that the Primary checks in log order, or it consists
    /// of nested requests.
    Unchecked,
    /// Any user. Also works without a Primary.
    Diagnostic,
    /// The root role. Also works without a Primary.
    Recovery,
    /// Any user.
    User,
    /// The root role.
    Root,
    /// This user, or the root role.
    OwnUser(String),
    /// This role, or the root role.
    OwnRole(String),
    /// Read permission for each key and range end.
    Read(Vec<(Bytes, Bytes)>),
    /// Read permission for the keys attached to this lease, or to any lease.
    ReadLeases(Option<LeaseId>),
    /// Write permission for the keys attached to the lease.
    WriteLease(LeaseId),
}

impl Access {
    /// Whether the call ignores a token, so that an expired one cannot block it.
    pub(crate) fn is_public(rpc: Rpc) -> bool {
        matches!(
            rpc,
            Rpc::Authenticate | Rpc::AuthStatus | Rpc::HealthCheck | Rpc::HealthWatch | Rpc::OperatorMigration
        )
    }

    pub(crate) fn read(key: &Bytes, range_end: &Bytes) -> Self {
        Self::Read(vec![(key.clone(), range_end.clone())])
    }

    /// A request that is not listed needs the root role.
    pub(crate) fn of(request: &Request) -> Self {
        match request {
            _ if Self::is_public(request.rpc()) => Self::Unchecked,
            Request::Range(range) => Self::read(&range.key, &range.range_end),
            Request::Txn(txn) if netsy_mvcc::is_read_only(txn) => {
                let compares = txn.compare.iter().map(|compare| (compare.key.clone(), compare.range_end.clone()));
                let ranges = txn.success.iter().chain(&txn.failure).filter_map(|op| match &op.request {
                    Some(Operation::RequestRange(range)) => Some((range.key.clone(), range.range_end.clone())),
                    _ => None,
                });
                Self::Read(compares.chain(ranges).collect())
            }
            // The Primary checks writes in log order. Lock and election calls are checked in their nested requests.
            Request::Put(_)
            | Request::DeleteRange(_)
            | Request::Txn(_)
            | Request::WritePlan(_)
            | Request::LeaseGrant(_)
            | Request::LeaseRevoke(_)
            | Request::Lock(_)
            | Request::Unlock(_)
            | Request::Campaign(_)
            | Request::Proclaim(_)
            | Request::Leader(_)
            | Request::Resign(_) => Self::Unchecked,
            Request::LeaseKeepAlive(renew) => Self::WriteLease(LeaseId(renew.id)),
            Request::LeaseTimeToLive(ttl) if ttl.keys => Self::ReadLeases(Some(LeaseId(ttl.id))),
            Request::LeaseTimeToLive(_) | Request::OperatorMigrationBarrier(_) => Self::User,
            Request::LeaseLeases(_) => Self::ReadLeases(None),
            Request::Alarm(alarm) if alarm.action == AlarmAction::Get as i32 => Self::User,
            Request::Status(_)
            | Request::MemberList(_)
            | Request::OperatorCluster(_)
            | Request::OperatorElections(_) => Self::Diagnostic,
            Request::OperatorRecover(_) => Self::Recovery,
            Request::OperatorUsage(_) | Request::OperatorTop(_) => Self::read(&ALL_KEYS, &ALL_KEYS),
            Request::UserGet(get) => Self::OwnUser(get.name.clone()),
            Request::RoleGet(get) => Self::OwnRole(get.role.clone()),
            _ => Self::Root,
        }
    }

    /// Checks the caller against one auth state.
    pub(crate) fn check(&self, node: &Node, auth: &AuthState, caller: &Caller) -> Result<(), Status> {
        self.test(node, auth, caller).map_err(refused)
    }

    fn test(&self, node: &Node, auth: &AuthState, caller: &Caller) -> Result<(), AuthError> {
        if matches!(self, Self::Unchecked) || auth.require_root(caller).is_ok() {
            return Ok(());
        }
        auth.require_user(caller)?;
        match self {
            Self::Unchecked | Self::Diagnostic | Self::User => Ok(()),
            Self::OwnUser(name) if caller.name() == Some(name) => Ok(()),
            Self::Root | Self::Recovery | Self::OwnUser(_) => Err(AuthError::PermissionDenied),
            Self::OwnRole(role) => auth.require_role(caller, role),
            Self::Read(ranges) => ranges.iter().try_for_each(|(key, end)| auth.require_read(caller, key, end)),
            Self::ReadLeases(lease) => {
                let keys = lease.map_or_else(|| node.leased_keys(), |lease| node.lease_keys(lease));
                keys.iter().try_for_each(|key| auth.require_read(caller, key, &[]))
            }
            Self::WriteLease(lease) => {
                node.lease_keys(*lease).iter().try_for_each(|key| auth.require_write(caller, key))
            }
        }
    }
}

impl Service {
    /// Whether [`authorize`](Self::authorize) has anything to check. A node that is still catching up may not yet have
    /// applied the entry that enables authentication.
    pub(crate) fn checks_access(&self) -> bool {
        self.node.is_auth_enabled() || !self.has_caught_up()
    }

    /// Checks the caller against an auth state that includes every change acknowledged before the request.
    pub(crate) async fn authorize(&self, cx: &RequestContext, access: &Access) -> Result<(), Status> {
        let enabled = self.node.is_auth_enabled();
        let auth = match (access, self.node.auth_if_current()) {
            (Access::Unchecked, _) => return Ok(()),
            (_, Some(auth)) => auth,
            (Access::Recovery, None) => Box::pin(self.login_auth(cx)).await?,
            (_, None) if !enabled && !self.node.knows_primary() => return Ok(()),
            (Access::Diagnostic, None) if !enabled => return Ok(()),
            (Access::Diagnostic, None) => Box::pin(self.best_known_auth()).await,
            (_, None) => Box::pin(self.current_auth(cx)).await?,
        };
        access.check(&self.node, &auth, &cx.caller)
    }

    /// Checks a read again after it has run, because it may have waited and seen what follows a change of permissions.
    /// `access` is `None` if authentication was disabled before.
    pub(crate) fn reauthorize(&self, cx: &RequestContext, access: Option<&Access>) -> Result<(), Status> {
        let auth = self.node.auth();
        match (access, auth.require_user(&cx.caller)) {
            (Some(access), _) => access.check(&self.node, &auth, &cx.caller),
            (None, Err(error)) => Err(refused(error)),
            // etcd's clients retry after this error.
            (None, Ok(())) => auth
                .require_root(&cx.caller)
                .map_err(|_| Status::new(Code::InvalidArgument, "etcdserver: revision of auth store is old")),
        }
    }

    /// The auth state for logging in and for recovery, which must work without a Primary. A node with an empty database
    /// reads it from the bucket, because it would otherwise let anyone give up the cluster's voters.
    pub(crate) async fn login_auth(&self, cx: &RequestContext) -> Result<Arc<AuthState>, Status> {
        match (self.has_caught_up(), self.has_leader()) {
            (false, true) => self.current_auth(cx).await,
            (false, false) if self.node.is_blank() => self.authenticator.bucket_auth.get(&self.node).await,
            _ => Ok(self.best_known_auth().await),
        }
    }

    /// Needs a Primary unless the state was confirmed a moment ago.
    pub(crate) async fn current_auth(&self, cx: &RequestContext) -> Result<Arc<AuthState>, Status> {
        match self.node.auth_if_current() {
            Some(auth) => Ok(auth),
            None => until(cx.deadline, timed_out, self.node.confirm_auth()).await?.map_err(status),
        }
    }

    /// The current auth state if a Primary confirms it promptly, otherwise the applied one.
    pub(crate) async fn best_known_auth(&self) -> Arc<AuthState> {
        if self.node.auth_if_current().is_none() && self.has_leader() {
            // A failure leaves the applied state as it is.
            let _ = tokio::time::timeout(DIAGNOSTIC_WAIT, self.node.confirm_auth()).await;
        }
        self.node.auth()
    }
}
