//! Released ways to open and start a node, as wrappers of `Opened::with_settings` and [`Node::start_on`].

use crate::api::Node;
use crate::config::NodeConfig;
use crate::error::StartError;
use crate::lifecycle::open::Opened;
use crate::lifecycle::peer_handler::{PeerEndpoint, PeerListen};
use crate::lifecycle::settings::NodeSettings;
use crate::lifecycle::supervise::wait_for_storage;
use netsy_objects::Buckets;
use netsy_objects::feature_level::FeatureLevel;

impl Opened {
    /// Makes one attempt to open. If the error is [`StartError::storage_is_out`], it is safe to retry.
    pub async fn open(config: NodeConfig, buckets: Buckets) -> Result<Self, StartError> {
        Self::open_registered(&NodeSettings::new(config), buckets).await
    }

    /// Like [`open`](Self::open), for a node that keeps its cluster from rising above `level`.
    pub async fn open_with_feature_level_max(
        config: NodeConfig,
        buckets: Buckets,
        level: FeatureLevel,
    ) -> Result<Self, StartError> {
        Self::open_registered(&NodeSettings { feature_level_max: level, ..NodeSettings::new(config) }, buckets).await
    }

    /// Like [`open_with_feature_level_max`](Self::open_with_feature_level_max). But if the bucket is unreachable and the node
    /// has run before, opens the local database alone. The node then registers in the background.
    pub async fn open_despite_outage(
        config: NodeConfig,
        buckets: Buckets,
        level: FeatureLevel,
    ) -> Result<Self, StartError> {
        Self::with_settings(&NodeSettings { feature_level_max: level, ..NodeSettings::new(config) }, buckets).await
    }

    /// Like [`open_despite_outage`](Self::open_despite_outage), but retries while the node cannot start without object storage.
    pub async fn open_when_reachable(config: NodeConfig, buckets: Buckets) -> Result<Self, StartError> {
        let settings = NodeSettings::new(config);
        wait_for_storage(|| Self::with_settings(&settings, buckets.clone()), StartError::storage_is_out).await
    }

    /// Makes a panic in the node's own threads and tasks end the node with [`Ended::Failed`](crate::Ended::Failed), instead
    /// of aborting the process.
    #[must_use]
    pub fn contain_panics(mut self) -> Self {
        self.settings.contains_panics = true;
        self
    }

    /// Makes garbage collection delete the oldest history in the bucket beyond `bytes`, even within
    /// [`NodeConfig::snapshot_retention`]. The two newest snapshots and the log after them always stay.
    #[must_use]
    pub fn limit_history(mut self, bytes: Option<u64>) -> Self {
        self.settings.history_bytes_max = bytes;
        self
    }
}

impl Node {
    /// Opens everything and starts a node ([`start_opened`](Self::start_opened)).
    pub async fn start(config: NodeConfig, buckets: Buckets, peers: Option<PeerListen>) -> Result<Self, StartError> {
        Self::start_opened(Opened::open(config, buckets).await?, peers).await
    }

    /// Like [`start_on`](Self::start_on), with one TCP listener.
    pub async fn start_opened(opened: Opened, peers: Option<PeerListen>) -> Result<Self, StartError> {
        Self::start_on(opened, peers.map(PeerEndpoint::from))
    }
}
