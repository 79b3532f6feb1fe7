//! Writes the plan of a revert or an undelete.

use super::output::text;
use super::revert_read::current;
use super::undo::Prepared;
use crate::command::node_connection::{CallError, Cause, Connected};
use anyhow::Context;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use netsy_api::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, TxnRequest,
    TxnResponse,
};
use netsy_api::ids::Revision;
use netsy_backup::Progress;
use netsy_backup::undo::{self, Object, Step};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};

const WRITES_PARALLEL: usize = 32;
/// Well below what a node buffers for one connection. A larger write goes alone.
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;
/// See [`undo::Wave::needs_pause`].
const PAUSE: Duration = Duration::from_secs(2);
/// A controller may update an object while it gets its owners back.
const ATTACH_ATTEMPTS_MAX: usize = 8;

/// The result of a step.
#[derive(Clone)]
pub enum Written {
    At(Revision),
    /// The key changed after the plan was made.
    Changed,
    Failed(String),
}

/// Returns the result of each step. Fails only if the cluster does.
pub async fn write_plan(node: &Connected, prepared: &Prepared, progress: &Progress) -> anyhow::Result<Vec<Written>> {
    progress.begin("writing");
    let writer = Writer { node, prepared, progress, in_flight: Semaphore::new(IN_FLIGHT_BYTES_MAX) };
    let mut results = vec![Written::Changed; prepared.plan.steps.len()];
    for wave in &prepared.order.waves {
        if wave.needs_pause {
            tokio::time::sleep(PAUSE).await;
        }
        let writes = stream::iter(&wave.transactions).map(|indexes| writer.transaction(indexes));
        let mut written = std::pin::pin!(writes.buffered(WRITES_PARALLEL));
        while let Some(own) = written.next().await {
            for (index, result) in own? {
                results[index] = result;
            }
        }
    }
    if !prepared.order.detached.is_empty() {
        // The garbage collector must have seen the owners.
        tokio::time::sleep(PAUSE).await;
        let attach =
            stream::iter(&prepared.order.detached).map(|(index, owners)| writer.attach(*index, owners, &results));
        let attached: Vec<(usize, Written)> = attach.buffered(WRITES_PARALLEL).try_collect().await?;
        for (index, result) in attached {
            results[index] = result;
        }
    }
    Ok(results)
}

struct Writer<'a> {
    node: &'a Connected,
    prepared: &'a Prepared,
    progress: &'a Progress,
    in_flight: Semaphore,
}

impl Writer<'_> {
    fn step(&self, index: usize) -> &Step {
        &self.prepared.plan.steps[index]
    }

    /// Waits until these steps fit among the bytes in flight.
    async fn admit(&self, indexes: &[usize]) -> anyhow::Result<SemaphorePermit<'_>> {
        let values = &self.prepared.values;
        let size = |step: &Step| 2 * step.key.len() + step.wanted.map_or(0, |wanted| values.size(&wanted));
        let bytes: usize = indexes.iter().map(|index| size(self.step(*index))).sum();
        let permit = self.in_flight.acquire_many(bytes.min(IN_FLIGHT_BYTES_MAX) as u32).await?;
        self.progress.add(bytes);
        Ok(permit)
    }

    fn put(&self, index: usize) -> anyhow::Result<Option<PutRequest>> {
        let mut put = self.step(index).put(&self.prepared.values)?;
        if let Some(put) = put.as_mut().filter(|_| self.prepared.order.detached.contains_key(&index)) {
            put.value = undo::without_owners(&put.value).context("its owners cannot be removed")?.into();
        }
        Ok(put)
    }

    /// Steps that fail together are written one by one, so that only the key at fault is left.
    async fn transaction(&self, indexes: &[usize]) -> anyhow::Result<Vec<(usize, Written)>> {
        let _permit = self.admit(indexes).await?;
        let together = if indexes.len() > 1 { self.write_together(indexes).await? } else { None };
        let mut results = vec![];
        for index in indexes {
            let result = match together {
                Some(revision) => Written::At(revision),
                None => write(self.node, self.step(*index), self.put(*index)?).await?,
            };
            results.push((*index, result));
        }
        Ok(results)
    }

    /// Returns the revision that wrote them all. Otherwise none was written.
    async fn write_together(&self, indexes: &[usize]) -> anyhow::Result<Option<Revision>> {
        let mut all = TxnRequest::default();
        for index in indexes {
            let own = self.step(*index).transaction(self.put(*index)?);
            all.compare.extend(own.compare);
            all.success.extend(own.success);
        }
        match self.node.call::<TxnResponse>("/etcdserverpb.KV/Txn", &all).await {
            Err(error) if is_about_request(&error) => Ok(None),
            response => Ok(revision_of(response?)),
        }
    }

    /// Gives a detached object its owners back, unless a controller has adopted it. Returns the step's final result.
    async fn attach(&self, index: usize, owners: &[usize], results: &[Written]) -> anyhow::Result<(usize, Written)> {
        let (step, _permit) = (self.step(index), self.admit(&[index]).await?);
        let (Written::At(created), Some(original)) = (&results[index], step.put(&self.prepared.values)?) else {
            return Ok((index, results[index].clone()));
        };
        let failed =
            |reason: &str| Ok((index, Written::Failed(format!("it is back without its owners, because {reason}"))));
        for owner in owners {
            let is_back = match (&results[*owner], current(self.node, &self.step(*owner).key).await?) {
                (Written::At(written), Some(kv)) => kv.create_revision <= written.0,
                _ => false,
            };
            if !is_back {
                return failed("Kubernetes would delete it while one of them is missing");
            }
        }
        for _ in 0..ATTACH_ATTEMPTS_MAX {
            let kv = current(self.node, &step.key).await?.filter(|kv| kv.create_revision == created.0);
            let Some(kv) = kv else {
                return Ok((index, Written::Failed("it was deleted again".to_owned())));
            };
            if Object::of(&kv.value).is_some_and(|object| !object.owners.is_empty()) {
                return Ok((index, Written::At(*created)));
            }
            let Some(value) = undo::with_owners_of(&kv.value, &original.value) else {
                return failed("its encoding has changed");
            };
            let update = Step { key: step.key.clone(), mod_revision: Revision(kv.mod_revision), wanted: step.wanted };
            match write(self.node, &update, Some(PutRequest { value: value.into(), ..original.clone() })).await? {
                Written::At(_) => return Ok((index, Written::At(*created))),
                Written::Failed(reason) => return failed(&reason),
                Written::Changed => {}
            }
        }
        failed("it keeps changing")
    }
}

fn revision_of(response: TxnResponse) -> Option<Revision> {
    response.succeeded.then(|| Revision(response.header.unwrap_or_default().revision))
}

async fn write(node: &Connected, step: &Step, put: Option<PutRequest>) -> anyhow::Result<Written> {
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
    let (key, planned) = (Bytes::copy_from_slice(&step.key), step.mod_revision.0);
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
