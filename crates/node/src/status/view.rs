//! A summary of the cluster as this node knows it, for the status page and `netsy status`.
//!
//! Clients poll it every few seconds, especially during incidents, so it waits only briefly for the Primary and for
//! object storage.

use super::primary_view::PrimaryView;
use crate::cluster::members::Members;
use crate::handle::{Components, Node};
use crate::host::clock::unix_millis;
use crate::membership::operator::{ClusterView, end_at};
use crate::status::snapshots::SnapshotSeen;
use crate::telemetry::elections::ElectionSeen;
use crate::upkeep::verdict::{Restorability, RestoreState};
use netsy_api::ids::{LogIndex, NodeId, Revision};
use netsy_bucket::verify::HistoryStart;
use netsy_protocol::status::Status;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Cached registrations that contradict the peer connections are read again at this age.
const SUSPECT_REGISTRATIONS_AGE_MAX: Duration = Duration::from_secs(2);

/// The source of this node's knowledge of a node's progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KnownBy {
    /// It is this node.
    Itself,
    /// This node is the Primary and receives its receipts.
    Receipts,
    /// It is the Primary, so its log contains every committed entry.
    Commits,
    /// The Elector heard it lately: it may be further by now.
    Report,
    /// The Primary reported it to this node.
    Primary,
}

/// A node's replication progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Its durable index: the last entry on its disk.
    pub held: LogIndex,
    /// The source of that index.
    pub known_by: KnownBy,
    /// Committed entries that it lacks; `None` if there is no Primary to report the commit index.
    pub lag: Option<u64>,
    /// Entries that it has and that are not uploaded, as far as this node knows.
    pub not_uploaded: u64,
    /// The age of the oldest of those entries; zero if there is none, and `None` if this node lacks that entry. It
    /// compares this node's clock with that of the Primary that created the entry.
    pub not_uploaded_age: Option<Duration>,
}

/// The revisions that the bucket can restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restorable {
    /// The oldest restorable point.
    pub from: HistoryStart,
    /// The last one uploaded.
    pub to: Revision,
}

impl Restorable {
    /// Known only on the Primary.
    pub(super) fn of(node: &Components) -> Option<Self> {
        node.bucket_checker.status().history_start.map(|from| Self { from, to: node.local.uploaded().revision })
    }
}

/// The state of object storage, as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketView {
    /// Time since its last response to this node; `None` if there was none. It gets a request at least every two
    /// seconds.
    pub answered: Option<Duration>,
    /// The last uploaded entry that this node knows of.
    pub last_index: LogIndex,
    /// The revision at that entry.
    pub revision: Revision,
    /// The newest snapshots, newest first; `None` until the first listing completes.
    pub snapshots: Option<Arc<Vec<SnapshotSeen>>>,
    /// By the Primary's last bucket check.
    pub restorable: Option<Restorable>,
    /// The unrepaired damage that the Primary's check found.
    pub damage: Option<String>,
}

/// A summary of the cluster, for the status page and `netsy status`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatusView {
    /// Roles, settings and nodes.
    pub cluster: ClusterView,
    /// The progress of each of the cluster's nodes, in the same order; `None` if this node does not know it.
    pub progress: Vec<Option<Progress>>,
    /// The last committed entry that this node knows of.
    pub committed: LogIndex,
    /// Whether writes take the object log, as the quorum is late (R8), according to the Primary.
    pub quorum_late: Option<bool>,
    /// The latest elections that this process saw, newest first.
    pub elections: Vec<ElectionSeen>,
    /// Object storage.
    pub bucket: BucketView,
    /// Keys that exist on this node.
    pub keys: u64,
}

impl Node {
    /// Returns a summary of the cluster.
    pub async fn status_view(&self) -> StatusView {
        let node = &self.components;
        let (snapshots, primary_view) = tokio::join!(super::snapshots::snapshots(node), PrimaryView::fetch(node));
        let primary_view = primary_view.as_ref();

        let _reading = node.status_cache.reading.lock().await;
        let members = current_members(node).await;
        let status = node.driver.status();
        let mut cluster = self.view_of(&members, &status).await;
        let verdict = verdict_of(node, primary_view).state;
        cluster.survives = node.bucket_checker.durability(verdict).unwrap_or_default();

        // The Primary knows the other nodes' progress better than this node does.
        let names: Vec<&NodeId> = cluster.nodes.iter().map(|view| &view.node_id).collect();
        let mut progress = progress_of(node, &status, cluster.primary.as_ref(), &names).await;
        for (name, progress) in names.into_iter().zip(&mut progress).filter(|(name, _)| **name != cluster.seen_by) {
            *progress = primary_view.and_then(|view| view.progress(name)).or(*progress);
        }

        let mut elections = node.driver.elections();
        for seen in elections.iter_mut().filter(|seen| seen.why.is_none()) {
            seen.why = primary_view.and_then(|view| view.election_cause(seen.term));
        }

        let uploaded = node.local.uploaded();
        let keys = node.state.store.read().live_key_count() as u64;
        let is_primary = node.driver.role().primary().is_some();
        let last_restorable = Restorable::of(node).or_else(|| primary_view?.restorable());
        StatusView {
            progress,
            committed: status.committed,
            quorum_late: if is_primary { Some(status.quorum_late) } else { primary_view.map(PrimaryView::quorum_late) },
            elections,
            bucket: BucketView {
                answered: status.bucket_age.map(Duration::from_millis),
                last_index: uploaded.last_index,
                revision: uploaded.revision,
                snapshots,
                restorable: if verdict == RestoreState::Unrestorable { None } else { last_restorable },
                damage: node.bucket_checker.status().damage.or_else(|| primary_view?.bucket_damage()),
            },
            keys,
            cluster,
        }
    }

    /// Whether a new node could restore the cluster now. A replica requests the Primary's verdict.
    pub async fn restorability(&self) -> Restorability {
        let primary = PrimaryView::fetch(&self.components).await;
        verdict_of(&self.components, primary.as_ref())
    }

    /// How long this process has run as this node.
    pub fn uptime(&self) -> Duration {
        self.components.status_cache.started.elapsed()
    }
}

fn verdict_of(node: &Components, primary: Option<&PrimaryView>) -> Restorability {
    let own = node.bucket_checker.verdict();
    match primary {
        Some(primary) => primary.verdict().with_own(own),
        None => own,
    }
}

/// The progress of each of `names`, as far as this node knows it without a request.
pub(super) async fn progress_of(
    node: &Components,
    status: &Status,
    primary: Option<&NodeId>,
    names: &[&NodeId],
) -> Vec<Option<Progress>> {
    let logged = node.local.uploaded();
    let own_end = node.local.durable_index();
    let oldest = if own_end > logged.last_index { end_at(node, logged.last_index.next()).await.time } else { None };
    let age = oldest.map(|made| Duration::from_millis(unix_millis().0.saturating_sub(made.0).max(0) as u64));
    let progress = names.iter().map(|name| {
        let (held, known_by) = durable_index(node, status, primary, name)?;
        let not_uploaded = held.0.saturating_sub(logged.last_index.0);
        Some(Progress {
            held,
            known_by,
            lag: primary.is_some().then(|| status.committed.0.saturating_sub(held.0)),
            not_uploaded,
            not_uploaded_age: if not_uploaded == 0 { Some(Duration::ZERO) } else { age },
        })
    });
    progress.collect()
}

/// Returns the cached members, refreshed if a peer appears to have started or stopped since the registrations were read.
async fn current_members(node: &Arc<Components>) -> Arc<Members> {
    let cached = node.registry.members();
    let others = cached.known().filter(|member| !member.is_removed() && member.id != node.config.node_id);
    let running = others.filter(|member| !member.announced.is_stopped);
    let registered: BTreeMap<_, _> = running.map(|member| (&member.id, member.announced.incarnation)).collect();
    let remotes = node.peers.connected();
    let connected: BTreeMap<_, _> = remotes.iter().map(|remote| (&remote.node_id, remote.incarnation)).collect();
    if registered == connected { cached } else { node.driver.recent_members(SUSPECT_REGISTRATIONS_AGE_MAX).await }
}

/// A node's durable index, if this node knows it.
fn durable_index(
    node: &Components,
    status: &Status,
    primary: Option<&NodeId>,
    name: &NodeId,
) -> Option<(LogIndex, KnownBy)> {
    if *name == node.config.node_id {
        return Some((node.local.durable_index(), KnownBy::Itself));
    }
    let known = status.nodes.iter().find(|known| known.node.node_id == *name);
    if let Some(held) = known.and_then(|known| known.held) {
        return Some((held, KnownBy::Receipts));
    }
    if primary == Some(name) {
        return Some((status.committed, KnownBy::Commits));
    }
    known.and_then(|known| known.reported).map(|end| (end.last_index, KnownBy::Report))
}
