//! The local database's usage for the quota, including writes that are accepted but not stored yet.
//!
//! As in etcd, a request raises the NOSPACE alarm if the usage plus its cost reaches the quota.
//!
//! The database is measured periodically, and an estimate is added for entries accepted since. A write is rejected
//! only after a measurement of its own.
//!
//! Rows that compaction has released do not count. They stay in the database until the bucket has the entries that released
//! them, so an outage would otherwise fill the quota.

use netsy_api::etcdserverpb::compare::TargetUnion;
use netsy_api::etcdserverpb::request_op::Request;
use netsy_api::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use netsy_api::log::{Entry, Mutation};
use netsy_api::plan::{PUT_OVERHEAD_BYTES, PlannedWrite, put_quota_bytes};
use netsy_localdb::{self as localdb, Readers};
use netsy_mvcc::WriteRequest;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// etcd's cost of a lease grant.
const LEASE_BYTES: u64 = 64;

/// The minimum fan-out of an interior page in the local database's B-tree.
const PAGES_BELOW_INNER: u64 = 256;

/// The local database's usage in bytes.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    measured: Mutex<Measured>,
    /// Estimated bytes of all entries that this process has accepted.
    accepted: AtomicU64,
    /// The part of `accepted` that is stored.
    committed: AtomicU64,
    /// The [footprint](Readers::footprint) of the rows that are released and not deleted yet.
    released: AtomicU64,
    /// False while the rows that were released before the state was loaded are still being found.
    knows_released: AtomicBool,
}

/// The bytes in the database's used pages.
pub(crate) struct InUse {
    /// What counts against the quota.
    pub(crate) counted: u64,
    /// The rest: released rows.
    pub(crate) backlog: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Measured {
    in_use: u64,
    /// `committed` when the measurement began: a lower bound on what the measurement includes.
    counted: u64,
}

/// The entries that were accepted up to some moment.
#[derive(Clone, Copy, Default)]
pub(crate) struct Accepted(u64);

/// A measurement in progress.
pub(crate) struct Measuring(u64);

impl Usage {
    /// Divides the used pages in the proportion of the rows' footprints. Subtracting an estimate of the backlog would be
    /// wrong by more than the quota once the backlog is large.
    pub(crate) fn in_use(&self, readers: &Readers) -> Result<InUse, localdb::Error> {
        // A deletion lowers these in the opposite order, so one that overlaps can only make the result too low.
        let released = self.released.load(Ordering::SeqCst);
        let all = readers.footprint();
        let in_use = readers.in_use_bytes()?;
        let backlog = (u128::from(in_use) * u128::from(released.min(all)) / u128::from(all.max(1))) as u64;
        Ok(InUse { counted: in_use - backlog, backlog })
    }

    /// Rows of this footprint no longer count.
    pub(crate) fn release(&self, footprint: u64) {
        self.released.fetch_add(footprint, Ordering::SeqCst);
    }

    /// Released rows of this footprint have left the database.
    pub(crate) fn deleted(&self, footprint: u64) {
        self.released.fetch_sub(footprint, Ordering::SeqCst);
    }

    pub(crate) fn set_knows_released(&self, knows: bool) {
        self.knows_released.store(knows, Ordering::SeqCst);
    }

    /// Whether a measurement can be compared with the quota.
    pub(crate) fn knows_released(&self) -> bool {
        self.knows_released.load(Ordering::SeqCst)
    }

    /// Call this before measuring the database.
    pub(crate) fn begin(&self) -> Measuring {
        Measuring(self.committed.load(Ordering::SeqCst))
    }

    /// Records the result of a measurement.
    pub(crate) fn measured(&self, began: Measuring, in_use: u64) {
        let mut measured = self.measured.lock();
        if began.0 >= measured.counted {
            *measured = Measured { in_use, counted: began.0 };
        }
    }

    /// Estimated bytes in use once all accepted entries are stored.
    pub(crate) fn bytes(&self) -> u64 {
        let measured = *self.measured.lock();
        measured.in_use + self.accepted.load(Ordering::SeqCst).saturating_sub(measured.counted)
    }

    /// Records accepted entries of about `bytes`.
    pub(crate) fn accept(&self, bytes: u64) {
        self.accepted.fetch_add(bytes, Ordering::SeqCst);
    }

    /// The entries accepted so far.
    pub(crate) fn accepted(&self) -> Accepted {
        Accepted(self.accepted.load(Ordering::SeqCst))
    }

    /// Forgets the entries that were accepted after `kept`.
    pub(crate) fn roll_back(&self, kept: Accepted) {
        self.accepted.store(kept.0, Ordering::SeqCst);
    }

    /// Records that these entries are stored.
    pub(crate) fn commit(&self, entries: Accepted) {
        self.committed.fetch_max(entries.0, Ordering::SeqCst);
    }
}

/// A request's cost against the quota. A request that costs 0 is served even when the database is full.
pub(crate) fn request_bytes(request: &WriteRequest) -> u64 {
    match request {
        WriteRequest::Put(put) => put_request_bytes(put),
        WriteRequest::Txn(txn) => txn_bytes(txn),
        WriteRequest::LeaseGrant { .. } => LEASE_BYTES,
        WriteRequest::DeleteRange(_)
        | WriteRequest::LeaseRevoke { .. }
        | WriteRequest::LeaseExpire { .. }
        | WriteRequest::LeaseCheckpoint { .. }
        | WriteRequest::Compact { .. }
        | WriteRequest::Alarm { .. } => 0,
    }
}

/// A queued request's cost against the queue's limit. It includes keys that the request only names, which may be as
/// long as values. A request that costs 0 is small, and is queued regardless of the limit.
pub(crate) fn waiting_bytes(request: &WriteRequest) -> u64 {
    let message = match request {
        WriteRequest::DeleteRange(delete) => PUT_OVERHEAD_BYTES + range_bytes(&delete.key, &delete.range_end),
        WriteRequest::Txn(txn) => PUT_OVERHEAD_BYTES + txn_message_bytes(txn),
        WriteRequest::LeaseRevoke { .. } => LEASE_BYTES,
        _ => 0,
    };
    request_bytes(request).max(message)
}

/// The size of a whole transaction: its compares and both branches.
fn txn_message_bytes(txn: &TxnRequest) -> u64 {
    let compares = txn.compare.iter().map(|compare| {
        let value = match &compare.target_union {
            Some(TargetUnion::Value(value)) => value.len() as u64,
            _ => 0,
        };
        range_bytes(&compare.key, &compare.range_end) + value
    });
    let ops = txn.success.iter().chain(&txn.failure).map(|op| match &op.request {
        Some(Request::RequestPut(put)) => (put.key.len() + put.value.len()) as u64,
        Some(Request::RequestRange(range)) => range_bytes(&range.key, &range.range_end),
        Some(Request::RequestDeleteRange(delete)) => range_bytes(&delete.key, &delete.range_end),
        Some(Request::RequestTxn(nested)) => txn_message_bytes(nested),
        None => 0,
    });
    compares.sum::<u64>() + ops.sum::<u64>()
}

fn range_bytes(key: &[u8], range_end: &[u8]) -> u64 {
    (key.len() + range_end.len()) as u64
}

/// Estimates the bytes that an entry of any kind adds to the database, including its share of interior pages.
pub(crate) fn entry_bytes(entry: &Entry) -> u64 {
    let bytes = entry.mutations.iter().map(|mutation| match mutation {
        Mutation::Put { key, value, .. } => put_quota_bytes(key.len() + value.len()),
        other => LEASE_BYTES + other.payload_bytes() as u64,
    });
    let bytes: u64 = bytes.sum();
    bytes + bytes.div_ceil(PAGES_BELOW_INNER)
}

/// The cost of the larger branch, including nested transactions. The protobuf decoder bounds the nesting depth.
fn txn_bytes(txn: &TxnRequest) -> u64 {
    let branch = |ops: &[RequestOp]| {
        let bytes = ops.iter().map(|op| match &op.request {
            Some(Request::RequestPut(put)) => put_request_bytes(put),
            Some(Request::RequestTxn(nested)) => txn_bytes(nested),
            Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => 0,
        });
        bytes.sum::<u64>()
    };
    branch(&txn.success).max(branch(&txn.failure))
}

/// The cost of these writes of a plan.
pub(crate) fn plan_bytes<'a>(writes: impl Iterator<Item = &'a PlannedWrite>) -> u64 {
    writes.map(|write| put_quota_bytes(write.key.len() + write.value.len())).sum()
}

fn put_request_bytes(put: &PutRequest) -> u64 {
    put_quota_bytes(put.key.len() + put.value.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::etcdserverpb::{Compare, DeleteRangeRequest};
    use netsy_api::ids::{LeaseId, LogIndex, Position, Revision, Term, UnixMillis};
    use std::sync::Arc;

    #[test]
    fn accepted_bytes_count_until_a_measurement_includes_them() {
        let usage = Usage::default();
        let began = usage.begin();
        usage.measured(began, 1000);
        usage.accept(300);
        assert_eq!(usage.bytes(), 1300);
        // The write overlaps the measurement, which may or may not include it.
        let began = usage.begin();
        usage.commit(usage.accepted());
        usage.measured(began, 1250);
        assert_eq!(usage.bytes(), 1550);
        let early = usage.begin();
        let late = usage.begin();
        usage.accept(50);
        usage.measured(late, 1260);
        assert_eq!(usage.bytes(), 1310);
        usage.commit(usage.accepted());
        let newer = usage.begin();
        usage.measured(newer, 1320);
        usage.measured(early, 1260);
        assert_eq!(usage.bytes(), 1320, "a stale measurement is ignored");
    }

    #[test]
    fn entries_take_no_more_space_than_estimated() {
        for length in [100, 2_500, 20_000] {
            let directory = tempfile::tempdir().expect("a directory");
            let options = netsy_localdb::OpenOptions::new("test");
            let (mut writer, readers, _) = netsy_localdb::LocalDb::open(directory.path(), &options).expect("open");
            let before = readers.in_use_bytes().expect("a size");
            let mut counted = 0;
            let entries = (1..=(8 << 20) / length as u64).map(|at| {
                let revision = Revision(at as i64 + 1);
                let put = Mutation::Put {
                    key: at.to_string().into(),
                    value: vec![b'v'; length].into(),
                    create_revision: revision,
                    version: 1,
                    lease: LeaseId(0),
                };
                let index = LogIndex(at);
                let term = Term(1);
                let time = UnixMillis(0);
                let entry = Entry { index, term, time, revision, mutations: vec![put] };
                counted += entry_bytes(&entry);
                (Position(at), Arc::new(entry))
            });
            for entries in entries.collect::<Vec<_>>().chunks(100) {
                writer.commit(&netsy_localdb::Batch { entries, ..Default::default() }).expect("committed");
            }
            let added = readers.in_use_bytes().expect("a size") - before;
            assert!(added <= counted, "{length}: {added} bytes added, {counted} counted");
        }
    }

    #[test]
    fn request_costs_follow_etcds_rules() {
        let put = |length: usize| PutRequest {
            key: vec![b'k'; 10].into(),
            value: vec![0; length].into(),
            ..PutRequest::default()
        };
        let op = |request| RequestOp { request: Some(request) };
        assert_eq!(request_bytes(&WriteRequest::Put(put(100))), 366);
        assert_eq!(request_bytes(&WriteRequest::Put(put(5000))), 8192);
        let nested = TxnRequest { failure: vec![op(Request::RequestPut(put(0)))], ..TxnRequest::default() };
        let txn = TxnRequest {
            success: vec![op(Request::RequestPut(put(100))), op(Request::RequestTxn(nested))],
            failure: vec![op(Request::RequestPut(put(200)))],
            ..TxnRequest::default()
        };
        assert_eq!(request_bytes(&WriteRequest::Txn(txn)), 366 + 266);
        assert_eq!(request_bytes(&WriteRequest::Txn(TxnRequest::default())), 0);
        assert_eq!(request_bytes(&WriteRequest::LeaseRevoke { id: netsy_api::ids::LeaseId(1) }), 0);
    }

    #[test]
    fn deletes_and_compares_count_against_the_queue_but_not_the_quota() {
        let delete = DeleteRangeRequest { key: vec![b'k'; 1000].into(), ..DeleteRangeRequest::default() };
        let compare = Compare {
            key: vec![b'k'; 10].into(),
            target_union: Some(TargetUnion::Value(vec![0; 100].into())),
            ..Compare::default()
        };
        let op = RequestOp { request: Some(Request::RequestDeleteRange(delete.clone())) };
        let nested = TxnRequest { compare: vec![compare], failure: vec![op.clone()], ..TxnRequest::default() };
        let txn = TxnRequest {
            success: vec![op, RequestOp { request: Some(Request::RequestTxn(nested)) }],
            ..TxnRequest::default()
        };
        for (request, bytes) in [(WriteRequest::DeleteRange(delete), 1256), (WriteRequest::Txn(txn), 256 + 2110)] {
            assert_eq!((request_bytes(&request), waiting_bytes(&request)), (0, bytes));
        }
    }
}
