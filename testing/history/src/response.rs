//! Responses, without their headers.

use netsy_api::etcdserverpb as pb;
use netsy_api::etcdserverpb::response_op;
use netsy_api::mvccpb::KeyValue;

/// The response to a successful operation, without its header.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    /// The response to Put.
    Put {
        /// The previous key-value pair, if `prev_kv` was set.
        prev: Option<KeyValue>,
    },
    /// The response to DeleteRange.
    DeleteRange {
        /// The number of keys deleted.
        deleted: i64,
        /// The deleted key-value pairs, if `prev_kv` was set.
        prevs: Vec<KeyValue>,
    },
    /// The response to Txn.
    Txn {
        /// Whether all compares succeeded.
        succeeded: bool,
        /// One for each operation of the branch taken.
        responses: Vec<Response>,
    },
    /// The response to Range.
    Range(RangeAnswer),
    /// The response to LeaseGrant.
    LeaseGrant {
        /// The granted TTL in seconds.
        ttl: i64,
    },
    /// The response to LeaseRevoke.
    LeaseRevoke,
    /// The response to LeaseKeepAlive.
    LeaseKeepAlive {
        /// The new TTL in seconds, or 0 if the lease does not exist.
        ttl: i64,
    },
    /// The response to LeaseTimeToLive.
    LeaseTimeToLive {
        /// The remaining TTL in seconds, or -1 if the lease does not exist.
        ttl: i64,
        /// The granted TTL in seconds.
        granted: i64,
        /// The attached keys, if requested, in any order.
        keys: Vec<bytes::Bytes>,
    },
    /// The response to Compact.
    Compact,
    /// A transaction operation whose response is empty or of an unknown kind.
    Nothing,
}

/// The response to Range.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RangeAnswer {
    /// The key-value pairs returned.
    pub kvs: Vec<KeyValue>,
    /// Whether the limit cut the result short.
    pub more: bool,
    /// The number of keys in the range, ignoring the limit.
    pub count: i64,
}

impl Response {
    /// Whether the response shows that keys were changed.
    pub fn wrote(&self) -> bool {
        match self {
            Self::Put { .. } => true,
            Self::DeleteRange { deleted, .. } => *deleted > 0,
            Self::Txn { responses, .. } => responses.iter().any(Self::wrote),
            _ => false,
        }
    }
}

impl From<pb::RangeResponse> for RangeAnswer {
    fn from(from: pb::RangeResponse) -> Self {
        Self { kvs: from.kvs, more: from.more, count: from.count }
    }
}

impl From<pb::RangeResponse> for Response {
    fn from(from: pb::RangeResponse) -> Self {
        Self::Range(from.into())
    }
}

impl From<pb::PutResponse> for Response {
    fn from(from: pb::PutResponse) -> Self {
        Self::Put { prev: from.prev_kv }
    }
}

impl From<pb::DeleteRangeResponse> for Response {
    fn from(from: pb::DeleteRangeResponse) -> Self {
        Self::DeleteRange { deleted: from.deleted, prevs: from.prev_kvs }
    }
}

impl From<pb::TxnResponse> for Response {
    fn from(from: pb::TxnResponse) -> Self {
        let responses = from.responses.into_iter().map(|op| match op.response {
            Some(response_op::Response::ResponseRange(range)) => range.into(),
            Some(response_op::Response::ResponsePut(put)) => put.into(),
            Some(response_op::Response::ResponseDeleteRange(delete)) => delete.into(),
            Some(response_op::Response::ResponseTxn(txn)) => txn.into(),
            None => Self::Nothing,
        });
        Self::Txn { succeeded: from.succeeded, responses: responses.collect() }
    }
}

impl From<pb::LeaseGrantResponse> for Response {
    fn from(from: pb::LeaseGrantResponse) -> Self {
        Self::LeaseGrant { ttl: from.ttl }
    }
}

impl From<pb::LeaseRevokeResponse> for Response {
    fn from(_: pb::LeaseRevokeResponse) -> Self {
        Self::LeaseRevoke
    }
}

impl From<pb::LeaseKeepAliveResponse> for Response {
    fn from(from: pb::LeaseKeepAliveResponse) -> Self {
        Self::LeaseKeepAlive { ttl: from.ttl }
    }
}

impl From<pb::LeaseTimeToLiveResponse> for Response {
    fn from(from: pb::LeaseTimeToLiveResponse) -> Self {
        Self::LeaseTimeToLive { ttl: from.ttl, granted: from.granted_ttl, keys: from.keys }
    }
}

impl From<pb::CompactionResponse> for Response {
    fn from(_: pb::CompactionResponse) -> Self {
        Self::Compact
    }
}
