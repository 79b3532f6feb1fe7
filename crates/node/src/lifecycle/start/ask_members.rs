//! A process asks the running members before it writes to the bucket (R20).
//!
//! The bucket alone cannot show that it is the wrong one: an old prefix, a copy and an emptied one all look usable.

use super::owner;
use crate::api::membership::share_a_url;
use crate::cluster::cache::{CacheFile, ClusterCache};
use crate::cluster::description::{Description, describe_all};
use crate::cluster::founding::has_formed;
use crate::cluster::guard::position;
use crate::cluster::manifest_store::ManifestStore;
use crate::lifecycle::rules;
use crate::lifecycle::settings::NodeSettings;
use crate::refusal::{Refusal, StartFailure};
use futures::future::BoxFuture;
use netsy_api::ids::ClusterUid;
use netsy_objects::manifest::Registration;
use netsy_objects::{Buckets, StoreError, keys};
use std::time::Duration;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Members that name this process's store get this long to notice that it has lost their objects.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(8);

/// Fails if the process's database is already running, or if it has none and its cluster runs on another store. The error is
/// that of an outage while the members are refilling this one. A process that `is_listening` skips its own address, where
/// nobody responds yet.
pub fn ask_members<'a>(
    settings: &'a NodeSettings,
    buckets: &'a Buckets,
    is_listening: bool,
) -> BoxFuture<'a, Result<(), StartFailure>> {
    Box::pin(async move {
        let (file, has_database) = CacheFile::load(&settings.config.data_dir).await?;
        let cache = if has_database { file.map(|file| file.cache) } else { None };
        Newcomer { settings, is_listening }.ask_members(cache.as_ref(), buckets).await
    })
}

/// A process that has not written to the bucket yet.
pub(super) struct Newcomer<'a> {
    pub(super) settings: &'a NodeSettings,
    pub(super) is_listening: bool,
}

impl Newcomer<'_> {
    /// `cache` is the one beside its database.
    pub(super) async fn ask_members(
        &self,
        cache: Option<&ClusterCache>,
        buckets: &Buckets,
    ) -> Result<(), StartFailure> {
        match cache {
            _ if !rules::must_ask_members() => Ok(()),
            Some(cache) => self.check_not_cloned(cache).await,
            None => self.check_store(buckets).await,
        }
    }

    async fn ask(&self, registrations: &[Registration]) -> Vec<Description> {
        let registered = registrations.iter().filter(|r| !r.is_removed()).flat_map(|r| &r.peer_urls);
        let mut urls: Vec<_> = registered.cloned().chain(self.settings.stable_peer_urls()).collect();
        urls.retain(|url| !self.is_listening || !self.settings.config.advertise_peer.contains(url));
        urls.sort();
        urls.dedup();
        describe_all(self.settings.tls(), &urls).await
    }

    async fn check_not_cloned(&self, cache: &ClusterCache) -> Result<(), StartFailure> {
        let data_dir = &self.settings.config.data_dir;
        // In its own place, the lock on the data directory excludes a second process.
        let has_moved = |own: &&Registration| !owner::place(data_dir).is_some_and(|place| own.is_at(place));
        let Some(own) = cache.own().filter(has_moved) else { return Ok(()) };
        let responses = self.ask(std::slice::from_ref(own)).await;
        let Some(original) = responses.iter().find(|other| other.incarnation == own.incarnation) else { return Ok(()) };
        Err(Refusal::OriginalRuns { data_dir: data_dir.clone(), node: original.node_id.clone() }.into())
    }

    async fn check_store(&self, buckets: &Buckets) -> Result<(), StartFailure> {
        let began = Instant::now();
        let own_urls = &self.settings.config.advertise_peer;
        loop {
            let store = ManifestStore::new(buckets.control.clone());
            // The founders of a new cluster are all still starting.
            let is_formed = has_formed(store.read().await?.as_ref());
            let mut registrations = if is_formed { store.registrations().await? } else { vec![] };
            // So are nodes that resume a cluster together. Its first election asks them (`founding::may_resume`).
            registrations.retain(|r| !r.stopped);
            let mut members = self.ask(&registrations).await;
            members.retain(|other| other.formed);
            if members.is_empty() {
                return Ok(());
            }
            // Read again, because a member may have formed the cluster or registered just before it responded.
            let (manifest, uid) = (store.read().await?.as_ref().map(position), store.read_identity().await?);
            // Addresses are reused, so a response may be from a cluster that has nothing to do with this process.
            let location = store.describe();
            let has_lost_it = |other: &Description| other.store == location && manifest.is_none();
            members.retain(|m| m.cluster_uid == uid || share_a_url(&m.member_urls, own_urls) || has_lost_it(m));
            if let Some(member) = members.iter().find(|member| member.store == location && member.mismatch.is_some()) {
                if manifest.is_none() && uid.is_some() && uid != member.cluster_uid {
                    self.withdraw(&store).await?;
                }
                let problem = format!("a member reports that {}", member.mismatch.as_deref().unwrap_or_default());
                return Err(StoreError::unavailable("get", keys::CLUSTER, problem).into());
            }
            let Some(member) = members.first() else { return Ok(()) };
            let stored = store.registrations().await?;
            let is_stored = |member: &Description| member.cluster_uid == uid && stored.iter().any(|r| names(r, member));
            let is_current = members.iter().all(|member| member.cluster_uid != uid || member.manifest <= manifest);
            let shares_store = manifest.is_some() && is_current && members.iter().any(is_stored);
            // The Primary is about to write this member's registration again.
            let is_missing = members.iter().any(|member| share_a_url(&member.member_urls, own_urls))
                && !stored.iter().any(|r| share_a_url(&r.peer_urls, own_urls));
            let is_late = began.elapsed() >= if member.store == location { NOTICE_TIMEOUT } else { POLL_INTERVAL };
            match (shares_store, is_late) {
                (true, _) if is_late || !is_missing => return Ok(()),
                (false, true) => return Err(refusal(&location, uid, member).into()),
                _ => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// An earlier process of this node may have begun to found a cluster in a bucket that its members had lost. They take
    /// that identity for another cluster's (R19), so it is deleted if no log was written under it. A restore that has only
    /// claimed its identity has no registrations.
    async fn withdraw(&self, store: &ManifestStore) -> Result<(), StartFailure> {
        let config = &self.settings.config;
        let founders = store.registrations().await?;
        let is_own =
            |r: &Registration| r.node_id == config.node_id || share_a_url(&r.peer_urls, &config.advertise_peer);
        if founders.iter().any(is_own) && store.bucket.list(keys::LOG, None, 1).await?.is_empty() {
            // The identity goes first: without the registrations, no later attempt would delete it.
            store.bucket.delete(keys::IDENTITY).await?;
            store.delete_registrations(&founders.into_iter().map(|r| r.node_id).collect::<Vec<_>>()).await?;
            tracing::warn!(
                event = "founding_withdrawn",
                "withdrew from founding a cluster, because this node's own is running"
            );
        }
        Ok(())
    }
}

/// Whether the registration shows that `member` writes to the store that it was read from.
fn names(registration: &Registration, member: &Description) -> bool {
    registration.names_process(member.incarnation, member.session)
        || member.unregistered && registration.incarnation == member.incarnation
}

fn refusal(location: &str, uid: Option<ClusterUid>, member: &Description) -> Refusal {
    let holds = match uid {
        _ if uid == member.cluster_uid => "but its cluster runs on another copy of that bucket".to_owned(),
        Some(uid) => format!("which holds the cluster with identity {uid}, but its members run as another cluster"),
        None => "which holds no cluster, but its members are running".to_owned(),
    };
    let identity = member.cluster_uid.map(|uid| format!(", with identity {uid}")).unwrap_or_default();
    let member = format!("{} uses {:?}{identity}", member.node_id, member.store);
    Refusal::MembersUseOtherStore { store: location.to_owned(), holds, member }
}
