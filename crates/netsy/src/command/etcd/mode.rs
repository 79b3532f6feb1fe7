//! The parts of a node's life that differ under etcd's command line.

use super::cluster::{Cluster, local_store};
use super::guards;
use super::import::Import;
use super::member::Member;
use super::next_start::Certificates;
use crate::command::run_node::NodeCommand;
use async_trait::async_trait;
use netsy::launch::{Identified, Launch, Mode, StartStatus};
use netsy_api::ids::NodeId;
use netsy_net::Url;
use netsy_net::tls::{PeerTls, RELOAD_INTERVAL};
use netsy_node::membership::{Join, MemberFlags};
use netsy_node::{Node, NodeSettings, PeerEndpoint, Probed, StartFailure};
use netsy_objects::Buckets;
use tokio::task::JoinSet;

#[derive(Clone)]
pub struct EtcdMode {
    pub member: Member,
    pub cluster: Cluster,
    pub certificates: Certificates,
}

impl EtcdMode {
    /// Whether the data directory has a database that has been part of a cluster.
    async fn has_data(&self) -> anyhow::Result<bool> {
        let data_dir = self.member.data_dir.clone();
        let own_id = self.cluster.config.cluster_id.clone();
        Ok(tokio::task::spawn_blocking(move || netsy_node::has_joined(&data_dir, &own_id)).await?)
    }

    /// The import's future is not `Send`, so it runs as a local task. Dropping this future aborts it.
    async fn import(&self, buckets: &Buckets, status: &StartStatus, has_data: bool) -> anyhow::Result<Option<Member>> {
        let mode = self.clone();
        let buckets = buckets.clone();
        let status = status.clone();
        let mut task = JoinSet::new();
        task.spawn_local(async move {
            let member = &mode.member;
            let cluster = &mode.cluster;
            let peer_tls = mode.certificates.peers.as_ref();
            Import { member, cluster, peer_tls, buckets: &buckets, status: &status }.run(has_data).await
        });
        task.join_all().await.remove(0)
    }

    /// The start replaces the node's ID, and may replace the cluster's name and the peer URLs.
    fn settings(
        &self,
        launch: &Launch,
        member: &Member,
        has_data: bool,
        is_imported: bool,
    ) -> anyhow::Result<NodeSettings> {
        let Self { cluster, certificates, .. } = self;
        let mut settings = launch.settings(NodeId::new("member")?);
        settings.config.advertise_peer = texts(&member.advertise_peer);
        settings.member = Some(MemberFlags { is_imported, ..member_flags(member, cluster, has_data) });
        settings.peer_tls = Some(Some(PeerTls::by_url(vec![], certificates.peers.clone())?.1));
        settings.trusted_cas = certificates.iter().flat_map(|tls| tls.ca_fingerprints()).collect();
        settings.trusted_cas.dedup();
        settings.learners_max = member.learners_max;
        settings.revisions_kept = cluster.revisions_kept;
        Ok(settings)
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
        for tls in self.certificates.iter() {
            tokio::spawn(tls.clone().watch(RELOAD_INTERVAL));
        }
    }
}

#[async_trait]
impl Mode for EtcdMode {
    async fn identify(&self, launch: &Launch, buckets: &Buckets, status: &StartStatus) -> anyhow::Result<Identified> {
        let cluster = &self.cluster;
        let peer_tls = self.certificates.peers.as_ref();
        let mut has_data = self.has_data().await?;
        let imported = self.import(buckets, status, has_data).await?;
        let member = imported.as_ref().unwrap_or(&self.member);

        if imported.is_some() {
            // The import may have quarantined the database.
            has_data = has_data && self.has_data().await?;
        } else if !has_data {
            guards::check_initial_cluster(member).await?;
            // Before this member listens: members that start together would wait for each other's response.
            guards::check_peers(member, peer_tls).await?;
        }

        let mut settings = self.settings(launch, member, has_data, imported.is_some())?;
        if imported.is_none() {
            // Fails if this database is already running, or if there is none and the cluster uses another store.
            netsy_node::ask_members(&settings, buckets, false).await.map_err(StartFailure::into_error)?;
        }

        // Before it joins, so that a port that is taken leaves no trace in the bucket.
        let (listeners, tls) = PeerTls::by_url(launch.listen_for_peers()?, peer_tls.cloned())?;
        let tls = if cluster.config.encryption.is_empty() { tls } else { tls.without_downgrade() };
        let peers = PeerEndpoint { listeners, tls: Some(tls) };
        // The fence keeps etcd from starting on this data directory.
        // Last, so that a start that is refused leaves the directory to etcd.
        crate::import::raise_fence(launch.prepared.data_dir())?;

        settings.has_asked_members = true;
        settings.peer_tls = Some(peers.tls.clone());
        Ok(Identified { settings, peers: Some(peers) })
    }

    async fn supervise(&self, node: &Node) {
        if self.cluster.uses_local_store {
            let message = "NETSY_STORAGE_URL is not set, so all data stays in the data directory";
            node.probe_condition(Probed::LocalStore, move || Some(message.to_owned()));
        }

        node.removed().await;
        tracing::warn!(event = "member_removed", "the member has been permanently removed from the cluster");
    }
}

/// The flags of a member that imports nothing from etcd.
pub fn member_flags(member: &Member, cluster: &Cluster, has_data: bool) -> MemberFlags {
    MemberFlags {
        join: Join {
            cluster_id: cluster.config.cluster_id.clone(),
            name: member.name.clone(),
            peer_urls: texts(&member.advertise_peer),
            initial_cluster: member.initial_cluster.iter().map(|(name, urls)| (name.clone(), texts(urls))).collect(),
            existing: member.existing,
            has_data,
        },
        sets_peer_urls: member.sets_advertise_peer,
        sets_cluster_id: cluster.has_explicit_id,
        is_imported: false,
        unused_local_store: (!cluster.uses_local_store).then(|| local_store(&member.data_dir)),
    }
}

pub fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::to_string).collect()
}
