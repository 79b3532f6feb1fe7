//! Write requests and their results.

use crate::range_reader::RangeResult;
use crate::types::{Event, KvRef};
use netsy_api::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};
use netsy_api::ids::{LeaseId, Position, Revision};
use netsy_api::log::{AlarmKind, Entry};
use std::sync::Arc;

/// A request that may change the state.
#[derive(Clone, Debug, PartialEq)]
pub enum WriteRequest {
    /// etcd's Put.
    Put(PutRequest),
    /// etcd's DeleteRange.
    DeleteRange(DeleteRangeRequest),
    /// etcd's Txn. A read-only one works too, but should use [`TxnReader`](crate::TxnReader).
    Txn(TxnRequest),
    /// Grants a lease.
    LeaseGrant {
        /// The requested ID; 0 selects the first unused one of `candidates`.
        id: LeaseId,
        /// The requested TTL in seconds.
        ttl_seconds: i64,
        /// Random IDs to choose from. Only positive ones are used.
        candidates: Vec<LeaseId>,
        /// The start of the TTL, in monotonic milliseconds.
        now_ms: u64,
    },
    /// Revokes a lease and deletes its keys.
    LeaseRevoke {
        /// The lease.
        id: LeaseId,
    },
    /// Revokes an expired lease. Does nothing if it no longer exists or was renewed.
    LeaseExpire {
        /// The lease.
        id: LeaseId,
        /// The current time, in monotonic milliseconds.
        now_ms: u64,
    },
    /// Records the remaining TTLs of leases. Skips those that are missing or expired.
    LeaseCheckpoint {
        /// The leases.
        ids: Vec<LeaseId>,
        /// The checkpoint's time, in monotonic milliseconds. A lease renewed since then keeps its full TTL.
        now_ms: u64,
    },
    /// Compacts the history below a revision.
    Compact {
        /// The lowest revision that stays readable.
        revision: Revision,
    },
    /// Raises or clears an alarm.
    Alarm {
        /// The affected member.
        member_id: u64,
        /// The alarm's type.
        alarm: AlarmKind,
        /// True to raise the alarm, false to clear it.
        active: bool,
    },
}

/// The result of evaluating a request.
///
/// Respond only once [`Store::last_index`](crate::Store::last_index), as of the evaluation, is committed. That applies
/// even if nothing changed, because the result may depend on earlier entries (R8).
#[derive(Clone, Debug, PartialEq)]
pub struct Evaluated {
    /// The entry to replicate; `None` if nothing changed.
    pub entry: Option<Arc<Entry>>,
    /// The position of the entry's first mutation, or the next free position if there is no entry.
    pub first_position: Position,
    /// The result for the client.
    pub outcome: Outcome,
    /// Key changes, in order.
    pub events: Vec<Event>,
    /// The revision for the response header.
    pub revision: Revision,
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The result of a put.
    Put {
        /// The previous version, with `prev_kv`.
        prev: Option<KvRef>,
    },
    /// The result of a delete.
    DeleteRange {
        /// The number of keys deleted.
        deleted: i64,
        /// The previous versions in key order, with `prev_kv`.
        prevs: Vec<KvRef>,
    },
    /// The result of a transaction.
    Txn(TxnResult),
    /// The result of a lease grant.
    LeaseGrant {
        /// The lease.
        id: LeaseId,
        /// The granted TTL in seconds.
        ttl_seconds: i64,
    },
    /// The result of a lease revoke.
    LeaseRevoke,
    /// The result of a lease expiry.
    LeaseExpire {
        /// Whether the lease was revoked. False together with an entry means that only some keys were deleted: retry.
        revoked: bool,
    },
    /// The result of a lease checkpoint.
    LeaseCheckpoint,
    /// The result of a compaction.
    Compact,
    /// The alarms to list in the response. Empty if the request cleared an alarm that was not active.
    Alarm(Vec<(u64, AlarmKind)>),
}

/// The result of a transaction. It has no revision, as etcd leaves a nested transaction's header empty.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TxnResult {
    /// Whether all compares held.
    pub succeeded: bool,
    /// One for each operation of the branch taken.
    pub responses: Vec<OpResult>,
}

/// The result of one operation in a transaction.
#[derive(Clone, Debug, PartialEq)]
pub enum OpResult {
    /// The result of a range. Its `header_revision` goes in the operation's header.
    Range(RangeResult),
    /// The result of a put.
    Put {
        /// The previous version, with `prev_kv`.
        prev: Option<KvRef>,
        /// The revision for the operation's header.
        revision: Revision,
    },
    /// The result of a delete.
    DeleteRange {
        /// The number of keys deleted.
        deleted: i64,
        /// The previous versions in key order, with `prev_kv`.
        prevs: Vec<KvRef>,
        /// The revision for the operation's header.
        revision: Revision,
    },
    /// The result of a nested transaction.
    Txn(TxnResult),
}
