//! Finds the node id of a process that starts with etcd's flags.

use super::{amend, name_of, node_id_like, reserve, share_a_url};
use crate::cluster::cache::ClusterCache;
use crate::cluster::founding::has_formed;
use crate::cluster::identity::fnv1a;
use crate::cluster::manifest_store::ManifestStore;
use crate::error::StartError;
use netsy_api::ids::NodeId;
use netsy_objects::Buckets;
use netsy_objects::manifest::Registration;
use netsy_objects::member::{Membership, UNSTARTED};
use netsy_objects::probe::probe_conditions;
use netsy_peer::net::{Stream, Url};
use netsy_runtime::simulation::{self, is_mutant};
use std::time::Duration;

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A member's settings from etcd's flags.
#[derive(Clone, Debug)]
pub struct Join {
    /// The cluster's name.
    pub cluster_id: String,
    /// `--name`.
    pub name: String,
    /// `--initial-advertise-peer-urls`.
    pub peer_urls: Vec<String>,
    /// `--initial-cluster`: names and peer URLs.
    pub initial_cluster: Vec<(String, Vec<String>)>,
    /// `--initial-cluster-state=existing`.
    pub existing: bool,
    /// The data directory holds a local database.
    pub has_data: bool,
}

/// The settings that the node must start with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    /// Stays the same until the member is removed.
    pub node_id: NodeId,
    /// Those of the member list, or of the flags if the member is new or has moved.
    pub peer_urls: Vec<String>,
}

/// The name of the cluster that the bucket holds, or that its first nodes are creating.
pub async fn cluster_id(buckets: &Buckets) -> Result<Option<String>, StartError> {
    let store = ManifestStore::new(buckets.control.clone());
    Ok(match store.read().await? {
        Some(manifest) => Some(manifest.cluster_id),
        None => store.registrations().await?.pop().map(|registration| registration.cluster_id),
    })
}

impl Join {
    /// Finds or creates the member's registration. Fails if the member was removed, or was never added to an existing
    /// cluster. Idempotent.
    pub async fn resolve(&self, buckets: &Buckets) -> Result<Joined, StartError> {
        let joined = self.resolve_with(buckets, true, None).await?;
        let rename = |found: &mut Registration| {
            if found.stopped && found.cluster_id == self.cluster_id {
                found.set_membership(&Membership { name: self.name.clone(), ..found.membership().unwrap_or_default() });
            }
        };
        let store = ManifestStore::new(buckets.control.clone());
        // Registrations are written at the manifest's feature level.
        store.read().await?;
        store.amend(&joined.node_id, rename).await?;
        Ok(joined)
    }

    /// Like [`resolve`](Self::resolve), but changes no registration of a member that has run: the node records its name
    /// once it has passed its checks. Unless `urls_are_set`, `peer_urls` are only etcd's default. `cache` is that of the
    /// data directory.
    #[doc(hidden)]
    pub async fn resolve_with(
        &self,
        buckets: &Buckets,
        urls_are_set: bool,
        cache: Option<&ClusterCache>,
    ) -> Result<Joined, StartError> {
        let store = ManifestStore::new(buckets.control.clone());
        let manifest = store.read().await?;
        let own = Joined { node_id: node_id_of(&self.name)?, peer_urls: self.peer_urls.clone() };
        // Opening the node reports the mismatch. Nothing may be written to another cluster's bucket.
        if manifest.as_ref().is_some_and(|manifest| manifest.cluster_id != self.cluster_id) {
            return Ok(own);
        }
        let uid = manifest.as_ref().and_then(|manifest| manifest.cluster_uid());
        let cache = cache.filter(|cache| cache.manifest.cluster_uid() == uid);
        let latest = |stored: &Registration| cache.map_or(stored, |cache| cache.latest(stored)).clone();
        let (removed, mut members): (Vec<_>, Vec<_>) =
            store.registrations().await?.iter().map(latest).partition(Registration::is_removed);
        // A member that replaced a lost one may have its name.
        members.sort_by_key(Registration::is_lost);
        let has_name = |r: &&Registration| r.membership().map_or(r.node_id == own.node_id, |m| m.name == self.name);
        let at = |urls: &[String]| members.iter().find(|r| share_a_url(&r.peer_urls, urls));
        let listed = at(self.listed_urls()).filter(|_| self.existing && !self.has_data);
        let (by_name, by_url) = (members.iter().find(has_name), listed.or_else(|| at(&self.peer_urls)));
        let is_founder = !self.has_data && !self.existing && !has_formed(manifest.as_ref());
        // As in etcd, a database stays the same member when its host is renamed.
        let owner = cache.and_then(ClusterCache::own);
        let is_owner =
            |r: &&Registration| owner.is_some_and(|own| (&own.node_id, own.incarnation) == (&r.node_id, r.incarnation));
        let renamed = members.iter().find(is_owner).filter(|owner| !has_name(owner));
        if let Some((owner, cache)) = renamed.zip(cache) {
            // The bucket may have lost the other member's registration (R19).
            let is_unlisted =
                |known: &&Registration| members.iter().chain(&removed).all(|r| r.node_id != known.node_id);
            self.check_not_swapped(owner, members.iter().chain(cache.registrations.iter().filter(is_unlisted)))?;
        }
        // Without a database, the name may be reused from a member that is gone, as after the loss of every machine.
        if let Some(found) = if self.has_data { renamed.or(by_name).or(by_url) } else { by_url.or(by_name) } {
            if is_founder {
                // The member that reserved this one may not have finished.
                self.reserve_initial_cluster(buckets, &store, &members).await?;
            } else if found.incarnation == UNSTARTED && !self.has_data {
                probe_conditions(&*buckets.data).await?;
                amend(&store, &found.node_id, |member, _| member.name.clone_from(&self.name)).await?;
            }
            if !self.has_data && !is_founder && by_url.is_none() {
                self.check_replacement(found, &members, urls_are_set).await?;
            }
            let uses_flags = listed.is_none() && urls_are_set && (!self.has_data || self.has_moved(found).await);
            return Ok(self.resume(found, uses_flags, urls_are_set));
        }
        if removed.iter().any(|r| has_name(&r) || r.node_id == own.node_id) {
            return Err(StartError::Config(format!(
                "member {:?}: the member has been permanently removed from the cluster: to join again, run `etcdctl member \
                 add`, empty the data directory and start with --initial-cluster-state=existing",
                self.name
            )));
        }
        if self.has_data {
            // Registering refuses a database that this bucket does not know.
            return Ok(own);
        }
        let listed: Vec<_> = members.iter().filter_map(Registration::membership).map(|member| member.name).collect();
        let has_members = !listed.is_empty() || members.iter().any(|r| !r.stopped);
        if self.existing || (!is_founder && has_members) {
            return Err(StartError::Config(format!(
                "the bucket holds cluster {:?}, and none of its members has the peer URL {:?}: to join it, run `etcdctl member \
                 add` first; to replace a member that is gone, use its name ({listed:?}); for a new cluster, use another \
                 NETSY_STORAGE_URL",
                self.cluster_id,
                self.peer_urls.join(",")
            )));
        }
        self.reserve_initial_cluster(buckets, &store, &members).await?;
        Ok(own)
    }

    /// Like [`resolve_with`](Self::resolve_with) for a member with data, by the member list on its disk. `own` is its entry
    /// in `members`.
    #[doc(hidden)]
    pub async fn resolve_from_disk(
        &self,
        own: &Registration,
        members: &[Registration],
        urls_are_set: bool,
    ) -> Result<Joined, StartError> {
        if name_of(own) != self.name {
            self.check_not_swapped(own, members.iter())?;
        }
        Ok(self.resume(own, urls_are_set && self.has_moved(own).await, urls_are_set))
    }

    /// The database of `owner` may start under a new name, but not under another member's name or URL.
    fn check_not_swapped<'a>(
        &self,
        owner: &Registration,
        members: impl Iterator<Item = &'a Registration>,
    ) -> Result<(), StartError> {
        let is_meant = |r: &&Registration| {
            name_of(r) == self.name
                || share_a_url(&r.peer_urls, &self.peer_urls) && !share_a_url(&owner.peer_urls, &self.peer_urls)
        };
        let other = members.filter(|r| r.node_id != owner.node_id && !r.is_removed()).find(is_meant);
        other.map_or(Ok(()), |other| Err(swapped(owner, other)))
    }

    async fn reserve_initial_cluster(
        &self,
        buckets: &Buckets,
        store: &ManifestStore,
        members: &[Registration],
    ) -> Result<(), StartError> {
        // The probe finds out how the store takes conditional writes.
        probe_conditions(&*buckets.data).await?;
        let initial = [(self.name.clone(), self.peer_urls.clone())].into_iter().chain(self.initial_cluster.clone());
        for (name, peer_urls) in initial.filter(|(_, urls)| members.iter().all(|r| !share_a_url(&r.peer_urls, urls))) {
            let node_id = node_id_of(&name)?;
            reserve(store, &self.cluster_id, &node_id, &peer_urls, &Membership { name, ..Default::default() }).await?;
        }
        Ok(())
    }

    /// This member's URLs in `--initial-cluster`.
    fn listed_urls(&self) -> &[String] {
        self.initial_cluster.iter().find(|(name, _)| *name == self.name).map_or(&[], |(_, urls)| urls)
    }

    /// etcd ignores the flags once it has data. They count here only where that would leave the member unreachable.
    async fn has_moved(&self, found: &Registration) -> bool {
        found.peer_urls != self.peer_urls
            && !found.membership().is_some_and(|member| member.peer_urls_updated)
            && !connect(&found.peer_urls).await.is_some_and(|stream| is_to_this_machine(&stream))
    }

    /// A process that has only the name in common with a member replaces it after the loss of every machine. While another
    /// member runs, the flags must show that they are for this cluster, and not for one with the same names.
    async fn check_replacement(
        &self,
        found: &Registration,
        members: &[Registration],
        urls_are_set: bool,
    ) -> Result<(), StartError> {
        let mut running = None;
        for other in members.iter().filter(|r| r.node_id != found.node_id && !r.stopped) {
            if running.is_none() && connect(&other.peer_urls).await.is_some() {
                running = Some(other);
            }
        }
        let Some(running) = running else { return Ok(()) };
        let parse = |url: &String| url.parse::<Url>().ok();
        let listed: Vec<_> = self.initial_cluster.iter().flat_map(|(_, urls)| urls).filter_map(parse).collect();
        let known: Vec<_> = members.iter().flat_map(|r| &r.peer_urls).filter_map(parse).collect();
        for url in &listed {
            for other in &known {
                if urls_are_set && url.is_equivalent(other).await {
                    return Ok(());
                }
            }
        }
        // Without flags it keeps the listed URL, at which it then has to listen.
        if !urls_are_set && connect(&found.peer_urls).await.is_some() {
            return Ok(());
        }
        Err(StartError::Config(format!(
            "the bucket holds the running cluster {:?}, whose member {:?} has the peer URL {:?} and whose member {} runs at \
             {:?}, but this process has {:?} and its --initial-cluster names none of them: for another cluster, use another \
             NETSY_STORAGE_URL; to replace the member, list the running members in --initial-cluster",
            self.cluster_id,
            self.name,
            found.peer_urls.join(","),
            running.node_id,
            running.peer_urls.join(","),
            self.peer_urls.join(",")
        )))
    }

    fn resume(&self, found: &Registration, uses_flags: bool, urls_are_set: bool) -> Joined {
        let uses_flags = advertises_flags(found, uses_flags);
        if urls_are_set && !uses_flags && found.peer_urls != self.peer_urls {
            tracing::warn!(
                event = "peer_urls_updated",
                peer_urls = found.peer_urls.join(","),
                "advertising the peer URLs in the member list instead of --initial-advertise-peer-urls; change them with \
                 `etcdctl member update`"
            );
        }
        let peer_urls = if uses_flags { &self.peer_urls } else { &found.peer_urls };
        Joined { node_id: found.node_id.clone(), peer_urls: peer_urls.clone() }
    }
}

fn swapped(owner: &Registration, other: &Registration) -> StartError {
    StartError::Config(format!(
        "--data-dir holds the data of member {:?}, but --name or --initial-advertise-peer-urls is that of member {:?}: give \
         each member its own data directory",
        name_of(owner),
        name_of(other)
    ))
}

async fn connect(peer_urls: &[String]) -> Option<Stream> {
    let url = peer_urls.first()?.parse::<Url>().ok()?;
    let connecting = async {
        match simulation::current() {
            Some(simulator) => simulator.connect(&url.to_string()).await.map(Stream::Simulated),
            None => Stream::connect(url.target()).await,
        }
    };
    tokio::time::timeout(PROBE_TIMEOUT, connecting).await.ok()?.ok()
}

/// Another pod may have got the address that this member had.
fn is_to_this_machine(stream: &Stream) -> bool {
    let Stream::Tcp(tcp) = stream else { return true };
    let ends = tcp.local_addr().ok().zip(tcp.peer_addr().ok());
    ends.is_some_and(|(local, remote)| remote.ip().is_loopback() || local.ip() == remote.ip())
}

/// The name itself if it is a valid node id. Otherwise a hash keeps similar names apart.
fn node_id_of(name: &str) -> Result<NodeId, StartError> {
    NodeId::new(name).or_else(|_| node_id_like(name, fnv1a(name.as_bytes()) as u32))
}

/// R13: a member advertises its registered peer URLs, unless it has none or its flags replace them.
fn advertises_flags(found: &Registration, flags_replace: bool) -> bool {
    flags_replace || found.peer_urls.is_empty() || is_mutant("DefaultPeerUrlWins")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_has_its_own_node_id() {
        let long = "Ab-".repeat(100);
        let names = ["cp1", "CP1", "Cp1", "", "--", "é", "TestKV/put-test-0", &long];
        let ids: std::collections::BTreeSet<_> = names.iter().map(|name| node_id_of(name).expect("an id")).collect();
        assert_eq!(ids.len(), names.len());
        assert_eq!(node_id_of("cp1.example.org").expect("an id").as_str(), "cp1.example.org");
    }
}
