//! Keeps a cluster from forming in the wrong store, or from resuming in two copies of one (R13).
//!
//! A peer is connected only if this node's bucket registers its process, so a connection shows that both share one store.
//! Two stores cannot each have a majority of the listed members connected.

use crate::cluster::manifest::authority::Authority;
use crate::cluster::peers::PeerLinks;
use crate::cluster::peers::description::{Description, describe_all, survey};
use crate::cluster::{Registry, wait_until};
use netsy_api::ids::{ClusterIdentity, NodeId, Term};
use netsy_bucket::control::manifest::{ClusterManifest, Registration};
use netsy_bucket::control::member::UNSTARTED;
use netsy_mutants::{Mutant, is_mutant};
use netsy_peer::Remote;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// How long one attempt to form the cluster waits, and the pause between surveys of the missing members.
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(1);
/// The next start withdraws this node's identity from the bucket, so that the members can refill it (R20).
const AFTER_LOSS: &str = "If they share a bucket that was emptied, start this node again";

/// Why this node must stop: its members use another bucket than its `own`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WrongBucket {
    #[error(
        "this node uses {own}, but its members run as another cluster ({member} uses {bucket:?}, with {}): set the same bucket \
         and prefix on every member, and move this node's data directory away",
        self::identity(*identity)
    )]
    ListedElsewhere { own: String, member: NodeId, bucket: String, identity: Option<ClusterIdentity> },
    #[error(
        "this node uses {own}, but most of its cluster runs on another copy of that bucket ({elsewhere}): set the same bucket \
         and prefix on every member. For a separate cluster, make the copy with `netsy restore`"
    )]
    MajorityOnCopy { own: String, elsewhere: String },
    #[error(
        "this member uses {own}, but {elsewhere}: set NETSY_STORAGE_URL to the same bucket and prefix on every member. A \
         file:// path is not shared between machines. {AFTER_LOSS}"
    )]
    MembersElsewhere { own: String, elsewhere: String },
}

/// Whether the lists have a URL in common, ignoring trailing slashes.
pub(crate) fn share_a_url(some: &[String], others: &[String]) -> bool {
    let is_same = |left: &str, right: &str| left.trim_end_matches('/') == right.trim_end_matches('/');
    some.iter().any(|url| others.iter().any(|other| is_same(url, other)))
}

/// Whether the cluster has ever elected a Primary. A manifest alone does not show that, because a restore writes a manifest
/// in term 1 without members. An election adds a member or raises the term.
pub(crate) fn has_formed(manifest: Option<&ClusterManifest>) -> bool {
    manifest.is_some_and(|manifest| manifest.term > Term(1) || !manifest.members.is_empty())
}

/// Splits the etcd-mode members that may vote into the present ones (this node and its connected peers) and the missing ones.
fn attendance(registry: &Registry, peers: &PeerLinks) -> (Vec<Registration>, Vec<Registration>) {
    let registrations = registry.known_registrations();
    let connected = peers.connected();
    let may_vote = |node: &&Registration| node.membership().is_some_and(|member| !member.removed && !member.learner);
    let members = registrations.iter().filter(may_vote).cloned();
    members.partition(|member| is_present(member, registry, &connected))
}

/// Whether `node` is this node or a connected peer.
fn is_present(node: &Registration, registry: &Registry, connected: &[Arc<Remote>]) -> bool {
    node.node_id == registry.me.node_id || connected.iter().any(|peer| peer.node_id == node.node_id)
}

/// R13: a cluster that lists its members forms only with a majority of them. If it lists none, nobody is missing.
fn has_majority(present: usize, missing: usize) -> bool {
    missing == 0 || present > missing || is_mutant(Mutant::FormWithoutMajority)
}

/// Whether this node and its connected peers are a majority of the `named` nodes in `NETSY_PEERS`.
fn reaches_named(peers: &PeerLinks, named: usize) -> bool {
    let present = peers.connected().len() + 1;
    has_majority(present, named.saturating_sub(present))
}

/// The nodes without which a node that has no data starts no cluster.
pub(crate) struct Founders {
    /// How many nodes `NETSY_PEERS` names.
    pub(crate) named: usize,
    /// A node without peers creates no cluster before this time.
    pub(crate) alone_after: Instant,
    pub(crate) has_reported_wait: AtomicBool,
}

impl Founders {
    /// Waits a moment for enough nodes to start a cluster, and returns whether they are connected.
    ///
    /// R13 requires a majority of the nodes named in `NETSY_PEERS` and, if the cluster `is_new`, also of the listed etcd-mode
    /// members. Two buckets cannot each have such a majority.
    pub(crate) async fn are_present(&self, registry: &Registry, peers: &PeerLinks, is_new: bool) -> bool {
        let has_listed_members = || !is_new || self.reaches_listed(registry, peers);
        let are_present =
            wait_until(ATTEMPT_INTERVAL, || reaches_named(peers, self.named) && has_listed_members()).await;

        // The warning is logged once in the life of the process.
        let lacks_named = !reaches_named(peers, self.named);
        if lacks_named && !self.has_reported_wait.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                event = "cluster_waits_for_peers",
                present = peers.connected().len() + 1,
                named = self.named,
                "a node without data starts a cluster only with a majority of the nodes in NETSY_PEERS"
            );
        }
        are_present
    }

    /// Whether enough of the listed etcd-mode members are connected to create a cluster.
    fn reaches_listed(&self, registry: &Registry, peers: &PeerLinks) -> bool {
        let (present, missing) = attendance(registry, peers);
        if !has_majority(present.len(), missing.len()) {
            return false;
        }

        // A lone node may have been given the wrong bucket. It waits, so that a cluster that expects it can connect first.
        let has_other_member = present.len() > 1;
        has_other_member || Instant::now() >= self.alone_after
    }
}

/// Whether this node may resume a stopped cluster through its bucket now. An error is the reason why the node must stop.
///
/// A stopped cluster has no voters, so any single node could resume it, in the bucket and in a copy alike. R13 forbids that
/// while another of its nodes runs on a copy. Every node listens before it queries the others, so of two sides that can
/// reach each other at least one sees the other.
///
/// Where the voters elect, the members may also have resumed from their disks, which the bucket does not show (R21). A node
/// that `may_have_agreed` to that in an earlier process does not remember whether it did.
pub(crate) async fn may_resume(
    registry: &Registry,
    peers: &PeerLinks,
    may_have_agreed: bool,
) -> Result<bool, WrongBucket> {
    let registrations = registry.known_registrations();
    let connected = peers.connected();
    let could_run = |node: &&Registration| !node.is_removed() && node.incarnation != UNSTARTED;
    let nodes: Vec<_> = registrations.iter().filter(could_run).collect();
    let is_self_or_connected = |node: &Registration| is_present(node, registry, &connected);

    // A connected peer shares this bucket, so it is queried only if it could have resumed from its disk.
    let voters_elect = registry.store.authority() != Authority::Bucket;
    let mut queried = nodes.clone();
    queried.retain(|node| node.node_id != registry.me.node_id && (voters_elect || !is_self_or_connected(node)));

    let mut on_a_copy = vec![];
    // The newest manifest version under which any node of this bucket may be in a term that the bucket does not show.
    let mut leads_under = registry.leads_under();
    for response in survey(peers.tls(), queried).await {
        let other = response.description;
        let is_other_cluster = other.cluster_uid != registry.store.cluster_uid();
        if is_other_cluster {
            fail_if_listed_by_other_cluster(registry, &nodes, &other)?;
            continue;
        }

        let shares_bucket = if is_self_or_connected(response.registration) {
            true
        } else {
            // A node registers before it responds, so only a fresh read shows whether it registered in this bucket.
            let Ok(stored) = registry.store.registration(&other.node_id).await else { return Ok(false) };
            stored.is_some_and(|(stored, _)| stored.names_process(other.incarnation, other.session))
        };
        if shares_bucket {
            leads_under = leads_under.max(other.leads_under);
        } else {
            on_a_copy.push(other);
        }
    }

    if !on_a_copy.is_empty() {
        // This fails only if most of the cluster's nodes use another bucket URL.
        warn_or_fail_on_copy(registry, &on_a_copy, nodes.len())?;
        tokio::time::sleep(ATTEMPT_INTERVAL).await;
        return Ok(false);
    }

    // The caller has seen that the cluster is stopped, so the newest manifest is the one that the stop wrote.
    let Some(stopped) = registry.store.newest() else { return Ok(false) };

    // A resumption from the disks would be known to the last Primary, which starts it, and within any majority.
    let (present, missing): (Vec<_>, Vec<_>) = nodes.iter().copied().partition(|node| is_self_or_connected(node));
    let has_last_primary = present.iter().any(|node| node.incarnation == stopped.primary.incarnation);
    let would_learn_of_resumption = has_last_primary || present.len() > missing.len();
    let may_miss_resumption = may_have_agreed && voters_elect && !would_learn_of_resumption;
    if may_miss_resumption {
        tracing::warn!(
            event = "resumption_waits",
            missing = names_of(missing.iter().copied()),
            "with keep_vote_on_stop, a stopped cluster resumes once a majority runs, or the member that stopped last"
        );
    }

    // A version below that of the `stopped` manifest is from before the stop.
    let may_run_from_disks = leads_under.is_some_and(|version| version >= stopped.config_version);
    if may_miss_resumption || may_run_from_disks {
        tokio::time::sleep(ATTEMPT_INTERVAL).await;
        return Ok(false);
    }
    Ok(true)
}

/// Fails if `other`, a node of another cluster, shows that this node has the wrong bucket: that cluster has elected a
/// Primary, and lists this node's peer URL as a member's. Otherwise `other` may merely reuse an address of one of the `nodes`.
fn fail_if_listed_by_other_cluster(
    registry: &Registry,
    nodes: &[&Registration],
    other: &Description,
) -> Result<(), WrongBucket> {
    let this_node = nodes.iter().find(|node| node.node_id == registry.me.node_id);
    let lists_this_node = this_node.is_some_and(|node| share_a_url(&node.peer_urls, &other.member_urls));
    if other.formed && lists_this_node {
        return Err(WrongBucket::ListedElsewhere {
            own: own_bucket(registry),
            member: other.node_id.clone(),
            bucket: other.store.clone(),
            identity: other.cluster_uid,
        });
    }
    Ok(())
}

/// Warns of the nodes that run `on_a_copy` of this node's bucket. Fails instead if most of the cluster's `node_count` nodes
/// use another bucket URL, because this node is then on the wrong side.
fn warn_or_fail_on_copy(registry: &Registry, on_a_copy: &[Description], node_count: usize) -> Result<(), WrongBucket> {
    let store = registry.store.describe();
    let elsewhere: Vec<_> = on_a_copy.iter().map(|other| format!("{} uses {:?}", other.node_id, other.store)).collect();
    let elsewhere = elsewhere.join(", ");

    let at_other_url = on_a_copy.iter().filter(|other| other.store != store).count();
    let is_majority_elsewhere = at_other_url * 2 > node_count;
    if is_majority_elsewhere {
        return Err(WrongBucket::MajorityOnCopy { own: store, elsewhere });
    }

    tracing::warn!(
        event = "cluster_runs_on_copy",
        elsewhere,
        store,
        "not electing a Primary while a node of this cluster runs on another copy of the bucket; stop the side that is wrong"
    );
    Ok(())
}

/// Reports the missing members until the cluster has elected its first Primary. Fails if the cluster cannot form in this
/// node's bucket. `named_urls` are those in `NETSY_PEERS`.
pub(crate) async fn watch(
    registry: Arc<Registry>,
    peers: Arc<PeerLinks>,
    named_urls: Vec<String>,
) -> Result<(), WrongBucket> {
    let is_formed = || has_formed(registry.store.newest().as_ref());
    let mut reported = String::new();
    while !is_formed() {
        tokio::time::sleep(ATTEMPT_INTERVAL).await;
        let (present, missing) = attendance(&registry, &peers);
        if is_formed() {
            continue;
        }

        // Forming takes a majority of the listed etcd-mode members, and a majority of the named nodes.
        let lacks_listed_majority = !missing.is_empty() && present.len() <= missing.len();
        let can_form = !lacks_listed_majority && reaches_named(&peers, named_urls.len());
        if can_form {
            continue;
        }

        let missing_urls = missing.iter().flat_map(|member| &member.peer_urls);
        let urls: Vec<_> = missing_urls.chain(&named_urls).cloned().collect();
        let foreign = nodes_of_other_clusters(&registry, &peers, &urls).await;
        let elsewhere: Vec<_> = foreign
            .iter()
            .map(|other| format!("{} uses {:?} ({})", other.node_id, other.store, identity(other.cluster_uid)))
            .collect();
        let elsewhere = elsewhere.join(", ");

        // The expected members may use another bucket. That is no error if this cluster has formed during the requests.
        let listed = named_urls.len().max(present.len() + missing.len());
        let has_formed_elsewhere = foreign.iter().any(|other| other.formed);
        let is_majority_elsewhere = foreign.len() * 2 > listed;
        if !is_formed() && (has_formed_elsewhere || is_majority_elsewhere) {
            return Err(WrongBucket::MembersElsewhere { own: own_bucket(&registry), elsewhere });
        }

        // The warning is repeated only when its content changes.
        let missing = names_of(missing.iter());
        let report = format!("{missing}; {elsewhere}");
        if lacks_listed_majority && report != reported {
            tracing::warn!(
                event = "cluster_waits_for_members",
                missing,
                elsewhere,
                store = registry.store.describe(),
                "the new cluster forms once a majority of its {listed} members run with this store"
            );
            reported = report;
        }
    }
    Ok(())
}

/// The processes at `urls` that have a cluster identity other than this node's. Each process appears once, even if it
/// responds at several URLs.
async fn nodes_of_other_clusters(registry: &Registry, peers: &PeerLinks, urls: &[String]) -> Vec<Description> {
    let mut nodes = describe_all(peers.tls(), urls).await;
    nodes.retain(|node| node.cluster_uid.is_some() && node.cluster_uid != registry.store.cluster_uid());
    nodes.sort_by_key(|node| (node.node_id.clone(), node.session));
    nodes.dedup_by_key(|node| node.session);
    nodes
}

/// Another cluster expects this node as its member. Returns the reason to stop if this node's own cluster has no data and no
/// other node that ever ran, because then the mistake is here and stopping loses nothing.
pub(crate) fn yield_to_claim(
    registry: &Registry,
    has_entries: bool,
    claimant: &Remote,
    other_cluster: ClusterIdentity,
) -> Option<String> {
    // The data may be in this node's log, or only in the object log.
    let has_data = has_entries || registry.store.reach().is_some_and(|reach| reach.last_index.0 > 0);
    if has_data {
        return None;
    }

    let is_other_started_node =
        |node: &Registration| node.node_id != registry.me.node_id && node.incarnation != UNSTARTED;
    if registry.known_registrations().iter().any(is_other_started_node) {
        return None;
    }

    Some(format!(
        "this node uses {}, which holds no data, but {} at {} expects it as a member of the cluster with {}: set \
         the bucket and prefix that {} uses, or remove {} from that cluster first. {AFTER_LOSS}",
        own_bucket(registry),
        claimant.node_id,
        claimant.addr.ip(),
        identity(Some(other_cluster)),
        claimant.node_id,
        registry.me.node_id
    ))
}

fn names_of<'a>(nodes: impl Iterator<Item = &'a Registration>) -> String {
    let names: Vec<_> = nodes.map(|node| node.node_id.as_str()).collect();
    names.join(", ")
}

fn own_bucket(registry: &Registry) -> String {
    format!("{} ({})", registry.store.describe(), identity(registry.store.cluster_uid()))
}

fn identity(uid: Option<ClusterIdentity>) -> String {
    uid.map_or_else(|| "no identity".to_owned(), |uid| format!("identity {uid}"))
}
