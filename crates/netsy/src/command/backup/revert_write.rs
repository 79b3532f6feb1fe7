//! Applies the steps of a revert.

use super::output::text;
use crate::command::node_connection::{CallError, Cause, Connected};
use anyhow::Context;
use bytes::Bytes;
use futures::{StreamExt, stream};
use netsy_api::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, TxnRequest,
    TxnResponse,
};
use netsy_backup::undo::{Step, Wave};
use netsy_backup::{Progress, Values};
use std::time::Duration;
use tokio::sync::Semaphore;

const WRITES_PARALLEL: usize = 32;
/// Well below what a node buffers for one connection. A larger write goes alone.
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;
/// See [`Wave::needs_pause`].
const PAUSE: Duration = Duration::from_secs(2);

/// Why a step was not applied as planned.
pub enum Left {
    /// The key changed after the plan was made.
    Changed,
    Failed(String),
}

/// Returns the indexes of the steps that were not applied as planned. Fails only if the cluster does.
pub async fn apply(
    node: &Connected,
    steps: &[Step],
    waves: &[Wave],
    values: &Values,
    progress: &Progress,
) -> anyhow::Result<Vec<(usize, Left)>> {
    progress.begin("writing");
    let (in_flight, mut left) = (Semaphore::new(IN_FLIGHT_BYTES_MAX), vec![]);
    let writer = Writer { node, steps, values, progress, in_flight };
    for wave in waves {
        if wave.needs_pause {
            tokio::time::sleep(PAUSE).await;
        }
        let writes = stream::iter(&wave.transactions).map(|indexes| writer.transaction(indexes));
        let mut written = std::pin::pin!(writes.buffered(WRITES_PARALLEL));
        while let Some(problems) = written.next().await {
            left.extend(problems?);
        }
    }
    Ok(left)
}

struct Writer<'a> {
    node: &'a Connected,
    steps: &'a [Step],
    values: &'a Values,
    progress: &'a Progress,
    in_flight: Semaphore,
}

impl Writer<'_> {
    /// Steps that fail together are written one by one, so that only the key at fault is left.
    async fn transaction(&self, indexes: &[usize]) -> anyhow::Result<Vec<(usize, Left)>> {
        let size = |step: &Step| 2 * step.key.len() + step.wanted.map_or(0, |wanted| self.values.size(&wanted));
        let bytes: usize = indexes.iter().map(|index| size(&self.steps[*index])).sum();
        let _permit = self.in_flight.acquire_many(bytes.min(IN_FLIGHT_BYTES_MAX) as u32).await?;
        let mut left = vec![];
        if indexes.len() == 1 || !self.write_together(indexes).await? {
            for index in indexes {
                let step = &self.steps[*index];
                let problem = match write(self.node, step, self.values).await {
                    Err(error) if is_about_request(&error) => Some(Left::Failed(error.root_cause().to_string())),
                    written => written.with_context(|| format!("key {}", text(&step.key)))?,
                };
                left.extend(problem.map(|problem| (*index, problem)));
            }
        }
        self.progress.add(bytes);
        Ok(left)
    }

    /// Returns whether all were written. Otherwise none was.
    async fn write_together(&self, indexes: &[usize]) -> anyhow::Result<bool> {
        let mut all = TxnRequest::default();
        for index in indexes {
            let step = &self.steps[*index];
            let own = step.transaction(step.put(self.values)?);
            all.compare.extend(own.compare);
            all.success.extend(own.success);
        }
        match self.node.call::<TxnResponse>("/etcdserverpb.KV/Txn", &all).await {
            Err(error) if is_about_request(&error) => Ok(false),
            response => Ok(response?.succeeded),
        }
    }
}

/// Returns why the key was left.
async fn write(node: &Connected, step: &Step, values: &Values) -> anyhow::Result<Option<Left>> {
    let put = step.put(values)?;
    match node.call::<TxnResponse>("/etcdserverpb.KV/Txn", &step.transaction(put.clone())).await {
        Err(error) if is_too_large(&error) => write_unguarded(node, step, put).await,
        response => Ok((!response?.succeeded).then_some(Left::Changed)),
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
async fn write_unguarded(node: &Connected, step: &Step, put: Option<PutRequest>) -> anyhow::Result<Option<Left>> {
    let (key, planned) = (Bytes::copy_from_slice(&step.key), step.mod_revision.0);
    if mod_revision(node, &key, 0).await? != planned {
        return Ok(Some(Left::Changed));
    }
    let revision = match put {
        Some(put) => put_largest(node, put).await?,
        None => {
            let request = DeleteRangeRequest { key: key.clone(), ..Default::default() };
            let response: DeleteRangeResponse = node.call("/etcdserverpb.KV/DeleteRange", &request).await?;
            if response.deleted == 0 {
                return Ok(Some(Left::Changed));
            }
            response.header.unwrap_or_default().revision
        }
    };
    let replaced = mod_revision(node, &key, revision - 1).await?;
    Ok((replaced != planned)
        .then(|| Left::Failed(format!("revision {revision} overwrote a concurrent write: see `netsy history`"))))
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
