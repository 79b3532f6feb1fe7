//! Counts operations on keys by etcd's rules.
//!
//! etcd executes every write request on every member. Here only the Primary sees requests; a replica counts their effects.

use netsy_api::etcdserverpb::TxnRequest;
use netsy_api::etcdserverpb::request_op::Request;
use netsy_api::log::{Entry, Mutation};
use netsy_mvcc::{Evaluated, OpResult, Outcome, TxnResult, WriteRequest};
use std::sync::atomic::{AtomicU64, Ordering};

/// Operations executed since the node started.
#[derive(Debug, Default)]
pub struct Operations {
    /// Including compares, and the reads of previous values.
    pub ranges: AtomicU64,
    /// Keys written.
    pub puts: AtomicU64,
    /// One for each DeleteRange, and one for each key of a revoked lease.
    pub deletes: AtomicU64,
    /// Groups of more than one operation.
    pub txns: AtomicU64,
}

/// Operations that etcd runs in one transaction of its store.
#[derive(Default)]
struct Group {
    ranges: u64,
    puts: u64,
    deletes: u64,
}

impl Operations {
    /// A range was read.
    pub fn range(&self) {
        self.ranges.fetch_add(1, Ordering::Relaxed);
    }

    /// A read-only transaction with this many compares was executed.
    pub fn read_txn(&self, compares: usize, result: &TxnResult) {
        self.add(&Group { ranges: (compares + result.responses.len()) as u64, ..Group::default() });
    }

    /// The Primary has evaluated a write.
    pub(crate) fn evaluated(&self, request: &WriteRequest, evaluated: &Evaluated) {
        let mut group = Group::default();
        match (request, &evaluated.outcome) {
            (WriteRequest::Put(put), _) => group.put(put.prev_kv || put.ignore_value || put.ignore_lease),
            (WriteRequest::DeleteRange(delete), _) => group.delete(delete.prev_kv),
            (WriteRequest::Txn(txn), Outcome::Txn(result)) => {
                let mut compares = Group::default();
                group.txn(txn, result, &mut compares);
                self.add(&compares);
            }
            // The keys of a lease.
            _ => group.deletes = evaluated.events.len() as u64,
        }
        self.add(&group);
    }

    /// A replica has applied an entry. Adjacent deletes count as one DeleteRange, unless a lease caused them.
    pub(crate) fn applied(&self, entry: &Entry) {
        let is_revoke = matches!(entry.mutations.last(), Some(Mutation::LeaseRevoke { .. }));
        let mut group = Group::default();
        let mut in_range = false;
        for mutation in entry.mutations.iter().filter(|mutation| mutation.is_key_change()) {
            let is_delete = matches!(mutation, Mutation::Delete { .. });
            if !is_delete {
                group.put(false);
            } else if is_revoke || !in_range {
                group.delete(false);
            }
            in_range = is_delete;
        }
        self.add(&group);
    }

    fn add(&self, &Group { ranges, puts, deletes }: &Group) {
        let txns = u64::from(ranges + puts + deletes > 1);
        for (total, count) in [(&self.ranges, ranges), (&self.puts, puts), (&self.deletes, deletes), (&self.txns, txns)]
        {
            if count > 0 {
                total.fetch_add(count, Ordering::Relaxed);
            }
        }
    }
}

impl Group {
    fn put(&mut self, reads_previous: bool) {
        self.puts += 1;
        self.ranges += u64::from(reads_previous);
    }

    fn delete(&mut self, reads_previous: bool) {
        self.deletes += 1;
        self.ranges += u64::from(reads_previous);
    }

    fn txn(&mut self, txn: &TxnRequest, result: &TxnResult, compares: &mut Self) {
        compares.ranges += txn.compare.len() as u64;
        let branch = if result.succeeded { &txn.success } else { &txn.failure };
        for (op, response) in branch.iter().zip(&result.responses) {
            match (&op.request, response) {
                (Some(Request::RequestPut(put)), _) => self.put(put.prev_kv || put.ignore_value || put.ignore_lease),
                (Some(Request::RequestDeleteRange(delete)), _) => self.delete(delete.prev_kv),
                (Some(Request::RequestTxn(nested)), OpResult::Txn(result)) => self.txn(nested, result, compares),
                _ => self.ranges += 1,
            }
        }
    }
}
