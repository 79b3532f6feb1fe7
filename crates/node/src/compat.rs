//! Released items that others have superseded.
//!
//! They include the ways to open and start a node, as wrappers of `Opened::with_settings` and [`Node::start_on`].

use crate::api::Node;
use crate::api::status::stats::NodeStats;
use crate::config::NodeConfig;
use crate::error::{NodeError, StartError};
use crate::lifecycle::peers::handler::{PeerEndpoint, PeerListen};
use crate::lifecycle::settings::NodeSettings;
use crate::lifecycle::start::Opened;
use crate::lifecycle::start::wait_for_storage;
use crate::telemetry::metrics::Proposal;
use crate::telemetry::trace::{Attribute, Span};
use crate::watch::Selection;
use bytes::Bytes;
use netsy_api::etcdserverpb::{RangeRequest, TxnRequest};
use netsy_api::ids::Revision;
use netsy_mvcc::{RangeResult, TxnResult};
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

    /// The former name of [`range_applied`](Self::range_applied).
    #[deprecated(note = "renamed to `range_applied`")]
    pub async fn range_shown(&self, request: &RangeRequest) -> Result<RangeResult, NodeError> {
        self.range_applied(request).await
    }

    /// The former name of [`read_txn_applied`](Self::read_txn_applied).
    #[deprecated(note = "renamed to `read_txn_applied`")]
    pub async fn read_txn_shown(&self, request: &TxnRequest) -> Result<(TxnResult, Revision), NodeError> {
        self.read_txn_applied(request).await
    }

    /// The former name of [`reserved_copy`](Self::reserved_copy).
    #[deprecated(note = "renamed to `reserved_copy`")]
    pub async fn held_copy(&self, bytes: usize, copy: impl FnOnce() -> Bytes) -> Result<Bytes, NodeError> {
        self.reserved_copy(bytes, copy).await
    }

    /// The former name of [`stats`](Self::stats).
    #[deprecated(note = "renamed to `stats`")]
    pub fn figures(&self) -> NodeStats {
        self.stats()
    }

    /// The former name of [`quarantine`](Self::quarantine).
    #[deprecated(note = "renamed to `quarantine`")]
    pub async fn set_aside(&self) -> Result<(), StartError> {
        self.quarantine().await
    }

    /// The former name of [`has_connected_peers`](Self::has_connected_peers).
    #[deprecated(note = "renamed to `has_connected_peers`")]
    pub fn has_company(&self) -> bool {
        self.has_connected_peers()
    }
}

impl Proposal<'_> {
    /// The former name of [`responded`](Self::responded).
    #[deprecated(note = "renamed to `responded`")]
    pub fn answered(self) {
        self.responded();
    }
}

impl Span {
    /// The former name of [`child_span`](Self::child_span).
    #[deprecated(note = "renamed to `child_span`")]
    pub fn part<const N: usize>(&self, name: &'static str, attributes: [Attribute; N]) -> Self {
        self.child_span(name, attributes)
    }
}

impl Selection {
    /// The former name of [`indexes`](Self::indexes).
    #[deprecated(note = "renamed to `indexes`")]
    pub fn places(&self) -> impl Iterator<Item = u32> + '_ {
        self.indexes()
    }
}
