//! What a node reports about itself and its cluster.

mod collect;
mod derived_conditions;
pub(crate) mod health;
pub(crate) mod member_list;
pub(crate) mod primary_view;
mod problems;
mod progress;
pub mod report;
pub(crate) mod snapshots;
pub(crate) mod stall;
pub mod stats;
pub(crate) mod tolerance;

use crate::error::StartError;
use crate::handle::Node;
use crate::upkeep::verdict::is_inside;
use netsy_api::ids::{LogIndex, Term};
use netsy_api::log::AlarmKind;
use std::sync::atomic::Ordering;
use tokio::time::Instant;

const BUCKET_TESTS_MAX: usize = 3;
const STOPPING: &str = "the node is stopping";

/// Why the bucket has failed a test.
#[derive(Debug, thiserror::Error)]
pub enum BucketTestError {
    #[error(transparent)]
    Request(#[from] StartError),
    #[error("it lacks the manifest, the end of the log or this node's registration")]
    Incomplete,
}

/// What Status and health checks report.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    /// The size of the local database's file, in bytes.
    pub db_size: u64,
    /// Bytes of that file that count against the quota.
    pub db_size_in_use: u64,
    /// `limits.db_bytes_max`.
    pub db_quota: u64,
    /// The Primary's member id; 0 if none is known.
    pub leader_member_id: u64,
    /// Index of the newest entry known to be committed.
    pub index: LogIndex,
    /// Index of the newest applied entry.
    pub applied_index: LogIndex,
    /// The newest term that is known to have a Primary.
    pub term: Term,
    /// Active alarms, by member.
    pub alarms: Vec<(u64, AlarmKind)>,
    /// Keys that exist.
    pub keys: u64,
    /// The number of leases.
    pub leases: u64,
    /// Why the node is not ready, if it is not.
    pub unready: Option<String>,
    /// Set if object storage is unreachable while this node needs it, or if this node cannot store what it reads from
    /// there.
    pub bucket_missed: Option<String>,
    /// R12: why no Primary can be elected, and what the operator should do.
    pub quorum_lost: Option<String>,
    /// R12: how many voters the cluster waits for.
    pub missing_voters: usize,
}

/// Bounds the work that status requests cause: the health port is unauthenticated.
pub(crate) struct StatusCache {
    started: Instant,
    /// Held while an overview reads the database.
    reading: tokio::sync::Mutex<()>,
    health: health::Cache,
    primary_view: primary_view::Cache,
    snapshots: snapshots::SnapshotList,
}

impl StatusCache {
    pub(crate) fn new() -> Self {
        Self {
            started: Instant::now(),
            reading: Default::default(),
            health: Default::default(),
            primary_view: Default::default(),
            snapshots: Default::default(),
        }
    }
}

impl Node {
    /// The node's current status.
    pub fn status(&self) -> NodeStatus {
        let node = &self.components;
        let metrics = &node.metrics;
        let fault = metrics.local_fault().map(|e| format!("local database: {e}"));
        let bucket_missed = self.bucket_missed();
        let fault = fault.or_else(|| bucket_missed.clone());
        let quorum_lost = node.driver.quorum_lost();
        let fault = fault.or_else(|| quorum_lost.as_ref().map(|(text, _)| text.clone()));
        let fault = fault.or_else(|| self.migration_refusal());
        let fault = fault.or_else(|| self.stall().map(|reason| format!("local database: {reason}")));
        let fault = fault.or_else(|| self.refuses_writes().then(|| "local database: it stores no writes".to_owned()));

        let stopping = node.host.is_stopping();
        let committed = node.driver.committed();
        let store = node.state.store.read();
        NodeStatus {
            db_size: metrics.db_bytes.load(Ordering::Relaxed),
            db_size_in_use: metrics.db_bytes_in_use.load(Ordering::Relaxed),
            db_quota: node.config.db_bytes_max,
            leader_member_id: self.leader_member_id(),
            index: committed.max(store.visible_index()),
            applied_index: store.visible_index(),
            term: self.term(),
            alarms: store.alarms(),
            keys: store.live_key_count() as u64,
            leases: store.lease_count() as u64,
            unready: if stopping { Some(STOPPING.into()) } else { fault },
            missing_voters: quorum_lost.as_ref().map_or(0, |(_, missing)| *missing),
            bucket_missed,
            quorum_lost: quorum_lost.map(|(text, _)| text),
        }
    }

    /// Why this node cannot use the bucket, if so.
    pub fn bucket_fault(&self) -> Option<String> {
        self.components.health.fault()
    }

    /// Why a migration from etcd keeps this node from serving clients.
    fn migration_refusal(&self) -> Option<String> {
        self.migration()?.refusal().map(str::to_owned)
    }

    /// Whether the bucket is a directory inside the data directory, and would be lost with it.
    pub fn is_bucket_in_data_dir(&self) -> bool {
        is_inside(&self.components.object_log.bucket().describe(), &self.components.config.data_dir)
    }

    /// Reads, lists and writes the bucket now. An idle node may not have written for minutes, so it knows of no fault.
    pub async fn test_bucket(&self) -> Result<(), BucketTestError> {
        // A test fails if another one rewrites this node's registration meanwhile.
        for _ in 0..BUCKET_TESTS_MAX {
            if self.components.driver.is_bucket_usable().await? {
                return Ok(());
            }
        }
        Err(BucketTestError::Incomplete)
    }

    /// The bucket's failure, if this node needs the bucket now: to commit writes or for an election. A damaged object
    /// is reported by every node that needs it.
    fn bucket_missed(&self) -> Option<String> {
        let role = self.components.driver.role();
        let health = &self.components.health;
        let primary = role.primary();
        let leaderless = !role.has_leader();
        if primary.is_some() && self.components.driver.is_delegated() {
            return None;
        }
        let fault = health.faults.current(primary.is_some() || leaderless);
        let needed = primary.map_or(leaderless, |primary| primary.uploads.is_immediate());
        fault.or_else(|| if needed { health.outage() } else { None })
    }
}
