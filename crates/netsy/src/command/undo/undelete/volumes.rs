//! Keeps Kubernetes from destroying disks while an undelete waits for a deletion to cease.

use super::plan::Proposal;
use crate::command::node_connection::Connected;
use crate::command::output::{count, escaped, text};
use crate::command::undo::keys::write;
use crate::command::undo::read::current;
use crate::command::undo::write::Written;
use crate::logs;
use anyhow::{Context, bail, ensure};
use futures::{StreamExt, stream};
use netsy_api::etcdserverpb::PutRequest;
use netsy_api::ids::Revision;
use netsy_api::mvccpb::KeyValue;
use netsy_undo::{Layout, RETAIN, Rescue, Step, Volume, with_reclaim_policy};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const WRITES_PARALLEL: usize = 32;
/// A controller may update an object meanwhile.
const ATTEMPTS_MAX: usize = 8;
/// Kubernetes looks at every volume again after 15 s.
const BINDING_WAIT_MAX: Duration = Duration::from_secs(40);
const BINDING_POLL: Duration = Duration::from_millis(500);

/// What the command has written before its plan.
#[derive(Default)]
pub struct Protection {
    /// The volumes that were set to `Retain` and still have that policy, each with its earlier policy.
    retained: BTreeMap<Box<[u8]>, String>,
    /// The volumes that were released already when they were set to `Retain`.
    pub released: BTreeSet<Box<[u8]>>,
    revived_count: usize,
    pub revived_namespaces: BTreeSet<Box<[u8]>>,
}

impl Protection {
    /// Whether a plan has found a volume in danger that has not been set to `Retain` before.
    pub fn lacks_any_of(&self, rescue: &Rescue) -> bool {
        rescue.volumes.keys().any(|key| !self.retained.contains_key(key))
    }

    /// Sets the endangered volumes to `Retain`, and then takes the marks of the `confirmed` keys back. An object that is
    /// gone already is left to the next plan. One failure does not keep the other writes from being tried.
    pub async fn write(
        &mut self,
        node: &Connected,
        proposal: &Proposal,
        confirmed: &BTreeSet<Box<[u8]>>,
        layout: &Layout,
    ) -> anyhow::Result<()> {
        let Proposal { prepared, review, .. } = proposal;
        let mut failures = 0;
        let mut report = |error: anyhow::Error| {
            logs::on_stderr(&format!("not protected: {error:#}"));
            failures += 1;
        };

        let volumes = &review.rescue.volumes;
        let retains = stream::iter(volumes.keys()).map(|key| retain(node, key)).buffered(WRITES_PARALLEL);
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

        let mut indexes = review.rescue.revivals.clone();
        indexes.retain(|index| confirmed.contains(&prepared.plan.steps[*index].key));
        let revivals = stream::iter(&indexes).map(|index| revive(node, *index, proposal)).buffered(WRITES_PARALLEL);
        for result in revivals.collect::<Vec<_>>().await {
            match result {
                Ok(Some(replaced)) => {
                    self.revived_count += 1;
                    if layout.resource(&replaced.key) == "namespaces" {
                        self.revived_namespaces.insert(replaced.key[..].into());
                    }
                }
                Ok(None) => {}
                Err(error) => report(error),
            }
        }

        let remedy = "set each volume's reclaim policy to Retain with kubectl now, and remove the cause above";
        ensure!(failures == 0, "{} could not be protected: {remedy}", count(failures, "object"));
        Ok(())
    }

    /// Gives each of these volumes its earlier policy once it is bound. Under that policy, a released volume would be
    /// destroyed. Returns the number of restored policies.
    pub async fn restore_policies(&mut self, node: &Connected, mut volumes: Vec<&[u8]>) -> anyhow::Result<usize> {
        let retained_before = self.retained.len();
        let deadline = Instant::now() + BINDING_WAIT_MAX;
        loop {
            for key in &volumes {
                let Some(policy) = self.retained.get(*key) else { continue };
                let restore = |current: &KeyValue| {
                    let is_bound = Volume::of(&current.value).is_some_and(|volume| volume.is_bound());
                    is_bound.then(|| with_policy(&current.value, policy)).transpose()
                };
                if update(node, key, restore).await?.is_some() {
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

    pub fn warn_of_retained(&self) {
        for (key, policy) in &self.retained {
            logs::on_stderr(&format!(
                "warning: {} keeps the reclaim policy {RETAIN}: set it back to {} once the volume is bound to its claim",
                text(key),
                escaped(policy.as_bytes())
            ));
        }
    }
}

impl fmt::Display for Protection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let volumes = count(self.retained.len(), "volume");
        let objects = count(self.revived_count, "terminating object");
        write!(f, "Set {volumes} to {RETAIN}, and revived {objects}. Planning the rest again.")
    }
}

async fn retain(node: &Connected, key: &[u8]) -> anyhow::Result<Option<KeyValue>> {
    update(node, key, |volume| with_policy(&volume.value, RETAIN).map(Some)).await
}

/// Writes a step's value over the same object, whatever its controller has changed since the plan was made.
async fn revive(node: &Connected, index: usize, proposal: &Proposal) -> anyhow::Result<Option<KeyValue>> {
    let step = &proposal.prepared.plan.steps[index];
    let Some((wanted, put)) = step.wanted.zip(proposal.prepared.put(index)?) else { return Ok(None) };
    let is_retained = proposal.review.rescue.volumes.contains_key(&step.key);
    let value = if is_retained { with_policy(&put.value, RETAIN)? } else { put.value.to_vec() };

    let is_same_object = |current: &KeyValue| current.create_revision == wanted.create_revision.0;
    update(node, &step.key, |current| Ok(is_same_object(current).then(|| value.clone()))).await
}

fn with_policy(volume: &[u8], policy: &str) -> anyhow::Result<Vec<u8>> {
    with_reclaim_policy(volume, policy)
        .with_context(|| format!("netsy cannot edit its encoding: set its reclaim policy to {policy} with kubectl"))
}

/// Replaces a key's value with the result of `edit`, and returns what it has replaced. `None` if the key is absent, or if
/// that result is `None`.
async fn update(
    node: &Connected,
    key: &[u8],
    edit: impl Fn(&KeyValue) -> anyhow::Result<Option<Vec<u8>>>,
) -> anyhow::Result<Option<KeyValue>> {
    let name = text(key);
    for _ in 0..ATTEMPTS_MAX {
        let Some(current) = current(node, key).await? else { return Ok(None) };
        let Some(value) = edit(&current).with_context(|| name.clone())? else { return Ok(None) };

        let guard = Step { key: key.into(), mod_revision: Revision(current.mod_revision), wanted: None };
        let put =
            PutRequest { key: current.key.clone(), value: value.into(), lease: current.lease, ..Default::default() };
        match write(node, &guard, Some(put)).await? {
            Written::At(_) => return Ok(Some(current)),
            Written::Changed => {}
            Written::Failed(reason) => bail!("{name} cannot be written: {reason}"),
        }
    }
    bail!("{name} keeps changing: stop whatever writes it, and run the command again")
}
