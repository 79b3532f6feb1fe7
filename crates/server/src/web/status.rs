//! `/status`: an overview of the cluster as JSON, for the page at `/` and for `netsy status`.
//!
//! docs/reference/status.md describes it. Fields are never removed and never change their meaning. It contains no client keys or
//! values.

use super::{JSON, respond};
use bytes::Bytes;
use http::header::{CACHE_CONTROL, HeaderValue};
use http::{Response, StatusCode};
use netsy_api::ids::NodeId;
use netsy_api::log::AlarmKind;
use netsy_node::{
    BucketView, ElectionSeen, KnownBy, NodeHealth, NodeStatus, NodeView, Overview, Progress, Restorability,
    SnapshotSeen, Tolerance,
};
use netsy_service::metrics::REQUEST_SECONDS;
use netsy_service::{Service, WriteSample, alarm_name};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

type Health = BTreeMap<NodeId, NodeHealth>;

pub(super) async fn status(service: &Service, with_history: bool) -> Response<Bytes> {
    let (overview, health) = tokio::join!(service.node().overview(), service.node().health_of_nodes());
    let verdict = service.node().restorability().await;
    // Read first, so that no sample is newer than the status.
    let history = with_history.then(|| service.write_history());
    let mut status = to_json(service, &overview, verdict, &health);
    if let Some(history) = history {
        let sample = |sample: &WriteSample| json!({ "up_ms": sample.up.as_millis() as u64, "writes": writes(sample) });
        status["history"] = history.iter().map(sample).collect();
    }
    fresh(StatusCode::OK, &status)
}

/// The response before the node has started.
pub(super) fn starting(why: &str) -> Response<Bytes> {
    fresh(StatusCode::SERVICE_UNAVAILABLE, &json!({ "starting": why }))
}

fn fresh(code: StatusCode, body: &Value) -> Response<Bytes> {
    let mut response = respond(code, JSON, body.to_string());
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

fn to_json(service: &Service, overview: &Overview, verdict: Restorability, health: &Health) -> Value {
    let cluster = &overview.cluster;
    let status = service.node().status();
    let sample = service.write_sample();
    let mut archive = service.node().archive_status();
    archive.verdict = verdict;
    let nodes = cluster.nodes.iter().zip(&overview.progress);
    let migration = service.migration_view();
    let electorate = service.node().electorate();
    let cannot_follow = Vec::from_iter(text(&migration.problem).map(|why| format!("cannot follow etcd: {why}")));
    let tolerance = service.node().tolerance(overview, health);
    let own =
        [archive.trouble(), service.node().integrity_status().trouble(), trouble(&status, overview), cannot_follow];
    // Fails only if the clock is before 1970.
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    json!({
        "time_ms": now.as_millis() as u64,
        "up_ms": sample.up.as_millis() as u64,
        "seen_by": cluster.seen_by.as_str(),
        "version": env!("CARGO_PKG_VERSION"),
        "commit": crate::commit::get(),
        "cluster": {
            "id": cluster.cluster_id,
            "uid": service.node().cluster_uid().map(|uid| uid.to_string()),
            "term": cluster.term.0,
            "primary": cluster.primary.as_ref().map(|name| name.as_str()),
            "elector": cluster.elector.as_ref().map(|name| name.as_str()),
            "quorum": cluster.quorum,
            "copies_min": cluster.copies_min,
            "elections": service.node().elections().name(),
            "elects_without_bucket": service.node().elects_without_bucket(),
            "electorate": { "who": electorate.name(), "why": electorate.reason() },
            "encryption": service.node().encryption(),
            "migration": migration.migration.map(|record| json!({ "state": record.state_name(), "from": record.endpoints })),
            "survives": text(&cluster.survives),
            "healthy_voters": tolerance.healthy.len(),
            "needed_voters": tolerance.needed,
            "spare_voters": tolerance.spare(),
            "voters_confirmed": tolerance.is_confirmed,
            "quorum_lost": cluster.quorum_lost,
            "quorum_late": overview.quorum_late,
            "committed": overview.committed.0,
            "revision": service.node().revision().0,
        },
        "trouble": with_reports(own.concat(), overview, health),
        "conditions": health.values().flat_map(|report| &report.conditions).collect::<Vec<_>>(),
        "slow": health.iter().filter_map(slow_node).collect::<Vec<_>>(),
        "nodes": nodes.map(|(node, progress)| node_of(service, overview, &tolerance, health, node, progress.as_ref())).collect::<Vec<_>>(),
        "database": {
            "size_bytes": status.db_size,
            "in_use_bytes": status.db_size_in_use,
            "quota_bytes": status.db_quota,
            "prefix_quotas": prefix_quotas(service, health),
            "compact_revision": service.node().compact_revision().0.max(0),
            "keys": overview.keys,
            "leases": status.leases,
            "watches": service.node().watch_hub().stats().watchers,
        },
        "writes": writes(&sample),
        "elections": overview.elections.iter().map(election).collect::<Vec<_>>(),
        "bucket": bucket(service, &cluster.store, &overview.bucket, &archive.verdict),
    })
}

/// The current problems, as human-readable messages.
fn trouble(status: &NodeStatus, overview: &Overview) -> Vec<String> {
    let cluster = &overview.cluster;
    let mut found: Vec<String> = status.ready.clone().err().into_iter().collect();
    if cluster.primary.is_none() {
        found.push("no Primary: writes are blocked".to_owned());
    }
    if overview.quorum_late == Some(true) {
        found.push("the quorum is slow: writes commit through the bucket".to_owned());
    }
    found.extend(status.alarms.iter().map(|(member, kind)| {
        let node = cluster.nodes.iter().find(|node| node.member_id == *member);
        let alarm = alarm_name(*kind);
        let node = node.map_or("a removed node", |node| node.node_id.as_str());
        let then = match kind {
            AlarmKind::NoSpace => "writes that add data are rejected: free space or raise the quota, then disarm it",
            AlarmKind::Corrupt => "writes are rejected until it is disarmed",
        };
        format!("alarm {alarm} of {node}: {then} (`etcdctl alarm disarm`)")
    }));
    let missed = cluster.nodes.iter().filter(|node| node.votes_with.is_some() && !node.answers);
    found.extend(missed.map(|node| format!("voter {} is not connected to this node", node.node_id)));
    found.extend(cluster.nodes.iter().filter(|node| node.answers && has_lost_vote(node)).map(|node| {
        format!("voter {} has a new database: it cannot vote until it has caught up with the Primary", node.node_id)
    }));
    // Avoid a duplicate: if the node depends on the bucket, its readiness error is the same message.
    let bucket = status.storage_missed.as_ref().or(overview.bucket.trouble.as_ref());
    found.extend(bucket.filter(|said| !found.contains(said)).cloned());
    found
}

/// Adds what the nodes report about themselves. A problem of the whole cluster appears once.
fn with_reports(mut found: Vec<String>, overview: &Overview, health: &Health) -> Vec<String> {
    let cluster = &overview.cluster;
    let mut reported = vec![];
    for (name, report) in health {
        // The line about a voter that is not connected says enough.
        if cluster.nodes.iter().any(|node| node.node_id == *name && !node.answers) {
            continue;
        }
        let is_new = |problem: &&String| !found.contains(problem);
        let problems = report.unfit.iter().chain(&report.problems).filter(is_new);
        reported.extend(problems.map(|problem| format!("node {name} reports: {problem}")));
        reported.extend(report.refusing_quotas.iter().map(|pattern| {
            format!(
                "the quota {pattern:?} of limits.prefix_bytes_max refuses writes on node {name}: see `netsy usage`, then delete \
                 keys and compact, or raise it"
            )
        }));
    }
    found.append(&mut reported);
    found
}

/// A slow node is no trouble, because the cluster works around it.
fn slow_node((name, report): (&NodeId, &NodeHealth)) -> Option<Value> {
    Some(json!({ "node": name.as_str(), "why": report.slow.as_ref()? }))
}

/// Only the patterns, which are configuration: the prefixes that match them are clients' keys.
fn prefix_quotas(service: &Service, health: &Health) -> Option<Vec<Value>> {
    let quotas = service.node().quota_usage().into_iter().map(|usage| {
        let pattern = &usage.quota.pattern;
        let refusing = health.values().any(|report| report.refusing_quotas.contains(pattern));
        json!({ "pattern": pattern, "used_bytes": usage.bytes, "limit_bytes": usage.quota.bytes_max, "refusing": refusing })
    });
    Some(quotas.collect::<Vec<_>>()).filter(|quotas| !quotas.is_empty())
}

/// Whether the node runs a different database from the one that holds its vote (R11).
fn has_lost_vote(node: &NodeView) -> bool {
    node.votes_with.zip(node.database).is_some_and(|(votes, runs)| votes != runs)
}

/// Maps an empty string, which means unknown, to `None`.
fn text(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

fn seconds(duration: Duration) -> f64 {
    // Truncate to milliseconds; more digits would only be noise.
    duration.as_millis() as f64 / 1000.0
}

fn node_of(
    service: &Service,
    overview: &Overview,
    tolerance: &Tolerance,
    health: &Health,
    node: &NodeView,
    progress: Option<&Progress>,
) -> Value {
    let cluster = &overview.cluster;
    let is = |role: &Option<NodeId>| role.as_ref() == Some(&node.node_id);
    let has_lost_vote = has_lost_vote(node);
    let restart_check_age_ms = health.get(&node.node_id).and_then(|report| report.restart_check_age_ms);
    json!({
        "name": node.node_id.as_str(),
        "member_name": service.node().member_name(&node.node_id),
        "primary": is(&cluster.primary),
        "elector": is(&cluster.elector),
        "voter": node.votes_with.is_some() && !has_lost_vote,
        "voter_lost": has_lost_vote,
        "connected": node.answers,
        "stopped": node.stopped,
        "healthy": (!tolerance.unreported.contains(&node.node_id)).then(|| tolerance.healthy.contains(&node.node_id)),
        "restart_checked_seconds_ago": restart_check_age_ms.map(Duration::from_millis).map(seconds),
        "version": text(&node.version),
        "client_urls": node.client_urls,
        "log_end": progress.map(|p| p.held.0),
        "known_by": progress.map(|p| match p.known_by {
            KnownBy::Itself => "itself",
            KnownBy::Receipts => "receipts",
            KnownBy::Commits => "commits",
            KnownBy::Report => "report",
            KnownBy::Primary => "primary",
        }),
        "lag_entries": progress.and_then(|p| p.lag),
        "unarchived_entries": progress.map(|p| p.unarchived),
        "unarchived_seconds": progress.and_then(|p| p.unarchived_age).map(seconds),
    })
}

fn writes(sample: &WriteSample) -> Value {
    let writes = &sample.times;
    let within = REQUEST_SECONDS.iter().zip(writes.within);
    json!({
        "entries_total": sample.entries,
        "answered_total": writes.count,
        "answered_seconds_total": writes.seconds,
        "answered_within": within.map(|(bound, count)| json!([bound, count])).collect::<Vec<_>>(),
    })
}

fn election(seen: &ElectionSeen) -> Value {
    json!({
        "term": seen.term.0,
        "primary": seen.primary.as_str(),
        "at_ms": seen.at.0,
        "why": seen.why,
        "without_primary_seconds": seen.without_primary.map(seconds),
    })
}

fn bucket(service: &Service, place: &str, bucket: &BucketView, verdict: &Restorability) -> Value {
    let metrics = service.node().metrics();
    json!({
        "place": place,
        "in_data_directory": service.node().is_store_in_data_dir(),
        "answered_seconds_ago": bucket.answered.map(seconds),
        "trouble": bucket.trouble,
        "last_entry": bucket.last_index.0,
        "revision": bucket.revision.0,
        "verdict": {
            "state": verdict.state.name(),
            "checked_seconds_ago": verdict.age.map(seconds),
            "primary_too_old": verdict.is_primary_too_old,
        },
        "restorable": bucket.restorable.map(|range| json!({
            "from_revision": range.from.revision.0,
            "from_ms": range.from.time.map(|time| time.0),
            "to_revision": range.to.0,
        })),
        "chunks_total": metrics.chunks.load(Ordering::Relaxed),
        "chunk_retries_total": metrics.chunk_retries.load(Ordering::Relaxed),
        "snapshots": bucket.snapshots.as_ref().map(|found| found.iter().map(snapshot).collect::<Vec<_>>()),
    })
}

fn snapshot(seen: &SnapshotSeen) -> Value {
    json!({
        "last_entry": seen.index.0,
        "revision": seen.revision.0,
        "rows": seen.rows,
        "node": seen.node_id.as_str(),
        "at_ms": seen.at.0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::{Incarnation, LogIndex, Revision, Term};
    use netsy_node::{ClusterView, LogEnd};

    fn voter(name: &str, runs: u128) -> NodeView {
        NodeView {
            node_id: NodeId::new(name).unwrap(),
            member_id: 1,
            client_urls: vec![],
            peer_urls: vec![],
            version: String::new(),
            database: Some(Incarnation(runs)),
            votes_with: Some(Incarnation(1)),
            kept: None,
            answers: true,
            stopped: false,
            log_end: None,
        }
    }

    #[test]
    fn a_voter_whose_database_is_missing_and_an_alarm_are_trouble() {
        let primary = NodeId::new("n1").unwrap();
        let mut overview = Overview {
            cluster: ClusterView {
                cluster_id: "c".into(),
                seen_by: primary.clone(),
                term: Term(1),
                primary: Some(primary),
                elector: None,
                quorum: -1,
                copies_min: 2,
                survives: String::new(),
                quorum_lost: None,
                nodes: vec![voter("n1", 1), voter("n2", 1)],
                recovered: None,
                store: String::new(),
                own_log: LogEnd::default(),
            },
            progress: vec![None, None],
            committed: LogIndex(1),
            quorum_late: None,
            elections: vec![],
            bucket: BucketView {
                answered: None,
                trouble: None,
                last_index: LogIndex(1),
                revision: Revision(1),
                snapshots: None,
                restorable: None,
                damage: None,
            },
            keys: 0,
        };
        let mut status = NodeStatus {
            db_size: 0,
            db_size_in_use: 0,
            db_quota: 0,
            leader_member_id: 1,
            index: LogIndex(1),
            applied_index: LogIndex(1),
            term: Term(1),
            alarms: vec![],
            keys: 0,
            leases: 0,
            ready: Ok(()),
            storage_missed: None,
            quorum_lost: None,
            missing_voters: 0,
        };
        assert_eq!(trouble(&status, &overview), Vec::<String>::new());
        overview.cluster.nodes[1] = voter("n2", 2);
        status.alarms = vec![(1, AlarmKind::NoSpace)];
        let found = trouble(&status, &overview);
        let [alarm, missing] = &found[..] else { panic!("{found:?}") };
        assert!(alarm.starts_with("alarm NOSPACE of n1: ") && alarm.contains("etcdctl alarm disarm"), "{alarm}");
        assert!(missing.starts_with("voter n2 has a new database"), "{missing}");
    }
}
