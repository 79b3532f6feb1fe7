//! Checks that Kubernetes has kept the objects that a plan has written, and the disks of their claims.

use super::Prepared;
use super::cluster::Cluster;
use super::error::{ApplyError, Result, WriteFailure};
use super::write::Written;
use crate::kubernetes::Layout;
use crate::kubernetes::object::is_terminating;
use crate::plan::claims::{ClaimFault, ExpectedClaim};
use crate::plan::review::Review;
use futures::{StreamExt, TryStreamExt, stream};
use netsy_api::ids::Revision;
use netsy_runtime::progress::Progress;
use std::collections::BTreeMap;
use std::time::Duration;

/// The garbage collector and the token controller act at once.
const PAUSE: Duration = Duration::from_secs(3);
/// An encrypted value hides a `deletionTimestamp`, on which the namespace controller acts after 5 s.
const ENCRYPTED_PAUSE: Duration = Duration::from_secs(8);
const READS_PARALLEL: usize = 32;

/// A key that is not as the plan wanted it.
pub struct Problem<'a> {
    pub key: &'a [u8],
    pub reason: ProblemReason,
    /// A controller derives the object from others, so nothing is lost.
    pub is_derived: bool,
}

/// Another writer is the cause of all but `Failed`.
#[derive(Debug, thiserror::Error)]
pub enum ProblemReason {
    /// The cluster has refused the write, and would refuse it again.
    #[error(transparent)]
    Failed(WriteFailure),
    #[error("it was written after the plan was made")]
    Changed,
    #[error("it was deleted again")]
    Deleted,
    #[error("it was replaced by an object with another UID")]
    Replaced,
    #[error("it is being deleted again")]
    Terminating,
}

/// Returns the keys that were not written, and the objects that did not stay.
pub async fn problems<'a>(
    cluster: &impl Cluster,
    prepared: &'a Prepared,
    written: &[Written],
    review: &'a Review,
    progress: &Progress,
) -> Result<Vec<Problem<'a>>> {
    let Prepared { plan, commits, .. } = prepared;
    let mut problems = vec![];
    // Each with a revision by which it was created, and whether it is derived.
    let mut watched: Vec<(&[u8], Revision, bool)> =
        review.survivors.iter().map(|key| (&key[..], plan.cluster_revision, false)).collect();

    for (index, (step, written)) in plan.steps.iter().zip(written).enumerate() {
        let key = &step.key[..];
        let is_derived = commits.derived.binary_search(&index).is_ok();
        let is_object = commits.objects.binary_search(&index).is_ok();
        match written {
            Written::At(revision) if is_object => watched.push((key, *revision, is_derived)),
            Written::At(_) => {}
            Written::Changed => problems.push(Problem { key, reason: ProblemReason::Changed, is_derived }),
            Written::Failed(failure) => {
                problems.push(Problem { key, reason: ProblemReason::Failed(failure.clone()), is_derived: false });
            }
        }
    }
    if watched.is_empty() {
        return Ok(problems);
    }

    progress.begin("checking that the objects stay");
    netsy_runtime::hold::point("undelete.written").await;
    tokio::time::sleep(if commits.has_encrypted { ENCRYPTED_PAUSE } else { PAUSE }).await;

    let check = async |(key, created_by, is_derived): (&'a [u8], Revision, bool)| {
        // An object's UID cannot change unless its key is created again, which also shows for an encrypted value.
        let reason = match cluster.current(key).await? {
            None => ProblemReason::Deleted,
            Some(kv) if kv.create_revision > created_by.0 => ProblemReason::Replaced,
            Some(kv) if is_terminating(&kv.value) => ProblemReason::Terminating,
            Some(_) => return Ok::<_, ApplyError>(None),
        };
        Ok(Some(Problem { key, reason, is_derived }))
    };
    let outcomes: Vec<Option<Problem<'a>>> =
        stream::iter(watched).map(check).buffered(READS_PARALLEL).try_collect().await?;
    problems.extend(outcomes.into_iter().flatten());
    Ok(problems)
}

/// Those of the `claims` that are terminating or lack their volumes.
pub async fn claim_faults<'a>(
    cluster: &impl Cluster,
    claims: &'a BTreeMap<Box<[u8]>, ExpectedClaim>,
    layout: &Layout,
) -> Result<BTreeMap<&'a [u8], ClaimFault>> {
    let check = async |(key, expected): (&'a [u8], &ExpectedClaim)| {
        let claim = cluster.current(key).await?.map(|claim| claim.value);
        let volume = match &expected.volume {
            Some(volume_key) => cluster.current(volume_key).await?.map(|volume| volume.value),
            None => None,
        };
        Ok::<_, ApplyError>(expected.fault(claim.as_deref(), volume.as_deref(), layout).map(|fault| (key, fault)))
    };

    let claims = claims.iter().map(|(key, expected)| (&key[..], expected));
    let found: Vec<Option<_>> = stream::iter(claims).map(check).buffered(READS_PARALLEL).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}
