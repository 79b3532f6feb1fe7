//! Permission checks. All of them pass while authentication is disabled.

use super::role::{Access, End, Union};
use super::{AuthError, AuthState, ROOT, Role};
use crate::request::WriteRequest;
use crate::store::Store;
use netsy_api::etcdserverpb::request_op::Request;
use netsy_api::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};
use netsy_api::ids::LeaseId;
use netsy_api::plan::PlannedWrite;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The authenticated origin of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Caller {
    /// No token, and no name in a certificate.
    #[default]
    Anonymous,
    /// A node of the cluster. It holds all data anyway, so it may do everything.
    Node,
    /// The user named in a client certificate.
    Certified(Arc<str>),
    /// The user named in a token that was issued at auth revision `revision`.
    Token { user: Arc<str>, revision: u64 },
}

impl Caller {
    /// The user's name, if it is a user.
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Certified(user) | Self::Token { user, .. } => Some(user),
            Self::Anonymous | Self::Node => None,
        }
    }
}

/// The roles of a caller that does not have the root role.
struct Limited<'a> {
    names: &'a [String],
    access: Arc<Access>,
}

fn require(keys: &Union, key: &[u8], range_end: &[u8]) -> Result<(), AuthError> {
    let end = if range_end == [0] { End::Open } else { End::Before(range_end) };
    if keys.covers(key, end) { Ok(()) } else { Err(AuthError::PermissionDenied) }
}

impl Limited<'_> {
    fn read(&self, key: &[u8], range_end: &[u8]) -> Result<(), AuthError> {
        require(&self.access.readable, key, range_end)
    }

    fn write(&self, key: &[u8], range_end: &[u8], returns_previous: bool) -> Result<(), AuthError> {
        require(&self.access.writable, key, range_end)?;
        if returns_previous { self.read(key, range_end) } else { Ok(()) }
    }

    /// Adds the put's lease to `leases`.
    fn put(&self, put: &PutRequest, leases: &mut BTreeSet<LeaseId>) -> Result<(), AuthError> {
        leases.extend((put.lease != 0).then_some(LeaseId(put.lease)));
        self.write(&put.key, &[], put.prev_kv)
    }

    fn delete(&self, delete: &DeleteRangeRequest) -> Result<(), AuthError> {
        self.write(&delete.key, &delete.range_end, delete.prev_kv)
    }

    /// Checks both branches at every depth, so that the result does not reveal which one would run.
    fn txn(&self, txn: &TxnRequest, leases: &mut BTreeSet<LeaseId>) -> Result<(), AuthError> {
        txn.compare.iter().try_for_each(|compare| self.read(&compare.key, &compare.range_end))?;
        txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()).try_for_each(|op| match op {
            Request::RequestRange(range) => self.read(&range.key, &range.range_end),
            Request::RequestPut(put) => self.put(put, leases),
            Request::RequestDeleteRange(delete) => self.delete(delete),
            Request::RequestTxn(nested) => self.txn(nested, leases),
        })
    }
}

impl AuthState {
    /// `None` if the caller may do everything.
    fn limits(&self, caller: &Caller) -> Result<Option<Limited<'_>>, AuthError> {
        let (name, user) = match caller {
            _ if !self.is_enabled() => return Ok(None),
            Caller::Node => return Ok(None),
            Caller::Anonymous => return Err(AuthError::UserEmpty),
            Caller::Certified(name) => match self.user(name) {
                Ok(user) => (name, user),
                Err(_) => return Ok(Some(Limited { names: &[], access: Arc::default() })),
            },
            Caller::Token { user: name, revision } => match self.user(name) {
                Ok(user) if *revision >= user.password_revision.max(self.settings.enabled_revision) => (name, user),
                _ => return Err(AuthError::InvalidToken),
            },
        };

        let names = &user.roles;
        let look_up = || {
            let roles: Vec<&Role> =
                names.iter().filter_map(|name| self.roles.get(name.as_str())).map(Arc::as_ref).collect();
            names.iter().all(|name| name != ROOT).then(|| Arc::new(Access::of(&roles)))
        };
        Ok(self.held_roles.of(name, look_up).map(|access| Limited { names, access }))
    }

    /// Requires any authenticated caller.
    pub fn require_user(&self, caller: &Caller) -> Result<(), AuthError> {
        self.limits(caller).map(drop)
    }

    /// Requires the root role.
    pub fn require_root(&self, caller: &Caller) -> Result<(), AuthError> {
        self.limits(caller)?.map_or(Ok(()), |_| Err(AuthError::PermissionDenied))
    }

    /// Requires `role` or the root role.
    pub fn require_role(&self, caller: &Caller, role: &str) -> Result<(), AuthError> {
        let lacks = self.limits(caller)?.is_some_and(|limits| limits.names.iter().all(|held| held != role));
        if lacks { Err(AuthError::PermissionDenied) } else { Ok(()) }
    }

    /// Requires read permission for a key or range, given as in a request.
    pub fn require_read(&self, caller: &Caller, key: &[u8], range_end: &[u8]) -> Result<(), AuthError> {
        self.limits(caller)?.map_or(Ok(()), |limits| limits.read(key, range_end))
    }

    /// Requires write permission for one key.
    pub fn require_write(&self, caller: &Caller, key: &[u8]) -> Result<(), AuthError> {
        self.limits(caller)?.map_or(Ok(()), |limits| limits.write(key, &[], false))
    }

    /// Whether the caller may still read every key that it could read under `earlier`.
    pub fn keeps_read_access(&self, earlier: &AuthState, caller: &Caller) -> bool {
        match (earlier.limits(caller), self.limits(caller)) {
            (Err(_), _) | (_, Ok(None)) => true,
            (Ok(Some(before)), Ok(Some(now))) => now.access.readable.includes(&before.access.readable),
            (Ok(_), _) => false,
        }
    }
}

impl Store {
    /// The auth state that readers see.
    pub fn auth(&self) -> &Arc<AuthState> {
        &self.visible_records.auth
    }

    /// Checks a write against the newest state. Call it directly before [`evaluate`](Self::evaluate), so that no write
    /// follows the revocation of its permission in the log.
    pub fn authorize(&self, caller: &Caller, request: &WriteRequest) -> Result<(), AuthError> {
        let Some(limits) = self.head_records.auth.limits(caller)? else { return Ok(()) };
        let mut leases = BTreeSet::new();
        match request {
            WriteRequest::Put(put) => limits.put(put, &mut leases)?,
            WriteRequest::DeleteRange(delete) => limits.delete(delete)?,
            WriteRequest::Txn(txn) => limits.txn(txn, &mut leases)?,
            WriteRequest::LeaseGrant { .. } => {}
            WriteRequest::LeaseRevoke { id } => leases.extend([*id]),
            _ => return Err(AuthError::PermissionDenied),
        }
        self.authorize_leases(&limits, leases)
    }

    /// Like [`authorize`](Self::authorize). A write's guard reads its key, as a compare does.
    pub fn authorize_plan(&self, caller: &Caller, writes: &[PlannedWrite]) -> Result<(), AuthError> {
        let Some(limits) = self.head_records.auth.limits(caller)? else { return Ok(()) };
        writes.iter().try_for_each(|write| limits.write(&write.key, &[], true))?;
        self.authorize_leases(&limits, writes.iter().map(|write| LeaseId(write.lease)).collect())
    }

    /// Using a lease requires write permission for every key that is attached to it.
    fn authorize_leases(&self, limits: &Limited<'_>, leases: BTreeSet<LeaseId>) -> Result<(), AuthError> {
        let mut attached = leases.into_iter().filter_map(|id| self.lessor.get(id)).flat_map(|lease| lease.keys.iter());
        attached.try_for_each(|key| limits.write(key, &[], false))
    }
}
