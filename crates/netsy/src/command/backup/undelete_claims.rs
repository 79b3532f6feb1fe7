//! Checks, after an undelete, that no selected PersistentVolumeClaim is about to lose its disk or has lost it.

use super::output::text;
use super::revert_read::current;
use crate::command::node_connection::Connected;
use futures::{StreamExt, TryStreamExt, stream};
use netsy_api::ids::Revision;
use netsy_backup::undo::{Claim, Layout, VolumeFault};
use std::collections::BTreeSet;

const READS_PARALLEL: usize = 32;

/// One line for each of these `claims` that is terminating or lacks its volume, with what can still be done. `point` is
/// that of the plan.
pub async fn problems(
    node: &Connected,
    claims: &BTreeSet<Box<[u8]>>,
    layout: &Layout,
    point: Revision,
) -> anyhow::Result<Vec<String>> {
    let checks = stream::iter(claims).map(|key| problem(node, key, layout, point));
    let found: Vec<Option<String>> = checks.buffered(READS_PARALLEL).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}

async fn problem(node: &Connected, key: &[u8], layout: &Layout, point: Revision) -> anyhow::Result<Option<String>> {
    // The check of the plan reports a claim that has not stayed, and the plan warns of encrypted claims.
    let Some(stored) = current(node, key).await? else { return Ok(None) };
    let Some(claim) = Claim::of(&stored.value, layout) else { return Ok(None) };

    let name = text(key);
    if claim.is_terminating {
        return Ok(Some(format!(
            "the claim {name} is terminating, and Kubernetes releases its volume once no Pod uses it. Keep its Pods \
             running, and pass that key to `netsy undelete`. If the claim is meant to go, pass it to --exclude"
        )));
    }

    let Some(volume_key) = &claim.volume else { return Ok(None) };
    let volume = current(node, volume_key).await?;
    let Some(fault) = claim.fault_of(volume.as_ref().map(|volume| &volume.value[..])) else { return Ok(None) };
    Ok(Some(format!("the volume {} of the claim {name} {}", text(volume_key), explain(fault, point))))
}

fn explain(fault: VolumeFault, point: Revision) -> String {
    let retain = "Set its persistentVolumeReclaimPolicy to Retain now";
    match fault {
        VolumeFault::Missing => format!(
            "was deleted. If its disk still exists, pass that key to `netsy undelete --to {point}`. Otherwise restore the \
             data from a backup of the disk"
        ),
        VolumeFault::Terminating => {
            format!("is terminating. {retain}, check that its disk exists, and pass that key to `netsy undelete`")
        }
        VolumeFault::Released => format!("was released, and its disk may be deleted. {retain}, and check that disk"),
        VolumeFault::BoundToAnother => {
            "belongs to another claim now. Check which claim should have its data".to_owned()
        }
    }
}
