//! What a snapshot for etcd records about the cluster that it was taken from, so that a restore need not guess.

use crate::control::replication::Replication;
use netsy_api::ids::UnixMillis;
use serde::{Deserialize, Serialize};

/// Stored as JSON in the snapshot's `meta` bucket, where etcd ignores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Provenance {
    /// By the clock of the node that served the snapshot.
    pub taken_at: UnixMillis,
    /// The URL of the cluster's bucket.
    pub location: String,
    /// `None` if the node had read no manifest.
    pub replication: Option<Replication>,
    /// The names of the wrapping keys that open the current data key. Empty unless the cluster encrypts.
    pub wrapped_by: Vec<String>,
    /// As [`initial_cluster`](super::member::initial_cluster) returns them.
    pub members: Vec<String>,
}
