//! Checks that the database has space for a whole plan, which may take several commits.

use crate::command::node_connection::Connected;
use crate::command::status_text::binary_size;
use anyhow::ensure;
use netsy_api::etcdserverpb::{StatusRequest, StatusResponse};

/// How to make space for deleted keys.
pub const REMEDY: &str = "deleted and overwritten values count against a quota until a compaction. Run `etcdctl compact` \
    with the current revision, which leaves the bucket's history as it is, or raise the quota";

/// Fails if writes that cost this many `bytes` would reach the database's quota.
pub async fn require(node: &Connected, bytes: u64) -> anyhow::Result<()> {
    // A user who may write the keys need not be allowed to read the status. Each commit is checked in any case.
    let status = node.call::<StatusResponse>("/etcdserverpb.Maintenance/Status", &StatusRequest::default()).await;
    let Ok(status) = status else { return Ok(()) };

    let quota = status.db_size_quota.max(0) as u64;
    let free = quota.saturating_sub(status.db_size_in_use.max(0) as u64);
    let is_limited = quota > 0 && bytes > 0;
    ensure!(
        !is_limited || bytes < free,
        "nothing was written, because the plan needs {}, and {} of the database's quota of {} is free: {REMEDY}",
        binary_size(bytes),
        binary_size(free),
        binary_size(quota)
    );
    Ok(())
}
