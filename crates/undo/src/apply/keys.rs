//! Writes single keys: the edits around a commit, and the plan for a server that cannot commit it at once.

use super::Prepared;
use super::cluster::{Cluster, ClusterError};
use super::error::{ApplyError, Result, WriteFailure};
use super::write::Written;
use crate::plan::Step;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use netsy_api::etcdserverpb::{DeleteRangeRequest, PutRequest, PutResponse, RangeRequest};
use netsy_api::ids::Revision;
use netsy_api::mvccpb::KeyValue;
use netsy_runtime::progress::Progress;
use tokio::sync::Semaphore;

pub(super) const WRITES_PARALLEL: usize = 32;
/// A controller may update an object meanwhile.
pub(super) const ATTEMPTS_MAX: usize = 8;
/// Well below what a node buffers for one connection. A larger write goes alone.
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;

/// Returns the results of these steps, which it writes in parallel. Fails only if the cluster does.
pub(super) async fn write_each(
    cluster: &impl Cluster,
    prepared: &Prepared,
    indexes: &[usize],
    progress: &Progress,
) -> Result<Vec<Written>> {
    let values = &prepared.values;
    let in_flight = Semaphore::new(IN_FLIGHT_BYTES_MAX);
    let write_one = async |index: &usize| {
        let step = &prepared.plan.steps[*index];
        let bytes = 2 * step.key.len() + step.wanted.map_or(0, |wanted| values.size(&wanted));
        let _permit = in_flight.acquire_many(bytes.min(IN_FLIGHT_BYTES_MAX) as u32).await.expect("it is never closed");
        progress.add(bytes);
        write(cluster, step, prepared.put(*index)?).await
    };
    stream::iter(indexes).map(write_one).buffered(WRITES_PARALLEL).try_collect().await
}

/// Writes one key, unless it has changed.
pub(super) async fn write(cluster: &impl Cluster, step: &Step, put: Option<PutRequest>) -> Result<Written> {
    let written = match cluster.txn(&step.transaction(put.clone())).await {
        Err(ClusterError::TooLarge(_)) => write_unguarded(cluster, step, put).await,
        Ok(response) if !response.succeeded => Ok(Written::Changed),
        response => response.map(|response| Written::At(Revision(response.header.unwrap_or_default().revision))),
    };
    match written {
        Err(error @ (ClusterError::TooLarge(_) | ClusterError::Refused(_))) => {
            Ok(Written::Failed(WriteFailure::Refused { message: error.root_cause() }))
        }
        written => written.map_err(|source| ApplyError::Write { key: step.key.clone(), source }),
    }
}

/// Replaces a key's value with the result of `edit`, and returns what it has replaced. `None` if the key is absent, or if
/// that result is `None`.
pub(super) async fn update(
    cluster: &impl Cluster,
    key: &[u8],
    edit: impl Fn(&KeyValue) -> Result<Option<Vec<u8>>>,
) -> Result<Option<KeyValue>> {
    let edit_failed = |error| ApplyError::Edit { key: key.into(), source: Box::new(error) };
    for _ in 0..ATTEMPTS_MAX {
        let Some(current) = cluster.current(key).await? else { return Ok(None) };
        let Some(value) = edit(&current).map_err(edit_failed)? else { return Ok(None) };

        let guard = Step::new(key, Revision(current.mod_revision), None);
        match write(cluster, &guard, Some(overwrite(&current, value))).await? {
            Written::At(_) => return Ok(Some(current)),
            Written::Changed => {}
            Written::Failed(reason) => return Err(ApplyError::Unwritable { key: key.into(), reason }),
        }
    }
    Err(ApplyError::KeepsChanging { key: key.into() })
}

/// Gives a key another value, and leaves it its lease.
pub(super) fn overwrite(current: &KeyValue, value: Vec<u8>) -> PutRequest {
    PutRequest { key: current.key.clone(), value: value.into(), lease: current.lease, ..Default::default() }
}

/// A value near the request limit leaves no space for a guard. The key is read before the write instead, and again as of
/// just before it, so that a write in between is at least reported.
async fn write_unguarded(
    cluster: &impl Cluster,
    step: &Step,
    put: Option<PutRequest>,
) -> Result<Written, ClusterError> {
    let key = Bytes::copy_from_slice(&step.key);
    let planned = step.guard();
    if mod_revision(cluster, &key, 0).await? != planned {
        return Ok(Written::Changed);
    }
    let revision = match put {
        Some(put) => put_largest(cluster, put).await?,
        None => {
            let request = DeleteRangeRequest { key: key.clone(), ..Default::default() };
            let response = cluster.delete_range(&request).await?;
            if response.deleted == 0 {
                return Ok(Written::Changed);
            }
            response.header.unwrap_or_default().revision
        }
    };
    if mod_revision(cluster, &key, revision - 1).await? != planned {
        return Ok(Written::Failed(WriteFailure::Overwrote { revision: Revision(revision) }));
    }
    Ok(Written::At(Revision(revision)))
}

/// Returns the revision that wrote the value. A client can attach a lease later to a value that leaves no space for one.
async fn put_largest(cluster: &impl Cluster, put: PutRequest) -> Result<i64, ClusterError> {
    let revision_of = |response: PutResponse| response.header.unwrap_or_default().revision;
    match cluster.put(&put).await {
        Err(ClusterError::TooLarge(_)) if put.lease != 0 => {
            let response = cluster.put(&PutRequest { lease: 0, ..put.clone() }).await?;
            cluster.put(&PutRequest { value: Bytes::new(), ignore_value: true, ..put }).await?;
            Ok(revision_of(response))
        }
        sent => sent.map(revision_of),
    }
}

/// 0 if the key does not exist. Revision 0 is the current one.
async fn mod_revision(cluster: &impl Cluster, key: &Bytes, revision: i64) -> Result<i64, ClusterError> {
    let request = RangeRequest { key: key.clone(), revision, keys_only: true, ..Default::default() };
    Ok(cluster.range(&request).await?.kvs.first().map_or(0, |kv| kv.mod_revision))
}
