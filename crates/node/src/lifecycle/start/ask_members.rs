//! A process asks the running members before it writes to the bucket (R20).
//!
//! The bucket alone cannot show that it is the wrong one: an old prefix, a copy and an emptied one all look usable.

use super::owner;
use crate::cluster::founding::has_formed;
use crate::cluster::manifest::cache::{CacheFile, ClusterCache};
use crate::cluster::manifest::guard::{Mismatch, position};
use crate::cluster::manifest::store::ManifestStore;
use crate::cluster::peers::description::{Description, describe_all};
use crate::lifecycle::rules;
use crate::lifecycle::settings::NodeSettings;
use crate::membership::{name_of, share_a_url};
use crate::refusal::{Refusal, StartFailure};
use futures::future::BoxFuture;
use netsy_api::ids::ClusterIdentity;
use netsy_bucket::control::manifest::Registration;
use netsy_objects::{BucketError, Buckets, layout};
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
    /// R20: a process asks the members before it writes to the bucket. With a database, which has `cache` beside it,
    /// the process may be a clone of a running node. Without a database, it may have been given the wrong store.
    pub(super) async fn ask_members(
        &self,
        cache: Option<&ClusterCache>,
        buckets: &Buckets,
    ) -> Result<(), StartFailure> {
        if !rules::must_ask_members() {
            return Ok(());
        }

        match cache {
            Some(cache) => self.check_not_cloned(cache).await,
            None => self.check_store(buckets).await,
        }
    }

    /// Asks who is at the peer URLs in `registrations` and in the settings.
    async fn ask(&self, registrations: &[Registration]) -> Vec<Description> {
        let members = registrations.iter().filter(|member| !member.is_removed());
        let mut urls: Vec<_> = members.flat_map(|member| &member.peer_urls).cloned().collect();
        urls.extend(self.settings.stable_peer_urls());

        // A request to this process's own listener would only time out, because nothing responds there yet.
        if self.is_listening {
            urls.retain(|url| !self.settings.config.advertise_peer.contains(url));
        }

        urls.sort();
        urls.dedup();
        describe_all(self.settings.tls(), &urls).await
    }

    /// Refuses a copied database while another process runs with the original, which has the same incarnation.
    async fn check_not_cloned(&self, cache: &ClusterCache) -> Result<(), StartFailure> {
        let data_dir = &self.settings.config.data_dir;
        let Some(last_start) = cache.own() else { return Ok(()) };

        // In the place of the last start, the lock on the data directory excludes a second process.
        let is_in_same_place = owner::lock_file_id(data_dir).is_some_and(|place| last_start.is_at(place));
        if is_in_same_place {
            return Ok(());
        }

        let responses = self.ask(std::slice::from_ref(last_start)).await;
        let Some(original) = responses.iter().find(|other| other.incarnation == last_start.incarnation) else {
            return Ok(());
        };
        Err(Refusal::OriginalRuns { data_dir: data_dir.clone(), node: original.node_id.clone() }.into())
    }

    /// For a process without a database, checks that the running members of its cluster, if there are any, use the same
    /// store. The store must register a responding member, and have a manifest as new as theirs (R20).
    async fn check_store(&self, buckets: &Buckets) -> Result<(), StartFailure> {
        let began = Instant::now();
        let own_urls = &self.settings.config.advertise_peer;
        let lists_this_node = |member: &Description| share_a_url(&member.member_urls, own_urls);

        loop {
            let store = ManifestStore::new(buckets.control.clone());
            let mut members = self.ask_formed_members(&store).await?;
            if members.is_empty() {
                return Ok(());
            }

            // The store is read again, because a member may have formed the cluster or registered just before it
            // responded.
            let manifest_position = store.fetch().await?.intact().map(position);
            let has_manifest = manifest_position.is_some();
            let stored_uid = store.read_identity().await?;
            let location = store.describe();

            // Addresses are reused, so a response may be from a cluster that has nothing to do with this process.
            let has_stored_identity = |member: &Description| member.cluster_uid == stored_uid;
            let uses_this_emptied_bucket = |member: &Description| member.store == location && !has_manifest;
            members.retain(|member| {
                has_stored_identity(member) || lists_this_node(member) || uses_this_emptied_bucket(member)
            });
            let Some(first_member) = members.first() else { return Ok(()) };

            // A store that is not as its members left it counts as unavailable until they have refilled it.
            let reports_mismatch = |member: &&Description| member.store == location && member.mismatch.is_some();
            if let Some(member) = members.iter().find(reports_mismatch) {
                // An earlier process of this node may have begun a new cluster there, which blocks the refill.
                let has_unfinished_other_cluster =
                    !has_manifest && stored_uid.is_some() && !has_stored_identity(member);
                if has_unfinished_other_cluster {
                    self.withdraw(&store).await?;
                }

                let problem = format!("a member reports that {}", member.mismatch.as_deref().unwrap_or_default());
                return Err(BucketError::unavailable("get", layout::CLUSTER, problem).into());
            }

            let stored = store.registrations().await?;
            let is_registered_here = |member: &Description| {
                has_stored_identity(member) && stored.iter().any(|registration| names(registration, member))
            };
            let knows_newer_manifest =
                |member: &Description| has_stored_identity(member) && member.manifest > manifest_position;
            let manifest_is_current = has_manifest && !members.iter().any(knows_newer_manifest);
            let shares_bucket = manifest_is_current && members.iter().any(is_registered_here);

            // If the members list this node but the store does not, the Primary is about to write the registration
            // again.
            let is_listed = members.iter().any(lists_this_node);
            let bucket_lists_this_node = stored
                .iter()
                .any(|registration| !registration.is_removed() && share_a_url(&registration.peer_urls, own_urls));
            let awaits_own_registration = is_listed && !bucket_lists_this_node;
            if shares_bucket {
                self.check_not_stale(&stored, &members, is_listed)?;
                if !awaits_own_registration {
                    return Ok(());
                }
            }

            // Members that name this store get time to notice that it has lost their objects.
            let timeout = if first_member.store == location { NOTICE_TIMEOUT } else { POLL_INTERVAL };
            if began.elapsed() >= timeout {
                return if shares_bucket { Ok(()) } else { Err(refusal(&location, stored_uid, first_member).into()) };
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails if a `stored` registration would make this process a member that the running `members` have removed. The
    /// bucket's copy of the member list lags behind after an outage. If the process `is_listed` as another member, it waits
    /// for that copy.
    fn check_not_stale(
        &self,
        stored: &[Registration],
        members: &[Description],
        is_listed: bool,
    ) -> Result<(), StartFailure> {
        let Some(flags) = &self.settings.member else { return Ok(()) };
        let fits_this_process = |registration: &Registration| {
            name_of(registration) == flags.join.name || share_a_url(&registration.peer_urls, &flags.join.peer_urls)
        };
        let lacks_tombstone = |registration: &Registration| {
            let is_reported_removed = members.iter().any(|member| member.removed.contains(&registration.node_id));
            !registration.is_removed() && rules::counts_as_removed(is_reported_removed)
        };

        let Some(stale) = stored.iter().find(|stored| fits_this_process(stored) && lacks_tombstone(stored)) else {
            return Ok(());
        };
        if !is_listed {
            return Err(Refusal::Removed(flags.join.name.clone()).into());
        }

        let problem = "it is that of a removed member, and the Primary has not written the new member list there yet";
        Err(BucketError::unavailable("get", layout::node(&stale.node_id), problem).into())
    }

    /// The responding nodes whose cluster has formed, which means that it has elected a Primary at least once.
    async fn ask_formed_members(&self, store: &ManifestStore) -> Result<Vec<Description>, StartFailure> {
        // The founders of a new cluster are all still starting, and would not respond at their registered URLs.
        let fetched = store.fetch().await;
        if let Some(Mismatch::Moved { url, .. }) = store.guard.mismatch() {
            return Err(Refusal::BucketMoved { store: store.location(), url }.into());
        }
        let is_formed = has_formed(fetched?.intact());
        let mut registrations = if is_formed { store.registrations().await? } else { vec![] };

        // Nor would stopped nodes that resume a cluster together. Their first election asks them
        // (`founding::may_resume`).
        registrations.retain(|registration| !registration.stopped);

        let mut members = self.ask(&registrations).await;
        members.retain(|member| member.formed);
        Ok(members)
    }

    /// Deletes the identity and the registrations of a cluster that an earlier process of this node began to found in
    /// an emptied bucket. The running members take that identity for another cluster's, and do not refill the bucket
    /// while it exists (R19).
    async fn withdraw(&self, store: &ManifestStore) -> Result<(), StartFailure> {
        let config = &self.settings.config;

        // Only a founder may withdraw. This also spares a restore that has claimed its identity, which has no
        // registrations.
        let founders = store.registrations().await?;
        let is_this_node = |founder: &Registration| {
            founder.node_id == config.node_id || share_a_url(&founder.peer_urls, &config.advertise_peer)
        };
        if !founders.iter().any(is_this_node) {
            return Ok(());
        }

        // A cluster with a log may have acknowledged writes.
        let has_log = !store.bucket.list(layout::LOG, None, 1).await?.is_empty();
        if has_log {
            return Ok(());
        }

        // The identity goes first: without the registrations, no later attempt would delete it.
        store.bucket.delete(layout::IDENTITY).await?;
        let founder_ids: Vec<_> = founders.into_iter().map(|founder| founder.node_id).collect();
        store.delete_registrations(&founder_ids).await?;
        tracing::warn!(
            event = "founding_withdrawn",
            "withdrew from founding a cluster, because this node's own is running"
        );
        Ok(())
    }
}

/// Whether the registration shows that `member` writes to the store that it was read from.
fn names(registration: &Registration, member: &Description) -> bool {
    // A process that started without the bucket has not registered, so an earlier start of its database counts.
    if member.unregistered {
        return registration.incarnation == member.incarnation;
    }
    registration.names_process(member.incarnation, member.session)
}

/// Explains that the running `member` does not use the store at `location`, whose cluster identity is `uid`.
fn refusal(location: &str, uid: Option<ClusterIdentity>, member: &Description) -> Refusal {
    let holds = match uid {
        _ if uid == member.cluster_uid => "but its cluster runs on another copy of that bucket".to_owned(),
        Some(uid) => format!("which holds the cluster with identity {uid}, but its members run as another cluster"),
        None => "which holds no cluster, but its members are running".to_owned(),
    };

    let identity = member.cluster_uid.map(|uid| format!(", with identity {uid}")).unwrap_or_default();
    let member = format!("{} uses {:?}{identity}", member.node_id, member.store);
    Refusal::MembersUseOtherBucket { store: location.to_owned(), holds, member }
}
