//! The manifest and the elector lock, which are updated by compare-and-swap (R1, R10, section 4).
//!
//! Every write carries a fresh nonce, so the nonce identifies the version to swap from. The driver keeps the store's
//! own version of what it read, and any fields that this binary does not know.

use crate::config::Millis;
use crate::quorum::{QuorumRule, Voter};
use netsy_api::ids::{NodeId, Nonce, Session, Term};
use std::collections::BTreeMap;

pub use netsy_api::process::{ProcessId, Recovered};

/// `cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// The cluster's name.
    pub cluster_id: String,
    /// The newest term.
    pub term: Term,
    /// The Primary of that term.
    pub primary: ProcessId,
    /// The previous Primary, whose read lease may not have expired (R9).
    pub previous: Option<ProcessId>,
    /// A session that has released its read lease, so that its successor need not wait (R9).
    pub released: Option<Session>,
    /// The voters.
    pub voters: Vec<Voter>,
    /// -1 for a majority, 0 for object storage, or N for receipts from N replicas.
    pub quorum: i32,
    /// The least number of disk copies with which a write is acknowledged before it is uploaded.
    pub copies_min: usize,
    /// The longest read lease that a Primary may take, in milliseconds. A successor waits this long, whatever its own
    /// setting (R9 iii). `None` if it has not been recorded yet, in which case no lease is taken.
    pub read_lease: Option<Millis>,
    /// Incremented by every write.
    pub config_version: u64,
    /// Fresh for every write.
    pub nonce: Nonce,
    /// Each node's etcd member ID.
    pub members: BTreeMap<NodeId, u64>,
    /// The most recent recovery (R12).
    pub recovered: Option<Recovered>,
    /// A database whose promise every election needs, until a Primary has served. It has the log that a recovery kept,
    /// which may be on that disk only, or it is the last Primary of a stopped cluster that may resume without the bucket (R21).
    pub kept: Option<Voter>,
}

impl Manifest {
    /// The quorum sizes that follow from the voters and settings.
    pub fn rule(&self) -> QuorumRule {
        QuorumRule::new(self.voters.len(), self.quorum, self.copies_min)
    }

    /// The nodes whose promises an election may need: the voters, and the node whose log a recovery kept.
    pub fn election_participants(&self) -> impl Iterator<Item = &Voter> {
        self.voters.iter().chain(self.kept.iter().filter(|kept| !self.voters.contains(kept)))
    }

    /// Whether `voter` is one of its voters.
    pub fn is_voter(&self, voter: &Voter) -> bool {
        self.voters.contains(voter)
    }

    /// Whether its Primary has shut the cluster down: it has emptied the voters, and accepts no more writes.
    pub(crate) fn is_shut_down(&self) -> bool {
        self.voters.is_empty() && self.released == Some(self.primary.session)
    }

    /// Whether `node`, as the last Primary, has left every write to the bucket. A kept database may resume the cluster
    /// without the bucket (R21).
    pub fn is_left_to_bucket_by(&self, node: &NodeId) -> bool {
        self.is_shut_down() && self.kept.is_none() && self.primary.node_id == *node
    }
}

/// `elector.json`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElectorLock {
    /// The holder's node.
    pub node_id: NodeId,
    /// The holder's session.
    pub session: Session,
    /// The holder's peer address.
    pub address: String,
    /// Incremented by every renewal.
    pub counter: u64,
    /// Fresh for every write.
    pub nonce: Nonce,
}

/// The etcd member ID that a node gets unless another node has it.
///
/// It is an FNV-1a hash of the cluster and node IDs, so a node knows it before the manifest lists it. It is positive
/// even if a client reads it as a signed number.
pub fn default_member_id(cluster_id: &str, node_id: &NodeId) -> u64 {
    let text = format!("{cluster_id}/{node_id}");
    let hash = text
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3));
    (hash >> 1).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{manifest, process};

    #[test]
    fn only_the_last_primary_of_a_cluster_that_needs_no_disk_has_left_everything_to_the_bucket() {
        let last = process("last");
        let stopped = Manifest { primary: last.clone(), released: Some(last.session), ..manifest(&[], -1) };
        assert!(stopped.is_left_to_bucket_by(&last.node_id));
        assert!(!stopped.is_left_to_bucket_by(&process("replica").node_id));

        for other in [
            Manifest { voters: vec![process("crashed").voter()], ..stopped.clone() },
            Manifest { released: None, ..stopped.clone() },
            Manifest { kept: Some(last.voter()), ..stopped.clone() },
        ] {
            assert!(!other.is_left_to_bucket_by(&last.node_id), "{other:?}");
        }
    }
}
