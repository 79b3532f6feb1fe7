//! Objects that disappear between a listing and a read.
//!
//! One that another node garbage-collected is not reported. One that is really missing is.

use crate::support;
use netsy_bucket::encryption::KeyedBucket;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use netsy_api::ids::{ChunkSeq, LogIndex, UnixMillis};
use netsy_api::log::{Entry, Row};
use netsy_bucket::control::manifest::SnapshotManifest;
use netsy_bucket::format::{ChunkInfo, LogPoint};
use netsy_bucket::log::ObjectLog;
use netsy_bucket::read::ReadError;
use netsy_bucket::snapshot::restore::{CaughtUp, RestoreError, RestoreSink, SinkError, catch_up, restore};
use netsy_bucket::snapshot::{CheckedSnapshot, SnapshotOptions, write_snapshot};
use netsy_bucket::upkeep::gc::{GarbageCollector, GcPolicy};
use netsy_bucket::upkeep::merge::{MergePolicy, merge_all};
use netsy_objects::{Bucket, CreateOutcome, Download, Listed, Object, Result, SwapOutcome, Version, layout};
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use support::*;

const SMALL_PARTS: SnapshotOptions = SnapshotOptions { part_bytes_target: 600, parallel: 3 };
/// Retains only the newest two snapshots.
const NO_RETENTION: GcPolicy = GcPolicy { retention_ms: 0, now: UnixMillis(1_000_000), uptime: uptime(0) };

fn merge_policy() -> MergePolicy {
    MergePolicy { run_chunks_min: 2, run_chunks_max: 4, ..MergePolicy::default() }
}

/// What another node does just before an object is read.
type Action = BoxFuture<'static, ()>;

/// A bucket that runs another node's action before the first read of one key, or lists an object that reads as missing.
struct InterleavingBucket {
    inner: Arc<MemBucket>,
    action: Mutex<Option<(String, Action)>>,
    unreadable: Option<String>,
}

impl fmt::Debug for InterleavingBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Meanwhile")
    }
}

impl InterleavingBucket {
    fn log(w: &Writer, key: String, action: impl Future<Output = ()> + Send + 'static) -> ObjectLog {
        let action = Mutex::new(Some((key, Box::pin(action) as Action)));
        ObjectLog::new(
            KeyedBucket::without_keys(Arc::new(Self { inner: w.bucket.clone(), action, unreadable: None })),
            CLUSTER,
        )
    }

    fn without(w: &Writer, key: String) -> ObjectLog {
        let this = Self { inner: w.bucket.clone(), action: Mutex::default(), unreadable: Some(key) };
        ObjectLog::new(KeyedBucket::without_keys(Arc::new(this)), CLUSTER)
    }

    async fn before(&self, key: &str) {
        let action = {
            let mut action = self.action.lock().unwrap();
            action.take_if(|(of, _)| of == key)
        };
        if let Some((_, action)) = action {
            action.await;
        }
    }
}

#[async_trait]
impl Bucket for InterleavingBucket {
    async fn get(&self, key: &str) -> Result<Option<Object>> {
        self.before(key).await;
        if self.unreadable.as_deref() == Some(key) {
            return Ok(None);
        }
        self.inner.get(key).await
    }

    async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Option<Bytes>> {
        self.inner.get_range(key, range).await
    }

    async fn create(&self, key: &str, bytes: Bytes) -> Result<CreateOutcome> {
        self.inner.create(key, bytes).await
    }

    async fn swap(&self, key: &str, expected: Option<&Version>, bytes: Bytes) -> Result<SwapOutcome> {
        self.inner.swap(key, expected, bytes).await
    }

    async fn list(&self, prefix: &str, after: Option<&str>, limit: usize) -> Result<Vec<Listed>> {
        self.inner.list(prefix, after, limit).await
    }

    async fn delete(&self, key: &str) -> Result<()> {
        self.inner.delete(key).await
    }

    async fn download(&self, key: &str) -> Result<Option<Download>> {
        self.inner.download(key).await
    }

    fn describe(&self) -> String {
        "meanwhile".to_string()
    }
}

/// A sink that drops duplicate entries.
struct DedupSink {
    collect: Collect,
    through: LogIndex,
}

#[async_trait]
impl RestoreSink for DedupSink {
    async fn begin(&mut self, _: Option<&SnapshotManifest>, _: u64) -> std::result::Result<(), SinkError> {
        panic!("a node that catches up begins with what it has")
    }

    async fn rows(&mut self, _: Vec<Row>) -> std::result::Result<(), SinkError> {
        panic!("nor has it use for a snapshot's rows")
    }

    async fn entries(
        &mut self,
        entries: &[Arc<Entry>],
        chunks: &[ChunkInfo],
        end: &LogPoint,
    ) -> std::result::Result<(), SinkError> {
        let new = &entries[entries.partition_point(|entry| entry.index <= self.through)..];
        self.through = self.through.max(end.last_index);
        if new.is_empty() { Ok(()) } else { self.collect.entries(new, chunks, end).await }
    }
}

async fn written(chunks: u64) -> Writer {
    let mut w = Writer::new(&MemBucket::new());
    w.seal(1).await;
    for i in 1..chunks {
        w.append(1 + mix(i) % 9).await;
    }
    w
}

async fn snapshot(w: &Writer, known: Option<&CheckedSnapshot>) -> CheckedSnapshot {
    write_snapshot(&unkeyed(&w.bucket), w.spec(0), stream_of(w.rows()), known, SMALL_PARTS).await.unwrap()
}

/// Another node merges chunks and deletes them.
fn merges(w: &Writer) -> impl Future<Output = ()> + Send + 'static {
    let log = w.log.clone();
    async move {
        assert!(!merge_all(&log, &merge_policy()).await.unwrap().is_empty());
        let report = GarbageCollector::new(log).run(None, &NO_RETENTION).await.unwrap();
        assert!(report.chunks > 0 && report.bad.is_empty(), "{report:?}");
    }
}

/// Another node writes two more snapshots, and deletes what they cover.
async fn covers(w: &mut Writer, newest: &CheckedSnapshot) -> (CheckedSnapshot, impl Future<Output = ()> + use<>) {
    // Written to a copy, and moved into the bucket when the action runs.
    let side_bucket = w.bucket.copy_of();
    let bucket = w.bucket.clone();
    let log = w.log.clone();
    w.bucket = side_bucket.clone();
    w.log = ObjectLog::new(KeyedBucket::without_keys(side_bucket.clone()), CLUSTER);
    let mut newest = newest.clone();
    for _ in 0..2 {
        w.append(3).await;
        newest = snapshot(w, Some(&newest)).await;
    }
    w.append(1).await;
    w.bucket = bucket.clone();
    w.log = log.clone();
    let known = newest.clone();
    let action = async move {
        for key in side_bucket.keys() {
            bucket.put(&key, side_bucket.bytes(&key));
        }
        let report = GarbageCollector::new(log).run(Some(&known), &NO_RETENTION).await.unwrap();
        assert!(report.chunks > 0 && report.snapshots > 0, "{report:?}");
    };
    (newest, action)
}

/// Asserts a complete restore without warnings. Returns how often the sink was started.
async fn restores_without_warnings(w: &Writer, log: &ObjectLog) -> usize {
    let mut sink = Collect::default();
    let restored = restore(log, &mut sink).await.unwrap_or_else(|error| panic!("{error}"));
    assert!(sink.rows == w.rows(), "{} rows of {}", sink.rows.len(), w.rows().len());
    assert_eq!(restored.end, w.at);
    assert!(restored.passed_over.is_empty(), "{:?}", restored.passed_over);
    sink.begun
}

#[tokio::test]
async fn chunks_merged_during_a_restore() {
    for seq in [2, 7, 14] {
        let w = written(16).await;
        let log = InterleavingBucket::log(&w, layout::chunk(ChunkSeq(seq)), merges(&w));
        assert_eq!(restores_without_warnings(&w, &log).await, 1, "the restore resumes without restarting");
        // The other node did delete the chunk.
        assert!(!w.bucket.keys().contains(&layout::chunk(ChunkSeq(seq))));
    }
}

#[tokio::test]
async fn chunks_merged_during_a_catch_up() {
    let mut w = written(4).await;
    let from = w.at;
    for _ in 0..10 {
        w.append(2).await;
    }
    let log = InterleavingBucket::log(&w, layout::chunk(ChunkSeq(7)), merges(&w));
    let before = w.entries.len() - 20;
    let collect = Collect { next_position: from.next_position.0, ..Collect::default() };
    let mut sink = DedupSink { collect, through: from.last_index };
    match catch_up(&log, from, from.last_index, None, &mut sink).await.unwrap() {
        CaughtUp::End(end) => assert_eq!(end, w.at),
        other => panic!("{other:?}"),
    }
    assert!(sink.collect.entries == w.entries[before..]);
}

#[tokio::test]
async fn objects_superseded_by_snapshots_during_a_restore() {
    let mut w = written(12).await;
    let first = snapshot(&w, None).await;
    w.append(2).await;
    let second = snapshot(&w, Some(&first)).await;
    let own = second.manifest().parts.iter().find(|part| !first.manifest().parts.contains(part)).unwrap();
    let after = layout::chunk(w.at.seq.next());
    for key in [layout::snapshot_manifest(second.index()), own.key.clone(), after] {
        let bucket = w.bucket.copy_of();
        let mut w = Writer {
            log: ObjectLog::new(KeyedBucket::without_keys(bucket.clone()), CLUSTER),
            bucket,
            at: w.at,
            term: w.term,
            session: w.session,
            entries: w.entries.clone(),
            runs: w.runs.clone(),
        };
        w.append(1).await;
        let (_, action) = covers(&mut w, &second).await;
        let log = InterleavingBucket::log(&w, key, action);
        restores_without_warnings(&w, &log).await;
    }
}

/// A bucket that is copied by hand while it is written to: first the log, then the segments.
#[tokio::test]
async fn a_copy_whose_segments_are_newer_than_its_log() {
    let mut w = written(6).await;
    let end = w.at;
    let rows = w.rows();
    let copy = MemBucket::new();
    let copied = |w: &Writer, part: &str| {
        for key in w.bucket.keys_below(part) {
            copy.put(&key, w.bucket.bytes(&key));
        }
    };
    copied(&w, layout::LOG);
    let large = w.append(300).await;
    for _ in 0..6 {
        w.append(1).await;
    }
    let chunk_bytes_max = w.bucket.bytes(&layout::chunk(large)).len() as u64 - 1;
    merge_all(&w.log, &MergePolicy { chunk_bytes_max, ..merge_policy() }).await.unwrap();
    copied(&w, layout::SEGMENTS);

    // The copy lacks the large chunk, but its segments hold the later ones.
    let log = ObjectLog::new(KeyedBucket::without_keys(copy.clone()), CLUSTER);
    let refused = restore(&log, &mut Collect::default()).await;
    assert!(matches!(refused, Err(RestoreError::Read(ReadError::Gap { .. }))), "{refused:?}");

    // Removing the segments that start after the log's end makes the copy restorable.
    let last = copy.keys_below(layout::LOG).pop().unwrap();
    for key in copy.keys_below(layout::SEGMENTS) {
        if key.strip_prefix(layout::SEGMENTS) > last.strip_prefix(layout::LOG) {
            copy.remove(&key);
        }
    }
    let mut sink = Collect::default();
    let restored = restore(&log, &mut sink).await.unwrap();
    assert!(sink.rows == rows, "{} rows of {}", sink.rows.len(), rows.len());
    assert_eq!(restored.end, end);
}

#[tokio::test]
async fn chunks_that_another_node_merges_first() {
    let w = written(16).await;
    let log = InterleavingBucket::log(&w, layout::chunk(ChunkSeq(6)), merges(&w));
    merge_all(&log, &merge_policy()).await.unwrap();
    assert!(!w.bucket.keys().contains(&layout::chunk(ChunkSeq(6))));
    restores_without_warnings(&w, &w.log).await;
}

#[tokio::test]
async fn an_object_listed_and_absent_twice_is_missing() {
    let w = written(16).await;
    let key = layout::chunk(ChunkSeq(6));
    let log = InterleavingBucket::without(&w, key.clone());
    let missing = restore(&log, &mut Collect::default()).await.unwrap_err().to_string();
    assert!(missing.contains(&format!("{key} is missing")), "{missing}");
    let missing = merge_all(&log, &merge_policy()).await.unwrap_err();
    assert!(matches!(missing.error, ReadError::Missing { .. }), "{missing:?}");

    // It is reported even if the restore can bypass it.
    merge_all(&w.log, &merge_policy()).await.unwrap();
    let key = layout::segment(ChunkSeq(5), ChunkSeq(8));
    let log = InterleavingBucket::without(&w, key.clone());
    let restored = restore(&log, &mut Collect::default()).await.unwrap();
    assert_eq!(restored.passed_over[0].key(), Some(key.as_str()));
    let mut cleaner = GarbageCollector::new(log);
    assert!(cleaner.run(None, &NO_RETENTION).await.unwrap().bad.is_empty());
    // Listed and missing for the second time.
    assert_eq!(cleaner.run(None, &NO_RETENTION).await.unwrap().bad[0].key(), Some(key.as_str()));
}

#[tokio::test]
async fn a_chunk_deleted_outside_netsy_is_missing() {
    let w = written(16).await;
    let bucket = w.bucket.clone();
    let key = layout::chunk(ChunkSeq(6));
    let log = InterleavingBucket::log(&w, key.clone(), async move { bucket.remove(&key) });
    let missing = restore(&log, &mut Collect::default()).await.unwrap_err().to_string();
    assert!(missing.contains("chunks 6 to 6 are missing"), "{missing}");
}
