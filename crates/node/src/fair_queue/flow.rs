//! The unit of fairness.

use netsy_api::etcdserverpb::TxnRequest;
use netsy_api::etcdserverpb::request_op::Request;
use netsy_api::writer::Writer;
use std::hash::{DefaultHasher, Hasher};

/// A client and a key prefix. A client is a user, or else a certificate's name, or else an address, so opening more
/// connections gains nothing. Kubernetes has one certificate for everything, so only the prefix separates its Leases from its
/// ConfigMaps. Clients choose both, so they are hashed to a fixed size. The default is the flow of the node's own requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    pub(super) client: u64,
    pub(super) prefix: u64,
}

impl Flow {
    /// The prefix ends at the second `/` after the key's first byte, or else at the first, as in `netsy status`.
    pub fn of(client: &Writer, key: &[u8]) -> Self {
        let end = (1..key.len()).filter(|&at| key[at] == b'/').take(2).last().unwrap_or(0);
        Self { client: hash(&client.encode()), prefix: hash(&key[..end]) }
    }

    /// The flow of a response. A connection stalls as a whole, so it takes the place of the prefix.
    pub fn of_connection(client: &Writer, connection: u64) -> Self {
        Self { client: hash(&client.encode()), prefix: connection }
    }

    /// A transaction belongs to the flow of its first write.
    pub fn of_txn(client: &Writer, txn: &TxnRequest) -> Self {
        Self::of(client, first_written(txn).unwrap_or_default())
    }
}

fn first_written(txn: &TxnRequest) -> Option<&[u8]> {
    txn.success.iter().chain(&txn.failure).find_map(|op| match op.request.as_ref()? {
        Request::RequestPut(put) => Some(&put.key[..]),
        Request::RequestDeleteRange(delete) => Some(&delete.key[..]),
        Request::RequestTxn(nested) => first_written(nested),
        Request::RequestRange(_) => None,
    })
}

fn hash(bytes: &[u8]) -> u64 {
    // Its keys are fixed, so a simulation repeats.
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    hasher.finish()
}
