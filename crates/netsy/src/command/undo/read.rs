//! Reads the running cluster's keys and leases for the plan of a revert or an undelete.

use super::UndoArgs;
use crate::command::node_connection::Connected;
use crate::command::range_pages::RangePages;
use anyhow::Context;
use netsy_api::etcdserverpb::{
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest, RangeResponse, ResponseHeader,
};
use netsy_api::ids::LeaseId;
use netsy_api::mvccpb::KeyValue;
use netsy_runtime::progress::Progress;
use netsy_undo::{CurrentState, Scope, Selection};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// Connects for each step of a plan, because the step before may have outlasted the token.
pub struct LiveCluster<'a> {
    pub args: &'a UndoArgs,
    pub progress: &'a Progress,
}

impl CurrentState for LiveCluster<'_> {
    type Error = anyhow::Error;

    async fn each_key(
        &self,
        scopes: &Selection,
        visit: impl FnMut(&KeyValue) -> ControlFlow<()>,
    ) -> anyhow::Result<ResponseHeader> {
        each_key(&self.args.connect().await?.node, scopes, self.progress, visit).await
    }

    async fn ended_leases(&self, leases: BTreeSet<LeaseId>) -> anyhow::Result<BTreeSet<LeaseId>> {
        if leases.is_empty() {
            return Ok(leases);
        }

        let node = self.args.connect().await?.node;
        let mut ended = BTreeSet::new();
        for id in leases {
            let request = LeaseTimeToLiveRequest { id: id.0, keys: false };
            let lease: LeaseTimeToLiveResponse = node.call("/etcdserverpb.Lease/LeaseTimeToLive", &request).await?;
            ended.extend((lease.ttl < 0).then_some(id));
        }
        Ok(ended)
    }
}

/// A break from `visit` ends only the current scope. Returns the header of the last response.
async fn each_key(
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

/// A zero byte means no end.
fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    match prefix.iter().rposition(|byte| *byte < u8::MAX) {
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
        None => vec![0],
    }
}
