//! How far each node's log has come, as far as this node knows without a request.

use crate::handle::Components;
use crate::host::clock::unix_millis;
use crate::membership::operator::end_at;
use netsy_api::ids::{LogIndex, NodeId};
use netsy_api::peer::primary_view as wire;
use netsy_protocol::status::Status;

/// The Elector heard the node lately: it may be further by now.
pub(super) const BY_REPORT: &str = "report";

/// A node's replication progress.
pub(super) struct Progress {
    /// As the Primary sends it to a replica. The age compares this node's clock with that of the entry's Primary.
    pub(super) log: wire::Node,
    /// The source of the log's end, as docs/reference/status.md names it.
    pub(super) known_by: &'static str,
}

/// The progress of each of `names`; `None` where it is unknown.
pub(super) async fn progress_of(
    node: &Components,
    status: &Status,
    primary: Option<&NodeId>,
    names: &[&NodeId],
) -> Vec<Option<Progress>> {
    let uploaded = node.local.uploaded().last_index;
    let has_unarchived = node.local.durable_index() > uploaded;
    let oldest = if has_unarchived { end_at(node, uploaded.next()).await.time } else { None };
    let age_ms = oldest.map(|created| unix_millis().0.saturating_sub(created.0).max(0) as u64);

    let progress = names.iter().map(|name| {
        let (log_end, known_by) = durable_index(node, status, primary, name)?;
        let unarchived_entries = log_end.0.saturating_sub(uploaded.0);
        let log = wire::Node {
            node_id: name.to_string(),
            log_end: log_end.0,
            reported: known_by == BY_REPORT,
            lag_entries: primary.is_some().then(|| status.committed.0.saturating_sub(log_end.0)),
            unarchived_entries,
            unarchived_age_ms: if unarchived_entries == 0 { Some(0) } else { age_ms },
        };
        Some(Progress { log, known_by })
    });
    progress.collect()
}

/// The last entry on a node's disk, and how this node knows that.
fn durable_index(
    node: &Components,
    status: &Status,
    primary: Option<&NodeId>,
    name: &NodeId,
) -> Option<(LogIndex, &'static str)> {
    if *name == node.config.node_id {
        return Some((node.local.durable_index(), "itself"));
    }
    let known = status.nodes.iter().find(|known| known.node.node_id == *name);
    if let Some(durable) = known.and_then(|known| known.held) {
        return Some((durable, "receipts"));
    }
    // The Primary's log contains every committed entry.
    if primary == Some(name) {
        return Some((status.committed, "commits"));
    }
    known.and_then(|known| known.reported).map(|end| (end.last_index, BY_REPORT))
}
