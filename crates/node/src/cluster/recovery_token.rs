//! The token with which an operator confirms a recovery from quorum loss (R12).

use netsy_api::hash::fnv1a;
use netsy_api::ids::Term;
use netsy_protocol::quorum::Voter;
use std::collections::BTreeSet;

/// The confirmation token. It names the cluster, the term and the lost databases, so that it cannot be replayed, or
/// used for another cluster or other nodes.
pub(crate) fn confirmation_token(cluster_id: &str, term: Term, lost: &BTreeSet<&Voter>) -> String {
    let databases: Vec<String> = lost.iter().map(|v| format!("{}/{}", v.node_id, v.incarnation)).collect();
    let sum = fnv1a(databases.join(",").as_bytes()) & u64::from(u32::MAX);
    format!("{cluster_id}/{term}/{sum:08x}")
}
