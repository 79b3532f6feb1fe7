//! The parts of a node's life that differ under etcd's command line.

use super::cluster::Cluster;
use super::import::Import;
use super::member::Member;
use super::{endpoints, guards};
use crate::command::run_node::NodeCommand;
use anyhow::ensure;
use async_trait::async_trait;
use netsy::launch::{Launch, Mode, Prepared, StartStatus};
use netsy_net::Url;
use netsy_net::tls::{EtcdTls, PeerTls, RELOAD_INTERVAL};
use netsy_node::membership::{self, Join, Joined};
use netsy_node::{ClusterCache, Elections, Newcomer, Node, NodeSettings, StartError};
use netsy_objects::manifest::{ClusterManifest, JsonObject, Registration};
use netsy_objects::{Buckets, StoreError, keys};
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio::time::Instant;

#[derive(Clone)]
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

    /// The import's future is not `Send`, so it runs as a local task. Dropping this future aborts it.
    async fn import(&self, buckets: &Buckets, status: &StartStatus, has_data: bool) -> anyhow::Result<Option<Member>> {
        let (mode, buckets, status, mut task) = (self.clone(), buckets.clone(), status.clone(), JoinSet::new());
        task.spawn_local(async move {
            let (member, cluster, peer_tls) = (&mode.member, &mode.cluster, mode.peer_tls.as_ref());
            Import { member, cluster, peer_tls, buckets: &buckets, status: &status }.run(has_data).await
        });
        task.join_all().await.remove(0)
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
             prefix in NETSY_STORAGE_URL, or join with `etcdctl member add` and --initial-cluster-state=existing"
        );
        Ok(found)
    }

    /// Takes the member's identity from its data directory, if the bucket cannot supply it. The member must be listening.
    async fn settings_from_cache(
        &self,
        launch: &Launch,
        cache: &ClusterCache,
        own: &Registration,
    ) -> anyhow::Result<NodeSettings> {
        let Self { member, cluster, .. } = self;
        let cluster_id = if cluster.has_explicit_id { &cluster.config.cluster_id } else { &cache.manifest.cluster_id };
        let join = join_of(member, cluster_id, true);
        let joined = join.resolve_from_disk(own, &cache.registrations, member.sets_advertise_peer).await?;
        Ok(self.settings(launch, join.cluster_id, joined, Some(&cache.manifest)))
    }

    fn settings(
        &self,
        launch: &Launch,
        cluster_id: String,
        joined: Joined,
        manifest: Option<&ClusterManifest>,
    ) -> NodeSettings {
        let Self { member, cluster, client_tls, peer_tls } = self;
        let mut settings = launch.settings(joined.node_id);
        let config = &mut settings.config;
        config.cluster_id = cluster_id;
        (config.advertise_client, config.advertise_peer) = (texts(&member.advertise_client), joined.peer_urls);
        // The defaults depend on the size of --initial-cluster, which says nothing about a cluster that exists.
        if let Some(manifest) = manifest.filter(|_| !cluster.has_explicit_replication) {
            (config.quorum, config.copies_min) = (manifest.quorum as i32, manifest.copies_min as usize);
        }
        settings.configures_replication = cluster.has_explicit_replication;
        settings.default_elections = Elections::Voters;
        settings.trusted_cas = client_tls.iter().chain(peer_tls).flat_map(|tls| tls.ca_fingerprints()).collect();
        settings.trusted_cas.dedup();
        settings.has_asked_members = true;
        settings.member_name = Some(member.name.clone());
        settings.learners_max = member.learners_max;
        settings.revisions_kept = cluster.revisions_kept;
        settings
    }
}

impl NodeCommand for EtcdMode {
    fn name(&self) -> &str {
        &self.member.name
    }

    fn stop_always_succeeds(&self) -> bool {
        true
    }

    fn watch_certificates(&self) {
        for tls in self.client_tls.iter().chain(&self.peer_tls) {
            tokio::spawn(tls.clone().watch(RELOAD_INTERVAL));
        }
    }
}

#[async_trait]
impl Mode for EtcdMode {
    async fn prepare(&self, launch: &Launch, buckets: &Buckets, status: &StartStatus) -> anyhow::Result<Prepared> {
        let (cluster, peer_tls, mut has_data) = (&self.cluster, self.peer_tls.as_ref(), self.has_data().await?);
        let imported = self.import(buckets, status, has_data).await?;
        let member = imported.as_ref().unwrap_or(&self.member);
        if imported.is_some() {
            // The import may have quarantined the database.
            has_data = has_data && self.has_data().await?;
        } else if !has_data {
            guards::check_initial_cluster(member).await?;
            // Before this member listens: members that start together would wait for each other's response.
            guards::check_peers(member, self.peer_tls.as_ref()).await?;
        }
        let began = Instant::now();
        if imported.is_none() {
            let (_, tls) = PeerTls::by_url(vec![], self.peer_tls.clone())?;
            let listed = member.other_peers().map(Url::to_string).collect();
            let (data_dir, peer_urls) = (&member.data_dir, &texts(&member.advertise_peer));
            Newcomer { data_dir, peer_urls, listed, tls: Some(&tls), is_listening: false }.ask_members(buckets).await?;
        }
        let cache = ClusterCache::read(&member.data_dir).filter(|_| has_data);
        let is_member = |own: &&Registration| own.membership().is_some_and(|known| !known.removed);
        let cached = cache.as_ref().and_then(|cache| Some((cache, cache.own().filter(is_member)?)));
        let own_disk = cached
            .map(|(cache, own)| (cache, launch.settings(own.node_id.clone())))
            .filter(|(cache, usual)| cache.can_do_without(&buckets.control.describe(), usual.keep_vote_on_stop));
        let listen = || endpoints::listen_for_peers(member, peer_tls, &cluster.config.encryption);
        let mut peers = None;
        let from_bucket = async {
            if let Some((cache, _)) = &own_disk {
                cache.check_bucket(buckets).await?;
            }
            let cluster_id = self.cluster_id(buckets, member, has_data || imported.is_some()).await?;
            // Before it joins, so that a port that is taken leaves no trace in the bucket.
            peers = Some(listen()?);
            let join = join_of(member, &cluster_id, has_data);
            let joined = join.resolve_with(buckets, member.sets_advertise_peer, cache.as_ref()).await?;
            let manifest = if cluster.has_explicit_replication { None } else { read_manifest(buckets).await };
            anyhow::Ok(self.settings(launch, cluster_id, joined, manifest.as_ref()))
        };
        let found = match &own_disk {
            // The other half is for the node's own checks.
            Some((_, usual)) => {
                let wait = (usual.bucket_wait / 2).saturating_sub(began.elapsed());
                buckets.metrics.outage.limit(wait, from_bucket).await
            }
            None => Some(from_bucket.await),
        };
        let late = || StartError::Store(StoreError::unavailable("get", keys::CLUSTER, "no response in time")).into();
        // At any step, because a store can serve reads while its listings fail.
        let is_stores = |error: &StartError| error.storage_is_out() || own_disk.is_some() && error.is_failed_request();
        let mut settings = match (found.unwrap_or_else(|| Err(late())), cached) {
            (Err(error), Some((cache, own))) if error.downcast_ref().is_some_and(is_stores) => {
                peers = Some(peers.map_or_else(listen, Ok)?);
                self.settings_from_cache(launch, cache, own).await?
            }
            (settings, _) => settings?,
        };
        settings.bucket_wait -= began.elapsed().min(settings.bucket_wait / 2);
        Ok(Prepared { settings, peers })
    }

    async fn supervise(&self, node: &Node) {
        node.removed().await;
        tracing::warn!(event = "member_removed", "the member has been permanently removed from the cluster");
    }
}

fn join_of(member: &Member, cluster_id: &str, has_data: bool) -> Join {
    Join {
        cluster_id: cluster_id.to_owned(),
        name: member.name.clone(),
        peer_urls: texts(&member.advertise_peer),
        initial_cluster: member.initial_cluster.iter().map(|(name, urls)| (name.clone(), texts(urls))).collect(),
        existing: member.existing,
        has_data,
    }
}

/// Errors are left for the node to report when it opens the bucket.
async fn read_manifest(buckets: &Buckets) -> Option<ClusterManifest> {
    ClusterManifest::from_json(&buckets.control.get(keys::CLUSTER).await.ok()??.bytes).ok()
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::to_string).collect()
}
