//! Derives a node's settings from etcd's flags, its data directory and the bucket.

use super::join::stored_cluster_id;
use super::{Join, Joined};
use crate::cluster::founding::has_formed;
use crate::cluster::manifest::cache::ClusterCache;
use crate::config::NodeConfig;
use crate::refusal::{Refusal, StartFailure};
use netsy_bucket::control::manifest::{ClusterManifest, Registration};
use netsy_objects::{Buckets, layout};
use std::path::PathBuf;

/// What etcd's command line says about a member.
#[derive(Clone, Debug)]
pub struct MemberFlags {
    pub join: Join,
    /// Otherwise the peer URLs are only etcd's default.
    pub sets_peer_urls: bool,
    /// A cluster file names the cluster. Otherwise the name is only that of a cluster that this member founds.
    pub sets_cluster_id: bool,
    /// etcd's data has just been imported into the bucket.
    pub is_imported: bool,
    /// The store inside the data directory, unless that is the one in use.
    pub unused_local_store: Option<PathBuf>,
}

impl MemberFlags {
    /// Until the member list shows otherwise, a data directory belongs to the member that wrote its `cache`.
    pub(crate) fn assume_owner_of(&self, cache: &ClusterCache, config: &mut NodeConfig) {
        config.node_id = cache.node_id.clone();
        if !self.sets_cluster_id {
            config.cluster_id.clone_from(&cache.manifest.cluster_id);
        }
    }

    /// Finds the member in the bucket's `registrations`, or founds a cluster there.
    pub(crate) async fn resolve(
        &self,
        config: &mut NodeConfig,
        cache: Option<&ClusterCache>,
        manifest: Option<&ClusterManifest>,
        registrations: &[Registration],
        buckets: &Buckets,
    ) -> Result<(), StartFailure> {
        match stored_cluster_id(manifest, registrations) {
            None => self.check_new_cluster(config, buckets).await?,
            Some(found) if !self.sets_cluster_id && cache.is_none() => self.adopt_name(config, found)?,
            Some(_) => {}
        }
        // The cluster that a restore or an import has created exists, but has no member that could add this one.
        let existing = self.join.existing && (manifest.is_none() || has_formed(manifest));
        let join = Join { cluster_id: config.cluster_id.clone(), existing, ..self.join.clone() };
        let uid = manifest.and_then(ClusterManifest::cluster_uid);
        let cache = cache.filter(|cache| cache.manifest.cluster_uid() == uid);
        let joined = join.resolve_among(buckets, manifest, registrations, cache, self.sets_peer_urls).await?;
        self.apply(config, joined);
        Ok(())
    }

    /// Like [`resolve`](Self::resolve), by the member list on the disk.
    pub(crate) async fn resolve_from_disk(
        &self,
        config: &mut NodeConfig,
        cache: &ClusterCache,
    ) -> Result<(), StartFailure> {
        let joined = self.join.resolve_database(&cache.registrations, cache.own(), self.sets_peer_urls).await?;
        self.apply(config, joined);
        Ok(())
    }

    fn apply(&self, config: &mut NodeConfig, joined: Joined) {
        config.node_id = joined.node_id;
        config.advertise_peer = joined.peer_urls;
    }

    /// etcd reads the token only when it creates a cluster, so `kubeadm join` and restarts may omit it.
    fn adopt_name(&self, config: &mut NodeConfig, found: &str) -> Result<(), StartFailure> {
        let Join { existing, has_data, .. } = &self.join;
        let own = &config.cluster_id;
        let is_founder = !(*existing || *has_data || self.is_imported);
        if found != own && is_founder && self.unused_local_store.is_some() {
            return Err(Refusal::OtherToken { found: found.to_owned(), own: own.clone() }.into());
        }
        config.cluster_id = found.to_owned();
        Ok(())
    }

    /// Keeps a member from starting empty where its user expects data.
    async fn check_new_cluster(&self, config: &NodeConfig, buckets: &Buckets) -> Result<(), StartFailure> {
        if !buckets.control.list(layout::IMPORT, None, 1).await?.is_empty() {
            return Err(
                Refusal::ImportBegun { data_dir: config.data_dir.clone(), store: buckets.control.describe() }.into()
            );
        }
        match &self.unused_local_store {
            _ if self.join.existing => Err(Refusal::NoClusterToJoin.into()),
            Some(store) if store.join(layout::CLUSTER).exists() => Err(Refusal::DataInLocalStore(store.clone()).into()),
            _ => Ok(()),
        }
    }
}
