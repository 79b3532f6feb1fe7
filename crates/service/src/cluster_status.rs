//! Collects a running node's status.

use crate::metrics::REQUEST_SECONDS;
use crate::{Service, WriteSample};
use netsy_api::ids::NodeId;
use netsy_api::operator::MigrationView;
use netsy_node::report::{
    Bucket, Cluster, ClusterStatus, Database, Election, Electorate, Encryption, Migration, Node, PrefixQuota,
    Restorable, Sample, SlowNode, Snapshot, Verdict, Writes,
};
use netsy_node::{
    Depth, ElectionSeen, KnownBy, NodeHealth, NodeStatus, NodeView, Progress, Restorability, SnapshotSeen, StatusView,
    Tolerance,
};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The status of this node, without `commit` and `history`. It makes every connected node begin a rehearsal of this
/// `depth`, whose result a later status has.
pub async fn of(service: &Service, depth: Depth) -> ClusterStatus {
    let node = service.node();
    let (status_view, health) = tokio::join!(node.status_view(), node.health_of_nodes(depth));
    let verdict = node.restorability().await;

    let status = node.status();
    let migration = service.migration_view();
    let tolerance = node.tolerance(&status_view, &health);
    Facts { service, status_view, health, verdict, status, migration, tolerance }.to_status()
}

/// The recent samples of the write counters, oldest first. None is newer than the `status`.
pub fn history(service: &Service, status: &ClusterStatus) -> Vec<Sample> {
    let mut samples: Vec<Sample> = service.write_history().iter().map(sample).collect();
    samples.retain(|past| past.up_ms <= status.up_ms);
    samples
}

/// What several fields rest on. It is read once, so that they agree.
struct Facts<'a> {
    service: &'a Service,
    status_view: StatusView,
    health: BTreeMap<NodeId, NodeHealth>,
    verdict: Restorability,
    status: NodeStatus,
    migration: MigrationView,
    tolerance: Tolerance,
}

impl Facts<'_> {
    fn to_status(&self) -> ClusterStatus {
        let status_view = &self.status_view;
        let now = sample(&self.service.write_sample());
        let nodes = status_view.cluster.nodes.iter().zip(&status_view.progress);

        let mut status = ClusterStatus {
            time_ms: netsy_runtime::unix_time().as_millis() as u64,
            up_ms: now.up_ms,
            seen_by: status_view.cluster.seen_by.as_str().to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            commit: None,
            cluster: self.cluster(),
            trouble: status_view.problems(&self.verdict, &self.health),
            conditions: self.health.values().flat_map(|report| &report.conditions).cloned().collect(),
            slow: self.health.iter().filter_map(slow_node).collect(),
            nodes: nodes.map(|(view, progress)| self.node(view, *progress)).collect(),
            database: self.database(),
            writes: now.writes,
            elections: status_view.elections.iter().map(election).collect(),
            bucket: self.bucket(),
            history: None,
        };

        if status.could_disconnected_voters_elect(None) {
            status.cluster.spare_voters = 0;
        }
        status
    }

    fn cluster(&self) -> Cluster {
        let node = self.service.node();
        let view = &self.status_view.cluster;

        let electorate = node.electorate();
        let encryption = node
            .encryption()
            .map(|state| Encryption { key: state.key.to_string(), plaintext_remains: state.plaintext_remains });
        let record = self.migration.migration.as_ref();
        let migration =
            record.map(|record| Migration { state: record.state_name().to_owned(), from: record.endpoints.clone() });

        Cluster {
            id: view.cluster_id.clone(),
            uid: node.cluster_uid().map(|uid| uid.to_string()),
            term: view.term.0,
            primary: view.primary.as_ref().map(|id| id.as_str().to_owned()),
            elector: view.elector.as_ref().map(|id| id.as_str().to_owned()),
            quorum: view.quorum,
            copies_min: view.copies_min,
            elections: node.elections().name().to_owned(),
            elects_without_bucket: node.elects_without_bucket(),
            electorate: Electorate { who: electorate.name().to_owned(), why: electorate.reason() },
            encryption,
            migration,
            survives: known(&view.survives),
            healthy_voters: self.tolerance.healthy.len(),
            needed_voters: self.tolerance.needed,
            spare_voters: self.tolerance.spare(),
            voters_confirmed: self.tolerance.is_confirmed,
            quorum_lost: view.quorum_lost.clone(),
            quorum_late: self.status_view.quorum_late,
            committed: self.status_view.committed.0,
            revision: node.revision().0,
        }
    }

    fn node(&self, view: &NodeView, progress: Option<Progress>) -> Node {
        let cluster = &self.status_view.cluster;
        let id = &view.node_id;
        let voter_lost = has_lost_vote(view);

        let is_unreported = self.tolerance.unreported.contains(id);
        let healthy = if is_unreported { None } else { Some(self.tolerance.healthy.contains(id)) };
        let restart_check_age_ms = self.health.get(id).and_then(|report| report.restart_check_age_ms);

        Node {
            name: id.as_str().to_owned(),
            member_name: self.service.node().member_name(id),
            primary: cluster.primary.as_ref() == Some(id),
            elector: cluster.elector.as_ref() == Some(id),
            voter: view.votes_with.is_some() && !voter_lost,
            voter_lost,
            connected: view.answers,
            stopped: view.stopped,
            healthy,
            restart_checked_seconds_ago: restart_check_age_ms.map(Duration::from_millis).map(seconds),
            version: known(&view.version),
            client_urls: view.client_urls.clone(),
            log_end: progress.map(|progress| progress.held.0),
            known_by: progress.map(|progress| source_name(progress.known_by).to_owned()),
            lag_entries: progress.and_then(|progress| progress.lag),
            unarchived_entries: progress.map(|progress| progress.not_uploaded),
            unarchived_seconds: progress.and_then(|progress| progress.not_uploaded_age).map(seconds),
        }
    }

    fn database(&self) -> Database {
        let node = self.service.node();
        Database {
            size_bytes: self.status.db_size,
            in_use_bytes: self.status.db_size_in_use,
            quota_bytes: self.status.db_quota,
            prefix_quotas: self.prefix_quotas(),
            exempt_prefixes: node.exempt_prefixes(),
            compact_revision: node.compact_revision().0.max(0),
            keys: self.status_view.keys,
            leases: self.status.leases,
            watches: node.watch_hub().stats().watchers,
        }
    }

    fn prefix_quotas(&self) -> Option<Vec<PrefixQuota>> {
        let mut quotas = vec![];
        for usage in self.service.node().quota_usage() {
            let pattern = usage.quota.pattern;
            let refusing = self.health.values().any(|report| report.refusing_quotas.contains(&pattern));
            quotas.push(PrefixQuota { pattern, used_bytes: usage.bytes, limit_bytes: usage.quota.bytes_max, refusing });
        }
        if quotas.is_empty() { None } else { Some(quotas) }
    }

    fn bucket(&self) -> Bucket {
        let node = self.service.node();
        let view = &self.status_view.bucket;
        let metrics = node.metrics();
        let own_report = self.health.get(&self.status_view.cluster.seen_by);

        let verdict = Verdict {
            state: self.verdict.state.name().to_owned(),
            checked_seconds_ago: self.verdict.age.map(seconds),
            primary_too_old: false,
        };
        let restorable = view.restorable.map(|range| Restorable {
            from_revision: range.from.revision.0,
            from_ms: range.from.time.map(|time| time.0),
            to_revision: range.to.0,
        });

        Bucket {
            place: self.status_view.cluster.store.clone(),
            in_data_directory: node.is_bucket_in_data_dir(),
            answered_seconds_ago: view.answered.map(seconds),
            trouble: own_report.and_then(NodeHealth::bucket_outage).map(str::to_owned),
            last_entry: view.last_index.0,
            revision: view.revision.0,
            verdict,
            restorable,
            chunks_total: metrics.chunks.load(Ordering::Relaxed),
            chunk_retries_total: metrics.chunk_retries.load(Ordering::Relaxed),
            snapshots: view.snapshots.as_ref().map(|found| found.iter().map(snapshot).collect()),
        }
    }
}

/// Whether the node runs a different database from the one that holds its vote (R11).
fn has_lost_vote(node: &NodeView) -> bool {
    node.votes_with.zip(node.database).is_some_and(|(votes, runs)| votes != runs)
}

/// A slow node is no trouble, because the cluster works around it.
fn slow_node((id, report): (&NodeId, &NodeHealth)) -> Option<SlowNode> {
    Some(SlowNode { node: id.as_str().to_owned(), why: report.slow.clone()? })
}

fn source_name(known_by: KnownBy) -> &'static str {
    match known_by {
        KnownBy::Itself => "itself",
        KnownBy::Receipts => "receipts",
        KnownBy::Commits => "commits",
        KnownBy::Report => "report",
        KnownBy::Primary => "primary",
    }
}

fn sample(counters: &WriteSample) -> Sample {
    let times = &counters.times;
    let writes = Writes {
        entries_total: counters.entries,
        answered_total: times.count,
        answered_seconds_total: times.seconds,
        answered_within: REQUEST_SECONDS.into_iter().zip(times.within).collect(),
    };
    Sample { up_ms: counters.up.as_millis() as u64, writes }
}

fn election(seen: &ElectionSeen) -> Election {
    Election {
        term: seen.term.0,
        primary: seen.primary.as_str().to_owned(),
        at_ms: seen.at.0,
        why: seen.why.clone(),
        without_primary_seconds: seen.without_primary.map(seconds),
    }
}

fn snapshot(seen: &SnapshotSeen) -> Snapshot {
    Snapshot {
        last_entry: seen.index.0,
        revision: seen.revision.0,
        rows: seen.rows,
        node: seen.node_id.as_str().to_owned(),
        at_ms: seen.at.0,
    }
}

/// Maps an empty string, which means unknown, to `None`.
fn known(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

fn seconds(duration: Duration) -> f64 {
    // Truncate to milliseconds; more digits would only be noise.
    duration.as_millis() as f64 / 1000.0
}
