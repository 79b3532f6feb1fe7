//! Client operations: request, node, times and outcome.

use crate::response::Response;
use netsy_api::etcdserverpb::request_op::Request as OpRequest;
use netsy_api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use std::fmt;

/// A client's request.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// A put. Values should be unique within a run, so that a put of unknown outcome can be identified in the log.
    Put(PutRequest),
    /// A delete.
    DeleteRange(DeleteRangeRequest),
    /// A transaction.
    Txn(TxnRequest),
    /// A read, linearizable or serializable, at the current or a past revision.
    Range(RangeRequest),
    /// A lease grant. Clients choose the IDs, which are unique within a run.
    LeaseGrant {
        /// The lease ID; not 0.
        id: i64,
        /// The requested TTL in seconds.
        ttl: i64,
    },
    /// A lease revocation.
    LeaseRevoke {
        /// The lease ID.
        id: i64,
    },
    /// A lease renewal.
    LeaseKeepAlive {
        /// The lease ID.
        id: i64,
    },
    /// A query for a lease's remaining TTL.
    LeaseTimeToLive {
        /// The lease ID.
        id: i64,
        /// Whether to list the attached keys.
        keys: bool,
    },
    /// A compaction.
    Compact {
        /// The lowest revision that stays readable.
        revision: i64,
    },
}

/// One operation.
#[derive(Clone, Debug, PartialEq)]
pub struct Op {
    /// The client that sent the request.
    pub client: u32,
    /// The node that received it.
    pub node: u32,
    /// Identifies the node's process: any number that changes with each restart.
    pub session: u64,
    /// When the request was sent, in the unit that [`crate::Rules::units_per_second`] defines.
    pub invoked: u64,
    /// When the response arrived. Meaningless if the outcome is unknown.
    pub returned: u64,
    /// The request.
    pub request: Request,
    /// Its outcome.
    pub outcome: Outcome,
}

/// The outcome of an operation, as the client saw it.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// Success.
    Done(Done),
    /// A definite failure: the request did not take effect and never will.
    Refused(Refusal),
    /// No response, or an ambiguous error: the request may take effect once, at any later time, or never.
    Unknown,
}

/// A successful response.
#[derive(Clone, Debug, PartialEq)]
pub struct Done {
    /// The revision in the header.
    pub revision: i64,
    /// The rest of the response.
    pub response: Response,
}

/// Errors that guarantee that the request had no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The requested revision is compacted.
    Compacted,
    /// The requested revision does not exist yet.
    FutureRevision,
    /// A put with `ignore_value` or `ignore_lease` named a missing key.
    KeyNotFound,
    /// The lease does not exist.
    LeaseNotFound,
    /// A lease with this ID already exists.
    LeaseExists,
    /// Any other definite failure. The checker does not verify that it was justified.
    Other(String),
}

impl Refusal {
    /// Classifies one of etcd's error messages. On `None`, the caller must classify the error by its gRPC code.
    pub fn from_message(text: &str) -> Option<Self> {
        Some(match text {
            "etcdserver: mvcc: required revision has been compacted" => Self::Compacted,
            "etcdserver: mvcc: required revision is a future revision" => Self::FutureRevision,
            "etcdserver: key not found" => Self::KeyNotFound,
            "etcdserver: requested lease not found" => Self::LeaseNotFound,
            "etcdserver: lease already exists" => Self::LeaseExists,
            _ => return None,
        })
    }

    /// Like [`from_message`](Self::from_message), with the two errors after which etcd's clients may safely retry a write.
    pub fn from_error(text: &str) -> Option<Self> {
        let is_undone = ["etcdserver: leader changed", "etcdserver: no leader"].contains(&text);
        Self::from_message(text).or_else(|| is_undone.then(|| Self::Other(text.to_owned())))
    }
}

impl Op {
    /// The response, if the operation succeeded.
    pub fn done(&self) -> Option<&Done> {
        match &self.outcome {
            Outcome::Done(done) => Some(done),
            _ => None,
        }
    }

    /// Whether the operation may have taken effect.
    pub fn may_have_happened(&self) -> bool {
        !matches!(self.outcome, Outcome::Refused(_))
    }

    /// Whether the response shows that keys changed, in which case its header has the write's revision. A revoke's
    /// response never shows this.
    pub fn wrote(&self) -> bool {
        self.done().is_some_and(|done| done.response.wrote())
    }
}

impl Request {
    /// Whether the request could change keys.
    pub fn may_write(&self) -> bool {
        match self {
            Self::Put(_) | Self::DeleteRange(_) | Self::LeaseRevoke { .. } => true,
            Self::Txn(txn) => ops_write(&txn.success) || ops_write(&txn.failure),
            _ => false,
        }
    }

    /// Whether the response may be stale. etcd treats a transaction of only serializable reads as serializable.
    pub fn is_serializable(&self) -> bool {
        match self {
            Self::Range(range) => range.serializable,
            Self::Txn(txn) => txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
                Some(OpRequest::RequestRange(range)) => range.serializable,
                _ => false,
            }),
            _ => false,
        }
    }

    /// Whether etcd guarantees a header revision at least as high as any observed before the request was sent.
    pub(crate) fn is_linearizable(&self) -> bool {
        match self {
            Self::LeaseKeepAlive { .. } | Self::LeaseTimeToLive { .. } => false,
            other => !other.is_serializable(),
        }
    }

    /// Whether this is a Put, DeleteRange, Txn or Range. One node's revisions never decrease across such responses.
    pub(crate) fn is_kv(&self) -> bool {
        matches!(self, Self::Put(_) | Self::DeleteRange(_) | Self::Txn(_) | Self::Range(_))
    }
}

fn ops_write(ops: &[RequestOp]) -> bool {
    ops.iter().any(|op| match &op.request {
        Some(OpRequest::RequestPut(_) | OpRequest::RequestDeleteRange(_)) => true,
        Some(OpRequest::RequestTxn(txn)) => ops_write(&txn.success) || ops_write(&txn.failure),
        _ => false,
    })
}

/// Printed requests and responses are truncated to this many bytes.
const PRINTED_BYTES_MAX: usize = 400;

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Op { client, node, session, invoked, returned, request, outcome } = self;
        write!(f, "client {client} at node {node}/{session}, {invoked}..")?;
        match outcome {
            Outcome::Unknown => write!(f, "?")?,
            _ => write!(f, "{returned}")?,
        }
        write!(f, ": {} -> ", truncate(format!("{request:?}")))?;
        match outcome {
            Outcome::Done(done) => write!(f, "@{} {}", done.revision, truncate(format!("{:?}", done.response))),
            other => write!(f, "{other:?}"),
        }
    }
}

fn truncate(mut text: String) -> String {
    if text.len() > PRINTED_BYTES_MAX {
        let at = (0..=PRINTED_BYTES_MAX).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0);
        text.truncate(at);
        text.push('…');
    }
    text
}
