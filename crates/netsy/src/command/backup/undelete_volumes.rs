//! Keeps Kubernetes from destroying disks while an undelete waits for a deletion to cease.

use super::output::{count, escaped, text};
use super::revert_keys::write;
use super::revert_read::current;
use super::revert_write::Written;
use super::undelete_plan::Proposal;
use crate::command::node_connection::Connected;
use crate::logs;
use anyhow::{Context, bail};
use futures::{StreamExt, TryStreamExt, stream};
use netsy_api::etcdserverpb::PutRequest;
use netsy_api::ids::Revision;
use netsy_api::mvccpb::KeyValue;
use netsy_backup::undo::{Layout, RETAIN, Step, Volume, with_reclaim_policy};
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
    revived_count: usize,
    pub revived_namespaces: BTreeSet<Box<[u8]>>,
}

impl Protection {
    /// Sets the endangered volumes to `Retain`, and then takes the marks back. An object that is gone already is left
    /// to the next plan.
    pub async fn write(&mut self, node: &Connected, proposal: &Proposal, layout: &Layout) -> anyhow::Result<()> {
        let rescue = &proposal.review.rescue;

        // If a write fails, the operator must still learn of those that succeeded.
        self.retained = rescue.volumes.clone();
        let retain = async |key: &[u8]| {
            let is_retained = update(node, key, |volume| with_policy(&volume.value, RETAIN).map(Some)).await?;
            anyhow::Ok((!is_retained).then(|| key.to_vec()))
        };
        let retains = stream::iter(rescue.volumes.keys()).map(|key| retain(key)).buffered(WRITES_PARALLEL);
        for gone in retains.try_collect::<Vec<_>>().await?.into_iter().flatten() {
            self.retained.remove(&gone[..]);
        }

        let steps = rescue.revivals.iter().map(|index| &proposal.prepared.plan.steps[*index]);
        let revivals = stream::iter(steps.clone()).map(|step| revive(node, step, proposal)).buffered(WRITES_PARALLEL);
        for (step, is_revived) in steps.zip(revivals.try_collect::<Vec<bool>>().await?) {
            self.revived_count += usize::from(is_revived);
            if is_revived && layout.resource(&step.key) == "namespaces" {
                self.revived_namespaces.insert(step.key.clone());
            }
        }
        Ok(())
    }

    /// Gives each of these volumes its earlier policy once it is bound. Under that policy, a released volume would be
    /// destroyed.
    pub async fn restore_policies(&mut self, node: &Connected, mut volumes: Vec<&[u8]>) -> anyhow::Result<()> {
        let deadline = Instant::now() + BINDING_WAIT_MAX;
        loop {
            for key in &volumes {
                let Some(policy) = self.retained.get(*key) else { continue };
                let restore = |current: &KeyValue| {
                    let is_bound = Volume::of(&current.value).is_some_and(|volume| volume.is_bound());
                    is_bound.then(|| with_policy(&current.value, policy)).transpose()
                };
                if update(node, key, restore).await? {
                    self.retained.remove(*key);
                }
            }

            volumes.retain(|key| self.retained.contains_key(*key));
            if volumes.is_empty() || Instant::now() >= deadline {
                return Ok(());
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

/// Writes the step's value over the same object, whatever its controller has changed since the plan was made.
async fn revive(node: &Connected, step: &Step, proposal: &Proposal) -> anyhow::Result<bool> {
    let Some(wanted) = &step.wanted else { return Ok(false) };
    let mut value = proposal.prepared.values.get(wanted)?;
    if proposal.review.rescue.volumes.contains_key(&step.key) {
        value = with_policy(&value, RETAIN)?;
    }

    let is_same_object = |current: &KeyValue| current.create_revision == wanted.create_revision.0;
    update(node, &step.key, |current| Ok(is_same_object(current).then(|| value.clone()))).await
}

fn with_policy(volume: &[u8], policy: &str) -> anyhow::Result<Vec<u8>> {
    with_reclaim_policy(volume, policy)
        .with_context(|| format!("netsy cannot edit its encoding: set its reclaim policy to {policy} with kubectl"))
}

/// Replaces a key's value with the result of `edit`. Returns false if the key is absent, or if that result is `None`.
async fn update(
    node: &Connected,
    key: &[u8],
    edit: impl Fn(&KeyValue) -> anyhow::Result<Option<Vec<u8>>>,
) -> anyhow::Result<bool> {
    let name = text(key);
    for _ in 0..ATTEMPTS_MAX {
        let Some(current) = current(node, key).await? else { return Ok(false) };
        let Some(value) = edit(&current).with_context(|| name.clone())? else { return Ok(false) };

        let guard = Step { key: key.into(), mod_revision: Revision(current.mod_revision), wanted: None };
        let put = PutRequest { key: current.key, value: value.into(), lease: current.lease, ..Default::default() };
        match write(node, &guard, Some(put)).await? {
            Written::At(_) => return Ok(true),
            Written::Changed => {}
            Written::Failed(reason) => bail!("{name} cannot be written: {reason}"),
        }
    }
    bail!("{name} keeps changing: stop whatever writes it, and run the command again")
}
