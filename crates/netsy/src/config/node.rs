//! A cluster's settings as the node and the server take them.

use super::ClusterConfig;
use netsy_api::ids::NodeId;
use netsy_node::{NextStart, NodeConfig, NodeSettings, Quotas};
use netsy_server::ServerConfig;
use std::path::PathBuf;

impl ClusterConfig {
    /// What the preparation of a start takes from these settings.
    pub fn next_start(&self) -> NextStart {
        NextStart {
            cluster_id: Some(self.cluster_id.clone()),
            storage: Some(self.storage.clone()),
            keys: self.encryption.clone(),
            quotas: Some(Quotas {
                db_bytes_max: self.db_bytes_max,
                by_prefix: self.prefix_limits.quotas(self.db_bytes_max),
            }),
            ..NextStart::default()
        }
    }

    /// The node's settings, without advertised URLs.
    pub fn node_settings(&self, node_id: NodeId, data_dir: PathBuf) -> NodeSettings {
        let mut settings = NodeSettings::new(self.node_config(node_id, data_dir));
        settings.history_bytes_max = self.history_limit.bytes(self, &settings.config.data_dir);
        settings.prefix_quotas = self.prefix_limits.quotas(self.db_bytes_max);
        settings.clears_nospace = self.clear_nospace.unwrap_or(false);
        settings.stated_durability = self.stated_durability;
        settings.elections = self.elections;
        settings.keep_vote_on_stop = self.keep_vote_on_stop;
        settings.slow_request_threshold = self.slow_request_threshold;
        settings.keys = self.encryption.clone();
        settings
    }

    fn node_config(&self, node_id: NodeId, data_dir: PathBuf) -> NodeConfig {
        NodeConfig {
            cluster_id: self.cluster_id.clone(),
            node_id,
            data_dir,
            advertise_client: vec![],
            advertise_peer: vec![],
            quorum: self.quorum,
            copies_min: self.copies_min,
            quorum_timeout: self.keys.quorum_timeout,
            voters_max: self.keys.voters_max,
            heartbeat_interval: self.keys.heartbeat_interval,
            degradation_count: self.keys.degradation_count,
            deregistration_timeout: self.keys.deregistration_timeout,
            leader_timeout: self.keys.leader_timeout,
            read_lease: self.read_lease,
            chunk_bytes: self.chunk_bytes,
            chunk_age: self.chunk_age,
            snapshot_records: self.snapshot_records,
            snapshot_bytes: self.snapshot_bytes,
            snapshot_age: self.snapshot_age,
            snapshot_retention: self.snapshot_retention,
            compaction_interval: self.compaction_interval,
            compaction_retention: self.compaction_retention,
            watch_progress_interval: self.watch_progress_interval,
            drain_timeout: self.drain_timeout,
            request_bytes_max: self.request_bytes_max,
            txn_ops_max: self.txn_ops_max,
            db_bytes_max: self.db_bytes_max,
            value_cache_bytes_max: self.cache_bytes_max,
            sqlite_vfs: None,
        }
    }

    /// The server's limits.
    pub fn server_config(&self) -> ServerConfig {
        ServerConfig {
            request_bytes_max: self.request_bytes_max,
            request_timeout: netsy_node::REQUEST_TIMEOUT,
            drain_timeout: self.drain_timeout,
            ..ServerConfig::default()
        }
    }
}
