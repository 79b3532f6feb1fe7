//! What a start takes from its settings, and whether that still describes the running node.

use super::files::is_same_directory;
use super::{RehearsalFailure, Running};
use crate::cluster::cache::ClusterCache;
use crate::cluster::name::accepts_name;
use crate::config::NodeConfig;
use crate::membership::MemberFlags;
use crate::telemetry::rehearsals::Step;
use netsy_bucket::encryption::KeySettings;
use netsy_net::Address;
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
    pub data_dir: Option<PathBuf>,
    /// In etcd mode, the flags that say which member this is.
    pub member: Option<MemberFlags>,
    pub clients: Side,
    pub peers: Side,
    /// Where health checks and metrics are served.
    pub health: Vec<Address>,
    /// Set if the settings name other certificates for peers than the running node has.
    pub changed_peer_tls: Option<PeerTls>,
}

/// How clients, or peers, reach a node.
#[derive(Clone, Default)]
pub struct Side {
    pub listen: Vec<Address>,
    pub advertised: Vec<String>,
    pub certificates: Option<Arc<dyn CertificateFiles>>,
}

/// Reads and validates a node's settings as its next start would. Blocks.
pub type SettingsReader = Arc<dyn Fn() -> Result<NextStart, Box<dyn std::error::Error + Send + Sync>> + Send + Sync>;

/// What a node needs to rehearse its restart.
#[derive(Clone, Default)]
pub struct StartSettings {
    pub started: NextStart,
    /// `None` if the settings come from no file that can be read again.
    pub read_again: Option<SettingsReader>,
}

impl NextStart {
    pub(super) fn certificates(&self) -> Vec<Arc<dyn CertificateFiles>> {
        [&self.clients, &self.peers].into_iter().filter_map(|side| side.certificates.clone()).collect()
    }

    pub(super) fn listen_addresses(&self) -> impl Iterator<Item = &Address> {
        self.clients.listen.iter().chain(&self.peers.listen).chain(&self.health)
    }
}

/// Fails if the settings now name another data directory, cluster or member than the running node's.
pub(super) async fn check_identity(next: &NextStart, running: Option<&Running>) -> Result<(), RehearsalFailure> {
    let Some(Running { node, started, .. }) = running else { return Ok(()) };
    let node = &*node.components;
    let changed = |what: String| Err(RehearsalFailure::new(Step::Settings, what));

    if let Some((other, own)) = next.data_dir.as_ref().zip(started.data_dir.as_ref())
        && !is_same_directory(other, own).await
    {
        return changed(format!(
            "the data directory is now {}, but this node's data is in {}: change it back, or stop the node and move the data",
            other.display(),
            own.display()
        ));
    }

    let own = &node.config.cluster_id;
    let manifest = node.registry.store.newest();
    let is_accepted = |id: &String| id == own || manifest.as_ref().is_some_and(|manifest| accepts_name(manifest, id));
    if let Some(other) = next.cluster_id.as_ref().filter(|id| !is_accepted(id)) {
        return changed(format!("cluster_id is now {other:?}, but the data belongs to {own:?}: change it back"));
    }

    // A member may be renamed or move, but must not take the place of another member.
    let name_and_urls = |flags: &MemberFlags| (flags.join.name.clone(), flags.join.peer_urls.clone());
    let has_changed = |flags: &&MemberFlags| Some(name_and_urls(flags)) != started.member.as_ref().map(name_and_urls);
    let Some((flags, manifest)) = next.member.as_ref().filter(has_changed).zip(manifest) else { return Ok(()) };

    let me = &node.config.node_id;
    let registrations = node.registry.known_registrations().to_vec();
    let cache = ClusterCache { node_id: me.clone(), manifest, registrations };
    let mut config = NodeConfig::clone(&node.config);
    flags
        .resolve_from_disk(&mut config, &cache)
        .await
        .map_err(|refusal| RehearsalFailure::new(Step::Settings, refusal))?;
    if config.node_id != *me {
        return changed(format!(
            "the name and peer URLs are now those of {}, not {me}: change them back",
            config.node_id
        ));
    }
    Ok(())
}
