//! Keeps Kubernetes from destroying disks while a command waits for a deletion to cease.

use super::Prepared;
use super::cluster::Cluster;
use super::error::{ApplyError, Result};
use super::keys::{WRITES_PARALLEL, update};
use crate::kubernetes::edit::with_reclaim_policy;
use crate::kubernetes::volume::{RETAIN, Volume};
use crate::plan::review::Rescue;
use futures::{StreamExt, stream};
use netsy_api::ids::Revision;
use netsy_api::mvccpb::KeyValue;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Kubernetes looks at every volume again after 15 s.
const BINDING_WAIT_MAX: Duration = Duration::from_secs(40);
const BINDING_POLL: Duration = Duration::from_millis(500);

/// What a command has written before its last plan.
#[derive(Default)]
pub struct Protection {
    /// The volumes that were set to `Retain` and still have that policy, each with its earlier policy.
    pub retained: BTreeMap<Box<[u8]>, String>,
    /// The volumes that were released already when they were set to `Retain`.
    pub released: BTreeSet<Box<[u8]>>,
    pub revived_count: usize,
    pub revived_containers: BTreeSet<Box<[u8]>>,
    /// The keys of earlier plans, each with the revision by which it was written.
    pub written: BTreeMap<Box<[u8]>, Revision>,
}

impl Rescue {
    /// Whether something must be written before the plan, given what has been written already.
    pub fn is_needed(&self, protection: Option<&Protection>) -> bool {
        match protection {
            Some(protection) => self.volumes.keys().any(|key| !protection.retained.contains_key(key)),
            None => !self.is_empty(),
        }
    }
}

impl Protection {
    /// Sets every endangered volume to `Retain`, which is harmless and so needs no confirmation. Then overwrites each
    /// terminating object among the `confirmed` keys with its earlier value, which has no deletion mark.
    ///
    /// An object that is absent or was created again is left to the next plan. Each failure goes to `report`, and the other
    /// writes are still tried.
    pub async fn retain_and_revive(
        &mut self,
        cluster: &impl Cluster,
        prepared: &Prepared,
        rescue: &Rescue,
        confirmed: &BTreeSet<Box<[u8]>>,
        mut report: impl FnMut(ApplyError),
    ) {
        let volumes = &rescue.volumes;
        let retains = stream::iter(volumes.keys()).map(|key| retain(cluster, key)).buffered(WRITES_PARALLEL);
        for ((key, policy), result) in volumes.iter().zip(retains.collect::<Vec<_>>().await) {
            match result {
                Ok(Some(replaced)) => {
                    self.retained.insert(key.clone(), policy.clone());
                    if Volume::of(&replaced.value).is_some_and(|volume| volume.is_released_for_deletion()) {
                        self.released.insert(key.clone());
                    }
                }
                Ok(None) => {}
                Err(error) => report(error),
            }
        }

        let mut indexes = rescue.revivals.clone();
        indexes.retain(|index| confirmed.contains(&prepared.plan.steps[*index].key));
        let revivals =
            stream::iter(&indexes).map(|index| revive(cluster, prepared, rescue, *index)).buffered(WRITES_PARALLEL);
        for result in revivals.collect::<Vec<_>>().await {
            match result {
                Ok(Some(replaced)) => {
                    self.revived_count += 1;
                    if prepared.plan.layout.resource(&replaced.key) == "namespaces" {
                        self.revived_containers.insert(replaced.key[..].into());
                    }
                }
                Ok(None) => {}
                Err(error) => report(error),
            }
        }
    }

    /// Gives each of these volumes its earlier policy once it is bound. Under that policy, a released volume would be
    /// destroyed. Returns the number of restored policies.
    pub async fn restore_policies(&mut self, cluster: &impl Cluster, mut volumes: Vec<&[u8]>) -> Result<usize> {
        let retained_before = self.retained.len();
        let deadline = Instant::now() + BINDING_WAIT_MAX;
        loop {
            for key in &volumes {
                let Some(policy) = self.retained.get(*key) else { continue };
                let restore = |current: &KeyValue| {
                    let is_bound = Volume::of(&current.value).is_some_and(|volume| volume.is_bound());
                    is_bound.then(|| with_policy(&current.value, policy)).transpose()
                };
                if update(cluster, key, restore).await?.is_some() {
                    self.retained.remove(*key);
                }
            }

            volumes.retain(|key| self.retained.contains_key(*key));
            if volumes.is_empty() || Instant::now() >= deadline {
                return Ok(retained_before - self.retained.len());
            }
            sleep(BINDING_POLL).await;
        }
    }
}

async fn retain(cluster: &impl Cluster, key: &[u8]) -> Result<Option<KeyValue>> {
    update(cluster, key, |volume| with_policy(&volume.value, RETAIN).map(Some)).await
}

/// Writes a step's value over the same object, whatever its controller has changed since the plan was made.
async fn revive(
    cluster: &impl Cluster,
    prepared: &Prepared,
    rescue: &Rescue,
    index: usize,
) -> Result<Option<KeyValue>> {
    let step = &prepared.plan.steps[index];
    let Some((wanted, put)) = step.wanted.zip(prepared.put(index)?) else { return Ok(None) };
    let is_retained = rescue.volumes.contains_key(&step.key);
    let value = if is_retained { with_policy(&put.value, RETAIN)? } else { put.value.to_vec() };

    let is_same_object = |current: &KeyValue| current.create_revision == wanted.create_revision.0;
    update(cluster, &step.key, |current| Ok(is_same_object(current).then(|| value.clone()))).await
}

fn with_policy(volume: &[u8], policy: &str) -> Result<Vec<u8>> {
    with_reclaim_policy(volume, policy).ok_or_else(|| ApplyError::UneditableVolume { policy: policy.to_owned() })
}
