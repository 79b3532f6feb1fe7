//! Reads the running cluster's keys and leases for the plan of a revert.

use crate::command::node_connection::Connected;
use crate::command::range_pages::RangePages;
use anyhow::Context;
use netsy_api::etcdserverpb::{
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest, RangeResponse, ResponseHeader,
};
use netsy_api::mvccpb::KeyValue;
use netsy_backup::undo::{Plan, Planner, Scope, Selection};
use netsy_backup::{Progress, State};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// Compares `earlier` with the keys in the scopes for which `observe` returns true. It must have only such keys.
pub async fn plan(
    node: &Connected,
    scopes: &Selection,
    earlier: State,
    mut observe: impl FnMut(&KeyValue) -> bool,
    progress: &Progress,
) -> anyhow::Result<Plan> {
    let mut planner = Planner::new(earlier);
    let mut ended = BTreeSet::new();
    let compare = |kv: &KeyValue| {
        if observe(kv) {
            planner.compare(kv);
        }
    };
    let header = each_key(node, scopes, progress, compare).await?;
    for id in planner.leases() {
        let request = LeaseTimeToLiveRequest { id: id.0, keys: false };
        let lease: LeaseTimeToLiveResponse = node.call("/etcdserverpb.Lease/LeaseTimeToLive", &request).await?;
        ended.extend((lease.ttl < 0).then_some(id));
    }
    Ok(planner.finish(&header, &ended))
}

/// Returns the header of the last response.
pub async fn each_key(
    node: &Connected,
    selection: &Selection,
    progress: &Progress,
    mut visit: impl FnMut(&KeyValue),
) -> anyhow::Result<ResponseHeader> {
    let visit_all = |kv: &KeyValue| {
        visit(kv);
        ControlFlow::Continue(())
    };
    each_key_while(node, selection, progress, visit_all).await
}

/// Like [`each_key`], but goes on to the next scope once `visit` breaks.
pub async fn each_key_while(
    node: &Connected,
    selection: &Selection,
    progress: &Progress,
    mut visit: impl FnMut(&KeyValue) -> ControlFlow<()>,
) -> anyhow::Result<ResponseHeader> {
    progress.begin("reading the cluster");
    let send = async |request: RangeRequest| node.call::<RangeResponse>("/etcdserverpb.KV/Range", &request).await;
    let mut header = None;
    for scope in selection.disjoint_scopes() {
        let mut pages = match scope {
            Scope::Key(key) => RangePages::new(key.clone(), vec![]),
            Scope::Prefix(prefix) if prefix.is_empty() => RangePages::new(vec![0], vec![0]),
            Scope::Prefix(prefix) => RangePages::new(prefix.clone(), prefix_end(prefix)),
        };
        while let Some(page) = pages.next(&send).await? {
            header = page.header;
            progress.add(page.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum());
            if page.kvs.iter().try_for_each(&mut visit).is_break() {
                break;
            }
        }
    }
    header.context("the response has no header")
}

pub async fn current(node: &Connected, key: &[u8]) -> anyhow::Result<Option<KeyValue>> {
    let request = RangeRequest { key: key.to_vec().into(), ..Default::default() };
    Ok(node.call::<RangeResponse>("/etcdserverpb.KV/Range", &request).await?.kvs.pop())
}

/// A zero byte means no end.
fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    match prefix.iter().rposition(|byte| *byte < u8::MAX) {
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
        None => vec![0],
    }
}
