//! Connects a member's flags and startup status to the import of etcd's data directory.

use super::cluster::Cluster;
use super::guards;
use super::member::Member;
use crate::command::backup::restore;
use crate::import::{self, Founders, Host, HostError, ImportError};
use futures::future::BoxFuture;
use netsy::launch::StartStatus;
use netsy_backup::Restored;
use netsy_net::tls::{EtcdTls, PeerTls};
use netsy_objects::Buckets;
use std::sync::Arc;

pub struct Import<'a> {
    pub member: &'a Member,
    pub cluster: &'a Cluster,
    pub peer_tls: Option<&'a Arc<EtcdTls>>,
    pub buckets: &'a Buckets,
    pub status: &'a StartStatus,
}

impl Import<'_> {
    /// Returns the member with etcd's member list in place of its `--initial-*` flags, if it is to start with an empty
    /// database. `has_data` is whether netsy's database has joined a cluster.
    pub async fn run(&self, has_data: bool) -> anyhow::Result<Option<Member>> {
        let Self { member, cluster, buckets, .. } = *self;
        let (_, dialing_tls) = PeerTls::by_url(vec![], self.peer_tls.cloned())?;
        let import = import::Import {
            name: &member.name,
            data_dir: &member.data_dir,
            wal_dir: member.wal_dir.as_deref(),
            buckets,
            storage: &cluster.config.storage,
            is_bucket_shared: !cluster.uses_local_store,
            keys: &cluster.config.encryption,
            cluster_id: &cluster.config.cluster_id,
            quorum: cluster.config.quorum,
            stated: cluster.config.stated_durability,
            leader_timeout: cluster.config.keys.leader_timeout,
            dialing_tls: &dialing_tls,
            host: self,
        };
        match import.run(has_data).await {
            Ok(founders) => founders.map(|founders| self.as_founder(&founders)).transpose(),
            // Unwrapped, because startup retries only after this type.
            Err(ImportError::Start(error)) => Err(error.into()),
            Err(error) => Err(error.into()),
        }
    }

    fn as_founder(&self, founders: &Founders) -> anyhow::Result<Member> {
        self.member.with_members(&founders.members, founders.own)
    }
}

impl Host for Import<'_> {
    fn peer_urls(&self, founders: &Founders) -> Result<Vec<String>, HostError> {
        Ok(self.as_founder(founders)?.advertise_peer.iter().map(ToString::to_string).collect())
    }

    fn check_etcd_stopped<'a>(&'a self, founders: &'a Founders) -> BoxFuture<'a, Result<(), HostError>> {
        Box::pin(async move {
            let member = self.as_founder(founders)?;
            guards::check_peers(&member, self.peer_tls).await.map_err(HostError::from)
        })
    }

    fn working(&self) {
        self.status.working();
    }

    fn waiting(&self, why: String) {
        self.status.waiting(why);
    }

    fn obstacle(&self) -> Option<String> {
        self.status.obstacle()
    }

    fn imported(&self, restored: &Restored) {
        crate::logs::config_warnings(&restore::warnings(restored, self.cluster.config.db_bytes_max));
    }
}
