//! The parts of a node's life that differ under etcd's command line.

use super::cluster::Cluster;
use super::import::Import;
use super::member::Member;
use super::{endpoints, guards};
use crate::command::run_node::{Mode, Prepared, StartStatus};
use anyhow::ensure;
use netsy_api::ids::Revision;
use netsy_mvcc::WriteRequest;
use netsy_net::Url;
use netsy_net::tls::{EtcdTls, RELOAD_INTERVAL};
use netsy_node::membership::{self, Join, Joined};
use netsy_node::{ClusterCache, Node, NodeConfig, StartError};
use netsy_objects::manifest::{ClusterManifest, JsonObject, Registration};
use netsy_objects::{Buckets, keys};
use std::sync::Arc;
use std::time::Duration;

/// etcd's period for `--auto-compaction-mode=revision`.
const REVISION_COMPACTION_INTERVAL: Duration = Duration::from_secs(300);

pub struct EtcdMode {
    pub member: Member,
    pub cluster: Cluster,
    pub client_tls: Option<Arc<EtcdTls>>,
    pub peer_tls: Option<Arc<EtcdTls>>,
}

impl EtcdMode {
    /// Whether the data directory has a database that has been part of a cluster.
    async fn has_data(&self) -> anyhow::Result<bool> {
        let (data_dir, own_id) = (self.member.data_dir.clone(), self.cluster.config.cluster_id.clone());
        Ok(tokio::task::spawn_blocking(move || netsy_node::has_joined(&data_dir, &own_id)).await?)
    }

    /// `has_data` includes etcd's.
    async fn cluster_id(&self, buckets: &Buckets, member: &Member, has_data: bool) -> anyhow::Result<String> {
        let cluster = &self.cluster;
        let own = &cluster.config.cluster_id;
        let Some(found) = membership::cluster_id(buckets).await? else {
            guards::check_new_cluster(member, cluster, &*buckets.control).await?;
            return Ok(own.clone());
        };
        if cluster.has_explicit_id {
            // A mismatch is reported when the node opens the bucket.
            return Ok(own.clone());
        }
        // etcd reads the token only when it creates a cluster, so `kubeadm join` and restarts may omit it.
        ensure!(
            found == *own || member.existing || has_data || cluster.uses_local_store,
            "the bucket holds the cluster {found:?}, and --initial-cluster-token names a new one, {own:?}: use another \
             prefix in NETSY_STORAGE_URL, or set --initial-cluster-state=existing to join"
        );
        Ok(found)
    }

    /// Takes the member's identity from its data directory, if the bucket cannot supply it.
    fn config_from_cache(&self) -> Option<NodeConfig> {
        let Self { member, cluster, .. } = self;
        let cache = ClusterCache::read(&member.data_dir)?;
        let is_own =
            |own: &&Registration| own.membership().is_some_and(|known| known.name == member.name && !known.removed);
        let own = cache.own().filter(is_own)?;
        let cluster_id = if cluster.has_explicit_id { &cluster.config.cluster_id } else { &cache.manifest.cluster_id };
        let joined = Joined { node_id: own.node_id.clone(), peer_urls: own.peer_urls.clone() };
        Some(self.node_config(cluster_id.clone(), joined, Some(&cache.manifest)))
    }

    fn node_config(&self, cluster_id: String, joined: Joined, manifest: Option<&ClusterManifest>) -> NodeConfig {
        let mut config = NodeConfig {
            cluster_id,
            advertise_client: texts(&self.member.advertise_client),
            advertise_peer: joined.peer_urls,
            ..self.cluster.config.node_config(joined.node_id, self.member.data_dir.clone())
        };
        // The defaults depend on the size of --initial-cluster, which says nothing about a cluster that exists.
        if let Some(manifest) = manifest.filter(|_| !self.cluster.has_explicit_replication) {
            (config.quorum, config.copies_min) = (manifest.quorum as i32, manifest.copies_min as usize);
        }
        config
    }
}

impl Mode for EtcdMode {
    const STOP_ALWAYS_SUCCEEDS: bool = true;

    fn name(&self) -> &str {
        &self.member.name
    }

    fn trusted_cas(&self) -> Vec<String> {
        let mut cas: Vec<_> =
            self.client_tls.iter().chain(&self.peer_tls).flat_map(|tls| tls.ca_fingerprints()).collect();
        cas.dedup();
        cas
    }

    fn configures_replication(&self) -> bool {
        self.cluster.has_explicit_replication
    }

    fn member_name(&self) -> Option<String> {
        Some(self.member.name.clone())
    }

    fn learners_max(&self) -> Option<usize> {
        self.member.learners_max
    }

    fn watch_certificates(&self) {
        for tls in self.client_tls.iter().chain(&self.peer_tls) {
            tokio::spawn(tls.clone().watch(RELOAD_INTERVAL));
        }
    }

    async fn prepare(&self, buckets: &Buckets, status: &StartStatus) -> anyhow::Result<Prepared> {
        let (cluster, peer_tls, mut has_data) = (&self.cluster, self.peer_tls.as_ref(), self.has_data().await?);
        let imported = Import { member: &self.member, cluster, peer_tls, buckets, status }.run(has_data).await?;
        let member = imported.as_ref().unwrap_or(&self.member);
        if imported.is_some() {
            // The import may have quarantined the database.
            has_data = has_data && self.has_data().await?;
        } else if !has_data {
            guards::check_initial_cluster(member).await?;
            // Before this member listens: members that start together would wait for each other's response.
            guards::check_peers(member, self.peer_tls.as_ref()).await?;
        }
        let listen = || endpoints::listen_for_peers(member, peer_tls, &cluster.keys);
        let cluster_id = match self.cluster_id(buckets, member, has_data || imported.is_some()).await {
            Err(error) if has_data && error.downcast_ref().is_some_and(StartError::storage_is_out) => {
                return Ok(Prepared { config: self.config_from_cache().ok_or(error)?, peers: Some(listen()?) });
            }
            found => found?,
        };
        // Before it joins, so that a port that is taken leaves no trace in the bucket.
        let peers = listen()?;
        let join = Join {
            cluster_id: cluster_id.clone(),
            name: member.name.clone(),
            peer_urls: texts(&member.advertise_peer),
            initial_cluster: member.initial_cluster.iter().map(|(name, urls)| (name.clone(), texts(urls))).collect(),
            existing: member.existing,
            has_data,
        };
        let joined = match join.resolve_with(buckets, member.sets_advertise_peer).await {
            // A store can serve reads while its listings fail.
            Err(error) if has_data && error.storage_is_out() => {
                return Ok(Prepared { config: self.config_from_cache().ok_or(error)?, peers: Some(peers) });
            }
            joined => joined?,
        };
        let manifest = if self.cluster.has_explicit_replication { None } else { read_manifest(buckets).await };
        let config = self.node_config(cluster_id, joined, manifest.as_ref());
        Ok(Prepared { config, peers: Some(peers) })
    }

    async fn supervise(&self, node: &Node) {
        tokio::select! {
            () = node.removed() => {}
            () = compact_by_revision(node, self.cluster.revisions_kept) => {}
        }
        tracing::warn!(event = "member_removed", "the member has been permanently removed from the cluster");
    }
}

/// Errors are left for the node to report when it opens the bucket.
async fn read_manifest(buckets: &Buckets) -> Option<ClusterManifest> {
    ClusterManifest::from_json(&buckets.control.get(keys::CLUSTER).await.ok()??.bytes).ok()
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::to_string).collect()
}

/// Never returns.
async fn compact_by_revision(node: &Node, kept: Option<i64>) {
    let Some(kept) = kept else { return std::future::pending().await };
    loop {
        tokio::time::sleep(REVISION_COMPACTION_INTERVAL).await;
        let revision = Revision(node.revision().0 - kept);
        if node.leader_member_id() == node.identity().member_id()
            && revision > node.compact_revision().max(Revision(0))
            && let Err(error) = node.write(WriteRequest::Compact { revision }).await
        {
            tracing::debug!(%error, %revision, "automatic compaction failed; retrying at the next interval");
        }
    }
}
