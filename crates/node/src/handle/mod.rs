//! [`Node`], the handle through which a program uses a running node. Its methods are grouped into files by subject.

mod auth;
mod encryption;
pub mod export;
pub(crate) mod forward;
mod kv;
mod lease;
pub(crate) mod maintenance;
mod migration;

use crate::apply::AppliedState;
use crate::cluster::Registry;
use crate::cluster::identity::Identity;
use crate::cluster::manifest::cache::CacheWriter;
use crate::cluster::peers::PeerLinks;
use crate::cluster::peers::token_keys::TokenKeys;
use crate::compaction::deletion::RowDeleter;
use crate::config::NodeConfig;
use crate::driver::Driver;
use crate::error::{Ended, NodeError, Unavailable};
use crate::handle::forward::Forwarded;
use crate::host::Host;
use crate::integrity::{Integrity, IntegrityStatus};
use crate::latency::LatencyMonitor;
use crate::lease::Leases;
use crate::log::LocalLog;
use crate::propose::Proposer;
use crate::read::Reader;
use crate::replication::Streams;
use crate::status::StatusCache;
use crate::telemetry::BucketHealth;
use crate::telemetry::conditions::Conditions;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::probes::Probes;
use crate::upkeep::check::{BucketChecker, BucketStatus};
use crate::write::LogThread;
use netsy_api::ids::{Revision, Term};
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_bucket::log::ObjectLog;
use netsy_runtime::last_error::LastError;
use netsy_watch::WatchHub;
use parking_lot::RwLock;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How often [`Node::serving`] tries again while the node is stalled.
const STALL_PAUSE: Duration = Duration::from_millis(100);

/// A handle on a running node; clones share it.
#[derive(Clone)]
pub struct Node {
    pub(crate) components: Arc<Components>,
}

/// The components that [`Node`]'s methods call. None of them can reach this struct.
pub(crate) struct Components {
    pub(crate) config: Arc<NodeConfig>,
    pub(crate) host: Arc<Host>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) health: Arc<BucketHealth>,
    pub(crate) local: Arc<LocalLog>,
    pub(crate) object_log: ObjectLog,
    pub(crate) registry: Arc<Registry>,
    pub(crate) cache: Arc<CacheWriter>,
    pub(crate) peers: Arc<PeerLinks>,
    pub(crate) token_keys: TokenKeys,
    pub(crate) state: Arc<AppliedState>,
    pub(crate) log_thread: Arc<LogThread>,
    pub(crate) streams: Arc<Streams>,
    pub(crate) driver: Arc<Driver>,
    pub(crate) reader: Arc<Reader>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) latency: Arc<LatencyMonitor>,
    pub(crate) row_deleter: Arc<RowDeleter>,
    pub(crate) integrity: Arc<Integrity>,
    pub(crate) bucket_checker: Arc<BucketChecker>,
    pub(crate) status_cache: StatusCache,
    pub(crate) conditions: Conditions,
    pub(crate) probes: Probes,
    pub(crate) index_cache_error: LastError,
    pub(crate) refill_error: LastError,
    /// Holds a `Node` itself, so `finish` removes it.
    pub(crate) forwarded: RwLock<Option<Arc<dyn Forwarded>>>,
    /// Held during a membership change, so that its checks stay valid.
    pub(crate) membership_change: tokio::sync::Mutex<()>,
    pub(crate) learners_max: Option<usize>,
    pub(crate) has_prefix_quotas: bool,
    pub(crate) keeps_vote: bool,
    /// The database had applied nothing when this node started.
    pub(crate) started_blank: bool,
    pub(crate) slow_request_threshold: Duration,
}

impl Node {
    /// Waits until the node has ended, and returns the reason.
    pub async fn ended(&self) -> Ended {
        self.components.host.wait_ended().await;
        self.components.host.ended().unwrap_or(Ended::Stopped)
    }

    /// Waits until this node serves linearizable reads: it is Primary, or follows one and is up to date.
    pub async fn serving(&self) -> Result<(), NodeError> {
        while let Err(error) = self.read_index().await {
            // A stall fails reads, but it ends by itself.
            if !matches!(error, NodeError::Database(_)) || self.components.host.is_ended() {
                return Err(error);
            }
            tokio::time::sleep(STALL_PAUSE).await;
        }
        // A read waits for this only briefly.
        tokio::select! {
            biased;
            () = self.components.driver.role().wait_leader(Option::is_some) => Ok(()),
            () = self.components.host.wait_ended() => Err(Unavailable::Stopped.into()),
        }
    }

    /// Whether this node started without data. Until it [serves](Self::serving), its state is then empty or partly loaded.
    pub fn started_blank(&self) -> bool {
        self.components.started_blank
    }

    /// One line on the durability of an acknowledged write, or `None` if the manifest is not known yet.
    pub fn survives(&self) -> Option<String> {
        self.components.bucket_checker.durability(self.components.bucket_checker.verdict().state)
    }

    /// Like [`survives`](Self::survives), for a caller that logs it. From then on the node logs each change.
    pub fn first_durability(&self) -> String {
        self.components.bucket_checker.first_durability()
    }

    /// Why this node cannot apply what its cluster commits, if so. Its clients should use another node meanwhile.
    pub fn stall(&self) -> Option<&'static str> {
        self.components.state.stall.reason()
    }

    /// Whether this is a Primary that cannot store writes, and that no other node has replaced. Its reads and watches
    /// are still current, because nothing else commits.
    pub fn refuses_writes(&self) -> bool {
        self.components.state.stall.blocks_writes.load(std::sync::atomic::Ordering::Relaxed)
            && self.components.driver.role().is_primary()
    }

    /// Follows [`Self::stall`].
    pub fn watch_stall(&self) -> watch::Receiver<Option<&'static str>> {
        self.components.state.stall.subscribe()
    }

    /// This node's identity.
    pub fn identity(&self) -> &Identity {
        &self.components.registry.identity
    }

    /// The newest term that is known to have a Primary.
    pub fn term(&self) -> Term {
        self.components.driver.role().term()
    }

    /// The applied revision.
    pub fn revision(&self) -> Revision {
        self.components.state.revision()
    }

    /// The lowest readable revision.
    pub fn compact_revision(&self) -> Revision {
        self.components.state.compact_revision()
    }

    /// The hub that serves this node's watches.
    pub fn watch_hub(&self) -> &WatchHub {
        &self.components.state.hub
    }

    /// The lowest revision that this node's watches still need. Automatic compaction stays below it.
    pub fn oldest_watched(&self) -> Option<Revision> {
        self.components.state.oldest_watched()
    }

    /// Counters and gauges.
    pub fn metrics(&self) -> &Metrics {
        &self.components.metrics
    }

    /// The node's configuration.
    pub fn config(&self) -> &NodeConfig {
        &self.components.config
    }

    /// A request that takes longer is logged. Zero disables that.
    pub fn slow_request_threshold(&self) -> Duration {
        self.components.slow_request_threshold
    }

    /// The cluster's feature level, as far as this node knows.
    pub fn feature_level(&self) -> FeatureLevel {
        self.components.registry.store.feature_level()
    }

    /// The highest feature level that this node accepts.
    pub fn feature_level_max(&self) -> FeatureLevel {
        self.components.registry.store.feature_level_max
    }

    /// The results of scrubs and digest comparisons, and reports of damage. Does no I/O.
    pub fn integrity_status(&self) -> IntegrityStatus {
        self.components.integrity.status()
    }

    /// The results of bucket checks, and reports of lost commits. Does no I/O.
    pub fn bucket_status(&self) -> BucketStatus {
        self.components.bucket_checker.status()
    }
}
