//! Gives the objects that were committed without their owners those owners back.

use super::Prepared;
use super::keys::write;
use super::read::current;
use super::write::Written;
use crate::command::node_connection::Connected;
use futures::{StreamExt, TryStreamExt, stream};
use netsy_api::etcdserverpb::PutRequest;
use netsy_api::ids::Revision;
use netsy_undo::{Object, Step};

const WRITES_PARALLEL: usize = 8;
/// A controller may update an object meanwhile.
const ATTEMPTS_MAX: usize = 8;

/// Returns the final result of each detached step.
pub async fn attach_all(
    node: &Connected,
    prepared: &Prepared,
    results: &[Written],
) -> anyhow::Result<Vec<(usize, Written)>> {
    let each = stream::iter(&prepared.commits.detached).map(|(index, owners)| async move {
        anyhow::Ok((*index, attach(node, prepared, *index, owners, results).await?))
    });
    each.buffered(WRITES_PARALLEL).try_collect().await
}

/// Leaves an object that a controller has adopted.
async fn attach(
    node: &Connected,
    prepared: &Prepared,
    index: usize,
    owners: &[usize],
    results: &[Written],
) -> anyhow::Result<Written> {
    let steps = &prepared.plan.steps;
    let step = &steps[index];
    let (Written::At(created), Some(original)) = (&results[index], step.put(&prepared.values)?) else {
        return Ok(results[index].clone());
    };

    let failed = |reason: &str| anyhow::Ok(Written::Failed(format!("it is back without its owners, because {reason}")));
    for owner in owners {
        let is_back = match (&results[*owner], current(node, &steps[*owner].key).await?) {
            (Written::At(written), Some(kv)) => kv.create_revision <= written.0,
            _ => false,
        };
        if !is_back {
            return failed("Kubernetes would delete it while one of them is missing");
        }
    }

    for _ in 0..ATTEMPTS_MAX {
        let Some(kv) = current(node, &step.key).await?.filter(|kv| kv.create_revision <= created.0) else {
            return Ok(Written::Changed);
        };
        if Object::of(&kv.value).is_some_and(|object| !object.owners.is_empty()) {
            return Ok(Written::At(*created));
        }

        let Some(value) = netsy_undo::with_owners_of(&kv.value, &original.value) else {
            return failed("its encoding has changed");
        };
        let update = Step { key: step.key.clone(), mod_revision: Revision(kv.mod_revision), wanted: step.wanted };
        match write(node, &update, Some(PutRequest { value: value.into(), ..original.clone() })).await? {
            Written::At(_) => return Ok(Written::At(*created)),
            Written::Failed(reason) => return failed(&reason),
            Written::Changed => {}
        }
    }
    failed("it keeps changing")
}
