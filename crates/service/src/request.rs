//! Typed requests, and their validation.

use crate::errors::{request_too_large, status};
use crate::kv::deep_txn::decode_txn;
use crate::kv::plan::{check_plan, decode_plan};
use crate::rpc::Rpc;
use crate::status::{Code, Status};
use bytes::Bytes;
use netsy_api::etcdserverpb::alarm_request::AlarmAction;
use netsy_api::{etcdserverpb as pb, health, operator, plan, v3electionpb, v3lockpb};
use prost::Message;

/// etcd counts its own envelope in the size of a write, and it is about this large.
pub(crate) const ETCD_ENVELOPE_BYTES: usize = 32;

macro_rules! requests {
    ($($rpc:ident($message:ty) $(by $decode:path)?,)*) => {
        /// A request that has one response. It has no `Debug`, because some hold passwords.
        #[derive(Clone, PartialEq)]
        #[non_exhaustive]
        pub enum Request {
            $($rpc($message),)*
        }

        impl Request {
            /// The procedure that it calls.
            pub fn rpc(&self) -> Rpc {
                match self { $(Self::$rpc(_) => Rpc::$rpc,)* }
            }

            pub(crate) fn decode(rpc: Rpc, encoded: Bytes) -> Result<Self, Status> {
                match rpc {
                    $(Rpc::$rpc => requests!(@decoder $($decode)?)(encoded).map(Self::$rpc),)*
                    _ => Err(Status::unimplemented(format!("netsy: {} is a streaming call", rpc.method()))),
                }
            }

            fn encode(&self) -> Bytes {
                match self { $(Self::$rpc(message) => message.encode_to_vec().into(),)* }
            }
        }
    };
    (@decoder) => { decode };
    (@decoder $decode:path) => { $decode };
}

requests! {
    Txn(pb::TxnRequest) by decode_txn,
    Range(pb::RangeRequest),
    Put(pb::PutRequest),
    DeleteRange(pb::DeleteRangeRequest),
    LeaseGrant(pb::LeaseGrantRequest),
    LeaseRevoke(pb::LeaseRevokeRequest),
    LeaseKeepAlive(pb::LeaseKeepAliveRequest),
    LeaseTimeToLive(pb::LeaseTimeToLiveRequest),
    LeaseLeases(pb::LeaseLeasesRequest),
    MemberAdd(pb::MemberAddRequest),
    MemberRemove(pb::MemberRemoveRequest),
    MemberUpdate(pb::MemberUpdateRequest),
    MemberList(pb::MemberListRequest),
    MemberPromote(pb::MemberPromoteRequest),
    Alarm(pb::AlarmRequest),
    Status(pb::StatusRequest),
    Defragment(pb::DefragmentRequest),
    Hash(pb::HashRequest),
    HashKv(pb::HashKvRequest),
    MoveLeader(pb::MoveLeaderRequest),
    Downgrade(pb::DowngradeRequest),
    AuthStatus(pb::AuthStatusRequest),
    Authenticate(pb::AuthenticateRequest),
    Compact(pb::CompactionRequest),
    AuthEnable(pb::AuthEnableRequest),
    AuthDisable(pb::AuthDisableRequest),
    UserAdd(pb::AuthUserAddRequest),
    UserGet(pb::AuthUserGetRequest),
    UserList(pb::AuthUserListRequest),
    UserDelete(pb::AuthUserDeleteRequest),
    UserChangePassword(pb::AuthUserChangePasswordRequest),
    UserGrantRole(pb::AuthUserGrantRoleRequest),
    UserRevokeRole(pb::AuthUserRevokeRoleRequest),
    RoleAdd(pb::AuthRoleAddRequest),
    RoleGet(pb::AuthRoleGetRequest),
    RoleList(pb::AuthRoleListRequest),
    RoleDelete(pb::AuthRoleDeleteRequest),
    RoleGrantPermission(pb::AuthRoleGrantPermissionRequest),
    RoleRevokePermission(pb::AuthRoleRevokePermissionRequest),
    Lock(v3lockpb::LockRequest),
    Unlock(v3lockpb::UnlockRequest),
    Campaign(v3electionpb::CampaignRequest),
    Proclaim(v3electionpb::ProclaimRequest),
    Leader(v3electionpb::LeaderRequest),
    Resign(v3electionpb::ResignRequest),
    OperatorCluster(operator::ClusterRequest),
    OperatorMovePrimary(operator::MovePrimaryRequest),
    OperatorSetCluster(operator::SetClusterRequest),
    OperatorRemoveNode(operator::RemoveNodeRequest),
    OperatorRecover(operator::RecoverRequest),
    HealthCheck(health::HealthCheckRequest),
    OperatorElections(operator::ElectionsRequest),
    OperatorSetElections(operator::SetElectionsRequest),
    OperatorSetDataKey(operator::SetDataKeyRequest),
    OperatorMigration(operator::MigrationRequest),
    OperatorMigrate(operator::MigrateRequest),
    OperatorMigrationBarrier(operator::MigrationBarrierRequest),
    OperatorCheckCutover(operator::CheckCutoverRequest),
    OperatorUsage(operator::UsageRequest),
    OperatorTop(operator::TopRequest),
    WritePlan(plan::WritePlanRequest) by decode_plan,
    OperatorMoveBucket(operator::MoveBucketRequest),
}

/// A request together with its encoding, so that forwarding and retries need no copy.
pub struct Envelope {
    pub(crate) request: Request,
    pub(crate) encoded: Bytes,
}

impl Envelope {
    /// Decodes a request of `rpc`.
    pub fn decode(rpc: Rpc, encoded: Bytes) -> Result<Self, Status> {
        Ok(Self { request: Request::decode(rpc, encoded.clone())?, encoded })
    }

    /// Checks what does not depend on the state. As in etcd, an invalid request is reported before one that is too large.
    pub(crate) fn validate(&self, txn_ops_max: usize, request_bytes_max: usize) -> Result<(), Status> {
        let checked = match &self.request {
            Request::Range(range) => netsy_mvcc::check_range(range).map(drop),
            Request::Put(put) => netsy_mvcc::check_put(put),
            Request::DeleteRange(delete) => netsy_mvcc::check_delete(delete),
            Request::Txn(txn) => netsy_mvcc::check_txn(txn, txn_ops_max),
            // It has a size limit of its own.
            Request::WritePlan(plan) => return check_plan(plan),
            _ => Ok(()),
        };
        checked.map_err(|error| status(error.into()))?;
        if self.encoded.len() + ETCD_ENVELOPE_BYTES > request_bytes_max && self.request.needs_primary() {
            return Err(request_too_large());
        }
        Ok(())
    }
}

impl From<Request> for Envelope {
    fn from(request: Request) -> Self {
        Self { encoded: request.encode(), request }
    }
}

impl Request {
    /// Whether it returns keys, leases or their hashes, and changes nothing.
    pub(crate) fn reads_data(&self) -> bool {
        match self {
            Self::Txn(txn) => netsy_mvcc::is_read_only(txn),
            Self::OperatorUsage(_) => true,
            other => {
                matches!(other.rpc(), Rpc::Range | Rpc::LeaseTimeToLive | Rpc::LeaseLeases | Rpc::Hash | Rpc::HashKv)
            }
        }
    }

    /// Whether a node without data may run it. Any request that is not listed could report that node's empty state as the
    /// cluster's.
    pub(crate) fn works_without_data(&self) -> bool {
        match self {
            // These wait for a read index or for a commit.
            _ if self.needs_primary() => true,
            Self::Range(range) => !range.serializable,
            Self::Txn(txn) => !netsy_mvcc::all_serializable(txn),
            Self::Alarm(_) => true,
            // These consist of nested requests.
            Self::Lock(_)
            | Self::Unlock(_)
            | Self::Campaign(_)
            | Self::Proclaim(_)
            | Self::Leader(_)
            | Self::Resign(_) => true,
            // An operator needs these to examine the node and to recover the cluster.
            Self::Authenticate(_)
            | Self::Status(_)
            | Self::MemberList(_)
            | Self::MoveLeader(_)
            | Self::HealthCheck(_)
            | Self::OperatorCluster(_)
            | Self::OperatorElections(_)
            | Self::OperatorRecover(_)
            | Self::OperatorTop(_) => true,
            _ => false,
        }
    }

    /// Whether a replica must forward it.
    pub(crate) fn needs_primary(&self) -> bool {
        match self {
            Self::Txn(txn) => !netsy_mvcc::is_read_only(txn),
            Self::Alarm(alarm) => alarm.action != AlarmAction::Get as i32,
            Self::Put(_)
            | Self::DeleteRange(_)
            | Self::Compact(_)
            | Self::LeaseGrant(_)
            | Self::LeaseRevoke(_)
            | Self::LeaseKeepAlive(_)
            | Self::LeaseTimeToLive(_)
            | Self::MemberAdd(_)
            | Self::MemberRemove(_)
            | Self::MemberUpdate(_)
            | Self::MemberPromote(_)
            | Self::OperatorMovePrimary(_)
            | Self::OperatorSetCluster(_)
            | Self::OperatorSetElections(_)
            | Self::OperatorSetDataKey(_)
            | Self::OperatorMoveBucket(_)
            | Self::OperatorMigration(_)
            | Self::OperatorMigrate(_)
            | Self::OperatorCheckCutover(_)
            | Self::OperatorMigrationBarrier(_)
            | Self::WritePlan(_)
            | Self::OperatorRemoveNode(_) => true,
            other => other.rpc().changes_auth(),
        }
    }
}

/// Decodes a request.
///
/// A malformed message fails with [`Code::Internal`], as in other gRPC servers. One that is nested beyond the decoder's
/// recursion limit fails with [`Code::InvalidArgument`].
pub fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|e| {
        // prost's message for this case lists every enclosing field.
        if is_recursion_limit(&e) {
            return Status::new(Code::InvalidArgument, "netsy: the request is nested too deeply");
        }
        Status::internal(format!("grpc: error unmarshalling request: {e}"))
    })
}

/// prost keeps the kind of a `DecodeError` private, so only its text identifies this case.
fn is_recursion_limit(error: &prost::DecodeError) -> bool {
    error.to_string().ends_with("recursion limit reached")
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op::Request};

    #[test]
    fn excessive_nesting_gets_a_clear_error() {
        let txn =
            |operation| TxnRequest { success: vec![RequestOp { request: Some(operation) }], ..TxnRequest::default() };
        let nested = |levels: usize| {
            let innermost = txn(Request::RequestPut(PutRequest::default()));
            let txn = (1..levels).fold(innermost, |inner, _| txn(Request::RequestTxn(inner)));
            decode::<TxnRequest>(txn.encode_to_vec().into())
        };
        assert!(nested(50).is_ok());
        for levels in [51, 100, 1000] {
            let refused = nested(levels).unwrap_err();
            assert_eq!(refused.code, Code::InvalidArgument, "{levels}");
            assert!(refused.message.contains("nested too deeply"), "{}", refused.message);
        }
        let damaged = decode::<TxnRequest>(Bytes::from_static(&[0x0a, 5, 1])).unwrap_err();
        assert_eq!(damaged.code, Code::Internal);
    }
}
