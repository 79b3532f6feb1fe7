//! A node's settings as plain values. The `netsy` crate parses them and supplies the defaults.

use netsy_api::ids::NodeId;
use std::path::PathBuf;
use std::time::Duration;

/// The request timeout. As in etcd, it is 5 s plus twice etcd's election timeout.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

/// Settings of one node and its cluster (docs/reference/configuration.md).
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The cluster's name.
    pub cluster_id: String,
    /// This node's name.
    pub node_id: NodeId,
    /// The data directory, which holds the local database.
    pub data_dir: PathBuf,
    /// Advertised client URLs.
    pub advertise_client: Vec<String>,
    /// Advertised peer URLs.
    pub advertise_peer: Vec<String>,
    /// `replication.quorum`; used when the cluster is created.
    pub quorum: i32,
    /// `replication.copies_min`; used when the cluster is created.
    pub copies_min: usize,
    /// `replication.quorum_timeout`: how long a write waits for the quorum before it commits through the bucket.
    pub quorum_timeout: Duration,
    /// `replication.voters_max`.
    pub voters_max: usize,
    /// `heartbeat_interval`.
    pub heartbeat_interval: Duration,
    /// `elector.degradation_count`: missed heartbeats before a node is considered down.
    pub degradation_count: u32,
    /// `elector.deregistration_timeout`; zero disables the automatic removal of nodes.
    pub deregistration_timeout: Duration,
    /// `elector.leader_timeout`: the age at which the Elector's lock may be taken over without other evidence.
    pub leader_timeout: Duration,
    /// `replication.read_lease`; with zero, `cluster.json` is read for each batch of reads.
    pub read_lease: Duration,
    /// Committed entries are uploaded when they reach this size in bytes.
    pub chunk_bytes: usize,
    /// Committed entries are uploaded when the oldest reaches this age.
    pub chunk_age: Duration,
    /// A snapshot is due after this many mutations.
    pub snapshot_records: u64,
    /// A snapshot is due after this many bytes of keys and values have changed.
    pub snapshot_bytes: u64,
    /// A snapshot is due when the last one has this age and anything has changed.
    pub snapshot_age: Duration,
    /// How far back a point-in-time restore can reach.
    pub snapshot_retention: Duration,
    /// The interval of automatic compaction; zero disables it.
    pub compaction_interval: Duration,
    /// How much history automatic compaction keeps.
    pub compaction_retention: Duration,
    /// The interval of progress notifications for idle watchers that requested them.
    pub watch_progress_interval: Duration,
    /// The timeout of a graceful shutdown.
    pub drain_timeout: Duration,
    /// `limits.request_bytes_max`: larger writes are rejected.
    pub request_bytes_max: usize,
    /// `limits.txn_ops_max`.
    pub txn_ops_max: usize,
    /// `limits.db_bytes_max`: the quota, above which the NOSPACE alarm is raised.
    pub db_bytes_max: u64,
    /// The most bytes of current values kept in memory.
    pub value_cache_bytes_max: usize,
    /// The SQLite VFS to use instead of the default, for crash tests.
    pub sqlite_vfs: Option<String>,
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Settings for a test node.
    pub(crate) fn config(data_dir: &std::path::Path) -> NodeConfig {
        NodeConfig {
            cluster_id: "c".into(),
            node_id: NodeId::new("n").expect("valid"),
            data_dir: data_dir.to_path_buf(),
            advertise_client: vec![],
            advertise_peer: vec![],
            quorum: -1,
            copies_min: 2,
            quorum_timeout: Duration::from_millis(500),
            voters_max: 5,
            heartbeat_interval: Duration::from_millis(500),
            degradation_count: 2,
            deregistration_timeout: Duration::from_secs(180),
            leader_timeout: Duration::from_secs(10),
            read_lease: Duration::ZERO,
            chunk_bytes: 4 << 20,
            chunk_age: Duration::from_secs(1),
            snapshot_records: 10_000,
            snapshot_bytes: 256 << 20,
            snapshot_age: Duration::from_secs(3600),
            snapshot_retention: Duration::from_secs(86_400),
            compaction_interval: Duration::ZERO,
            compaction_retention: Duration::from_secs(300),
            watch_progress_interval: Duration::from_secs(600),
            drain_timeout: Duration::from_secs(30),
            request_bytes_max: 3 << 19,
            txn_ops_max: 128,
            db_bytes_max: 8 << 30,
            value_cache_bytes_max: 1 << 20,
            sqlite_vfs: None,
        }
    }
}
