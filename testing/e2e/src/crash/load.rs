//! The load under which a server is killed: several writers, each with its own keys and keys shared with all.

use crate::client::Client;
use crate::ops;
use crate::random::Random;
use netsy_api::etcdserverpb as pb;
use netsy_harness::record::{outcome_of, send};
use netsy_history::{Done, Op, Outcome, Request, Response};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

/// Keys that every writer puts to.
const SHARED_KEYS: u64 = 16;
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// More seconds than any test takes.
pub const LONG_TTL: i64 = 90_000;
/// The shortest TTL that a server grants.
const SHORT_TTL: i64 = 2;
/// Of [`now`].
pub const UNITS_PER_SECOND: u64 = 1_000_000_000;

/// The clock of all histories.
pub fn now() -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed().as_nanos() as u64
}

/// Sends a request and records it.
pub async fn call(client: &Client, request: Request) -> Op {
    let invoked = now();
    let outcome = match tokio::time::timeout(CALL_TIMEOUT, send(client, &request)).await {
        Ok(Ok(done)) => Outcome::Done(done),
        Ok(Err(status)) => outcome_of(&status),
        Err(_) => Outcome::Unknown,
    };
    Op { client: 0, node: 0, session: 0, invoked, returned: now(), request, outcome }
}

/// What all writers of a run share.
#[derive(Default)]
pub struct Shared {
    value: AtomicU64,
    lease: AtomicU64,
    /// The highest revision whose compaction was acknowledged.
    pub compacted: AtomicI64,
    /// Set to stop the writers between two calls.
    pub stop: AtomicBool,
}

/// What one writer may delete and revoke, including what earlier runs of the server stored.
#[derive(Clone, Debug, Default)]
pub struct Holdings {
    /// Keys without a lease.
    pub keys: BTreeSet<String>,
    pub leases: BTreeSet<i64>,
}

/// One writer during one run of the server. Its steps return `None` after a call of unknown outcome.
pub struct Writer {
    client: Client,
    shared: Arc<Shared>,
    random: Random,
    /// Part of its keys: `life/writer`.
    name: String,
    keys_made: u64,
    own: Holdings,
    /// The last known mod revisions of shared keys.
    known: BTreeMap<String, i64>,
    done: Vec<Op>,
}

impl Writer {
    pub fn new(client: Client, shared: Arc<Shared>, random: Random, life: u32, number: usize, own: Holdings) -> Self {
        let name = format!("{life}/{number}");
        Self { client, shared, random, name, keys_made: 0, own, known: BTreeMap::new(), done: Vec::new() }
    }

    /// Works until it is stopped or a call's outcome is unknown, and returns its operations.
    pub async fn run(mut self) -> Vec<Op> {
        while !self.shared.stop.load(Ordering::SeqCst) {
            if self.step().await.is_none() {
                break;
            }
        }
        self.done
    }

    async fn step(&mut self) -> Option<()> {
        match self.random.below(100) {
            0..35 => self.put_shared().await,
            35..50 => self.put_own().await,
            50..65 => self.put_several().await,
            65..77 => self.compare_and_put().await,
            77..83 => self.delete_own().await,
            83..90 => self.attach("l", LONG_TTL).await,
            90..94 => self.revoke().await,
            94..96 => self.attach("x", SHORT_TTL).await,
            _ => {
                let key = self.shared_key();
                self.send(Request::Range(ops::get(key))).await.map(drop)
            }
        }
    }

    /// Returns `Some(None)` if the request was refused.
    async fn send(&mut self, request: Request) -> Option<Option<Done>> {
        let op = call(&self.client, request).await;
        let response = (op.outcome != Outcome::Unknown).then(|| op.done().cloned());
        self.done.push(op);
        response
    }

    async fn txn(&mut self, compare: Vec<pb::Compare>, mut success: Vec<pb::RequestOp>) -> Option<Option<Done>> {
        if success.len() > 1 && self.random.chance(20) {
            let inner = success.split_off(1);
            success.push(ops::op(ops::txn(vec![], inner, vec![])));
        }
        self.send(Request::Txn(ops::txn(compare, success, vec![]))).await
    }

    /// A put of a value that is unique in the run.
    fn put(&mut self, key: &str) -> pb::PutRequest {
        let number = self.shared.value.fetch_add(1, Ordering::SeqCst);
        // Some values do not fit into a page.
        let length = if self.random.chance(4) { self.random.below(40_000) } else { self.random.below(64) };
        ops::put(key, format!("{number}:{}", "x".repeat(length as usize)))
    }

    fn shared_key(&mut self) -> String {
        format!("s/{:02}", self.random.below(SHARED_KEYS))
    }

    fn put_new(&mut self, kind: &str, lease: i64) -> pb::PutRequest {
        self.keys_made += 1;
        let key = format!("{kind}/{}/{:06}", self.name, self.keys_made);
        self.own.keys.extend((lease == 0).then(|| key.clone()));
        pb::PutRequest { lease, ..self.put(&key) }
    }

    async fn put_shared(&mut self) -> Option<()> {
        let key = self.shared_key();
        let put = self.put(&key);
        let done = self.send(Request::Put(put)).await?;
        self.known.extend(done.map(|done| (key, done.revision)));
        Some(())
    }

    async fn put_own(&mut self) -> Option<()> {
        let put = self.put_new("o", 0);
        self.send(Request::Put(put)).await.map(drop)
    }

    async fn put_several(&mut self) -> Option<()> {
        let (deleted, shared) = (self.own.keys.pop_first(), self.shared_key());
        let mut success: Vec<_> = (0..2 + self.random.below(4)).map(|_| ops::op(self.put_new("o", 0))).collect();
        success.push(ops::op(self.put(&shared)));
        success.extend(deleted.map(|key| ops::op(ops::delete(key))));
        let done = self.txn(vec![], success).await?;
        self.known.extend(done.map(|done| (shared, done.revision)));
        Some(())
    }

    async fn compare_and_put(&mut self) -> Option<()> {
        let key = self.shared_key();
        let compare = ops::mod_is(key.as_str(), self.known.get(&key).copied().unwrap_or(0));
        let put = ops::op(self.put(&key));
        let revision = match self.txn(vec![compare], vec![put]).await? {
            Some(done) if done.response.wrote() => done.revision,
            _ => match self.send(Request::Range(ops::get(key.as_str()))).await?.map(|done| done.response) {
                Some(Response::Range(found)) => found.kvs.first().map_or(0, |kv| kv.mod_revision),
                _ => 0,
            },
        };
        self.known.insert(key, revision);
        Some(())
    }

    /// Deletes all its keys of one writer's name, as a range.
    async fn delete_own(&mut self) -> Option<()> {
        let Some((group, _)) = self.own.keys.first().and_then(|key| key.rsplit_once('/')) else { return Some(()) };
        let group = format!("{group}/");
        self.own.keys.retain(|key| !key.starts_with(&group));
        let request = ops::delete_range(group.as_str(), ops::prefix_end(group.as_bytes()));
        self.send(Request::DeleteRange(request)).await.map(drop)
    }

    /// Grants a lease and attaches keys to it.
    async fn attach(&mut self, kind: &str, ttl: i64) -> Option<()> {
        let id = 1000 + self.shared.lease.fetch_add(1, Ordering::SeqCst) as i64;
        self.send(Request::LeaseGrant { id, ttl }).await?;
        self.own.leases.extend((ttl == LONG_TTL).then_some(id));
        let puts = (0..1 + self.random.below(3)).map(|_| ops::op(self.put_new(kind, id))).collect();
        self.txn(vec![], puts).await.map(drop)
    }

    async fn revoke(&mut self) -> Option<()> {
        let Some(id) = self.own.leases.pop_first() else { return Some(()) };
        self.send(Request::LeaseRevoke { id }).await.map(drop)
    }
}
