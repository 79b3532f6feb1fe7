//! The metrics that exist for etcd's dashboards and alerts. docs/reference/metrics.md lists those without a meaning here.

use super::exposition::Page;
use netsy_node::Node;
use prometheus::proto::MetricType;

pub(super) fn add(node: &Node, page: &mut Page) {
    server(node, page);
    keys(node, page);
    disk(node, page);
    links(node, page);
}

fn server(node: &Node, page: &mut Page) {
    let etcd = &node.metrics().etcd;
    let expired = &node.metrics().leases_expired;
    page.head(MetricType::GAUGE, "etcd_server_id", "This node's member ID.");
    page.sample(&[("server_id", &format!("{:x}", node.identity().member_id()))], 1);
    for (name, help, count) in [
        ("etcd_server_heartbeat_send_failures_total", "Heartbeats that the Primary sent late.", &etcd.late_heartbeats),
        ("etcd_server_learner_promote_successes", "Learners promoted by this node.", &etcd.promotions),
        ("etcd_server_read_indexes_failed_total", "Failed requests for a read index.", &etcd.failed_read_indexes),
        ("etcd_server_slow_read_indexes_total", "Reads that waited long for a read index.", &etcd.slow_read_indexes),
        ("etcd_server_slow_apply_total", "Reads, and groups of writes, that took over 100 ms.", &etcd.slow_applies),
        ("etcd_debugging_server_lease_expired_total", "Leases expired.", expired),
    ] {
        page.count(name, help, count);
    }
}

fn keys(node: &Node, page: &mut Page) {
    let etcd = &node.metrics().etcd;
    page.count("etcd_mvcc_range_total", "Ranges read.", &etcd.operations.ranges);
    page.count("etcd_mvcc_put_total", "Puts applied.", &etcd.operations.puts);
    page.count("etcd_mvcc_delete_total", "Deletes applied.", &etcd.operations.deletes);
    page.count("etcd_mvcc_txn_total", "Groups of more than one operation.", &etcd.operations.txns);
    let name = "etcd_debugging_mvcc_db_compaction_keys_total";
    page.count(name, "Key versions deleted by compaction.", &etcd.compacted_versions);
    let name = "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds";
    page.histogram(name, "Time for which a compaction locked the index.", &etcd.index_compaction_pauses);
    let name = "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds";
    page.histogram(name, "Time for which a batch of deletions held up writes.", &etcd.db_compaction_pauses);
    let name = "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds";
    page.histogram(name, "Duration of a compaction.", &etcd.db_compactions);
}

fn disk(node: &Node, page: &mut Page) {
    let etcd = &node.metrics().etcd;
    page.gauge("etcd_disk_wal_write_bytes_total", "Bytes written to the WAL.", node.wal_bytes_written());
    let name = "etcd_disk_backend_snapshot_duration_seconds";
    page.histogram(name, "Time to send a snapshot to a client.", &etcd.snapshot_transfers);
    let name = "etcd_snap_db_save_total_duration_seconds";
    page.histogram(name, "Time to download a snapshot and make it the local database.", &etcd.snapshot_saves);
    let name = "etcd_snap_db_fsync_duration_seconds";
    page.histogram(name, "Time of the final write and sync of a downloaded snapshot.", &etcd.snapshot_syncs);
}

fn links(node: &Node, page: &mut Page) {
    let local = format!("{:x}", node.identity().member_id());
    let links: Vec<_> = node.links().into_iter().map(|link| (format!("{:x}", link.member_id), link)).collect();
    page.head(MetricType::GAUGE, "etcd_network_active_peers", "Whether a peer is connected.");
    for (id, link) in &links {
        page.sample(&[("Local", &local), ("Remote", id)], u8::from(link.active));
    }
    page.head(MetricType::COUNTER, "etcd_network_disconnected_peers_total", "Times that a peer disconnected.");
    for (id, link) in &links {
        page.sample(&[("Local", &local), ("Remote", id)], link.disconnects);
    }
    let name = "etcd_network_peer_sent_failures_total";
    page.head(MetricType::COUNTER, name, "Messages and heartbeats that could not be sent to a peer.");
    for (id, link) in &links {
        page.sample(&[("To", id)], link.send_failures);
    }
    let name = "etcd_network_peer_received_failures_total";
    page.head(MetricType::COUNTER, name, "Connections closed because a peer's message could not be decoded.");
    for (id, link) in &links {
        page.sample(&[("From", id)], link.receive_failures);
    }
}
