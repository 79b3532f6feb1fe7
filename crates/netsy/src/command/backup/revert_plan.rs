//! Compares a running cluster's keys with an earlier state.

use crate::command::node_connection::Connected;
use crate::command::range_pages::RangePages;
use anyhow::Context;
use netsy_api::etcdserverpb::{
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest, RangeResponse, ResponseHeader,
};
use netsy_api::mvccpb::KeyValue;
use netsy_backup::{Progress, State, Version};
use std::collections::{BTreeSet, HashSet};

/// One write.
pub struct Step {
    pub key: Box<[u8]>,
    /// The key's mod revision when the plan was made; 0: it did not exist.
    pub mod_revision: i64,
    /// `None` deletes the key.
    pub wanted: Option<Version>,
}

pub struct Plan {
    /// In key order.
    pub steps: Vec<Step>,
    /// Keys whose earlier value was attached to a lease that has ended. Put back, it would never expire.
    pub skipped: Vec<Step>,
    /// The running cluster's id and revision.
    pub cluster: ResponseHeader,
    /// A key that the cluster last wrote before the earlier state, which has it differently. They share no history then.
    pub contradiction: Option<Box<[u8]>>,
}

impl Plan {
    pub async fn make(node: &Connected, prefix: &[u8], earlier: State, progress: &Progress) -> anyhow::Result<Self> {
        progress.begin("reading the cluster");
        let (revision, mut earlier, mut steps, mut contradiction) = (earlier.at.revision.0, earlier.keys, vec![], None);
        let compare = |kv: KeyValue| {
            progress.add(kv.key.len() + kv.value.len());
            let wanted = earlier.remove(&kv.key[..]);
            let has_value = wanted.is_some_and(|wanted| wanted.has_value(&kv.value));
            if kv.mod_revision <= revision
                && !(has_value && wanted.is_some_and(|v| v.mod_revision.0 == kv.mod_revision))
            {
                contradiction.get_or_insert_with(|| kv.key[..].into());
            }
            if !wanted.is_some_and(|wanted| has_value && wanted.lease.0 == kv.lease) {
                steps.push(Step { key: kv.key[..].into(), mod_revision: kv.mod_revision, wanted });
            }
        };
        let cluster = for_each_key(node, prefix, compare).await?;
        steps.extend(earlier.into_iter().map(|(key, wanted)| Step { key, mod_revision: 0, wanted: Some(wanted) }));
        steps.sort_by(|a, b| a.key.cmp(&b.key));
        let lease_of = |step: &Step| step.wanted.map_or(0, |wanted| wanted.lease.0);
        let mut ended = HashSet::new();
        for id in steps.iter().map(lease_of).filter(|id| *id != 0).collect::<BTreeSet<_>>() {
            let request = LeaseTimeToLiveRequest { id, keys: false };
            let lease: LeaseTimeToLiveResponse = node.call("/etcdserverpb.Lease/LeaseTimeToLive", &request).await?;
            ended.extend((lease.ttl < 0).then_some(id));
        }
        let (skipped, steps) = steps.into_iter().partition(|step| ended.contains(&lease_of(step)));
        Ok(Self { steps, skipped, cluster, contradiction })
    }
}

/// Pages may be of different revisions, since each write has its own guard. Returns the last header.
async fn for_each_key(
    node: &Connected,
    prefix: &[u8],
    mut visit: impl FnMut(KeyValue),
) -> anyhow::Result<ResponseHeader> {
    let key = if prefix.is_empty() { vec![0] } else { prefix.to_vec() };
    let send = async |request: RangeRequest| node.call::<RangeResponse>("/etcdserverpb.KV/Range", &request).await;
    let (mut pages, mut header) = (RangePages::new(key, prefix_end(prefix)), None);
    while let Some(page) = pages.next(&send).await? {
        page.kvs.into_iter().for_each(&mut visit);
        header = page.header;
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
