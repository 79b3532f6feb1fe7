//! Checks that Kubernetes has kept the objects that were undeleted.

use crate::command::node_connection::Connected;
use crate::command::undo::Prepared;
use crate::command::undo::read::current;
use crate::command::undo::write::Written;
use futures::{StreamExt, TryStreamExt, stream};
use netsy_api::ids::Revision;
use netsy_runtime::progress::Progress;
use netsy_undo::{Object, Review};
use std::time::Duration;

/// The garbage collector and the token controller act at once.
const PAUSE: Duration = Duration::from_secs(3);
/// An encrypted value hides a `deletionTimestamp`, on which the namespace controller acts after 5 s.
const ENCRYPTED_PAUSE: Duration = Duration::from_secs(8);
const READS_PARALLEL: usize = 32;

/// A key that is not as the plan wanted it.
pub struct Problem<'a> {
    pub key: &'a [u8],
    pub reason: String,
    /// A controller derives the object from others, so nothing is lost.
    pub is_derived: bool,
    /// Another writer is the cause. Otherwise the cluster has refused the write, and would refuse it again.
    pub is_contested: bool,
}

/// Returns the keys that were not written, and the objects that did not stay.
pub async fn problems<'a>(
    node: &Connected,
    prepared: &'a Prepared,
    written: &[Written],
    review: &'a Review,
    progress: &Progress,
) -> anyhow::Result<Vec<Problem<'a>>> {
    let Prepared { plan, commits, .. } = prepared;
    let mut problems = vec![];
    // Each with a revision by which it was created, and whether it is derived.
    let mut watched: Vec<(&[u8], Revision, bool)> =
        review.survivors.iter().map(|key| (&key[..], plan.cluster_revision, false)).collect();

    for (index, (step, written)) in plan.steps.iter().zip(written).enumerate() {
        let key = &step.key[..];
        let is_derived = commits.derived.binary_search(&index).is_ok();
        match written {
            Written::At(revision) if commits.objects.binary_search(&index).is_ok() => {
                watched.push((key, *revision, is_derived));
            }
            Written::At(_) => {}
            Written::Changed => {
                let reason = "it was written after the plan was made".to_owned();
                problems.push(Problem { key, reason, is_derived, is_contested: true });
            }
            Written::Failed(reason) => {
                problems.push(Problem { key, reason: reason.clone(), is_derived: false, is_contested: false });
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
        let reason = match current(node, key).await? {
            None => "it was deleted again",
            Some(kv) if kv.create_revision > created_by.0 => "it was replaced by an object with another UID",
            Some(kv) if Object::of(&kv.value).is_some_and(|object| object.is_being_deleted) => {
                "it is being deleted again"
            }
            Some(_) => return anyhow::Ok(None),
        };
        Ok(Some(Problem { key, reason: reason.to_owned(), is_derived, is_contested: true }))
    };
    let found: Vec<Option<Problem<'a>>> =
        stream::iter(watched).map(check).buffered(READS_PARALLEL).try_collect().await?;
    problems.extend(found.into_iter().flatten());
    Ok(problems)
}
