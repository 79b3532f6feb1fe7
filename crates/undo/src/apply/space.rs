//! Checks that the quotas leave space for a whole plan, which may take several commits.

use super::Prepared;
use super::cluster::Cluster;
use super::error::Result;
use crate::plan::Action;
use netsy_api::operator::UsageRequest;
use netsy_mvcc::PrefixQuota;
use std::collections::BTreeMap;

/// A quota that a plan would exceed.
#[derive(Debug)]
pub struct Shortage {
    /// `None` for the database's quota.
    pub prefix: Option<Vec<u8>>,
    pub needed_bytes: u64,
    pub free_bytes: u64,
    pub quota_bytes: u64,
}

/// What a plan writes below one prefix that has a quota.
#[derive(Default)]
struct Demand {
    bytes: u64,
    /// Updates alone get a margin.
    creates_key: bool,
}

impl Prepared {
    /// A user who may write the keys need not be allowed to read the usage, and then nothing is checked. The Primary
    /// checks each commit in any case.
    pub async fn shortage(&self, cluster: &impl Cluster) -> Result<Option<Shortage>> {
        match in_database(cluster, self.commits.quota_bytes).await {
            None => in_prefixes(cluster, self).await,
            shortage => Ok(shortage),
        }
    }
}

async fn in_database(cluster: &impl Cluster, needed_bytes: u64) -> Option<Shortage> {
    let status = cluster.status().await.ok()?;
    let quota_bytes = status.db_size_quota.max(0) as u64;
    let free_bytes = quota_bytes.saturating_sub(status.db_size_in_use.max(0) as u64);

    let is_limited = quota_bytes > 0 && needed_bytes > 0;
    let is_short = is_limited && needed_bytes >= free_bytes;
    is_short.then_some(Shortage { prefix: None, needed_bytes, free_bytes, quota_bytes })
}

async fn in_prefixes(cluster: &impl Cluster, prepared: &Prepared) -> Result<Option<Shortage>> {
    let Some(quotas) = cluster.prefix_quotas().await else { return Ok(None) };

    for ((index, prefix), demand) in demands(prepared, &quotas)? {
        let (PrefixQuota { ref pattern, bytes_max: quota_bytes }, mut used) = quotas[index];
        let margin = if demand.creates_key { 0 } else { quota_bytes / PrefixQuota::UPDATE_MARGIN_DIVISOR };
        let fits_beside = |used: u64| used + demand.bytes <= quota_bytes + margin;
        let is_exempt = quota_bytes == 0;
        if is_exempt || fits_beside(used) {
            continue;
        }

        // The cluster reports only the usage of a pattern's fullest prefix.
        if pattern.contains('*') {
            used = used.min(used_below(cluster, prefix).await.unwrap_or(0));
        }
        if !fits_beside(used) {
            let free_bytes = quota_bytes.saturating_sub(used);
            let needed_bytes = demand.bytes;
            return Ok(Some(Shortage { prefix: Some(prefix.into()), needed_bytes, free_bytes, quota_bytes }));
        }
    }
    Ok(None)
}

/// By the index of the quota, and the prefix.
type Demands<'a> = BTreeMap<(usize, &'a [u8]), Demand>;

fn demands<'a>(prepared: &'a Prepared, quotas: &[(PrefixQuota, u64)]) -> Result<Demands<'a>> {
    let mut demands = Demands::new();
    for step in &prepared.plan.steps {
        let Some(account) = PrefixQuota::find(quotas.iter().map(|(quota, _)| quota), &step.key) else { continue };

        // A delete is always allowed.
        let Some(put) = step.put(&prepared.values)? else { continue };

        let demand = demands.entry(account).or_default();
        demand.bytes += (PrefixQuota::ROW_BYTES + put.key.len() + put.value.len()) as u64;
        demand.creates_key |= step.action() == Action::Create;
    }
    Ok(demands)
}

async fn used_below(cluster: &impl Cluster, prefix: &[u8]) -> Option<u64> {
    let request = UsageRequest { prefix: prefix.to_vec().into(), depth: 1, limit: 1 };
    let total = cluster.usage(&request).await.ok()?.total?;
    Some(total.live_bytes + total.history_bytes + total.versions * PrefixQuota::ROW_BYTES as u64)
}
