//! Gives the objects that were committed without their owners those owners back.

use super::Prepared;
use super::cluster::Cluster;
use super::error::{Result, WriteFailure};
use super::keys::{ATTEMPTS_MAX, write};
use super::write::Written;
use crate::kubernetes::edit::with_owners_of;
use crate::kubernetes::object::Object;
use crate::plan::Step;
use futures::{StreamExt, TryStreamExt, stream};
use netsy_api::etcdserverpb::PutRequest;
use netsy_api::ids::Revision;

const WRITES_PARALLEL: usize = 8;

/// Returns the final result of each detached step.
pub(super) async fn attach_all(
    cluster: &impl Cluster,
    prepared: &Prepared,
    results: &[Option<Written>],
) -> Result<Vec<(usize, Written)>> {
    let each = stream::iter(&prepared.commits.detached).map(|(index, owners)| async move {
        attach(cluster, prepared, *index, owners, results).await.map(|written| (*index, written))
    });
    each.buffered(WRITES_PARALLEL).try_collect().await
}

/// Gives the object of step `index` its owner references, if the objects of the steps `owners` are back. Leaves an
/// object that a controller has adopted.
async fn attach(
    cluster: &impl Cluster,
    prepared: &Prepared,
    index: usize,
    owners: &[usize],
    results: &[Option<Written>],
) -> Result<Written> {
    let steps = &prepared.plan.steps;
    let step = &steps[index];
    let (Some(Written::At(created_by)), Some(original)) = (&results[index], step.put(&prepared.values)?) else {
        return Ok(results[index].clone().unwrap_or(Written::Changed));
    };

    let failed = |reason| Ok(Written::Failed(WriteFailure::Detached(Box::new(reason))));
    for owner in owners {
        let is_back = match (&results[*owner], cluster.current(&steps[*owner].key).await?) {
            (Some(Written::At(written)), Some(current)) => current.create_revision <= written.0,
            _ => false,
        };
        if !is_back {
            return failed(WriteFailure::OwnerMissing);
        }
    }

    for _ in 0..ATTEMPTS_MAX {
        let Some(current) = cluster.current(&step.key).await?.filter(|current| current.create_revision <= created_by.0)
        else {
            return Ok(Written::Changed);
        };
        if Object::of(&current.value).is_some_and(|object| !object.owners.is_empty()) {
            return Ok(Written::At(*created_by));
        }

        let Some(value) = with_owners_of(&current.value, &original.value) else {
            return failed(WriteFailure::EncodingChanged);
        };
        let update = Step::new(&step.key, Revision(current.mod_revision), step.wanted);
        match write(cluster, &update, Some(PutRequest { value: value.into(), ..original.clone() })).await? {
            Written::At(_) => return Ok(Written::At(*created_by)),
            Written::Failed(reason) => return failed(reason),
            Written::Changed => {}
        }
    }
    failed(WriteFailure::KeepsChanging)
}
