//! Reads the running cluster's keys and leases for the plan of a revert.

use crate::command::node_connection::Connected;
use crate::command::range_pages::RangePages;
use anyhow::Context;
use netsy_api::etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest, RangeResponse};
use netsy_api::mvccpb::KeyValue;
use netsy_backup::undo::{Plan, Planner, Scope, Selection};
use netsy_backup::{Progress, State};
use std::collections::BTreeSet;

/// `earlier` must have only the selected keys.
pub async fn plan(
    node: &Connected,
    selection: &Selection,
    earlier: State,
    observe: &mut dyn FnMut(&KeyValue),
    progress: &Progress,
) -> anyhow::Result<Plan> {
    progress.begin("reading the cluster");
    let send = async |request: RangeRequest| node.call::<RangeResponse>("/etcdserverpb.KV/Range", &request).await;
    let (mut planner, mut header) = (Planner::new(earlier), None);
    for scope in selection.disjoint_scopes() {
        let mut pages = match scope {
            Scope::Key(key) => RangePages::new(key.clone(), vec![]),
            Scope::Prefix(prefix) if prefix.is_empty() => RangePages::new(vec![0], vec![0]),
            Scope::Prefix(prefix) => RangePages::new(prefix.clone(), prefix_end(prefix)),
        };
        while let Some(page) = pages.next(&send).await? {
            for kv in &page.kvs {
                progress.add(kv.key.len() + kv.value.len());
                observe(kv);
                if !selection.excludes(&kv.key) {
                    planner.compare(kv);
                }
            }
            header = page.header;
        }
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
