//! The list of members.

use crate::cluster::manifest::authority::Authority;
use crate::cluster::members::{Member, MemberRole, Members};
use crate::error::ManifestStoreError;
use crate::handle::Node;
use netsy_api::ids::{ClusterIdentity, Incarnation, NodeId};
use netsy_protocol::manifest::Manifest;
use netsy_protocol::quorum::Voter;
use std::time::Duration;
use tokio::time::Instant;

/// Listing members reloads the registrations if the cached ones are older than this.
const MEMBERS_AGE_MAX: Duration = Duration::from_secs(1);

/// A member of the cluster, as MemberList reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberInfo {
    /// etcd's member id.
    pub id: u64,
    /// The node's name.
    pub name: String,
    /// URLs for other nodes.
    pub peer_urls: Vec<String>,
    /// URLs for clients.
    pub client_urls: Vec<String>,
    /// Whether it is a learner, which has no vote.
    pub learner: bool,
}

fn is_among_voters(manifest: Option<&Manifest>, node_id: &NodeId) -> bool {
    manifest.is_some_and(|manifest| manifest.voters.iter().any(|voter| voter.node_id == *node_id))
}

/// Whether there are voters and this incarnation is not one of them. The last node to stop leaves the voter set empty,
/// and the next Primary serves before it adds itself as the first voter.
fn is_learner(manifest: Option<&Manifest>, node_id: &NodeId, incarnation: Incarnation) -> bool {
    let database = Voter { node_id: node_id.clone(), incarnation };
    manifest.is_some_and(|m| !m.voters.is_empty() && !m.is_voter(&database))
}

impl Node {
    /// The cluster's random identity. `None` only if this node has not reached the bucket since its upgrade.
    pub fn cluster_uid(&self) -> Option<ClusterIdentity> {
        self.components.registry.store.cluster_uid()
    }

    /// The members: voters, running nodes, and nodes in etcd mode until they are removed.
    pub async fn members(&self) -> Vec<MemberInfo> {
        self.members_as_of(MEMBERS_AGE_MAX).await
    }

    /// Like [`Self::members`]. Nodes that join by themselves are read from the bucket now, if that responds.
    pub async fn members_now(&self) -> Vec<MemberInfo> {
        self.members_as_of(Duration::ZERO).await
    }

    /// The current members, or an error. Call [`read_index`](Self::read_index) first.
    ///
    /// Where the bucket is the authority, this reads it.
    pub async fn members_linearizable(&self) -> Result<Vec<MemberInfo>, ManifestStoreError> {
        let node = &self.components;
        let voters_elect = self.components.registry.store.authority() != Authority::Bucket;
        let is_in_log = voters_elect || self.has_membership();
        if is_in_log {
            return Ok(self.members_now().await);
        }

        let began = Instant::now();
        node.driver.observe_registrations(began, node.registry.store.registrations().await?);
        Ok(self.members_of(&node.registry.members()))
    }

    async fn members_as_of(&self, age_max: Duration) -> Vec<MemberInfo> {
        let node = &self.components;
        let has_only_etcd_members = || node.registry.members().known().all(Member::is_etcd_member);
        if node.driver.adopt_member_list().has_members() && has_only_etcd_members() {
            return self.members_of(&node.registry.members());
        }

        let mut found = node.driver.recent_members(age_max).await;
        let manifest = node.registry.manifest();
        let lacks_voter = manifest.is_some_and(|m| m.voters.iter().any(|voter| found.get(&voter.node_id).is_none()));
        if !age_max.is_zero() && lacks_voter {
            // A node has registered and become a voter since the registrations were cached.
            found = node.driver.recent_members(Duration::ZERO).await;
        }
        self.members_of(&found)
    }

    /// Whether the newest manifest gives a vote to any database of `node_id`.
    pub(super) fn has_vote(&self, node_id: &NodeId) -> bool {
        is_among_voters(self.components.registry.manifest().as_deref(), node_id)
    }

    /// The entries of MemberList, sorted by member ID. Lost and removed members are omitted, and a node that has left
    /// is listed only while it has a vote. If no member is listed, the result has only this node.
    pub(crate) fn members_of(&self, members: &Members) -> Vec<MemberInfo> {
        let node = &self.components;
        let manifest = node.registry.manifest();
        let describe = |member: &Member| MemberInfo {
            id: node.registry.member_id(&member.id),
            name: member.announced.name.clone(),
            peer_urls: member.decided.peer_urls.clone(),
            client_urls: member.announced.client_urls.clone(),
            learner: match member.decided.role {
                MemberRole::Automatic => is_learner(manifest.as_deref(), &member.id, member.announced.incarnation),
                MemberRole::Learner => true,
                MemberRole::Full => false,
            },
        };

        let listed = members.listed(&node.registry.me.voter(), |name| is_among_voters(manifest.as_deref(), name));
        let mut infos: Vec<MemberInfo> = listed.into_iter().map(describe).collect();
        if infos.is_empty() {
            let me = &node.registry.identity;
            infos.push(MemberInfo {
                id: me.member_id(),
                name: me.node_id.as_str().to_string(),
                peer_urls: me.peer_urls.clone(),
                client_urls: me.client_urls.clone(),
                learner: false,
            });
        }
        infos.sort_by_key(|member| member.id);
        infos
    }

    /// Looks up a member by id.
    pub async fn member(&self, id: u64) -> Option<MemberInfo> {
        let wanted = |member: &MemberInfo| member.id == id;
        let known = self.members().await.into_iter().find(wanted);
        if known.is_some() {
            return known;
        }
        // It may have registered since the last reload, and another node may already have listed it.
        self.members_as_of(Duration::ZERO).await.into_iter().find(wanted)
    }

    /// Whether this node has no vote. A vote that belongs to its former database does not count (R11).
    pub fn is_learner(&self) -> bool {
        let registry = &self.components.registry;
        let me = Voter { node_id: registry.me.node_id.clone(), incarnation: registry.me.incarnation };
        // Without the bucket, the manifest may be from before this node gave up its vote. The delegation comes from peers.
        self.components.driver.delegation_omits(&me)
            || is_learner(registry.manifest().as_deref(), &me.node_id, me.incarnation)
    }

    /// The Primary's member id for clients; 0 if none is known or this node is stopping.
    pub fn leader_member_id(&self) -> u64 {
        let Some(primary) = self.components.driver.role().leader() else { return 0 };
        if self.components.host.is_stopping() { 0 } else { self.components.registry.member_id(&primary) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{alone, buckets};
    use netsy_objects::fault::{BucketFault, BucketOp, FaultBucket};
    use std::sync::Arc;
    use tokio::time::Instant;
    /// Far longer than a hundred listings take, even on a stalling machine.
    const HANGS: Duration = Duration::from_secs(20);

    #[tokio::test]
    async fn members_are_listed_from_memory_while_object_storage_hangs() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut buckets = buckets(directory.path()).await;
        let bucket = Arc::new(FaultBucket::new(buckets.control));
        buckets.control = bucket.clone();
        let node = crate::test_nodes::alone_with_bucket_elections(directory.path(), buckets, 2).await;
        let known = node.members_as_of(Duration::ZERO).await;
        assert_eq!(known.len(), 1);
        bucket.inject(BucketOp::List, netsy_objects::layout::NODES, 0, u64::MAX, BucketFault::Hang(HANGS));
        let began = Instant::now();
        for _ in 0..100 {
            assert_eq!(node.members_as_of(Duration::ZERO).await, known);
        }
        // Only one call waited, and not for the whole stall.
        assert!(began.elapsed() < HANGS / 2, "{:?}", began.elapsed());

        // A linearizable listing reads the bucket, so it returns the bucket's error.
        bucket.clear();
        bucket.inject(BucketOp::List, netsy_objects::layout::NODES, 0, u64::MAX, BucketFault::Refused);
        assert!(node.members_linearizable().await.is_err(), "it used the cache");
        bucket.clear();
        node.finish().await;
    }

    #[tokio::test]
    async fn an_empty_voter_set_makes_no_node_a_learner() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |_| ()).await;
        // The manifest as the last node to stop leaves it, with a version above any pending change.
        let mut manifest = Manifest::clone(&node.components.registry.manifest().expect("it serves"));
        manifest.voters.clear();
        manifest.config_version += 1_000;
        node.components.registry.observe_manifest(&manifest);
        assert!(!node.is_learner());
        let members = node.members().await;
        assert_eq!(members.iter().map(|member| member.learner).collect::<Vec<_>>(), [false]);
        node.finish().await;
    }

    #[tokio::test]
    async fn a_slow_listing_does_not_replace_one_that_began_later() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |_| ()).await;
        let began = Instant::now();
        assert_eq!(node.members_linearizable().await.expect("listed").len(), 1);
        node.components.driver.observe_registrations(began, vec![]);
        assert_eq!(node.components.registry.members().known().len(), 1);
    }

    #[tokio::test]
    async fn a_member_that_registered_since_the_list_was_read_is_found() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |_| ()).await;
        let me = node.identity();
        node.components.driver.recent_members(Duration::ZERO).await;
        let mut other = node.components.registry.known_registrations().first().cloned().expect("its own");
        other.node_id = NodeId::new("other").expect("a name");
        // A voter is listed, however stale the cache is.
        node.components.driver.observe_registrations(Instant::now(), vec![other.clone()]);
        let names = |members: Vec<MemberInfo>| members.into_iter().map(|member| member.name).collect::<Vec<_>>();
        assert_eq!(names(node.members().await), [me.node_id.as_str()]);
        // A non-voter is looked up when it is requested by id.
        node.components.registry.store.swap_registration(None, &other).await.expect("registered");
        assert_eq!(names(node.members().await), [me.node_id.as_str()], "read a moment ago");
        let found = node.member(node.components.registry.member_id(&other.node_id)).await.expect("registered since");
        assert_eq!(found.name, "other");
        assert!(node.member(0).await.is_none());
        node.finish().await;
    }
}
