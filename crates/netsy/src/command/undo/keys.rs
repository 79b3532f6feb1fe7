//! Writes a plan key by key, to a server that cannot commit it at once.

use super::Prepared;
use super::write::Written;
use crate::command::node_connection::{CallError, Cause, Connected};
use crate::command::output::text;
use anyhow::Context;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use netsy_api::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, TxnResponse,
};
use netsy_api::ids::Revision;
use netsy_runtime::progress::Progress;
use netsy_undo::Step;
use tokio::sync::Semaphore;

const WRITES_PARALLEL: usize = 32;
/// Well below what a node buffers for one connection. A larger write goes alone.
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;

/// Returns the results of these steps, which it writes in parallel. Fails only if the cluster does.
pub async fn write_each(
    node: &Connected,
    prepared: &Prepared,
    indexes: &[usize],
    progress: &Progress,
) -> anyhow::Result<Vec<Written>> {
    let values = &prepared.values;
    let in_flight = Semaphore::new(IN_FLIGHT_BYTES_MAX);
    let write_one = async |index: &usize| {
        let step = &prepared.plan.steps[*index];
        let bytes = 2 * step.key.len() + step.wanted.map_or(0, |wanted| values.size(&wanted));
        let _permit = in_flight.acquire_many(bytes.min(IN_FLIGHT_BYTES_MAX) as u32).await?;
        progress.add(bytes);
        write(node, step, prepared.put(*index)?).await
    };
    stream::iter(indexes).map(write_one).buffered(WRITES_PARALLEL).try_collect().await
}

fn revision_of(response: TxnResponse) -> Option<Revision> {
    response.succeeded.then(|| Revision(response.header.unwrap_or_default().revision))
}

/// Writes one key, unless it has changed.
pub async fn write(node: &Connected, step: &Step, put: Option<PutRequest>) -> anyhow::Result<Written> {
    let written = match node.call::<TxnResponse>("/etcdserverpb.KV/Txn", &step.transaction(put.clone())).await {
        Err(error) if is_too_large(&error) => write_unguarded(node, step, put).await,
        response => response.map(|response| revision_of(response).map_or(Written::Changed, Written::At)),
    };
    match written {
        Err(error) if is_about_request(&error) => Ok(Written::Failed(error.root_cause().to_string())),
        written => written.with_context(|| format!("key {}", text(&step.key))),
    }
}

fn is_about_request(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(CallError::is_about_request)
}

fn is_too_large(error: &anyhow::Error) -> bool {
    Cause::of(error) == Cause::RequestTooLarge
}

/// A value near the request limit leaves no space for a guard. The key is read before the write instead, and again as of
/// just before it, so that a write in between is at least reported.
async fn write_unguarded(node: &Connected, step: &Step, put: Option<PutRequest>) -> anyhow::Result<Written> {
    let key = Bytes::copy_from_slice(&step.key);
    let planned = step.mod_revision.0;
    if mod_revision(node, &key, 0).await? != planned {
        return Ok(Written::Changed);
    }
    let revision = match put {
        Some(put) => put_largest(node, put).await?,
        None => {
            let request = DeleteRangeRequest { key: key.clone(), ..Default::default() };
            let response: DeleteRangeResponse = node.call("/etcdserverpb.KV/DeleteRange", &request).await?;
            if response.deleted == 0 {
                return Ok(Written::Changed);
            }
            response.header.unwrap_or_default().revision
        }
    };
    if mod_revision(node, &key, revision - 1).await? != planned {
        return Ok(Written::Failed(format!("revision {revision} overwrote a concurrent write: see `netsy history`")));
    }
    Ok(Written::At(Revision(revision)))
}

/// Returns the revision that wrote the value. A client can attach a lease later to a value that leaves no space for one.
async fn put_largest(node: &Connected, put: PutRequest) -> anyhow::Result<i64> {
    let send = async |request: &PutRequest| {
        let response: PutResponse = node.call("/etcdserverpb.KV/Put", request).await?;
        anyhow::Ok(response.header.unwrap_or_default().revision)
    };
    match send(&put).await {
        Err(error) if put.lease != 0 && is_too_large(&error) => {
            let revision = send(&PutRequest { lease: 0, ..put.clone() }).await?;
            send(&PutRequest { value: Bytes::new(), ignore_value: true, ..put }).await?;
            Ok(revision)
        }
        sent => sent,
    }
}

/// 0 if the key does not exist. Revision 0 is the current one.
async fn mod_revision(node: &Connected, key: &Bytes, revision: i64) -> anyhow::Result<i64> {
    let request = RangeRequest { key: key.clone(), revision, keys_only: true, ..Default::default() };
    let response: RangeResponse = node.call("/etcdserverpb.KV/Range", &request).await?;
    Ok(response.kvs.first().map_or(0, |kv| kv.mod_revision))
}
