//! Concurrent appends, merges, snapshots and garbage collection.
//!
//! The bucket delays calls, and applies some creates and deletes a second time, late. It must be restorable at every
//! moment, and no checked snapshot may ever lack a part.

use crate::support;
use netsy_bucket::encryption::KeyedBucket;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use netsy_api::ids::{LogIndex, UnixMillis};
use netsy_api::log::Row;
use netsy_bucket::log::{Created, ObjectLog};
use netsy_bucket::snapshot::restore::restore;
use netsy_bucket::snapshot::{CheckedSnapshot, SnapshotOptions, WriteError, check_snapshot, write_snapshot};
use netsy_bucket::upkeep::gc::{GarbageCollector, GcPolicy};
use netsy_bucket::upkeep::merge::{MergePolicy, merge_all};
use netsy_objects::{Bucket, CreateOutcome, Download, Listed, Object, Result, SwapOutcome, Version, layout};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use support::*;

#[derive(Debug)]
enum Late {
    Create(String, Bytes),
    Delete(String),
}

/// Delays every call by a few scheduler turns, and replays some writes much later.
#[derive(Debug)]
struct FlakyBucket {
    inner: Arc<MemBucket>,
    seed: u64,
    calls: AtomicU64,
    late: Mutex<Vec<(u64, Late)>>,
}

impl FlakyBucket {
    fn roll(&self) -> u64 {
        let call = self.calls.fetch_add(1, SeqCst);
        self.replay_late(call);
        mix(self.seed ^ call.wrapping_mul(0x9e37_79b9))
    }

    fn replay_late(&self, now: u64) {
        let mut late = self.late.lock().unwrap();
        late.retain(|(at, what)| {
            if *at > now {
                return true;
            }
            let mut objects = self.inner.objects.lock().unwrap();
            match what {
                Late::Create(key, bytes) => {
                    objects.entry(key.clone()).or_insert((bytes.clone(), 1 << 40 | now));
                }
                Late::Delete(key) => {
                    objects.remove(key);
                }
            }
            false
        });
    }

    /// Yields a few times. Returns the call count at which to replay the write, if it is to be replayed.
    async fn delay(&self) -> Option<u64> {
        let roll = self.roll();
        for _ in 0..roll % 8 {
            tokio::task::yield_now().await;
        }
        (roll >> 8).is_multiple_of(6).then(|| self.calls.load(SeqCst) + (roll >> 16) % 400)
    }
}

#[async_trait]
impl Bucket for FlakyBucket {
    async fn get(&self, key: &str) -> Result<Option<Object>> {
        self.delay().await;
        self.inner.get(key).await
    }

    async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Option<Bytes>> {
        self.delay().await;
        self.inner.get_range(key, range).await
    }

    async fn create(&self, key: &str, bytes: Bytes) -> Result<CreateOutcome> {
        let again = self.delay().await;
        let outcome = self.inner.create(key, bytes.clone()).await;
        if let Some(at) = again {
            self.late.lock().unwrap().push((at, Late::Create(key.to_string(), bytes)));
        }
        self.delay().await;
        outcome
    }

    async fn swap(&self, key: &str, expected: Option<&Version>, bytes: Bytes) -> Result<SwapOutcome> {
        self.inner.swap(key, expected, bytes).await
    }

    async fn list(&self, prefix: &str, after: Option<&str>, limit: usize) -> Result<Vec<Listed>> {
        self.delay().await;
        // Small pages, so that a long listing is not atomic.
        let mut all: Vec<Listed> = Vec::new();
        while all.len() < limit {
            let after = all.last().map(|listed| listed.key.clone()).or(after.map(str::to_string));
            let page = self.inner.list(prefix, after.as_deref(), 5.min(limit - all.len())).await?;
            if page.is_empty() {
                break;
            }
            all.extend(page);
            self.delay().await;
        }
        Ok(all)
    }

    async fn delete(&self, key: &str) -> Result<()> {
        let again = self.delay().await;
        self.inner.delete(key).await?;
        if let Some(at) = again {
            self.late.lock().unwrap().push((at, Late::Delete(key.to_string())));
        }
        Ok(())
    }

    async fn download(&self, key: &str) -> Result<Option<Download>> {
        self.inner.download(key).await
    }

    fn describe(&self) -> String {
        "weather".to_string()
    }
}

struct World {
    bucket: KeyedBucket,
    memory: Arc<MemBucket>,
    /// The log as written. The bucket may lag by the chunk in flight.
    writer: tokio::sync::Mutex<Writer>,
    states: Mutex<BTreeMap<LogIndex, State>>,
    done: AtomicBool,
    checked: Mutex<Vec<CheckedSnapshot>>,
    snapshots: AtomicU64,
}

#[derive(Clone)]
struct State {
    spec: netsy_bucket::snapshot::SnapshotSpec,
    rows: usize,
    lasting: Vec<Row>,
}

/// Whether this row survives every compaction.
fn lasts(row: &Row) -> bool {
    !mix(row.position.0).is_multiple_of(3)
}

/// Nodes differ in what they have compacted.
fn survives(row: &Row, compaction: u64) -> bool {
    lasts(row) || mix((row.position.0 / 9) ^ (compaction << 40)).is_multiple_of(2)
}

const MERGE: MergePolicy = MergePolicy {
    chunk_bytes_max: 1_000,
    run_chunks_min: 3,
    run_chunks_max: 6,
    run_bytes_max: 16 << 20,
    unpacked_bytes_max: 128 << 20,
};

impl World {
    async fn append(&self, seed: u64) {
        let log = ObjectLog::new(self.bucket.clone(), CLUSTER);
        for step in 0..60 {
            let mut writer = self.writer.lock().await;
            let count = mix(seed ^ step) % 4;
            if count == 0 {
                writer.term = writer.term.next();
            }
            let entries = writer.make(count);
            let chunk = writer.next(entries);
            assert!(matches!(log.create(&chunk).await.unwrap(), Created::Landed));
            let mut lasting = writer.rows();
            let rows = lasting.len();
            lasting.retain(lasts);
            let state = State { spec: writer.spec(0), rows, lasting };
            self.states.lock().unwrap().insert(writer.at.last_index, state);
            drop(writer);
            for _ in 0..mix(seed ^ step << 8) % 60 {
                tokio::task::yield_now().await;
            }
        }
        self.done.store(true, SeqCst);
    }

    /// An independent node that merges, writes snapshots and collects garbage.
    async fn maintain(&self, seed: u64) {
        let log = ObjectLog::new(self.bucket.clone(), CLUSTER);
        let mut cleaner = GarbageCollector::new(log.clone());
        let mut known: Option<CheckedSnapshot> = None;
        let mut round = 0;
        while !self.done.load(SeqCst) {
            round += 1;
            match mix(seed ^ round) % 4 {
                0 => drop(merge_all(&log, &MERGE).await),
                1 => {
                    let state = self.states.lock().unwrap().values().last().cloned();
                    let Some(state) = state else { continue };
                    known = self.snapshot(state, known.as_ref(), mix(seed ^ round << 20) % 3).await.or(known);
                }
                2 => {
                    let keep = GcPolicy { retention_ms: 0, now: UnixMillis(1), uptime: uptime(0) };
                    // A restarted node first checks the newest snapshot.
                    if mix(seed ^ round << 9).is_multiple_of(3) {
                        let newest = netsy_bucket::snapshot::list_snapshots(&*self.bucket).await.unwrap();
                        if let Some(&newest) = newest.last() {
                            known = check_snapshot(&self.bucket, CLUSTER, newest, None).await.ok().or(known);
                        }
                    }
                    cleaner.run(known.as_ref(), &keep).await.unwrap();
                }
                _ => tokio::task::yield_now().await,
            }
        }
    }

    async fn snapshot(
        &self,
        state: State,
        known: Option<&CheckedSnapshot>,
        compaction: u64,
    ) -> Option<CheckedSnapshot> {
        let mut rows = self.writer.lock().await.rows()[..state.rows].to_vec();
        rows.retain(|row| survives(row, compaction));
        let options = SnapshotOptions { part_bytes_target: 400, parallel: 2 };
        // Slow rows, so that other snapshots overtake this one.
        let stream = stream_of(rows).then(|batch| async {
            for _ in 0..20 {
                tokio::task::yield_now().await;
            }
            batch
        });
        match write_snapshot(&self.bucket, state.spec, stream, known, options).await {
            Ok(checked) => {
                self.checked.lock().unwrap().push(checked.clone());
                self.snapshots.fetch_add(1, SeqCst);
                Some(checked)
            }
            Err(WriteError::Format { index, error }) => panic!("{index}: {error}"),
            Err(_) => None,
        }
    }

    async fn watch(&self) {
        while !self.done.load(SeqCst) {
            self.check().await;
            for _ in 0..40 {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Checks an atomic copy of the bucket.
    async fn check(&self) {
        let copy = self.memory.copy_of();
        for checked in self.checked.lock().unwrap().iter() {
            let keys = copy.objects.lock().unwrap();
            // Only the newest counts: a deleted manifest may be recreated by a late write, and nothing relies on it.
            let newest = keys.keys().rev().find(|key| key.ends_with("/manifest.json"));
            if newest == Some(&layout::snapshot_manifest(checked.index())) {
                for part in &checked.manifest().parts {
                    assert!(keys.contains_key(&part.key), "snapshot {} misses {}", checked.index(), part.key);
                }
            }
        }
        let end = copy.keys_below(layout::LOG).last().and_then(|key| layout::parse_chunk(key));
        let mut sink = Collect::default();
        let log = ObjectLog::new(KeyedBucket::without_keys(copy), CLUSTER);
        let restored = restore(&log, &mut sink).await.unwrap_or_else(|e| panic!("{e}"));
        assert_eq!(Some(restored.end.seq), end.or(Some(netsy_api::ids::ChunkSeq(0))));
        let states = self.states.lock().unwrap();
        if let Some(state) = states.get(&restored.end.last_index) {
            sink.rows.retain(lasts);
            assert!(sink.rows == state.lasting, "at {} rows are missing", restored.end.last_index);
        }
    }
}

async fn run(seed: u64) -> u64 {
    let memory = MemBucket::new();
    let weather = FlakyBucket { inner: memory.clone(), seed, calls: AtomicU64::new(0), late: Mutex::new(Vec::new()) };
    let world = World {
        bucket: KeyedBucket::without_keys(Arc::new(weather)),
        writer: tokio::sync::Mutex::new(Writer::new(&memory)),
        memory,
        states: Mutex::default(),
        done: AtomicBool::new(false),
        checked: Mutex::default(),
        snapshots: AtomicU64::new(0),
    };
    tokio::join!(world.append(seed), world.maintain(seed + 1), world.maintain(seed + 2), world.watch());
    world.check().await;
    let writer = world.writer.lock().await;
    let mut sink = Collect::default();
    restore(&ObjectLog::new(KeyedBucket::without_keys(world.memory.clone()), CLUSTER), &mut sink).await.unwrap();
    let mut expected = writer.rows();
    expected.retain(lasts);
    sink.rows.retain(lasts);
    assert_eq!(sink.rows, expected);
    world.snapshots.load(SeqCst)
}

#[tokio::test]
async fn concurrent_garbage_collection_loses_nothing() {
    let seeds = std::env::var("NETSY_SEEDS").ok().and_then(|n| n.parse().ok()).unwrap_or(30);
    let mut snapshots = 0;
    for seed in 0..seeds {
        snapshots += run(seed * 1_000).await;
    }
    assert!(snapshots > seeds, "{snapshots} snapshots in {seeds} runs: too few to show anything");
}
