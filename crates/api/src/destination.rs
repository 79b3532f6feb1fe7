//! Where a cluster has moved its objects (R31).

use crate::ids::Nonce;
use serde::{Deserialize, Serialize};

/// The bucket of one of a cluster's moves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    /// Counts the cluster's moves, from 1.
    pub number: u64,
    /// The ID of the claim in that bucket. It identifies the bucket, because machines spell an endpoint differently.
    pub claim: Nonce,
    /// The bucket's URL, as the operator gave it.
    pub url: String,
}

impl Destination {
    /// The longest `url`, in bytes.
    pub const URL_BYTES_MAX: usize = 2_048;

    /// How often a cluster has moved, given its latest `destination`.
    pub fn moves(destination: Option<&Self>) -> u64 {
        destination.map_or(0, |destination| destination.number)
    }
}
