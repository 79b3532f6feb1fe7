//! Checks, after an undelete, that no selected PersistentVolumeClaim is about to lose its disk or has lost it.

use crate::command::node_connection::Connected;
use crate::command::output::text;
use crate::command::undo::read::current;
use futures::{StreamExt, TryStreamExt, stream};
use netsy_undo::{ClaimFault, ExpectedClaim, Layout};
use std::collections::BTreeMap;

const READS_PARALLEL: usize = 32;

/// Those of the `claims` that are terminating or lack their volumes.
pub async fn faults<'a>(
    node: &Connected,
    claims: &'a BTreeMap<Box<[u8]>, ExpectedClaim>,
    layout: &Layout,
) -> anyhow::Result<BTreeMap<&'a [u8], ClaimFault>> {
    let check = async |(key, expected): (&'a [u8], &ExpectedClaim)| {
        let claim = current(node, key).await?.map(|claim| claim.value);
        let volume = match &expected.volume {
            Some(volume_key) => current(node, volume_key).await?.map(|volume| volume.value),
            None => None,
        };
        anyhow::Ok(expected.fault(claim.as_deref(), volume.as_deref(), layout).map(|fault| (key, fault)))
    };

    let claims = claims.iter().map(|(key, expected)| (&key[..], expected));
    let found: Vec<Option<_>> = stream::iter(claims).map(check).buffered(READS_PARALLEL).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}

/// One line, with what can still be done.
pub fn explain(key: &[u8], expected: &ExpectedClaim, fault: ClaimFault) -> String {
    let claim = format!("the claim {}", text(key));
    let volume = format!("the volume {}", text(expected.volume.as_deref().unwrap_or_default()));
    let retain = "Check that its persistentVolumeReclaimPolicy is Retain";
    let if_lost = "If the disk is gone, restore its data from a backup";

    match fault {
        ClaimFault::Missing => {
            format!(
                "{claim} is not back, so {volume} is released. {retain}, and pass the claim's key to `netsy undelete`"
            )
        }
        ClaimFault::Terminating => format!(
            "{claim} is terminating, and Kubernetes releases its volume once no Pod uses it. Keep its Pods running, and \
             pass that key to `netsy undelete`. If the claim is meant to go, pass it to --exclude"
        ),
        ClaimFault::Replaced => format!(
            "{claim} was created again, without {volume}. {retain}. To use that volume, stop whatever creates the claim, \
             delete the new claim, and run `netsy undelete` with --to"
        ),
        ClaimFault::VolumeMissing => {
            format!("{volume} of {claim} was deleted. If its disk exists, pass that key to `netsy undelete`. {if_lost}")
        }
        ClaimFault::VolumeTerminating => format!(
            "{volume} of {claim} is terminating. {retain} and that its disk exists, and pass that key to `netsy undelete`"
        ),
        ClaimFault::VolumeReleased => format!(
            "{volume} of {claim} was released, and its provisioner may have deleted the disk. {retain} and that the disk \
             exists. {if_lost}"
        ),
        ClaimFault::VolumeTaken => {
            format!("{volume} of {claim} belongs to another claim now. Check which claim should have its data")
        }
    }
}
