//! Why a process may not start. Each cause has its remedy in its message.

use crate::error::StartError;
use netsy_api::ids::{ChunkSeq, ClusterIdentity, LogIndex, NodeId};
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_objects::layout;
use std::path::PathBuf;
use thiserror::Error;

const MIGRATE: &str = "stop every etcd member, and start netsy on each one's data directory (docs/migration.md)";

/// Why a start failed.
#[derive(Debug, Error)]
pub enum StartFailure {
    /// An operator must act.
    #[error(transparent)]
    Refused(Box<Refusal>),
    #[error(transparent)]
    Error(StartError),
}

impl StartFailure {
    /// Whether the only known problem is a transient object storage outage.
    pub fn bucket_is_out(&self) -> bool {
        matches!(self, Self::Error(error) if error.bucket_is_out())
    }

    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Refused(refusal) => Some(refusal),
            Self::Error(_) => None,
        }
    }

    /// For callers that only report the failure: a refusal becomes its text.
    pub fn into_error(self) -> StartError {
        match self {
            Self::Refused(refusal) => StartError::Config(refusal.to_string()),
            Self::Error(error) => error,
        }
    }
}

impl From<Refusal> for StartFailure {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(Box::new(refusal))
    }
}

impl<E: Into<StartError>> From<E> for StartFailure {
    fn from(error: E) -> Self {
        Self::Error(error.into())
    }
}

/// `store` is the location of this process's bucket.
#[derive(Debug, Error)]
pub enum Refusal {
    // The bucket is the wrong one.
    #[error(
        "the bucket holds cluster {found:?}, but the config has {own:?}: use another bucket or prefix, or correct cluster_id. \
         If the bucket is a restore for this node, set cluster_id to {found:?}, or restore again into an unused prefix with \
         `--cluster-id {own}`"
    )]
    OtherClusterName { found: String, own: String },
    #[error(
        "the local database in {data_dir} belongs to the cluster with identity {own}, but {store} holds another cluster \
         named {name:?}, with identity {found}: set NETSY_STORAGE_URL, or storage.bucket_name and storage.key_prefix, to \
         this database's bucket; if that bucket is gone, `netsy restore --from {data_dir} --to NEW_URL` rebuilds its cluster \
         in an unused prefix, for nodes with empty data directories; to join the cluster that is there now, move the data \
         directory away"
    )]
    OtherCluster { data_dir: PathBuf, store: String, name: String, own: ClusterIdentity, found: ClusterIdentity },
    #[error(
        "{store} holds another cluster, restored from a snapshot, and the cluster of the local database in {data_dir} was \
         moved to {earlier}. To go back to it, stop the restored cluster, start every member on its earlier data directory \
         with `NETSY_STORAGE_URL={earlier}` or that storage.key_prefix, and restart the clients that watch; to join the \
         restored cluster, move the data directory away"
    )]
    MovedAway { data_dir: PathBuf, store: String, earlier: String },
    #[error(
        "the local database in {data_dir} has data, but is not registered in the bucket {store}, which was emptied, holds \
         another cluster named {name:?}, or has removed, replaced or forgotten this node: correct NETSY_STORAGE_URL, or \
         storage.bucket_name, storage.key_prefix and the endpoint; if the bucket was emptied, follow \"When the bucket is \
         gone\" in docs/disasters.md; if it has lost only this node's registration, start the node again once the \
         Primary has rewritten that; to join the cluster that is there now, move the data directory away"
    )]
    UnknownDatabase { data_dir: PathBuf, store: String, name: String },
    /// The explanation is that of a running node.
    #[error("{0}")]
    ClusterRestored(String),
    #[error("the cluster in {store} has moved to {url}: change this node's settings to the new bucket")]
    BucketMoved { store: String, url: String },
    #[error(
        "{store} is an old or incomplete copy of this cluster's bucket, {before}. Use that bucket. To move the cluster, \
         see \"Move a cluster\" in docs/backup.md"
    )]
    MovedToOldCopy { store: String, before: String },
    #[error(
        "{store} is an old or incomplete copy of this cluster's bucket: its log ends before chunk {uploaded}, which the \
         local database in {data_dir} knows was written. Use the current bucket; to go back to this copy, move the data \
         directory away"
    )]
    OldCopy { data_dir: PathBuf, store: String, uploaded: ChunkSeq },
    #[error(
        "{store} holds parts of a cluster, but neither {} nor {}, so it is an incomplete copy: finish copying it; to continue \
         with what is there, run `netsy restore --allow-incomplete --from` this bucket into an empty prefix",
        layout::CLUSTER,
        layout::ELECTOR
    )]
    IncompleteCopy { store: String },
    #[error(
        "this node uses {store}, {holds} ({member}): set the same bucket and prefix on every member. A file:// path is not \
         shared between machines. For a separate cluster, use other peer URLs"
    )]
    MembersUseOtherBucket { store: String, holds: String, member: String },
    #[error(
        "the data directory {data_dir} is empty, and {store} holds the cluster {name:?} (identity {uid}), whose nodes trusted \
         other CAs: the keys with SHA-256 {recorded:?}, not {own:?}. To resume that cluster with all its data, set \
         NETSY_RESUME_CLUSTER={uid} (when embedding, call Builder::resume_cluster). To start a new, empty cluster, use \
         another bucket or prefix"
    )]
    OtherCas {
        data_dir: PathBuf,
        store: String,
        name: String,
        uid: ClusterIdentity,
        recorded: Vec<String>,
        own: Vec<String>,
    },

    #[error(
        "this release cannot run at feature level {0}, because its lowest is {min}: unset NETSY_FEATURE_LEVEL_MAX, or its \
         flag. The cluster then rises to level {min}, after which it cannot be rolled back to a release before 0.5.0",
        min = FeatureLevel::MIN
    )]
    LevelTooLow(FeatureLevel),
    #[error(
        "{store} was emptied or rolled back, and this release needs the bucket to upgrade a cluster from before 0.6.0: correct \
         the bucket's location, or start the earlier release on every node until it has refilled the bucket, and then upgrade"
    )]
    UpgradeNeedsBucket { store: String },

    // Another process is in the way.
    #[error(
        "node {node} runs netsy {version} ({evidence}), but this release runs only beside 0.6.0 or later. Put the earlier \
         binary back on this node, and first upgrade every node to 0.6.0; or take a backup, stop every node, and then start \
         this release (docs/upgrades.md)"
    )]
    OlderNodeRuns { node: NodeId, version: String, evidence: &'static str },
    #[error(
        "{data_dir} is a copy of the data directory of node {node}, which is running, so this process will not replace it. \
         For a further member, add one to the cluster, with its own name and an empty data directory; to move that member, \
         stop it first and copy the directory again"
    )]
    OriginalRuns { data_dir: PathBuf, node: NodeId },
    #[error(
        "the node ID {node} of the cluster {name:?} in {store} belongs to the member {member}, so this process, with the \
         data directory {data_dir}, will not replace it. For a separate cluster, use another bucket or prefix, and make a \
         copy with `netsy restore`; for a further member, add one to the cluster, with another name and peer URL; to \
         replace that member, stop it first"
    )]
    NameInUse { data_dir: PathBuf, store: String, name: String, node: NodeId, member: String, is_remote: bool },
    #[error(
        "the cluster in {store} is running ({holder} renews the elector lock), but none of its registered nodes is reachable \
         from here, so this process leaves that prefix alone. If this machine is a copy or belongs to a separate cluster, \
         give it another bucket or prefix, and fill that with `netsy restore`; otherwise let it reach the peer URLs of the \
         other nodes"
    )]
    PrefixInUse { store: String, holder: NodeId },
    #[error(
        "a recovery has declared this node lost, and no registered node of the cluster in {store} is reachable from here: let \
         it reach the peer URLs of the other nodes, so that it can rejoin. If they are gone too, move its data directory away"
    )]
    DeclaredLost { store: String },
    #[error(
        "a copy of this node has taken its place, and the cluster has continued without writes that may exist only in \
         {data_dir}: this database has committed entry {committed}, but the log in {store} has another entry {differs}. To keep \
         the bucket's history, move the data directory away and start this node again. To keep this database's, stop all nodes \
         and run `netsy restore --allow-stale --earlier-users --from {data_dir} --config FILE` with an unused prefix in \
         FILE (\"Two histories\" in docs/disasters.md)"
    )]
    OtherHistory { data_dir: PathBuf, store: String, committed: LogIndex, differs: LogIndex },
    #[error(
        "another process has taken this node's place, and {data_dir} may hold the only copy of some writes: this database has \
         committed entry {committed}, but the log in {store} ends before it. If other nodes have that entry, start them, and \
         then this node again. Otherwise follow \"Two histories\" in docs/disasters.md"
    )]
    OnlyCopy { data_dir: PathBuf, store: String, committed: LogIndex },

    // The process is not the member that its settings describe.
    #[error(
        "member {0:?}: the member has been permanently removed from the cluster: to join again, run `etcdctl member add`, \
         empty the data directory and start with --initial-cluster-state=existing"
    )]
    Removed(String),
    #[error(
        "the bucket holds cluster {name:?}, and none of its members has the peer URL {urls:?}: to join it, run `etcdctl \
         member add` first; to replace a member that is gone, use its name ({members:?}); for a new cluster, use another \
         NETSY_STORAGE_URL. If every member is lost, run `netsy restore --allow-stale --from {store} --to NEW_URL` with an \
         unused prefix, and start the new members with NETSY_STORAGE_URL=NEW_URL; or start this one under a lost member's \
         name, and its /health names the `netsy recover` command"
    )]
    NotAdded { store: String, name: String, urls: String, members: Vec<String> },
    #[error(
        "no cluster has formed in {store}, but another start has reserved the members {names:?} there, which this \
         --initial-cluster does not list: give all members the same --initial-cluster. If that start had wrong flags, stop all \
         members and delete {objects:?} from there, or use another prefix in NETSY_STORAGE_URL"
    )]
    OtherReservations { store: String, names: Vec<String>, objects: Vec<String> },
    #[error(
        "--data-dir holds the data of member {owner:?}, but --name or --initial-advertise-peer-urls is that of member \
         {other:?}: give each member its own data directory"
    )]
    SwappedDirectory { owner: String, other: String },
    #[error(
        "the bucket holds the running cluster {name:?}, {members}, but this process has {urls:?} and its --initial-cluster \
         names none of them: for another cluster, use another NETSY_STORAGE_URL; to replace the member, list the running \
         members in --initial-cluster"
    )]
    OnlyNameInCommon { name: String, members: String, urls: String },
    #[error(
        "the database in {data_dir} belongs to node {former}, whose vote the cluster needs, and this node is {node}: start \
         it under its former name, as node {former}. To rename it, stop it gracefully first"
    )]
    RenamedVoter { data_dir: PathBuf, former: NodeId, node: NodeId },

    // etcd's flags would start an empty cluster where their user expects data.
    #[error(
        "the bucket holds the cluster {found:?}, and --initial-cluster-token names a new one, {own:?}: if that cluster is \
         this member's, as after a restore under another name, pass `--initial-cluster-token={found}`. Otherwise use another \
         prefix in NETSY_STORAGE_URL, or join with `etcdctl member add` and --initial-cluster-state=existing"
    )]
    OtherToken { found: String, own: String },
    #[error(
        "members have begun to import etcd's data into {store}, and {data_dir} has none: correct --data-dir, or restore a \
         snapshot there with etcdutl. For an empty cluster, use another prefix or delete {store}/{}",
        layout::IMPORT
    )]
    ImportBegun { data_dir: PathBuf, store: String },
    #[error(
        "--initial-cluster-state is existing, and the bucket has no cluster: set NETSY_STORAGE_URL to the bucket that the \
         other members use. A member that was started without one cannot be joined (docs/replace-etcd.md). If the bucket \
         was emptied, follow \"When the bucket is gone\" in docs/disasters.md. If the others run etcd, {MIGRATE}"
    )]
    NoClusterToJoin,
    #[error("{0} is an etcd member, and netsy cannot join an etcd cluster: {MIGRATE}")]
    PeerIsEtcd(String),
    #[error(
        "the bucket has no cluster, and this member's data is in {0}: copy that directory's contents to the bucket while \
         the member is stopped (docs/replace-etcd.md), or unset NETSY_STORAGE_URL"
    )]
    DataInLocalStore(PathBuf),
}

impl Refusal {
    /// Whether a live cluster that this process cannot reach has its name or its prefix (R23).
    pub(crate) fn has_remote_owner(&self) -> bool {
        matches!(self, Self::PrefixInUse { .. } | Self::NameInUse { is_remote: true, .. })
    }
}
