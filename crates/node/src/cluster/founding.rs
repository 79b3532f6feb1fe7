//! Keeps a cluster from forming in the wrong store, or from resuming in two copies of one (R13).
//!
//! A peer is connected only if this node's bucket registers its process, so a connection shows that both share one store.
//! Two stores cannot each have a majority of the listed members connected.

use crate::cluster::authority::Authority;
use crate::cluster::description::{describe_all, survey};
use crate::cluster::peers::PeerLinks;
use crate::cluster::{Registry, wait_until};
use netsy_api::ids::{ClusterUid, Term};
use netsy_objects::manifest::{ClusterManifest, Registration};
use netsy_objects::member::UNSTARTED;
use netsy_peer::Remote;
use netsy_runtime::simulation::is_mutant;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// How long one attempt to form the cluster waits, and the pause between surveys of the missing members.
const ATTEMPT: Duration = Duration::from_secs(1);
/// The next start withdraws this node's identity from the bucket, so that the members can refill it (R20).
const AFTER_LOSS: &str = "If they share a bucket that was emptied, start this node again";

pub(crate) fn share_a_url(some: &[String], others: &[String]) -> bool {
    some.iter().any(|url| others.iter().any(|other| url.trim_end_matches('/') == other.trim_end_matches('/')))
}

/// Whether a node has ever been elected. A restore writes a manifest in term 1 that has no members.
pub(crate) fn has_formed(manifest: Option<&ClusterManifest>) -> bool {
    manifest.is_some_and(|manifest| manifest.term > Term(1) || !manifest.members.is_empty())
}

/// The listed members, split into those that are connected or are this node, and the others.
fn attendance(registry: &Registry, peers: &PeerLinks) -> (Vec<Registration>, Vec<Registration>) {
    let registrations = registry.registrations();
    let connected = peers.connected();
    let listed =
        registrations.iter().filter(|r| r.membership().is_some_and(|member| !member.removed && !member.learner));
    listed
        .cloned()
        .partition(|r| r.node_id == registry.me.node_id || connected.iter().any(|to| to.node_id == r.node_id))
}

/// R13: a cluster that lists its members forms only with a majority of them.
fn has_majority(present: usize, missing: usize) -> bool {
    missing == 0 || present > missing || is_mutant("FormWithoutMajority")
}

/// Whether a majority of the `named` nodes is connected, counting this one.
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
    /// R13: waits a moment for a majority of the named nodes and, if the cluster `is_new`, of the listed members.
    pub(crate) async fn are_present(&self, registry: &Registry, peers: &PeerLinks, is_new: bool) -> bool {
        let reaches_listed = || {
            let (present, missing) = attendance(registry, peers);
            has_majority(present.len(), missing.len()) && (present.len() > 1 || Instant::now() >= self.alone_after)
        };
        let are_present =
            wait_until(ATTEMPT, || reaches_named(peers, self.named) && (!is_new || reaches_listed())).await;
        if !reaches_named(peers, self.named) && !self.has_reported_wait.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                event = "cluster_waits_for_peers",
                present = peers.connected().len() + 1,
                named = self.named,
                "a node without data starts a cluster only with a majority of the nodes in NETSY_PEERS"
            );
        }
        are_present
    }
}

/// A stopped cluster has no voters, so any one node may resume it, in the bucket and in a copy alike. Returns false,
/// after a pause, while another of its nodes runs on a copy, and an error if most of them do. Every node listens before
/// it queries the others, so of two sides that can reach each other at least one sees the other.
///
/// A node that `may_have_agreed` to a start from the disks (R21) does not remember whether it did.
pub(crate) async fn may_resume(registry: &Registry, peers: &PeerLinks, may_have_agreed: bool) -> Result<bool, String> {
    let registrations = registry.registrations();
    let connected = peers.connected();
    let nodes: Vec<_> = registrations.iter().filter(|r| !r.is_removed() && r.incarnation != UNSTARTED).collect();
    let is_here =
        |r: &Registration| r.node_id == registry.me.node_id || connected.iter().any(|to| to.node_id == r.node_id);
    let voters_elect = registry.store.authority() != Authority::Bucket;
    let is_asked = |r: &&Registration| r.node_id != registry.me.node_id && (voters_elect || !is_here(r));
    let others = nodes.iter().copied().filter(is_asked).collect();
    let mut on_a_copy = vec![];
    let mut leads_under = registry.leads_under();
    for response in survey(peers.tls(), others).await {
        let Some(other) = response.description else { continue };
        if other.cluster_uid != registry.store.cluster_uid() {
            let own = nodes.iter().find(|r| r.node_id == registry.me.node_id);
            if other.formed && own.is_some_and(|own| share_a_url(&own.peer_urls, &other.member_urls)) {
                return Err(format!(
                    "this node uses {}, but its members run as another cluster ({} uses {:?}, with {}): set the same \
                     bucket and prefix on every member, and move this node's data directory away",
                    own_store(registry),
                    other.node_id,
                    other.store,
                    identity(other.cluster_uid)
                ));
            }
            continue;
        }
        if is_here(response.registration) {
            leads_under = leads_under.max(other.leads_under);
            continue;
        }
        // A node registers before it responds, so only a read from now on can tell.
        match registry.store.registration(&other.node_id).await {
            Ok(Some((found, _))) if found.names_process(other.incarnation, other.session) => {
                leads_under = leads_under.max(other.leads_under);
            }
            Ok(_) => on_a_copy.push(other),
            Err(_) => return Ok(false),
        }
    }
    if on_a_copy.is_empty() {
        // R21: the cluster may have resumed from its disks already.
        let Some(stopped) = registry.store.newest() else { return Ok(false) };
        let (here, missing): (Vec<_>, Vec<_>) = nodes.iter().copied().partition(|r| is_here(r));
        let could_know =
            here.len() > missing.len() || here.iter().any(|r| r.incarnation == stopped.primary.incarnation);
        let is_unsure = may_have_agreed && voters_elect && !could_know;
        if is_unsure {
            tracing::warn!(
                event = "resumption_waits",
                missing = missing.iter().map(|r| r.node_id.as_str()).collect::<Vec<_>>().join(", "),
                "with keep_vote_on_stop, a stopped cluster resumes once a majority runs, or the member that stopped last"
            );
        }
        let is_stopped = !is_unsure && leads_under < Some(stopped.config_version);
        if !is_stopped {
            tokio::time::sleep(ATTEMPT).await;
        }
        return Ok(is_stopped);
    }
    let store = registry.store.describe();
    let elsewhere: Vec<_> = on_a_copy.iter().map(|other| format!("{} uses {:?}", other.node_id, other.store)).collect();
    let elsewhere = elsewhere.join(", ");
    if on_a_copy.iter().filter(|other| other.store != store).count() * 2 > nodes.len() {
        return Err(format!(
            "this node uses {store}, but most of its cluster runs on another copy of that bucket ({elsewhere}): set the same \
             bucket and prefix on every member. For a separate cluster, make the copy with `netsy restore`"
        ));
    }
    tracing::warn!(
        event = "cluster_runs_on_copy",
        elsewhere,
        store,
        "not electing a Primary while a node of this cluster runs on another copy of the bucket; stop the side that is wrong"
    );
    tokio::time::sleep(ATTEMPT).await;
    Ok(false)
}

/// Reports the missing members until the cluster has formed. Returns an error if it cannot form in this store. `named` are
/// the URLs in `NETSY_PEERS`.
pub(crate) async fn watch(registry: Arc<Registry>, peers: Arc<PeerLinks>, named: Vec<String>) -> Result<(), String> {
    let is_formed = || has_formed(registry.store.newest().as_ref());
    let mut reported = String::new();
    while !is_formed() {
        tokio::time::sleep(ATTEMPT).await;
        let (present, missing) = attendance(&registry, &peers);
        let lacks_listed = !missing.is_empty() && present.len() <= missing.len();
        if is_formed() || !lacks_listed && reaches_named(&peers, named.len()) {
            continue;
        }
        let urls: Vec<_> = missing.iter().flat_map(|r| &r.peer_urls).chain(&named).cloned().collect();
        let mut foreign = describe_all(peers.tls(), &urls).await;
        foreign.retain(|other| other.cluster_uid.is_some_and(|uid| Some(uid) != registry.store.cluster_uid()));
        foreign.sort_by_key(|other| (other.node_id.clone(), other.session));
        foreign.dedup_by_key(|other| other.session);
        let elsewhere: Vec<_> = foreign
            .iter()
            .map(|other| format!("{} uses {:?} ({})", other.node_id, other.store, identity(other.cluster_uid)))
            .collect();
        let elsewhere = elsewhere.join(", ");
        let listed = named.len().max(present.len() + missing.len());
        if !is_formed() && (foreign.iter().any(|other| other.formed) || foreign.len() * 2 > listed) {
            return Err(format!(
                "this member uses {}, but {elsewhere}: set NETSY_STORAGE_URL to the same bucket and prefix on every \
                 member. A file:// path is not shared between machines. {AFTER_LOSS}",
                own_store(&registry)
            ));
        }
        let missing = missing.iter().map(|r| r.node_id.as_str()).collect::<Vec<_>>().join(", ");
        let state = format!("{missing}; {elsewhere}");
        if lacks_listed && state != reported {
            tracing::warn!(
                event = "cluster_waits_for_members",
                missing,
                elsewhere,
                store = registry.store.describe(),
                "the new cluster forms once a majority of its {listed} members run with this store"
            );
            reported = state;
        }
    }
    Ok(())
}

/// Another cluster expects this node as its member. Returns the reason to stop if this node's own cluster has no data and no
/// other node that ever ran, because then the mistake is here and stopping loses nothing.
pub(crate) fn yield_to_claim(
    registry: &Registry,
    has_entries: bool,
    by: &Remote,
    theirs: ClusterUid,
) -> Option<String> {
    let has_data = has_entries || registry.store.reach().is_some_and(|reach| reach.last_index.0 > 0);
    let is_other = |r: &Registration| r.node_id != registry.me.node_id && r.incarnation != UNSTARTED;
    (!has_data && !registry.registrations().iter().any(is_other)).then(|| {
        format!(
            "this node uses {}, which holds no data, but {} at {} expects it as a member of the cluster with {}: set \
             the bucket and prefix that {} uses, or remove {} from that cluster first. {AFTER_LOSS}",
            own_store(registry),
            by.node_id,
            by.addr.ip(),
            identity(Some(theirs)),
            by.node_id,
            registry.me.node_id
        )
    })
}

fn own_store(registry: &Registry) -> String {
    format!("{} ({})", registry.store.describe(), identity(registry.store.cluster_uid()))
}

fn identity(uid: Option<ClusterUid>) -> String {
    uid.map_or_else(|| "no identity".to_owned(), |uid| format!("identity {uid}"))
}
