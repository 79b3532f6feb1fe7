//! Checks that the quotas leave space for a whole plan, which may take several commits.

use super::{Prepared, UndoArgs};
use crate::command::node_connection::Connected;
use crate::command::output::text;
use crate::command::status::fetch_json;
use crate::command::status_text::binary_size;
use crate::command::usage;
use anyhow::{bail, ensure};
use netsy_api::etcdserverpb::{StatusRequest, StatusResponse};
use netsy_api::operator::{UsageRequest, UsageResponse};
use netsy_node::PrefixQuota;
use netsy_service::cluster_status::ClusterStatus;
use netsy_undo::Action;
use std::collections::BTreeMap;

/// How to make space for deleted keys.
pub const REMEDY: &str = "deleted and overwritten values count against a quota until a compaction. Run `etcdctl compact` \
    with the current revision, which leaves the bucket's history as it is, or raise the quota";

/// What a plan writes below one prefix that has a quota.
#[derive(Default)]
struct Demand {
    bytes: u64,
    /// Updates alone get a margin.
    creates_key: bool,
}

/// Fails if the plan would exceed a quota. A user who may write the keys need not be allowed to read the usage, and then
/// nothing is checked. The Primary checks each commit in any case.
pub async fn require(args: &UndoArgs, prepared: &Prepared) -> anyhow::Result<()> {
    let node = args.connect().await?;
    require_in_database(&node, prepared.commits.quota_bytes).await?;
    require_in_prefixes(args, &node, prepared).await
}

async fn require_in_database(node: &Connected, bytes: u64) -> anyhow::Result<()> {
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

async fn require_in_prefixes(args: &UndoArgs, node: &Connected, prepared: &Prepared) -> anyhow::Result<()> {
    let status = fetch_json(&args.source.node).await.unwrap_or_default();
    let Some(database) = ClusterStatus::from_json(&status).ok().and_then(|status| status.database) else {
        return Ok(());
    };
    let (Some(limited), Some(exempt)) = (database.prefix_quotas, database.exempt_prefixes) else { return Ok(()) };

    // The limited quotas come first, so that they have the same indexes in both lists.
    let mut quotas = vec![];
    quotas.extend(limited.iter().map(|own| PrefixQuota { pattern: own.pattern.clone(), bytes_max: own.limit_bytes }));
    quotas.extend(exempt.into_iter().map(|pattern| PrefixQuota { pattern, bytes_max: 0 }));

    for ((index, prefix), demand) in demands(prepared, &quotas)? {
        let Some(quota) = limited.get(index) else { continue };
        let margin = if demand.creates_key { 0 } else { quota.limit_bytes / PrefixQuota::UPDATE_MARGIN_DIVISOR };
        let fits_beside = |used: u64| used + demand.bytes <= quota.limit_bytes + margin;
        if fits_beside(quota.used_bytes) {
            continue;
        }

        // The status has only the usage of a pattern's fullest prefix.
        let mut used = quota.used_bytes;
        if quota.pattern.contains('*') {
            used = used.min(used_below(node, prefix).await.unwrap_or(0));
        }
        if !fits_beside(used) {
            bail!(
                "nothing was written, because the plan needs {} below {}, and {} of its quota of {} is free: {REMEDY}",
                binary_size(demand.bytes),
                text(prefix),
                binary_size(quota.limit_bytes.saturating_sub(used)),
                binary_size(quota.limit_bytes)
            );
        }
    }
    Ok(())
}

/// By the index of the quota, and the prefix.
type Demands<'a> = BTreeMap<(usize, &'a [u8]), Demand>;

fn demands<'a>(prepared: &'a Prepared, quotas: &[PrefixQuota]) -> anyhow::Result<Demands<'a>> {
    let mut demands = Demands::new();
    for step in &prepared.plan.steps {
        let Some(account) = PrefixQuota::find(quotas.iter(), &step.key) else { continue };

        // A delete is always allowed.
        let Some(put) = step.put(&prepared.values)? else { continue };

        let demand = demands.entry(account).or_default();
        demand.bytes += (PrefixQuota::ROW_BYTES + put.key.len() + put.value.len()) as u64;
        demand.creates_key |= step.action() == Action::Create;
    }
    Ok(demands)
}

async fn used_below(node: &Connected, prefix: &[u8]) -> Option<u64> {
    let request = UsageRequest { prefix: prefix.to_vec().into(), depth: 1, limit: 1 };
    let total = node.call::<UsageResponse>(usage::PATH, &request).await.ok()?.total?;
    Some(total.live_bytes + total.history_bytes + total.versions * PrefixQuota::ROW_BYTES as u64)
}
