//! Why an operator's change of the quorum settings, removal of a node or recovery failed.

use crate::error::{ManifestStoreError, NodeError, RequestError, StartError};
use netsy_api::ids::{NodeId, Term};
use netsy_bucket::read::ReadError;
use std::time::Duration;

#[derive(Debug, thiserror::Error)]
pub enum OperatorError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("this node is not Primary")]
    NotPrimary,

    // Quorum settings.
    #[error("quorum {0}: use -1 (majority), 0 (object storage) or a number of receipts")]
    QuorumOutOfRange(i32),
    #[error(
        "quorum {quorum}: replication.voters_max, {voters_max}, must exceed a quorum of receipts: use a smaller quorum, \
         or raise voters_max in the cluster file of all nodes first"
    )]
    QuorumNeedsMoreVoters { quorum: i32, voters_max: usize },
    #[error("copies_min {0}: must be from 1 to 100")]
    CopiesOutOfRange(usize),
    #[error(
        "quorum {quorum} with copies_min {copies_min} is less durable than the members' settings ({}): first change the \
         cluster file or the flag of each such member and restart it, or remove the member",
        objections.join(", ")
    )]
    LessDurable { quorum: i32, copies_min: usize, objections: Vec<String> },

    // Removal.
    #[error("there is no node {0}: `netsy member list` shows the members")]
    UnknownNode(NodeId),
    #[error("node {0} is running: stop it (SIGTERM), then remove it if it is still listed")]
    NodeRuns(NodeId),

    // Recovery. `voters` is a clause that lists the nodes that may be named.
    #[error("cluster.json cannot be read: {0}")]
    ManifestUnreadable(ManifestStoreError),
    #[error(
        "the bucket has no cluster.json: if it was deleted, put it back or restore the cluster (docs/disasters.md)"
    )]
    NoManifest,
    #[error("the object log cannot be read: {0}")]
    LogUnreadable(ReadError),
    #[error(
        "the cluster has Primary {primary} in term {term}, so there is nothing to recover: remove a lost node with \
         `netsy member remove`"
    )]
    HasPrimary { primary: NodeId, term: Term },
    #[error("no node is named: {voters}")]
    NoneLost { voters: String },
    #[error("{node_id} is not a voter: {voters}")]
    NotVoter { node_id: NodeId, voters: String },
    #[error("node {0} is running with its voting database, so it is not lost: remove it from --lost")]
    VoterRuns(NodeId),
    #[error(
        "node {node_id} responds with its voting database and uses {store:?}, so it is not lost, and a recovery would \
         split the cluster: give all nodes the same bucket and prefix. For a separate cluster, make a copy with `netsy \
         restore`"
    )]
    VoterResponds { node_id: NodeId, store: String },
    #[error(
        "--confirm {confirm} does not match cluster {cluster} in term {term}: run the command without --confirm for a \
         current plan"
    )]
    ConfirmsOtherTerm { confirm: String, cluster: String, term: Term },
    #[error(
        "--confirm {confirm} does not match the lost databases {}: run the command without --confirm for a current plan",
        databases.join(", ")
    )]
    ConfirmsOtherDatabases { confirm: String, databases: Vec<String> },
    #[error("the voters were declared lost, but the new Primary does not respond: {0}")]
    PrimarySilent(NodeError),
    #[error(
        "the recovery has started, but the cluster is not serving after {waited:?}: check the nodes' logs{}",
        kept.as_ref().map(|node_id| format!(". It needs the log of {node_id}")).unwrap_or_default()
    )]
    NotServing { waited: Duration, kept: Option<NodeId> },
    #[error("the cluster serves again, but the lost nodes are still listed ({0}): use `netsy member remove`")]
    StillListed(StartError),
}
