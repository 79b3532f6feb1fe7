//! Reads a server's keys, leases and event history through the client API, and runs background watches.

use super::load::{call, now};
use super::recovery::Observation;
use crate::client::Client;
use crate::ops;
use netsy_api::etcdserverpb as pb;
use netsy_api::mvccpb::Event;
use netsy_history::{Done, Request, Response, WatchMessage, WatchRecord, WatchSession, revision_of, steps};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// A watch with outstanding events counts as stuck after this much silence.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The number of keys per page of a range read.
const PAGE_KEYS: i64 = 1000;

/// Reads all keys, the listed and the `expected` leases, and the log from the revision `from`.
pub async fn observe(client: &Client, from: i64, expected: BTreeSet<i64>) -> Result<Observation, String> {
    let mut seen = Observation::default();
    let mut page = pb::RangeRequest { limit: PAGE_KEYS, ..ops::range(ops::OPEN, ops::OPEN) };
    loop {
        let done = read(client, Request::Range(page.clone()), &mut seen).await?;
        let Response::Range(found) = done.response else { break };
        let Some(last) = found.kvs.last().filter(|_| found.more) else { break };
        page.key = [&last.key[..], b"\0"].concat().into();
        if page.revision == 0 {
            page.revision = done.revision;
        }
    }
    let listed = client.lease().lease_leases(pb::LeaseLeasesRequest {}).await;
    let listed = listed.map_err(|status| format!("list leases: {status}"))?.into_inner().leases;
    seen.listed = listed.iter().map(|lease| lease.id).collect();
    for id in &expected | &seen.listed {
        read(client, Request::LeaseTimeToLive { id, keys: true }, &mut seen).await?;
    }
    seen.head = read(client, Request::Range(ops::get("no such key")), &mut seen).await?.revision;
    if seen.head >= from {
        read_log(client, from, &mut seen).await?;
    }
    Ok(seen)
}

async fn read(client: &Client, request: Request, seen: &mut Observation) -> Result<Done, String> {
    let op = call(client, request).await;
    let done = op.done().cloned().ok_or_else(|| format!("a read failed: {op}"))?;
    seen.reads.push(op);
    Ok(done)
}

async fn read_log(client: &Client, from: i64, seen: &mut Observation) -> Result<(), String> {
    let request = pb::WatchCreateRequest { start_revision: from, prev_kv: true, ..ops::watch_all() };
    let mut stream = client.watch().await;
    let mut next = Some(stream.create(request.clone()).await);
    let (mut events, mut messages) = (Vec::new(), Vec::new());
    while let Some(mut response) = next {
        if response.canceled {
            return Err(format!("a watch from revision {from} was canceled: {response:?}"));
        }
        let reached = response.events.iter().any(|event| revision_of(event) >= seen.head);
        // A lease may have expired since the last read. That belongs to the next observation.
        response.events.retain(|event| revision_of(event) <= seen.head);
        response.header.iter_mut().for_each(|header| header.revision = header.revision.min(seen.head));
        events.extend(response.events.clone());
        messages.push(WatchMessage::of(response, now()));
        // The checker reports whatever is missing after a silence.
        next = if reached { None } else { stream.next_within(SILENCE_MAX).await };
    }
    seen.log = steps(events);
    let sessions = vec![WatchSession { node: 0, request, messages }];
    seen.watch = Some(WatchRecord { name: "the log".to_owned(), sessions, complete_through: Some(seen.head) });
    Ok(())
}

/// A watch that a background task reads until its stream ends.
pub struct Watching {
    received: Arc<Mutex<Received>>,
    task: tokio::task::JoinHandle<()>,
}

#[derive(Default)]
struct Received {
    responses: Vec<Vec<Event>>,
    wrong: Vec<String>,
}

impl Watching {
    /// Starts the watch.
    pub fn start(client: Client, name: String, request: pb::WatchCreateRequest) -> Self {
        let received: Arc<Mutex<Received>> = Arc::default();
        let task = tokio::spawn(watch(client, name, request, received.clone()));
        Self { received, task }
    }

    /// Takes the events of each response received so far, and descriptions of any unexpected responses.
    pub fn take(&self) -> (Vec<Vec<Event>>, Vec<String>) {
        let mut received = self.received.lock().unwrap_or_else(PoisonError::into_inner);
        (std::mem::take(&mut received.responses), std::mem::take(&mut received.wrong))
    }

    /// Inspects the responses received so far without taking them.
    pub fn inspect<T>(&self, inspect: impl FnOnce(&[Vec<Event>]) -> T) -> T {
        inspect(&self.received.lock().unwrap_or_else(PoisonError::into_inner).responses)
    }

    /// Waits for the stream to end after the server has exited.
    pub async fn end(mut self) -> (Vec<Vec<Event>>, Vec<String>) {
        if tokio::time::timeout(SILENCE_MAX, &mut self.task).await.is_err() {
            self.task.abort();
        }
        self.take()
    }
}

async fn watch(client: Client, name: String, request: pb::WatchCreateRequest, received: Arc<Mutex<Received>>) {
    let mut stream = client.watch().await;
    let create = pb::watch_request::RequestUnion::CreateRequest(request);
    if stream.try_send(create).await.is_none() {
        return;
    }
    while let Ok(Some(response)) = stream.try_next().await {
        let mut received = received.lock().unwrap_or_else(PoisonError::into_inner);
        if response.canceled {
            received.wrong.push(format!("{name}: canceled: {response:?}"));
        }
        if !response.events.is_empty() {
            received.responses.push(response.events);
        }
    }
}
