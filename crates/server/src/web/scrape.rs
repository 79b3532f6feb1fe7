//! `/metrics`: the registered counters, and values read from the node, its watches and the process at scrape time.
//!
//! Metrics that dashboards and Kubernetes read have etcd's names; the others start with `netsy_`.

use super::call_metrics;
use super::exposition::Page;
use super::process::Process;
use super::{TEXT, etcd_metrics, respond};
use bytes::Bytes;
use http::{Response, StatusCode};
use netsy_api::log::AlarmKind;
use netsy_api::record::Migration;
use netsy_node::Elections;
use netsy_node::metrics::{Metrics, QUARANTINED, WritePath};
use netsy_node::stats::{ElectionEnd, Expiry, Health, NodeStats, Role};
use netsy_node::trace::SPANS;
use netsy_objects::calls::{BucketMetrics, CallCounts, CallOutcome, KindCounts, ObjectKind};
use netsy_service::{Service, alarm_name, versions};
use prometheus::proto::MetricType;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub(super) fn scrape(service: &Service) -> Response<Bytes> {
    let mut page = match Page::new(&service.metrics().registry().gather()) {
        Ok(page) => page,
        Err(error) => {
            tracing::error!(event = "metrics_not_encoded", %error, "metrics could not be encoded");
            return respond(StatusCode::INTERNAL_SERVER_ERROR, TEXT, "metrics could not be encoded\n");
        }
    };
    let metrics = service.node().metrics();
    let stats = service.node().stats();

    call_metrics::add(service.metrics(), &mut page);
    node(service, &mut page);
    states(service, &stats, &mut page);
    storage(metrics, &mut page);
    integrity(service, &mut page);
    prefix_quotas(service, &mut page);
    slowness(service, &mut page);
    conditions(service, &mut page);
    writes(metrics, &stats, &mut page);
    replication(metrics, &stats, &mut page);
    peers(&stats, &mut page);
    certificates(service.certificate_expiry(stats.certificates), &mut page);
    elections(metrics, &stats, &mut page);
    object_storage(&metrics.store, &mut page);
    bucket_status(service, &mut page);
    watches(service, &mut page);
    leases(service, &mut page);
    etcd_metrics::add(service.node(), &mut page);
    traces(&mut page);
    process(&mut page);

    respond(StatusCode::OK, "text/plain; version=0.0.4; charset=utf-8", page.into_text())
}

fn node(service: &Service, page: &mut Page) {
    let node = service.node();
    let status = node.status();
    let identity = node.identity();

    let has_leader = status.leader_member_id != 0;
    page.gauge("etcd_server_has_leader", "Whether a leader is known.", u8::from(has_leader));
    let is_leader = has_leader && status.leader_member_id == identity.member_id();
    page.gauge("etcd_server_is_leader", "Whether this node is the leader.", u8::from(is_leader));
    page.gauge("etcd_server_is_learner", "Whether this node has no vote.", u8::from(node.is_learner()));
    let help = "Elections this process has seen.";
    page.count("etcd_server_leader_changes_seen_total", help, &node.metrics().leader_changes);
    let help = "Voters the cluster is waiting for after losing quorum.";
    page.gauge("netsy_quorum_missing_voters", help, status.missing_voters);

    let by_voters = node.elections() == Elections::Voters;
    page.gauge(
        "netsy_elections_by_voters",
        "Whether the cluster is set to elections by the voters.",
        u8::from(by_voters),
    );
    let help = "Whether the voters could elect a Primary without the bucket now.";
    page.gauge("netsy_elections_delegated", help, u8::from(node.elects_without_bucket()));

    let encryption = node.encryption();
    page.gauge("netsy_bucket_encrypted", "Whether new objects are encrypted by netsy.", u8::from(encryption.is_some()));
    let has_plaintext = encryption.is_none_or(|state| state.plaintext_remains);
    page.gauge(
        "netsy_bucket_has_plaintext",
        "Whether the bucket may hold unencrypted content.",
        u8::from(has_plaintext),
    );

    let migration = service.migration_view();
    let state = migration.migration.as_ref().map(Migration::state_name);
    page.state("netsy_migration_state", "The state of the migration from etcd.", "state", &Migration::STATES, state);
    let help = "Revisions that etcd was last seen to have and the Primary has not applied.";
    page.gauge("netsy_migration_lag_revisions", help, (migration.etcd_revision - migration.revision).max(0));
    let is_failing = !migration.problem.is_empty();
    page.gauge("netsy_migration_failing", "Whether the Primary cannot follow etcd.", u8::from(is_failing));

    page.gauge("netsy_term", "The term of the Primary.", status.term.0);
    page.gauge("etcd_server_proposals_committed_total", "Index of the newest committed entry.", status.index.0);
    page.gauge("etcd_server_proposals_applied_total", "Index of the newest applied entry.", status.applied_index.0);
    let metrics = node.metrics();
    let pending = metrics.proposals_pending.load(Ordering::Relaxed);
    page.gauge("etcd_server_proposals_pending", "Writes awaiting a response.", pending);
    page.count("etcd_server_proposals_failed_total", "Writes that failed.", &metrics.proposals_failed);

    page.gauge("etcd_debugging_mvcc_keys_total", "Keys that exist.", status.keys);
    page.gauge("etcd_mvcc_db_total_size_in_bytes", "Bytes of the local database.", status.db_size);
    page.gauge(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "Bytes of the local database that count against the quota.",
        status.db_size_in_use,
    );
    page.gauge("etcd_server_quota_backend_bytes", "Bytes past which NOSPACE is raised.", status.db_quota);
    page.gauge("etcd_debugging_mvcc_current_revision", "The store's revision.", node.revision().0);
    page.gauge("etcd_debugging_mvcc_compact_revision", "The lowest readable revision.", node.compact_revision().0);

    page.head(MetricType::GAUGE, "netsy_alarm", "Active alarms.");
    for kind in [AlarmKind::NoSpace, AlarmKind::Corrupt] {
        let active = status.alarms.iter().filter(|(_, raised)| *raised == kind).count();
        page.sample(&[("alarm", alarm_name(kind))], active);
    }
    page.gauge("netsy_ready", "Whether the node can serve.", u8::from(status.unready.is_none()));

    page.head(MetricType::GAUGE, "etcd_server_version", "The etcd version reported to clients.");
    page.sample(&[("server_version", versions::of(node).server)], 1);
    page.head(MetricType::GAUGE, "etcd_cluster_version", "The cluster version reported to clients.");
    page.sample(&[("cluster_version", versions::of(node).cluster)], 1);
}

fn states(service: &Service, stats: &NodeStats, page: &mut Page) {
    let identity = service.node().identity();

    let quorum = match stats.quorum {
        0 => "disabled".to_owned(),
        receipts if receipts > 0 => format!("static:{receipts}"),
        _ => "majority".to_owned(),
    };
    let name = service.node().name_for_operator(&identity.node_id);
    let labels = [
        ("version", env!("CARGO_PKG_VERSION")),
        ("cluster_id", identity.cluster_name.as_str()),
        ("node_id", name.as_str()),
        ("quorum_config", quorum.as_str()),
    ];
    page.head(MetricType::GAUGE, "netsy_info", "This node's version, identity and quorum configuration.");
    page.sample(&labels, 1);

    let health = match stats.health {
        Health::Loading => "loading",
        Health::Healthy => "healthy",
        Health::Degraded => "degraded",
    };
    let all = ["loading", "healthy", "degraded"];
    page.state("netsy_state_health", "The node's health state.", "state", &all, Some(health));

    let elector = if stats.elector.is_some() { "leader" } else { "follower" };
    let all = ["follower", "leader"];
    page.state("netsy_state_elector", "Whether the node is the Elector.", "state", &all, Some(elector));

    let primary = match stats.role {
        Role::Replica => "replica",
        Role::TakingOver => "starting",
        Role::Primary => "active",
        Role::HandingOver => "draining",
    };
    let all = ["replica", "starting", "active", "draining"];
    page.state(
        "netsy_state_primary",
        "The node's role: replica, or a starting, active or draining Primary.",
        "state",
        &all,
        Some(primary),
    );
}

fn storage(metrics: &Metrics, page: &mut Page) {
    let help = "Time to write and sync the WAL for one local commit.";
    page.histogram("etcd_disk_wal_fsync_duration_seconds", help, &metrics.local_syncs);
    let help = "Local commit latency, including the sync.";
    page.histogram("etcd_disk_backend_commit_duration_seconds", help, &metrics.local_commits);

    let help = "Bytes of the file system that holds the local database.";
    page.gauge("netsy_disk_size_bytes", help, metrics.disk_bytes.load(Ordering::Relaxed));
    let left = metrics.disk_bytes_available.load(Ordering::Relaxed);
    page.gauge("netsy_disk_available_bytes", "Free bytes on the file system that holds the local database.", left);
    page.count("netsy_entries_total", "Entries made durable locally.", &metrics.entries);

    page.histogram(
        "netsy_chunk_create_duration_seconds",
        "Chunk upload latency, including retries.",
        &metrics.chunk_creates,
    );
    page.count("netsy_chunks_total", "Chunks uploaded.", &metrics.chunks);
    page.count("netsy_chunk_bytes_total", "Stored bytes of uploaded chunks.", &metrics.chunk_bytes);
    page.count("netsy_chunk_retries_total", "Chunk uploads that needed a retry.", &metrics.chunk_retries);
    page.count("netsy_segments_total", "Segments written.", &metrics.segments);
    page.count("netsy_snapshots_total", "Snapshots written.", &metrics.snapshots);
    page.count(
        "netsy_background_failures_total",
        "Failed background tasks; each is retried.",
        &metrics.background_failures,
    );

    page.count("netsy_rows_compacted_total", "Rows deleted by compaction.", &metrics.rows_compacted);
    let backlog = metrics.compaction_backlog_bytes.load(Ordering::Relaxed);
    page.gauge("netsy_compaction_backlog_bytes", "Bytes of compacted rows that are not deleted yet.", backlog);

    let snapshots = &metrics.snapshot_times;
    let compactions = &metrics.compactions;
    for (name, help, work) in [
        ("netsy_snapshot_creation_duration_seconds", "Time to write a snapshot and read it back.", snapshots),
        ("netsy_compaction_duration_seconds", "Time to delete compacted rows.", compactions),
        ("netsy_clean_up_duration_seconds", "Duration of bucket garbage collection.", &metrics.garbage_collections),
        ("netsy_log_read_duration_seconds", "Time to load missing entries from the object log.", &metrics.log_reads),
    ] {
        page.head(MetricType::HISTOGRAM, name, help);
        page.buckets(&[("result", "success")], &work.done);
        page.buckets(&[("result", "failure")], &work.failed);
    }

    let newest = *metrics.newest_snapshot.lock();
    let age = newest.map(|snapshot| snapshot.begun.elapsed().as_secs_f64());
    page.gauge_if("netsy_snapshot_age_seconds", "Age of the newest snapshot in the bucket.", age);
    page.gauge_if("netsy_snapshot_bytes", "Stored bytes of the newest snapshot.", newest.map(|s| s.bytes));

    let help = "Stored bytes of the log and of older snapshots.";
    page.gauge_if("netsy_history_bytes", help, *metrics.history_bytes.lock());
    let limit = metrics.history_bytes_max.load(Ordering::Relaxed);
    page.gauge("netsy_history_limit_bytes", "Bytes past which the oldest history is deleted; 0 is no limit.", limit);
    let help = "Times that the size limit deleted history within the retention.";
    page.count("netsy_history_shortened_total", help, &metrics.history_shortenings);
}

/// Labelled by pattern, because the prefixes that match one are clients' data, and unbounded.
fn prefix_quotas(service: &Service, page: &mut Page) {
    let quotas = service.node().quota_usage();
    page.head(MetricType::GAUGE, "netsy_prefix_quota_used_bytes", "Bytes of the fullest prefix of a quota.");
    for usage in &quotas {
        page.sample(&[("prefix", usage.quota.pattern.as_str())], usage.bytes);
    }
    page.head(MetricType::GAUGE, "netsy_prefix_quota_limit_bytes", "Bytes past which a prefix takes no new keys.");
    for usage in &quotas {
        page.sample(&[("prefix", usage.quota.pattern.as_str())], usage.quota.bytes_max);
    }
    page.head(MetricType::COUNTER, "netsy_prefix_quota_refusals_total", "Writes that a prefix's quota refused.");
    for usage in &quotas {
        page.sample(&[("prefix", usage.quota.pattern.as_str())], usage.refusals);
    }
}

fn slowness(service: &Service, page: &mut Page) {
    page.head(MetricType::GAUGE, "netsy_slow_member", "1 while this node is clearly slower than the other voters.");
    for (reason, is_slow) in service.node().slow_by_reason() {
        page.sample(&[("reason", reason)], u64::from(is_slow));
    }
}

fn conditions(service: &Service, page: &mut Page) {
    page.head(MetricType::GAUGE, "netsy_condition", "This node's conditions that an operator must attend to.");
    for (name, severity, count) in service.node().condition_counts() {
        page.sample(&[("condition", name), ("severity", severity)], count);
    }
}

fn integrity(service: &Service, page: &mut Page) {
    let status = service.node().integrity_status();

    let name = "netsy_local_db_rebuilds_total";
    page.head(MetricType::COUNTER, name, "Local databases that were quarantined and rebuilt.");
    for (reason, count) in [("backup", &QUARANTINED.backups), ("given_up", &QUARANTINED.given_up)] {
        page.sample(&[("reason", reason)], count.load(Ordering::Relaxed));
    }
    page.sample(&[("reason", "damaged")], status.rebuilds);
    let help = "Reports of damaged databases in the data directory.";
    page.gauge("netsy_local_db_damage_reports", help, status.damage_reports.len());

    page.counter(
        "netsy_local_db_scrub_bytes_total",
        "Bytes of keys and values verified by the scrub.",
        status.scrub_bytes,
    );
    page.counter("netsy_local_db_scrub_passes_total", "Completed scrubs of the local database.", status.scrub_passes);

    let name = "netsy_state_digest_checks_total";
    page.head(MetricType::COUNTER, name, "Comparisons of this node's state digest with other nodes or the bucket.");
    page.sample(&[("result", "match")], status.digests_matched);
    page.sample(&[("result", "mismatch")], status.digests_mismatched);
    page.sample(&[("result", "skipped")], status.digests_skipped);
    let help = "Whether this node's state digest differs from another source's without a majority for it.";
    page.gauge("netsy_state_digest_mismatch", help, u8::from(status.mismatch.is_some()));

    page.gauge("netsy_feature_level", "The cluster's feature level.", service.node().feature_level().0);
    let help = "The highest feature level that this node accepts.";
    page.gauge("netsy_feature_level_supported", help, service.node().feature_level_max().0);
}

fn bucket_status(service: &Service, page: &mut Page) {
    let status = service.node().bucket_status();
    let help = "Whether an object that a restore reads is missing or damaged, and not repaired yet.";
    page.gauge("netsy_bucket_damaged", help, u8::from(status.damage.is_some()));
    let help = "Whether the store ignored the condition of a create-only write in the last check.";
    page.gauge("netsy_bucket_conditions_ignored", help, u8::from(status.conditions_ignored.is_some()));
    let state = status.verdict.state;
    let known = (service.node().is_primary() || state != netsy_node::RestoreState::Unknown).then_some(state.name());
    let states = netsy_node::RestoreState::ALL.map(netsy_node::RestoreState::name);
    page.state("netsy_bucket_verdict", "Whether a new node could restore the cluster now.", "state", &states, known);
    let help = "This node's wrapping keys that did not unwrap the current data key in the last check.";
    page.gauge("netsy_wrapping_keys_failing", help, status.failing_wrapping_keys);
    let name = "netsy_bucket_checks_total";
    page.head(MetricType::COUNTER, name, "Checks that the bucket can be restored from.");
    page.sample(&[("result", "intact")], status.checks_intact);
    page.sample(&[("result", "damaged")], status.checks_damaged);
    page.sample(&[("result", "failure")], status.checks_failed);
    page.counter("netsy_bucket_repairs_total", "Times that damage to the bucket was repaired.", status.repairs);
    let help = "Reports of lost committed writes in the data directory.";
    page.gauge("netsy_lost_commit_reports", help, status.lost_commit_reports.len());
}

/// The label of each [`WritePath`], by discriminant. The names are those of the original netsy.
const PATHS: [&str; WritePath::ALL.len()] = ["quorum", "sync"];

fn writes(metrics: &Metrics, stats: &NodeStats, page: &mut Page) {
    let primary = stats.primary.as_ref();
    let help = "Entries per group commit.";
    page.histogram("netsy_write_batch_entries", help, &metrics.batches);
    let current_path = primary.map(|primary| PATHS[primary.path as usize]);
    page.state("netsy_primary_write_path", "The current commit path.", "path", &PATHS, current_path);

    let reported_paths: &[WritePath] = if primary.is_some() { &WritePath::ALL } else { &[] };
    let paths = || reported_paths.iter().copied().zip(PATHS);
    let name = "netsy_primary_write_path_switches_total";
    page.head(MetricType::COUNTER, name, "Switches to this path.");
    for (path, label) in paths() {
        page.sample(&[("path", label)], metrics.path(path).switches.load(Ordering::Relaxed));
    }

    let name = "netsy_primary_write_duration_seconds";
    page.head(MetricType::HISTOGRAM, name, "Time from a write's arrival at the Primary to its commit.");
    for (path, label) in paths() {
        page.buckets(&[("path", label), ("result", "success")], &metrics.path(path).committed);
        page.buckets(&[("path", label), ("result", "failure")], &metrics.path(path).failed);
    }

    let name = "netsy_primary_late_quorums_total";
    page.head(MetricType::COUNTER, name, "Quorum timeouts that moved writes to the object log.");
    if primary.is_some() {
        page.sample(&[], metrics.late_quorums.load(Ordering::Relaxed));
    }

    let uploaded = primary.map(|primary| primary.uploaded.0);
    page.gauge_if("netsy_primary_object_storage_revision", "The newest revision that is in the bucket.", uploaded);
    let not_uploaded = primary.map(|primary| primary.not_uploaded);
    let name = "netsy_primary_chunk_buffer_records";
    page.gauge_if(name, "Entries that are not in the bucket yet.", not_uploaded.map(|u| u.entries));
    let name = "netsy_primary_chunk_buffer_bytes";
    page.gauge_if(name, "Bytes that are not in the bucket yet.", not_uploaded.map(|u| u.bytes));
    let name = "netsy_primary_chunk_buffer_age_seconds";
    page.gauge_if(name, "Age of the oldest entry not in the bucket.", not_uploaded.map(|u| u.age.as_secs_f64()));
}

fn replication(metrics: &Metrics, stats: &NodeStats, page: &mut Page) {
    let primary = stats.primary.as_ref();
    let name = "netsy_primary_required_receipts";
    page.gauge_if(name, "Replica receipts that a write needs.", primary.map(|p| p.required_receipts));

    let replicas = || primary.into_iter().flat_map(|primary| &primary.replicas);
    let connected = || replicas().filter(|replica| replica.silent_for.is_some());
    let if_primary = |count: usize| primary.map(|_| count);
    page.gauge_if("netsy_primary_replication_streams", "Open replication streams.", if_primary(connected().count()));
    let healthy = connected().filter(|replica| replica.healthy);
    page.gauge_if("netsy_primary_healthy_replicas", "Connected, responsive replicas.", if_primary(healthy.count()));
    let receipted = connected().filter(|replica| replica.lag.is_some_and(|lag| !lag.behind));
    let help = "Replicas that have every committed entry.";
    page.gauge_if("netsy_primary_receipted_replicas", help, if_primary(receipted.count()));

    let name = "netsy_primary_replica_lag_entries";
    page.head(MetricType::GAUGE, name, "Entries that the replica has not acknowledged.");
    for (replica, lag) in replicas().filter_map(|replica| Some((replica, replica.lag?))) {
        page.sample(&[("node_id", replica.name.as_str())], lag.entries);
    }

    let name = "netsy_primary_replica_lag_bytes";
    page.head(MetricType::GAUGE, name, "Bytes that the replica has not acknowledged.");
    for (replica, lag) in replicas().filter_map(|replica| Some((replica, replica.lag?))) {
        page.sample(&[("node_id", replica.name.as_str())], lag.bytes);
    }

    let name = "netsy_primary_replica_receipt_age_seconds";
    page.head(MetricType::GAUGE, name, "Time since the replica's last receipt or heartbeat.");
    for (replica, silent) in replicas().filter_map(|replica| Some((replica, replica.silent_for?))) {
        page.sample(&[("node_id", replica.name.as_str())], silent.as_secs_f64());
    }

    let age = stats.receipt_age.as_ref().map(Duration::as_secs_f64);
    page.gauge_if("netsy_replica_receipt_age_seconds", "Time since this replica sent a receipt or heartbeat.", age);

    let name = "netsy_replica_proxy_request_duration_seconds";
    page.head(MetricType::HISTOGRAM, name, "Latency of requests forwarded to the Primary.");
    let forwarded = &metrics.passed_on;
    let results = [("success", &forwarded.answered), ("not_run", &forwarded.not_run), ("unknown", &forwarded.unknown)];
    let is_replica = age.is_some();
    if is_replica {
        for (label, took) in results {
            page.buckets(&[("result", label)], took);
        }
    }
}

fn peers(stats: &NodeStats, page: &mut Page) {
    let peers: Vec<_> = stats.peers.iter().map(|peer| (format!("{:x}", peer.member_id), peer)).collect();
    let name = "etcd_network_peer_sent_bytes_total";
    page.head(MetricType::COUNTER, name, "Bytes sent to other nodes.");
    for (id, peer) in &peers {
        page.sample(&[("To", id)], peer.traffic.sent());
    }
    let name = "etcd_network_peer_received_bytes_total";
    page.head(MetricType::COUNTER, name, "Bytes received from other nodes.");
    for (id, peer) in &peers {
        page.sample(&[("From", id)], peer.traffic.received());
    }
    let name = "etcd_network_peer_round_trip_time_seconds";
    page.head(MetricType::HISTOGRAM, name, "Peer round-trip time.");
    for (id, peer) in &peers {
        page.buckets(&[("To", id)], &peer.round_trips);
    }
}

fn certificates(expiry: Option<Expiry>, page: &mut Page) {
    let name = "netsy_certificate_ttl_seconds";
    page.head(MetricType::GAUGE, name, "Time until a certificate expires.");
    let Some(Expiry { server, client, ca }) = expiry else { return };
    // Fails only if the clock is before 1970.
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() as i64;
    for (certificate, end) in [("server", server), ("client", client), ("ca", ca)] {
        page.sample(&[("certificate", certificate)], end - now);
    }
}

/// The metric label of each election outcome.
const ELECTION_ENDS: [(ElectionEnd, &str); 4] = [
    (ElectionEnd::Won, "success"),
    (ElectionEnd::NoQuorum, "no_quorum"),
    (ElectionEnd::Overtaken, "overtaken"),
    (ElectionEnd::Declined, "declined"),
];

fn elections(metrics: &Metrics, stats: &NodeStats, page: &mut Page) {
    let elections = &metrics.elections;
    let elector = stats.elector;
    // A successor runs the election of a leadership transfer without being the Elector.
    let runs_elections = elector.is_some() || ELECTION_ENDS.iter().any(|(end, _)| elections.ended(*end).count() > 0);
    let ends: &[_] = if runs_elections { &ELECTION_ENDS } else { &[] };

    let name = "netsy_elector_primary_elections_total";
    page.head(MetricType::COUNTER, name, "Finished Primary elections.");
    for &(end, label) in ends {
        page.sample(&[("result", label)], elections.ended(end).count());
    }

    let name = "netsy_elector_primary_election_duration_seconds";
    page.head(MetricType::HISTOGRAM, name, "Election duration.");
    for &(end, label) in ends {
        page.buckets(&[("result", label)], elections.ended(end));
    }

    let name = "netsy_elector_primary_election_contacts_total";
    page.head(MetricType::COUNTER, name, "Promise requests sent to nodes.");
    let contacts = [("success", &elections.promised), ("refused", &elections.refused), ("failure", &elections.silent)];
    if runs_elections {
        for (label, count) in contacts {
            page.sample(&[("result", label)], count.load(Ordering::Relaxed));
        }
    }

    let name = "netsy_elector_auto_deregistrations_total";
    page.head(MetricType::COUNTER, name, "Nodes removed after the deregistration timeout.");
    if elector.is_some() {
        page.sample(&[], elections.deregistered.load(Ordering::Relaxed));
    }

    let name = "netsy_elector_registered_nodes";
    page.gauge_if(name, "Registered nodes that have not shut down.", elector.map(|e| e.registered));
    page.gauge_if("netsy_elector_healthy_nodes", "Responsive registered nodes.", elector.map(|e| e.healthy));
    let degraded = elector.map(|e| e.registered - e.healthy);
    page.gauge_if("netsy_elector_degraded_nodes", "Unresponsive registered nodes.", degraded);

    let name = "netsy_primary_take_over_duration_seconds";
    page.head(MetricType::HISTOGRAM, name, "Time from election to serving requests.");
    if stats.primary.is_some() {
        page.buckets(&[], &metrics.take_overs);
    }
}

fn object_storage(store: &BucketMetrics, page: &mut Page) {
    type CallsOf = fn(&KindCounts) -> &CallCounts;
    let kinds = || ObjectKind::ALL.into_iter().map(move |kind| (kind.label(), store.of(kind)));
    let writes: CallsOf = |counts| &counts.writes;
    let reads: CallsOf = |counts| &counts.reads;
    let deletes: CallsOf = |counts| &counts.deletes;

    for (name, help, calls, outcomes) in [
        ("netsy_object_storage_writes_total", "Object writes.", writes, CallOutcome::OF_WRITES),
        ("netsy_object_storage_reads_total", "Object reads and lists.", reads, CallOutcome::OF_READS),
        ("netsy_object_storage_deletes_total", "Objects deleted.", deletes, CallOutcome::OF_DELETES),
    ] {
        page.head(MetricType::COUNTER, name, help);
        for (kind, counts) in kinds() {
            for outcome in outcomes {
                page.sample(&[("kind", kind), ("result", outcome.label())], calls(counts).count_of(*outcome));
            }
        }
    }

    // Only kinds that have been used: the empty histograms of the others would be most of the page.
    for (name, help, calls) in [
        ("netsy_object_storage_write_duration_seconds", "Write latency, including failures.", writes),
        ("netsy_object_storage_read_duration_seconds", "Read and list latency, including failures.", reads),
    ] {
        page.head(MetricType::HISTOGRAM, name, help);
        for (kind, counts) in kinds().filter(|(_, counts)| calls(counts).seconds.count() > 0) {
            page.buckets(&[("kind", kind)], &calls(counts).seconds);
        }
    }

    for (name, help, calls) in [
        ("netsy_object_storage_write_bytes", "Bytes of an object written.", writes),
        ("netsy_object_storage_read_bytes", "Bytes of an object read.", reads),
    ] {
        page.head(MetricType::HISTOGRAM, name, help);
        for (kind, counts) in kinds().filter(|(_, counts)| calls(counts).bytes.count() > 0) {
            page.buckets(&[("kind", kind)], &calls(counts).bytes);
        }
    }

    let name = "netsy_object_storage_retries_total";
    page.head(MetricType::COUNTER, name, "Retried operations.");
    for (kind, counts) in kinds() {
        page.sample(&[("kind", kind)], counts.retries.load(Ordering::Relaxed));
    }

    let name = "netsy_object_storage_requests_total";
    page.head(MetricType::COUNTER, name, "HTTP requests to the store.");
    for (method, code, count) in store.requests.counts() {
        page.sample(&[("method", method), ("code", code)], count);
    }
}

fn watches(service: &Service, page: &mut Page) {
    let stats = service.node().watch_hub().stats();
    page.gauge("etcd_debugging_mvcc_watch_stream_total", "Open watch streams.", stats.streams);
    page.gauge("etcd_debugging_mvcc_watcher_total", "Watchers.", stats.watchers);
    page.gauge("etcd_debugging_mvcc_slow_watcher_total", "Watchers that are behind.", stats.unsynced);
    let help = "Events queued for watchers.";
    page.gauge("etcd_debugging_mvcc_pending_events_total", help, stats.pending);
    let help = "Events delivered to synced watchers.";
    page.counter("etcd_debugging_mvcc_events_total", help, stats.events_total);
    let lowest = service.node().oldest_watched();
    page.gauge_if(
        "netsy_watch_min_revision",
        "The lowest revision that a watch on this node needs.",
        lowest.map(|r| r.0),
    );
}

fn leases(service: &Service, page: &mut Page) {
    let metrics = service.node().metrics();
    page.gauge("netsy_leases", "Leases.", service.node().status().leases);
    page.count("etcd_debugging_lease_expired_total", "Leases expired.", &metrics.leases_expired);
    page.count("etcd_debugging_lease_granted_total", "Leases granted by this node.", &metrics.leases_granted);
    page.count("etcd_debugging_lease_revoked_total", "Leases revoked by this node.", &metrics.leases_revoked);
    page.count("etcd_debugging_lease_renewed_total", "Leases renewed by this node.", &metrics.leases_renewed);
}

fn traces(page: &mut Page) {
    let name = "netsy_trace_spans_total";
    page.head(MetricType::COUNTER, name, "Finished spans, by result.");
    for (result, count) in [("success", &SPANS.sent), ("failure", &SPANS.failed), ("dropped", &SPANS.dropped)] {
        page.sample(&[("result", result)], count.load(Ordering::Relaxed));
    }
}

fn process(page: &mut Page) {
    let dropped = netsy_runtime::log_output::dropped_lines();
    page.counter("netsy_log_lines_dropped_total", "Log lines for which the log's queue had no space.", dropped);

    let Some(process) = Process::read() else { return };
    page.counter("process_cpu_seconds_total", "CPU time used.", process.cpu_seconds);
    page.gauge("process_resident_memory_bytes", "Resident memory.", process.resident_bytes);
    page.gauge("process_virtual_memory_bytes", "Address space in use.", process.virtual_bytes);
    page.gauge("process_open_fds", "Open files.", process.open_files);
    page.gauge_if("process_max_fds", "Open-file limit.", process.open_files_max);
    page.gauge("os_fd_used", "Open files.", process.open_files);
    page.gauge_if("os_fd_limit", "Open-file limit.", process.open_files_max);
    page.gauge("process_start_time_seconds", "When the process started, as Unix time.", process.started);
    page.gauge("process_threads", "Threads.", process.threads);
}
