//! Client certificates: whom they name, and which of them may change the cluster (docs/decisions/0010).

use crate::rpc::Rpc;
use crate::status::{Code, Status};
use netsy_mvcc::auth::Caller;
use netsy_net::{Identity, InvalidIdentity, Role};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

const PLAIN_PREFIX: &str = "cn:";

/// A verified client certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Certificate {
    /// It has a `netsy://` name of this cluster.
    Netsy(Arc<Identity>),
    /// It is signed by a trusted CA. The common name may be empty.
    Plain {
        /// The user that it authenticates.
        common_name: Arc<str>,
    },
}

impl Certificate {
    pub(crate) fn caller(&self) -> Caller {
        match self {
            Self::Netsy(identity) if identity.role == Role::Peer => Caller::Node,
            Self::Netsy(identity) => Caller::Certified(identity.name.as_str().into()),
            Self::Plain { common_name } if common_name.is_empty() => Caller::Anonymous,
            Self::Plain { common_name } => Caller::Certified(common_name.clone()),
        }
    }
}

/// The form in which a forwarded request carries it.
impl fmt::Display for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Netsy(identity) => identity.fmt(f),
            Self::Plain { common_name } => write!(f, "{PLAIN_PREFIX}{common_name}"),
        }
    }
}

impl FromStr for Certificate {
    type Err = InvalidIdentity;

    fn from_str(text: &str) -> Result<Self, InvalidIdentity> {
        Ok(match text.strip_prefix(PLAIN_PREFIX) {
            Some(common_name) => Self::Plain { common_name: common_name.into() },
            None => Self::Netsy(Arc::new(text.parse()?)),
        })
    }
}

/// Refuses a call that changes the cluster unless the certificate allows it. This is in addition to the root role.
pub(crate) fn permit(rpc: Rpc, certificate: Option<&Certificate>, plain_operates: bool) -> Result<(), Status> {
    // The other member calls change nothing outside etcd mode, and check for themselves.
    let changes_cluster = matches!(
        rpc,
        Rpc::OperatorMovePrimary
            | Rpc::OperatorSetCluster
            | Rpc::OperatorSetElections
            | Rpc::OperatorSetDataKey
            | Rpc::OperatorMoveBucket
            | Rpc::OperatorMigrate
            | Rpc::OperatorCheckCutover
            | Rpc::OperatorRemoveNode
            | Rpc::OperatorRecover
            | Rpc::MoveLeader
            | Rpc::MemberRemove
    );
    if changes_cluster { require_operator(rpc, certificate, plain_operates) } else { Ok(()) }
}

/// A client without a certificate passes: its listener does not ask for one.
pub(crate) fn require_operator(
    rpc: Rpc,
    certificate: Option<&Certificate>,
    plain_operates: bool,
) -> Result<(), Status> {
    let (who, cluster) = match certificate {
        Some(Certificate::Netsy(identity)) if identity.role == Role::Client => {
            (identity.to_string(), &*identity.cluster_id)
        }
        Some(Certificate::Plain { common_name }) if !plain_operates => (format!("{common_name:?}"), "CLUSTER"),
        _ => return Ok(()),
    };
    Err(Status::new(
        Code::PermissionDenied,
        format!(
            "netsy: {who} may not call {}, which changes the cluster: connect with an operator's certificate \
             (netsy://{cluster}/operator/NAME, `netsy certs operator NAME` creates one) or with a node's",
            rpc.method()
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_changes_need_an_operator_or_node_certificate() {
        let who = |text: &str| Some(text.parse::<Certificate>().expect("an identity"));
        let may = |rpc, who: &Option<Certificate>| permit(rpc, who.as_ref(), false).is_ok();
        let client = who("netsy://c/client/app");
        let others = [None, who("netsy://c/operator/alice"), who("netsy://c/peer/n1")];
        for &rpc in Rpc::ALL {
            assert!(others.iter().all(|who| may(rpc, who)), "{rpc:?}");
            let reads = matches!(
                rpc,
                Rpc::OperatorCluster
                    | Rpc::OperatorElections
                    | Rpc::OperatorUsage
                    | Rpc::OperatorTop
                    | Rpc::OperatorMigration
                    | Rpc::OperatorMigrationBarrier
            );
            let operators = rpc.service() == "netsy.operator.Operator" && !reads;
            let same = matches!(rpc, Rpc::MoveLeader | Rpc::MemberRemove);
            assert_eq!(may(rpc, &client), !operators && !same, "{rpc:?}");
            assert_eq!(may(rpc, &who("cn:app")), !operators && !same, "{rpc:?}");
            assert!(permit(rpc, who("cn:app").as_ref(), true).is_ok(), "{rpc:?}");
        }
        let refused = permit(Rpc::OperatorRecover, client.as_ref(), true).expect_err("refused");
        assert_eq!(refused.code, Code::PermissionDenied);
        for part in ["netsy://c/client/app", "Recover", "netsy://c/operator/NAME", "netsy certs operator"] {
            assert!(refused.message.contains(part), "{refused}");
        }
    }
}
