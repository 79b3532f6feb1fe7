//! The table of all RPCs that this server knows.

use crate::errors::timed_out;
use crate::status::Status;

/// An RPC's streaming type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    Unary,
    ServerStream,
    BidiStream,
}

impl Flow {
    /// The label that gRPC metrics use.
    pub fn label(self) -> &'static str {
        match self {
            Self::Unary => "unary",
            Self::ServerStream => "server_stream",
            Self::BidiStream => "bidi_stream",
        }
    }
}

macro_rules! rpcs {
    ($($name:ident = $service:literal / $method:literal, $flow:ident;)*) => {
        /// A remote procedure.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum Rpc {
            $($name,)*
        }

        impl Rpc {
            /// All RPCs, in the order of their discriminants.
            pub const ALL: &'static [Rpc] = &[$(Rpc::$name,)*];

            /// The RPC with this HTTP path.
            pub fn of_path(path: &str) -> Option<Rpc> {
                match path {
                    $(concat!("/", $service, "/", $method) => Some(Rpc::$name),)*
                    _ => None,
                }
            }

            /// The RPC's HTTP path.
            pub fn path(self) -> &'static str {
                match self { $(Rpc::$name => concat!("/", $service, "/", $method),)* }
            }

            /// The full name of the RPC's service.
            pub fn service(self) -> &'static str {
                match self { $(Rpc::$name => $service,)* }
            }

            /// The RPC's method name.
            pub fn method(self) -> &'static str {
                match self { $(Rpc::$name => $method,)* }
            }

            /// The RPC's streaming type.
            pub fn flow(self) -> Flow {
                match self { $(Rpc::$name => Flow::$flow,)* }
            }
        }
    };
}

rpcs! {
    Range = "etcdserverpb.KV" / "Range", Unary;
    Put = "etcdserverpb.KV" / "Put", Unary;
    Txn = "etcdserverpb.KV" / "Txn", Unary;
    LeaseKeepAlive = "etcdserverpb.Lease" / "LeaseKeepAlive", BidiStream;
    Watch = "etcdserverpb.Watch" / "Watch", BidiStream;
    DeleteRange = "etcdserverpb.KV" / "DeleteRange", Unary;
    RangeStream = "etcdserverpb.KV" / "RangeStream", ServerStream;
    Compact = "etcdserverpb.KV" / "Compact", Unary;
    LeaseGrant = "etcdserverpb.Lease" / "LeaseGrant", Unary;
    LeaseRevoke = "etcdserverpb.Lease" / "LeaseRevoke", Unary;
    LeaseTimeToLive = "etcdserverpb.Lease" / "LeaseTimeToLive", Unary;
    LeaseLeases = "etcdserverpb.Lease" / "LeaseLeases", Unary;
    MemberAdd = "etcdserverpb.Cluster" / "MemberAdd", Unary;
    MemberRemove = "etcdserverpb.Cluster" / "MemberRemove", Unary;
    MemberUpdate = "etcdserverpb.Cluster" / "MemberUpdate", Unary;
    MemberList = "etcdserverpb.Cluster" / "MemberList", Unary;
    MemberPromote = "etcdserverpb.Cluster" / "MemberPromote", Unary;
    Alarm = "etcdserverpb.Maintenance" / "Alarm", Unary;
    Status = "etcdserverpb.Maintenance" / "Status", Unary;
    Defragment = "etcdserverpb.Maintenance" / "Defragment", Unary;
    Hash = "etcdserverpb.Maintenance" / "Hash", Unary;
    HashKv = "etcdserverpb.Maintenance" / "HashKV", Unary;
    Snapshot = "etcdserverpb.Maintenance" / "Snapshot", ServerStream;
    MoveLeader = "etcdserverpb.Maintenance" / "MoveLeader", Unary;
    Downgrade = "etcdserverpb.Maintenance" / "Downgrade", Unary;
    AuthStatus = "etcdserverpb.Auth" / "AuthStatus", Unary;
    Authenticate = "etcdserverpb.Auth" / "Authenticate", Unary;
    AuthEnable = "etcdserverpb.Auth" / "AuthEnable", Unary;
    AuthDisable = "etcdserverpb.Auth" / "AuthDisable", Unary;
    UserAdd = "etcdserverpb.Auth" / "UserAdd", Unary;
    UserGet = "etcdserverpb.Auth" / "UserGet", Unary;
    UserList = "etcdserverpb.Auth" / "UserList", Unary;
    UserDelete = "etcdserverpb.Auth" / "UserDelete", Unary;
    UserChangePassword = "etcdserverpb.Auth" / "UserChangePassword", Unary;
    UserGrantRole = "etcdserverpb.Auth" / "UserGrantRole", Unary;
    UserRevokeRole = "etcdserverpb.Auth" / "UserRevokeRole", Unary;
    RoleAdd = "etcdserverpb.Auth" / "RoleAdd", Unary;
    RoleGet = "etcdserverpb.Auth" / "RoleGet", Unary;
    RoleList = "etcdserverpb.Auth" / "RoleList", Unary;
    RoleDelete = "etcdserverpb.Auth" / "RoleDelete", Unary;
    RoleGrantPermission = "etcdserverpb.Auth" / "RoleGrantPermission", Unary;
    RoleRevokePermission = "etcdserverpb.Auth" / "RoleRevokePermission", Unary;
    Lock = "v3lockpb.Lock" / "Lock", Unary;
    Unlock = "v3lockpb.Lock" / "Unlock", Unary;
    Campaign = "v3electionpb.Election" / "Campaign", Unary;
    Proclaim = "v3electionpb.Election" / "Proclaim", Unary;
    Leader = "v3electionpb.Election" / "Leader", Unary;
    Observe = "v3electionpb.Election" / "Observe", ServerStream;
    Resign = "v3electionpb.Election" / "Resign", Unary;
    OperatorCluster = "netsy.operator.Operator" / "Cluster", Unary;
    OperatorMovePrimary = "netsy.operator.Operator" / "MovePrimary", Unary;
    OperatorSetCluster = "netsy.operator.Operator" / "SetCluster", Unary;
    OperatorRemoveNode = "netsy.operator.Operator" / "RemoveNode", Unary;
    OperatorRecover = "netsy.operator.Operator" / "Recover", Unary;
    HealthCheck = "grpc.health.v1.Health" / "Check", Unary;
    HealthWatch = "grpc.health.v1.Health" / "Watch", ServerStream;
    OperatorElections = "netsy.operator.Operator" / "Elections", Unary;
    OperatorSetElections = "netsy.operator.Operator" / "SetElections", Unary;
    OperatorSetDataKey = "netsy.operator.Operator" / "SetDataKey", Unary;
    OperatorMigration = "netsy.operator.Operator" / "Migration", Unary;
    OperatorMigrate = "netsy.operator.Operator" / "Migrate", Unary;
    OperatorMigrationBarrier = "netsy.operator.Operator" / "MigrationBarrier", Unary;
    OperatorCheckCutover = "netsy.operator.Operator" / "CheckCutover", Unary;
    OperatorUsage = "netsy.operator.Operator" / "Usage", Unary;
    OperatorTop = "netsy.operator.Operator" / "Top", Unary;
    WritePlan = "netsy.plan.Plans" / "WritePlan", Unary;
    OperatorMoveBucket = "netsy.operator.Operator" / "MoveBucket", Unary;
}

impl Rpc {
    /// Whether a node that cannot apply refuses it. The others let an operator examine and repair the cluster.
    pub fn is_refused_in_stall(self) -> bool {
        match self.service() {
            "etcdserverpb.Maintenance" => self == Self::Snapshot,
            "etcdserverpb.Auth" => !matches!(self, Self::Authenticate | Self::AuthStatus),
            "etcdserverpb.Cluster" | "netsy.operator.Operator" | "grpc.health.v1.Health" => false,
            _ => true,
        }
    }

    /// The error for a response that could not be prepared. A write has committed by then, and must not look refused.
    pub fn response_failure(self, cause: Status) -> Status {
        let only_reads = matches!(self, Self::Range | Self::RangeStream | Self::Watch);
        if only_reads { cause } else { timed_out() }
    }

    /// Whether it changes users, roles or the state of authentication.
    pub(crate) fn changes_auth(self) -> bool {
        let reads =
            [Self::AuthStatus, Self::Authenticate, Self::UserGet, Self::UserList, Self::RoleGet, Self::RoleList];
        (Self::AuthStatus as u8..=Self::RoleRevokePermission as u8).contains(&(self as u8)) && !reads.contains(&self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_and_names_agree() {
        for &rpc in Rpc::ALL {
            assert_eq!(rpc.path(), format!("/{}/{}", rpc.service(), rpc.method()));
            assert_eq!(Rpc::of_path(rpc.path()), Some(rpc));
        }
        assert_eq!(Rpc::of_path("/etcdserverpb.Auth/UserRename"), None);
        assert_eq!(Rpc::of_path("/etcdserverpb.KV/range"), None);
        assert_eq!(Rpc::ALL[Rpc::HealthWatch as usize], Rpc::HealthWatch);
    }
}
