//! Ends the waits that Kubernetes' controllers would not end by themselves after an undo.

use super::Prepared;
use super::cluster::Cluster;
use super::error::{ApplyError, Result};
use super::keys::{ATTEMPTS_MAX, overwrite, write};
use super::write::Written;
use crate::kubernetes::lifecycle::{Exit, restored};
use crate::kubernetes::object::is_terminating;
use crate::kubernetes::workload::{EXPECTING, STATEFUL_SETS, blocks_rollout, lacks_pods};
use crate::kubernetes::{PODS, decode_object, is_encrypted};
use crate::plan::value::now;
use crate::plan::{Action, Step};
use netsy_api::etcdserverpb::RangeRequest;
use netsy_api::ids::Revision;
use netsy_api::mvccpb::KeyValue;
use std::collections::BTreeSet;

const PAGE_KEYS: i64 = 100;

impl Prepared {
    /// The keys of the terminating namespaces and CRDs that the plan has revived. A controller that was emptying such a
    /// container finishes its pass, so the command must plan again.
    pub fn revived_containers(&self, written: &[Written]) -> Result<Vec<Box<[u8]>>> {
        let mut keys = vec![];
        for (step, written) in self.plan.steps.iter().zip(written) {
            let is_updated = step.action() == Action::Update && matches!(written, Written::At(_));
            if !is_updated || !self.plan.layout.is_container(&step.key) {
                continue;
            }

            let live = self.plan.live_value(step)?.unwrap_or_default();
            if is_terminating(&live) || is_encrypted(&live) {
                keys.push(step.key.clone());
            }
        }
        Ok(keys)
    }

    /// Has the controllers see as new each object that a terminating namespace has left without Pods. `revived` has the
    /// keys of the revived namespaces. Returns the keys of those objects.
    pub(super) async fn renew_starved(
        &self,
        cluster: &impl Cluster,
        revived: &BTreeSet<Box<[u8]>>,
    ) -> Result<Vec<Box<[u8]>>> {
        let layout = &self.plan.layout;
        let mut renewed = vec![];
        for namespace in revived.iter().filter_map(|key| layout.namespace(key)) {
            for resource in EXPECTING {
                let is_starved = |current: &KeyValue| {
                    let has_survived = current.create_revision <= self.plan.cluster_revision.0;
                    has_survived && !is_terminating(&current.value) && lacks_pods(resource, &current.value)
                };
                for starved in find(cluster, layout.key(resource, &format!("{namespace}/")), is_starved).await? {
                    renew(cluster, resource, &starved.key).await?;
                    renewed.push(starved.key[..].into());
                }
            }
        }
        Ok(renewed)
    }

    /// If the updated workload is a StatefulSet, deletes its Pods that [block the rollout](blocks_rollout), and returns
    /// their keys. Its controller must have observed the update.
    pub(super) async fn unblock_rollout(&self, cluster: &impl Cluster, set: &KeyValue) -> Result<Vec<Box<[u8]>>> {
        let layout = &self.plan.layout;
        let Some(path) = layout.path(&set.key).filter(|path| path.resource == STATEFUL_SETS) else {
            return Ok(vec![]);
        };

        let set = decode_object(&set.value).unwrap_or_default();
        let prefix = layout.key(PODS, &format!("{}/{}-", path.namespace.unwrap_or_default(), path.name));
        let is_blocking = |pod: &KeyValue| {
            let is_older = pod.create_revision <= self.plan.cluster_revision.0;
            is_older && decode_object(&pod.value).is_some_and(|pod| blocks_rollout(&pod, &set))
        };

        // A Pod that changes meanwhile is left to the next call.
        let mut deleted = vec![];
        for pod in find(cluster, prefix, is_blocking).await? {
            // As with `kubectl delete`, a Pod that runs or has finalizers is only marked as terminating. It still
            // counts as deleted.
            let put = match Exit::of(PODS, &pod.value, now()) {
                None | Some(Exit::Pending) => continue,
                Some(Exit::Delete) => None,
                Some(Exit::Mark(value)) => Some(overwrite(&pod, value)),
            };
            if let Written::At(_) = write(cluster, &Step::new(&pod.key, Revision(pod.mod_revision), None), put).await? {
                deleted.push(pod.key[..].into());
            }
        }
        Ok(deleted)
    }
}

/// The wanted keys with a prefix, whose last byte must be ASCII.
async fn find(cluster: &impl Cluster, prefix: Vec<u8>, is_wanted: impl Fn(&KeyValue) -> bool) -> Result<Vec<KeyValue>> {
    let mut end = prefix.clone();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }

    let mut request =
        RangeRequest { key: prefix.into(), range_end: end.into(), limit: PAGE_KEYS, ..Default::default() };
    let mut found = vec![];
    loop {
        let page = cluster.range(&request).await?;
        found.extend(page.kvs.iter().filter(|current| is_wanted(current)).cloned());
        match page.kvs.last() {
            Some(last) if page.more => request.key = [&last.key[..], b"\0"].concat().into(),
            _ => return Ok(found),
        }
    }
}

/// Deletes the key, and writes its object again. A controller forgets what it expected of an object that is deleted.
async fn renew(cluster: &impl Cluster, resource: &str, key: &[u8]) -> Result<()> {
    for _ in 0..ATTEMPTS_MAX {
        let Some(current) = cluster.current(key).await? else { return Ok(()) };
        let Some(value) = restored(resource, &current.value, None, now()) else { return Ok(()) };
        let deleted = write(cluster, &Step::new(key, Revision(current.mod_revision), None), None).await?;
        if !matches!(deleted, Written::At(_)) {
            continue;
        }

        // If the key is taken, the object's own controller has created it again, which does as well.
        let put = overwrite(&current, value);
        let cause = match write(cluster, &Step::new(key, Revision(0), None), Some(put)).await {
            Ok(Written::At(_) | Written::Changed) => return Ok(()),
            Ok(Written::Failed(reason)) => ApplyError::Unwritable { key: key.into(), reason },
            Err(error) => error,
        };
        return Err(ApplyError::NotRenewed { key: key.into(), source: cause.into() });
    }
    Err(ApplyError::KeepsChanging { key: key.into() })
}
