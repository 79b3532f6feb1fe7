//! What a start takes from its settings.

use crate::membership::MemberFlags;
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_bucket::encryption::KeySettings;
use netsy_mvcc::PrefixQuota;
use netsy_net::ListenAddress;
use netsy_net::tls::{CertificateFiles, PeerTls};
use netsy_objects::BucketConfig;
use std::path::PathBuf;
use std::sync::Arc;

/// The settings of a start, as far as they refer to anything outside the process.
#[derive(Clone, Default)]
pub struct NextStart {
    /// `None` if the start would adopt the name that its data directory or its bucket has.
    pub cluster_id: Option<String>,
    /// `None` if the bucket is not opened from settings.
    pub storage: Option<BucketConfig>,
    pub keys: KeySettings,
    /// `NETSY_FEATURE_LEVEL_MAX`, if the settings have it.
    pub feature_level_max: Option<FeatureLevel>,
    pub quotas: Option<Quotas>,
    pub log_files: Vec<PathBuf>,
    /// `None` if a check does not know it.
    pub data_dir: Option<PathBuf>,
    /// Where the start generates certificates, within the data directory.
    pub written_directories: Vec<PathBuf>,
    /// In etcd mode, the flags that say which member this is.
    pub member: Option<MemberFlags>,
    pub etcd_files: Option<Arc<dyn EtcdFiles>>,
    pub clients: Side,
    pub peers: Side,
    /// Where clients are served without gRPC.
    pub http: Vec<ListenAddress>,
    /// Where health checks and metrics are served.
    pub health: Vec<ListenAddress>,
    /// Set if the settings name other certificates for peers than the running node has.
    pub changed_peer_tls: Option<PeerTls>,
}

/// How clients, or peers, reach a node.
#[derive(Clone, Default)]
pub struct Side {
    pub listen: Vec<ListenAddress>,
    pub advertised: Vec<String>,
    pub certificates: Option<Arc<dyn CertificateFiles>>,
}

/// The limits on the size of the data.
#[derive(Clone)]
pub struct Quotas {
    pub db_bytes_max: u64,
    pub by_prefix: Vec<PrefixQuota>,
}

/// What etcd may have left in the data directory.
pub trait EtcdFiles: Send + Sync {
    /// Whether a start must read them in full, to import them or to refuse. Fails if it could not. Blocks.
    fn must_be_read(&self, has_database: bool) -> Result<bool, Box<dyn std::error::Error + Send + Sync>>;
}

impl NextStart {
    pub(crate) fn certificates(&self) -> impl Iterator<Item = &Arc<dyn CertificateFiles>> {
        self.clients.certificates.iter().chain(&self.peers.certificates)
    }

    pub(super) fn listeners(&self) -> impl Iterator<Item = &ListenAddress> {
        [&self.clients.listen, &self.http, &self.health, &self.peers.listen].into_iter().flatten()
    }
}
