//! Finds the node id of a process that starts with etcd's flags.

use super::{name_of, node_id_like, share_a_url, unstarted};
use crate::cluster::founding::has_formed;
use crate::cluster::manifest::cache::ClusterCache;
use crate::cluster::manifest::store::ManifestStore;
use crate::cluster::members::registrations::{Claim, add_lacking, publish};
use crate::error::StartError;
use crate::refusal::{Refusal, StartFailure};
use netsy_api::hash::fnv1a;
use netsy_api::ids::NodeId;
use netsy_bucket::control::manifest::{ClusterManifest, Registration};
use netsy_bucket::control::member::{Membership, UNSTARTED};
use netsy_mutants::{Mutant, is_mutant};
use netsy_net::{Stream, Url};
use netsy_objects::probe::probe_conditions;
use netsy_objects::{Buckets, layout};
use netsy_runtime::simulation;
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
    let manifest = store.read().await?;
    let registrations = if manifest.is_none() { store.registrations().await? } else { Vec::new() };
    Ok(stored_cluster_id(manifest.as_ref(), &registrations).map(str::to_owned))
}

/// The name of the cluster in a bucket with these objects. The first nodes of a new cluster register before there is a
/// manifest.
pub(super) fn stored_cluster_id<'a>(
    manifest: Option<&'a ClusterManifest>,
    registrations: &'a [Registration],
) -> Option<&'a str> {
    match manifest {
        Some(manifest) => Some(&manifest.cluster_id),
        None => Some(&registrations.last()?.cluster_id),
    }
}

impl Join {
    /// Finds or creates the member's registration. Fails if the member was removed, or was never added to an existing
    /// cluster. Idempotent.
    pub async fn resolve(&self, buckets: &Buckets) -> Result<Joined, StartError> {
        let store = ManifestStore::new(buckets.control.clone());
        let manifest = store.read().await?;
        let registrations = store.registrations().await?;
        let joined = self.resolve_among(buckets, manifest.as_ref(), &registrations, None, true).await;
        let joined = joined.map_err(StartFailure::into_error)?;

        let rename = |found: &mut Registration| {
            if found.stopped && found.cluster_id == self.cluster_id {
                self.rename(found);
            }
        };
        store.amend(&joined.node_id, rename).await?;
        Ok(joined)
    }

    /// Like [`resolve`](Self::resolve), but changes no registration of a member that has run: the node records its name
    /// once it has passed its checks. Unless `urls_are_set`, `peer_urls` are only etcd's default. `cache` is that of the
    /// data directory.
    pub(super) async fn resolve_among(
        &self,
        buckets: &Buckets,
        manifest: Option<&ClusterManifest>,
        listed: &[Registration],
        cache: Option<&ClusterCache>,
        urls_are_set: bool,
    ) -> Result<Joined, StartFailure> {
        // The start reports the mismatch. Nothing may be written to another cluster's bucket.
        if manifest.is_some_and(|manifest| manifest.cluster_id != self.cluster_id) {
            return Ok(self.by_flags()?);
        }
        if !self.has_data {
            return self.resolve_empty(buckets, manifest, listed, urls_are_set).await;
        }
        let mut all = listed.to_vec();
        add_lacking(&mut all, cache.into_iter().flat_map(|cache| cache.registrations.clone()));
        self.resolve_database(&all, cache.and_then(ClusterCache::own), urls_are_set).await
    }

    /// Finds the member that has a database. `owner` is the registration that it last knew as its own.
    pub(super) async fn resolve_database(
        &self,
        all: &[Registration],
        owner: Option<&Registration>,
        urls_are_set: bool,
    ) -> Result<Joined, StartFailure> {
        let members = members_among(all);
        // As in etcd, a database stays the same member when its host is renamed.
        let is_owner =
            |r: &&Registration| owner.is_some_and(|own| own.node_id == r.node_id && own.incarnation == r.incarnation);
        let renamed = members.iter().find(is_owner).filter(|owner| !self.has_name(owner));
        if let Some(owner) = renamed {
            self.check_not_swapped(owner, &members)?;
        }
        let by_database_or_name = renamed.or_else(|| members.iter().find(|r| self.has_name(r)));
        match by_database_or_name.or_else(|| member_at(&members, &self.peer_urls)) {
            Some(found) => Ok(self.resume(found, urls_are_set && self.has_moved(found).await, urls_are_set)),
            // The start refuses a database that the bucket does not know.
            None => self.unless_removed(all),
        }
    }

    /// Finds the member that an empty disk is for, or reserves the members of a new cluster.
    async fn resolve_empty(
        &self,
        buckets: &Buckets,
        manifest: Option<&ClusterManifest>,
        registrations: &[Registration],
        urls_are_set: bool,
    ) -> Result<Joined, StartFailure> {
        let members = members_among(registrations);
        let is_founder = !self.existing && !has_formed(manifest);
        let store = ManifestStore::new(buckets.control.clone());

        // A restore or an import has a manifest, and may take its members from elsewhere than the flags.
        if is_founder && manifest.is_none() && urls_are_set {
            self.check_reservations(&store, &members)?;
        }

        // A member that MemberAdd has added is registered under its URLs in `--initial-cluster`.
        let added = if self.existing { member_at(&members, self.listed_urls()) } else { None };
        let by_url = added.or_else(|| member_at(&members, &self.peer_urls));
        // The name may be reused from a member that is gone, as after the loss of every machine.
        let Some(member) = by_url.or_else(|| members.iter().find(|member| self.has_name(member))) else {
            // This fails if a removed member had this name or node ID.
            let by_flags = self.unless_removed(registrations)?;
            let has_members = members.iter().any(|member| member.membership().is_some() || !member.stopped);
            let needs_member_add = self.existing || (!is_founder && has_members);
            if needs_member_add {
                let name = self.cluster_id.clone();
                let urls = self.peer_urls.join(",");
                let members = members.iter().map(name_of).collect();
                return Err(Refusal::NotAdded { store: store.describe(), name, urls, members }.into());
            }

            self.reserve_initial_cluster(buckets, &store, &members).await?;
            return Ok(by_flags);
        };

        if is_founder {
            // The member that reserved this one may not have finished.
            self.reserve_initial_cluster(buckets, &store, &members).await?;
        } else {
            if member.incarnation == UNSTARTED {
                // The probe finds out how the store takes conditional writes, which the rename needs.
                probe_conditions(&*buckets.data).await?;
                store.amend(&member.node_id, |member| self.rename(member)).await?;
            }
            if by_url.is_none() {
                self.check_replacement(member, &members, urls_are_set).await?;
            }
        }

        let uses_flags = added.is_none() && urls_are_set;
        Ok(self.resume(member, uses_flags, urls_are_set))
    }

    pub(crate) fn rename(&self, registration: &mut Registration) {
        registration
            .set_membership(&Membership { name: self.name.clone(), ..registration.membership().unwrap_or_default() });
    }

    fn by_flags(&self) -> Result<Joined, StartError> {
        Ok(Joined { node_id: node_id_of(&self.name)?, peer_urls: self.peer_urls.clone() })
    }

    /// The settings of a process that no member matches.
    fn unless_removed(&self, all: &[Registration]) -> Result<Joined, StartFailure> {
        let own = self.by_flags()?;
        if all.iter().any(|r| r.is_removed() && (self.has_name(r) || r.node_id == own.node_id)) {
            Err(Refusal::Removed(self.name.clone()).into())
        } else {
            Ok(own)
        }
    }

    fn has_name(&self, registration: &Registration) -> bool {
        let has_id = || node_id_of(&self.name).is_ok_and(|id| id == registration.node_id);
        registration.membership().map_or_else(has_id, |member| member.name == self.name)
    }

    /// The database of `owner` may start under a new name, but not under another member's name or URL.
    fn check_not_swapped(&self, owner: &Registration, members: &[Registration]) -> Result<(), StartFailure> {
        let has_moved = !share_a_url(&owner.peer_urls, &self.peer_urls);
        let is_meant = |member: &&Registration| {
            let takes_name = name_of(member) == self.name;
            let takes_url = has_moved && share_a_url(&member.peer_urls, &self.peer_urls);
            takes_name || takes_url
        };

        match members.iter().filter(|member| member.node_id != owner.node_id).find(is_meant) {
            Some(other) => Err(Refusal::SwappedDirectory { owner: name_of(owner), other: name_of(other) }.into()),
            None => Ok(()),
        }
    }

    /// Refuses to found a cluster beside reservations that the flags do not have. They would be members that never start.
    fn check_reservations(&self, store: &ManifestStore, members: &[Registration]) -> Result<(), StartFailure> {
        let is_in_flags = |member: &Registration| {
            let is_this_process = self.has_name(member) || share_a_url(&member.peer_urls, &self.peer_urls);
            let mut listed = self.initial_cluster.iter();
            is_this_process
                || listed.any(|(name, urls)| *name == name_of(member) || share_a_url(&member.peer_urls, urls))
        };

        let reservations = members.iter().filter(|member| member.incarnation == UNSTARTED);
        let unlisted: Vec<_> = reservations.filter(|reservation| !is_in_flags(reservation)).collect();
        if unlisted.is_empty() {
            return Ok(());
        }

        let names = unlisted.iter().map(|reservation| name_of(reservation)).collect();
        let objects = unlisted.iter().map(|reservation| layout::node(&reservation.node_id)).collect();
        Err(Refusal::OtherReservations { store: store.location(), names, objects }.into())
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
            let member =
                unstarted(&self.cluster_id, node_id_of(&name)?, &peer_urls, &Membership { name, ..Default::default() });
            publish(store, &member, Claim::Start).await?;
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
    ///
    /// `urls_are_set` means that `--initial-advertise-peer-urls` is set.
    async fn check_replacement(
        &self,
        replaced: &Registration,
        members: &[Registration],
        urls_are_set: bool,
    ) -> Result<(), StartFailure> {
        let mut running = None;
        for other in members.iter().filter(|member| member.node_id != replaced.node_id && !member.stopped) {
            if running.is_none() && connect(&other.peer_urls).await.is_some() {
                running = Some(other);
            }
        }
        let Some(running) = running else { return Ok(()) };

        let parse = |url: &String| url.parse::<Url>().ok();
        let flag_urls: Vec<_> = self.initial_cluster.iter().flat_map(|(_, urls)| urls).filter_map(parse).collect();
        let member_urls: Vec<_> = members.iter().flat_map(|member| &member.peer_urls).filter_map(parse).collect();
        for flag_url in &flag_urls {
            for member_url in &member_urls {
                if urls_are_set && flag_url.is_equivalent(member_url).await {
                    return Ok(());
                }
            }
        }

        // Without flags the process keeps the member's URL, at which it then has to listen.
        // Its peer listeners are already bound, so a successful connection is taken to have reached this process.
        if !urls_are_set && connect(&replaced.peer_urls).await.is_some() {
            return Ok(());
        }

        let members = format!(
            "whose member {:?} has the peer URL {:?} and whose member {} runs at {:?}",
            self.name,
            replaced.peer_urls.join(","),
            running.node_id,
            running.peer_urls.join(",")
        );
        Err(Refusal::OnlyNameInCommon { name: self.cluster_id.clone(), members, urls: self.peer_urls.join(",") }.into())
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

/// The members that were not removed. Lost ones come last, because their replacements may have their names.
fn members_among(all: &[Registration]) -> Vec<Registration> {
    let mut members: Vec<_> = all.iter().filter(|r| !r.is_removed()).cloned().collect();
    members.sort_by_key(Registration::is_lost);
    members
}

fn member_at<'a>(members: &'a [Registration], urls: &[String]) -> Option<&'a Registration> {
    members.iter().find(|r| share_a_url(&r.peer_urls, urls))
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
    flags_replace || found.peer_urls.is_empty() || is_mutant(Mutant::DefaultPeerUrlWins)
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
