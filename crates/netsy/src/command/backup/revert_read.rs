//! Reads the running cluster's keys and leases for the plan of a revert.

use crate::command::node_connection::Connected;
use crate::command::range_pages::RangePages;
use anyhow::Context;
use netsy_api::etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest, RangeResponse};
use netsy_backup::revert::{Plan, Planner};
use netsy_backup::{Progress, State};
use std::collections::BTreeSet;

pub async fn plan(node: &Connected, prefix: &[u8], earlier: State, progress: &Progress) -> anyhow::Result<Plan> {
    progress.begin("reading the cluster");
    let key = if prefix.is_empty() { vec![0] } else { prefix.to_vec() };
    let send = async |request: RangeRequest| node.call::<RangeResponse>("/etcdserverpb.KV/Range", &request).await;
    let (mut planner, mut pages, mut header) = (Planner::new(earlier), RangePages::new(key, prefix_end(prefix)), None);
    while let Some(page) = pages.next(&send).await? {
        for kv in &page.kvs {
            progress.add(kv.key.len() + kv.value.len());
            planner.compare(kv);
        }
        header = page.header;
    }
    let (header, mut ended) = (header.context("the response has no header")?, BTreeSet::new());
    for id in planner.leases() {
        let request = LeaseTimeToLiveRequest { id: id.0, keys: false };
        let lease: LeaseTimeToLiveResponse = node.call("/etcdserverpb.Lease/LeaseTimeToLive", &request).await?;
        ended.extend((lease.ttl < 0).then_some(id));
    }
    Ok(planner.finish(&header, &ended))
}

/// A zero byte means no end.
fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    match prefix.iter().rposition(|byte| *byte < u8::MAX) {
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
        None => vec![0],
    }
}
