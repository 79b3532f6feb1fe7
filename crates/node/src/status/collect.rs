//! Collects the status of the cluster as this node knows it, for the status page and `netsy status`.
//!
//! Clients poll it every few seconds, especially during incidents, so it waits only briefly for the Primary and for
//! object storage.

use super::health::{NodeHealth, Reports};
use super::primary_view::{PrimaryView, restorable_range};
use super::problems::problems;
use super::progress::{Progress, progress_of};
use super::report::{self, ClusterStatus};
use super::snapshots::snapshots;
use super::tolerance::Tolerance;
use crate::cluster::members::Members;
use crate::handle::{Components, Node};
use crate::host::clock::unix_millis;
use crate::membership::operator::{ClusterView, NodeView};
use crate::telemetry::elections::ElectionSeen;
use crate::telemetry::rehearsals::Depth;
use crate::upkeep::verdict::{Restorability, RestoreState};
use netsy_api::ids::NodeId;
use netsy_protocol::status::Status;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Cached registrations that contradict the peer connections are read again at this age.
const SUSPECT_REGISTRATIONS_AGE_MAX: Duration = Duration::from_secs(2);

/// What several fields rest on. It is read once, so that they agree.
struct Facts<'a> {
    node: &'a Node,
    engine: Status,
    view: ClusterView,
    primary: Option<PrimaryView>,
    health: Reports,
    verdict: Restorability,
    tolerance: Tolerance,
}

impl Node {
    /// The status, without the fields that only the service knows. It makes every connected node begin a rehearsal of this
    /// `depth`, whose result a later status has.
    pub async fn cluster_status(&self, depth: Depth) -> ClusterStatus {
        let node = &self.components;
        let (snapshots, primary, health) =
            tokio::join!(snapshots(node), PrimaryView::fetch(node), self.health_of_nodes(depth));

        let _reading = node.status_cache.reading.lock().await;
        let members = current_members(node).await;
        let engine = node.driver.status();
        let view = self.view_of(&members, &engine).await;

        // The Primary knows the other nodes' progress better than this node does.
        let names: Vec<&NodeId> = view.nodes.iter().map(|member| &member.node_id).collect();
        let mut progress = progress_of(node, &engine, view.primary.as_ref(), &names).await;
        for (name, progress) in names.into_iter().zip(&mut progress).filter(|(name, _)| **name != view.seen_by) {
            *progress = primary.as_ref().and_then(|primary| primary.progress(name)).or(progress.take());
        }

        let verdict = verdict_of(node, primary.as_ref());
        let tolerance = self.tolerance(&view, &progress, &health);
        Facts { node: self, engine, view, primary, health, verdict, tolerance }.to_status(&progress, snapshots)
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

impl Facts<'_> {
    fn to_status(&self, progress: &[Option<Progress>], snapshots: Option<Vec<report::Snapshot>>) -> ClusterStatus {
        let cluster = self.cluster();
        let nodes = self.view.nodes.iter().zip(progress);
        let mut status = ClusterStatus {
            time_ms: unix_millis().0 as u64,
            seen_by: self.view.seen_by.to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            trouble: problems(&self.view, cluster.quorum_late == Some(true), &self.verdict, &self.health),
            cluster,
            conditions: self.health.values().flat_map(|report| &report.conditions).cloned().collect(),
            slow: self.health.iter().filter_map(slow_node).collect(),
            nodes: nodes.map(|(member, progress)| self.member(member, progress.as_ref())).collect(),
            database: self.database(),
            elections: self.node.components.driver.elections().into_iter().map(|seen| self.election(seen)).collect(),
            bucket: self.bucket(snapshots),
            ..ClusterStatus::default()
        };

        if status.could_disconnected_voters_elect(None) {
            status.cluster.spare_voters = 0;
        }
        status
    }

    fn cluster(&self) -> report::Cluster {
        let Self { node, view, engine, tolerance, .. } = self;
        let electorate = node.electorate();
        let encryption = node
            .encryption()
            .map(|state| report::Encryption { key: state.key.to_string(), plaintext_remains: state.plaintext_remains });
        let own_quorum_late = node.components.driver.role().primary().map(|_| engine.quorum_late);

        report::Cluster {
            id: view.cluster_id.clone(),
            uid: node.cluster_uid().map(|uid| uid.to_string()),
            term: view.term.0,
            primary: view.primary.as_ref().map(NodeId::to_string),
            elector: view.elector.as_ref().map(NodeId::to_string),
            quorum: view.quorum,
            copies_min: view.copies_min,
            elections: node.elections().name().to_owned(),
            elects_without_bucket: node.elects_without_bucket(),
            electorate: report::Electorate { who: electorate.name().to_owned(), why: electorate.reason() },
            encryption,
            migration: None,
            survives: node.components.bucket_checker.durability(self.verdict.state),
            healthy_voters: tolerance.healthy.len(),
            needed_voters: tolerance.needed,
            spare_voters: tolerance.spare(),
            voters_confirmed: tolerance.is_confirmed,
            quorum_lost: view.quorum_lost.clone(),
            quorum_late: own_quorum_late.or(self.primary.as_ref().map(PrimaryView::quorum_late)),
            committed: engine.committed.0,
            revision: node.revision().0,
        }
    }

    fn member(&self, member: &NodeView, progress: Option<&Progress>) -> report::Node {
        let id = &member.node_id;
        // R11: the node runs another database than the one that holds its vote.
        let voter_lost = member.votes_with.zip(member.database).is_some_and(|(votes, runs)| votes != runs);
        let is_unreported = self.tolerance.unreported.contains(id);
        let log = progress.map(|progress| &progress.log);

        report::Node {
            name: id.to_string(),
            member_name: self.node.member_name(id),
            primary: self.view.primary.as_ref() == Some(id),
            elector: self.view.elector.as_ref() == Some(id),
            voter: member.votes_with.is_some() && !voter_lost,
            voter_lost,
            connected: member.answers,
            stopped: member.stopped,
            healthy: if is_unreported { None } else { Some(self.tolerance.healthy.contains(id)) },
            restart_checked_seconds_ago: self
                .health
                .get(id)
                .and_then(|report| report.restart_check_age_ms)
                .map(seconds),
            version: Some(member.version.clone()).filter(|version| !version.is_empty()),
            client_urls: member.client_urls.clone(),
            log_end: log.map(|log| log.log_end),
            known_by: progress.map(|progress| progress.known_by.to_owned()),
            lag_entries: log.and_then(|log| log.lag_entries),
            unarchived_entries: log.map(|log| log.unarchived_entries),
            unarchived_seconds: log.and_then(|log| log.unarchived_age_ms).map(seconds),
        }
    }

    fn database(&self) -> report::Database {
        let node = self.node;
        let mut quotas = vec![];
        for usage in node.quota_usage() {
            let pattern = usage.quota.pattern;
            let refusing = self.health.values().any(|report| report.refusing_quotas.contains(&pattern));
            let limit_bytes = usage.quota.bytes_max;
            quotas.push(report::PrefixQuota { pattern, used_bytes: usage.bytes, limit_bytes, refusing });
        }

        let own = node.status();
        report::Database {
            size_bytes: own.db_size,
            in_use_bytes: own.db_size_in_use,
            quota_bytes: own.db_quota,
            prefix_quotas: (!quotas.is_empty()).then_some(quotas),
            exempt_prefixes: node.exempt_prefixes(),
            compact_revision: node.compact_revision().0.max(0),
            keys: own.keys,
            leases: own.leases,
            watches: node.watch_hub().stats().watchers,
        }
    }

    fn election(&self, seen: ElectionSeen) -> report::Election {
        report::Election {
            term: seen.term.0,
            primary: seen.primary.to_string(),
            at_ms: seen.at.0,
            why: seen.why.or_else(|| self.primary.as_ref()?.election_cause(seen.term)),
            without_primary_seconds: seen.without_primary.map(|time| seconds(time.as_millis() as u64)),
        }
    }

    fn bucket(&self, snapshots: Option<Vec<report::Snapshot>>) -> report::Bucket {
        let node = &self.node.components;
        let uploaded = node.local.uploaded();
        let verdict = report::Verdict {
            state: self.verdict.state.name().to_owned(),
            checked_seconds_ago: self.verdict.age.map(|age| seconds(age.as_millis() as u64)),
            primary_too_old: false,
        };
        let restorable = restorable_range(node).or_else(|| self.primary.as_ref()?.restorable_range()).map(|range| {
            report::Restorable {
                from_revision: range.from_revision,
                from_ms: range.from_ms,
                to_revision: range.to_revision,
            }
        });

        report::Bucket {
            place: self.view.store.clone(),
            in_data_directory: self.node.is_bucket_in_data_dir(),
            answered_seconds_ago: self.engine.bucket_age.map(seconds),
            trouble: self.health.get(&self.view.seen_by).and_then(NodeHealth::bucket_outage).map(str::to_owned),
            last_entry: uploaded.last_index.0,
            revision: uploaded.revision.0,
            verdict,
            restorable: if self.verdict.state == RestoreState::Unrestorable { None } else { restorable },
            chunks_total: node.metrics.chunks.load(Ordering::Relaxed),
            chunk_retries_total: node.metrics.chunk_retries.load(Ordering::Relaxed),
            snapshots,
        }
    }
}

fn verdict_of(node: &Components, primary: Option<&PrimaryView>) -> Restorability {
    let own = node.bucket_checker.verdict();
    match primary {
        Some(primary) => primary.verdict().with_own(own),
        None => own,
    }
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

/// A slow node is no trouble, because the cluster works around it.
fn slow_node((id, report): (&NodeId, &NodeHealth)) -> Option<report::SlowNode> {
    Some(report::SlowNode { node: id.to_string(), why: report.slow.clone()? })
}

fn seconds(milliseconds: u64) -> f64 {
    milliseconds as f64 / 1000.0
}
