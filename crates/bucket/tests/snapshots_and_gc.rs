//! Snapshots and garbage collection, including a crash at every call to the bucket.

use crate::support;
use netsy_bucket::encryption::KeyedBucket;

use netsy_api::ids::{ChunkSeq, LogIndex, Session, UnixMillis};
use netsy_api::log::Row;
use netsy_bucket::log::{Created, ObjectLog};
use netsy_bucket::read::ReadError;
use netsy_bucket::snapshot::restore::restore;
use netsy_bucket::snapshot::{
    CheckedSnapshot, NotChecked, SnapshotOptions, WriteError, check_snapshot, list_snapshots, write_snapshot,
};
use netsy_bucket::upkeep::gc::{GarbageCollector, GcPolicy, GcReport};
use netsy_bucket::upkeep::merge::{MergePolicy, merge_all};
use netsy_objects::fault::{BucketFault, BucketOp, FaultBucket};
use netsy_objects::layout;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use support::*;

const SMALL_PARTS: SnapshotOptions = SnapshotOptions { part_bytes_target: 600, parallel: 3 };
const MERGE: MergePolicy = MergePolicy {
    chunk_bytes_max: 1_000,
    run_chunks_min: 2,
    run_chunks_max: 6,
    run_bytes_max: 16 << 20,
    unpacked_bytes_max: 128 << 20,
};

/// Retains only the newest two snapshots.
const NO_RETENTION: GcPolicy = GcPolicy { retention_ms: 0, now: UnixMillis(1_000_000), uptime: uptime(0) };

async fn snapshot_of(w: &Writer, rows: Vec<Row>, known: Option<&CheckedSnapshot>, at: i64) -> CheckedSnapshot {
    write_snapshot(&unkeyed(&w.bucket), w.spec(at), stream_of(rows), known, SMALL_PARTS).await.unwrap()
}

async fn snapshot(w: &Writer, known: Option<&CheckedSnapshot>) -> CheckedSnapshot {
    snapshot_of(w, w.rows(), known, 0).await
}

async fn collect_garbage(w: &Writer, newest: &CheckedSnapshot) -> GcReport {
    let report = GarbageCollector::new(w.log.clone()).run(Some(newest), &NO_RETENTION).await.unwrap();
    assert!(report.bad.is_empty(), "{:?}", report.bad);
    report
}

async fn assert_restores(bucket: &Arc<MemBucket>, w: &Writer, context: &str) {
    let mut sink = Collect::default();
    let log = ObjectLog::new(KeyedBucket::without_keys(bucket.clone()), CLUSTER);
    let restored = restore(&log, &mut sink).await.unwrap_or_else(|e| panic!("{context}: {e}"));
    assert_eq!(sink.rows.len(), w.rows().len(), "{context}");
    assert_eq!(sink.rows, w.rows(), "{context}");
    assert_eq!(restored.end, w.at, "{context}");
}

#[tokio::test]
async fn unchanged_parts_are_reused() {
    let mut w = Writer::new(&MemBucket::new());
    for _ in 0..40 {
        w.append(5).await;
    }
    let first = snapshot(&w, None).await;
    w.append(5).await;
    let second = snapshot(&w, Some(&first)).await;
    let old: HashSet<&str> = first.manifest().parts.iter().map(|part| part.key.as_str()).collect();
    let new = second.manifest().parts.iter().filter(|part| !old.contains(part.key.as_str())).count();
    assert!(old.len() > 20 && new <= 2, "{new} new parts, {} old", old.len());
    assert_eq!(second.manifest().base, Some(first.index()));
    // Rows that compaction removed change their own parts only.
    w.append(1).await;
    let rows: Vec<Row> = w.rows().into_iter().filter(|row| !(100..103).contains(&row.position.0)).collect();
    let third = snapshot_of(&w, rows.clone(), Some(&second), 0).await;
    let known: HashSet<&str> = second.manifest().parts.iter().map(|part| part.key.as_str()).collect();
    let new = third.manifest().parts.iter().filter(|part| !known.contains(part.key.as_str())).count();
    assert!((1..=5).contains(&new), "{new}");
    let mut sink = Collect::default();
    restore(&w.log, &mut sink).await.unwrap();
    assert_eq!(sink.rows, rows);
}

#[tokio::test]
async fn equal_rows_have_an_equal_digest_however_they_are_cut() {
    let digest = async |target| {
        let mut w = Writer::new(&MemBucket::new());
        w.append(100).await;
        let options = SnapshotOptions { part_bytes_target: target, parallel: 2 };
        let checked = write_snapshot(&unkeyed(&w.bucket), w.spec(0), stream_of(w.rows()), None, options).await.unwrap();
        (checked.manifest().state_digest, checked.manifest().parts.len())
    };
    let few = digest(1 << 20).await;
    let many = digest(200).await;
    assert_eq!(few.0, many.0);
    assert!(few.1 == 1 && many.1 > 10);
}

#[tokio::test]
async fn a_state_without_rows_has_a_snapshot_too() {
    let mut w = Writer::new(&MemBucket::new());
    w.append(3).await;
    let checked = snapshot_of(&w, Vec::new(), None, 0).await;
    assert!(checked.manifest().parts.is_empty());
    let mut sink = Collect::default();
    assert_eq!(restore(&w.log, &mut sink).await.unwrap().end, w.at);
    assert!(sink.rows.is_empty());
}

#[tokio::test]
async fn rows_inconsistent_with_the_snapshot_are_refused() {
    let mut w = Writer::new(&MemBucket::new());
    w.append(9).await;
    let early = w.spec(0);
    w.append(9).await;
    let write = async |rows: Vec<Row>| {
        write_snapshot(&unkeyed(&w.bucket), early.clone(), stream_of(rows), None, SMALL_PARTS).await.unwrap_err()
    };
    assert!(matches!(write(w.rows()).await, WriteError::Format { .. }), "rows past the snapshot's end");
    let mut rows: Vec<Row> = w.rows().into_iter().filter(|row| row.index <= early.covers.last_index).collect();
    rows.reverse();
    assert!(matches!(write(rows).await, WriteError::Format { .. }), "rows out of order");
    let failing = futures::stream::iter([Err("disk".to_string())]);
    let error = write_snapshot(&unkeyed(&w.bucket), early.clone(), failing, None, SMALL_PARTS).await.unwrap_err();
    assert!(error.to_string().contains("disk"), "{error}");
    assert!(list_snapshots(&*w.bucket).await.unwrap().is_empty());
}

#[tokio::test]
async fn an_index_has_one_snapshot() {
    let mut w = Writer::new(&MemBucket::new());
    w.append(9).await;
    let first = snapshot(&w, None).await;
    let again = write_snapshot(&unkeyed(&w.bucket), w.spec(5), stream_of(w.rows()), Some(&first), SMALL_PARTS).await;
    assert!(matches!(again, Err(WriteError::NotNewer { .. })));
}

#[tokio::test]
async fn a_corrupt_part_is_detected_by_the_read_back() {
    let mut w = Writer::new(&MemBucket::new());
    w.append(30).await;
    let checked = snapshot(&w, None).await;
    for part in &checked.manifest().parts {
        let good = w.bucket.bytes(&part.key);
        w.bucket.change(&part.key, |bytes| bytes[20] ^= 1);
        match check_snapshot(&unkeyed(&w.bucket), CLUSTER, checked.index(), None).await {
            Err(NotChecked::Read(ReadError::Bad { key, .. })) => assert_eq!(key, part.key),
            other => panic!("{other:?}"),
        }
        w.bucket.put(&part.key, good);
    }
    check_snapshot(&unkeyed(&w.bucket), CLUSTER, checked.index(), None).await.unwrap();
}

/// Of two snapshots with the same base, only the one that finishes first passes its check: the other's parts may be
/// deleted with the base. The next snapshot is written in full.
#[tokio::test]
async fn only_one_of_two_concurrent_snapshots_passes_its_check() {
    let mut w = Writer::new(&MemBucket::new());
    for _ in 0..10 {
        w.append(5).await;
    }
    let base = snapshot(&w, None).await;
    w.append(5).await;
    let spec = w.spec(0);
    let rows = w.rows();
    w.append(5).await;
    let rival_bucket = unkeyed(&w.bucket);
    // The earlier snapshot is written completely while the later one reads its rows.
    let rival_spec = spec;
    let rival_rows = rows;
    let base_too = base.clone();
    let late_rows = w.rows();
    let stream = futures::stream::once(async move {
        write_snapshot(&rival_bucket, rival_spec, stream_of(rival_rows), Some(&base_too), SMALL_PARTS).await.unwrap();
        Ok::<_, std::io::Error>(late_rows)
    });
    let late = write_snapshot(&unkeyed(&w.bucket), w.spec(0), stream, Some(&base), SMALL_PARTS).await;
    assert!(matches!(late, Err(WriteError::NotChecked(NotChecked::Overtaken { .. }))), "{late:?}");
    assert_restores(&w.bucket, &w, "both are there").await;
    w.append(1).await;
    let next = snapshot(&w, Some(&base)).await;
    assert_eq!(next.manifest().base, None);
    collect_garbage(&w, &next).await;
    assert_restores(&w.bucket, &w, "cleaned").await;
    assert!(check_snapshot(&unkeyed(&w.bucket), CLUSTER, next.index(), None).await.is_ok());
}

/// Two nodes may write the same snapshot at once, so parts are named by their content. If they were numbered,
/// create-only writes would leave a mix of both writers' parts.
#[tokio::test]
async fn parts_from_two_writers_of_one_snapshot_do_not_mix() {
    let mut w = Writer::new(&MemBucket::new());
    for _ in 0..10 {
        w.append(5).await;
    }
    let mut tries = vec![];
    // Another version may choose other part boundaries.
    for part_bytes_target in [300, 1_500] {
        let bucket = w.bucket.copy_of();
        let options = SnapshotOptions { part_bytes_target, ..SMALL_PARTS };
        let checked = write_snapshot(&unkeyed(&bucket), w.spec(0), stream_of(w.rows()), None, options).await.unwrap();
        tries.push((bucket, checked.manifest().clone()));
    }
    let [(early, earlier), (late, later)] = &tries[..] else { panic!("two") };
    assert_ne!(earlier.parts.len(), later.parts.len());
    for by_number in [false, true] {
        let bucket = w.bucket.copy_of();
        for (number, part) in later.parts.iter().enumerate() {
            // With numbered names, the first writer's part would win.
            let taken = if by_number { earlier.parts.get(number) } else { None };
            let bytes = taken.map_or_else(|| late.bytes(&part.key), |first| early.bytes(&first.key));
            bucket.put(&part.key, bytes);
        }
        if !by_number {
            for part in &earlier.parts {
                bucket.put(&part.key, early.bytes(&part.key));
            }
        }
        let manifest = layout::snapshot_manifest(later.last_index);
        bucket.put(&manifest, late.bytes(&manifest));
        match check_snapshot(&unkeyed(&bucket), CLUSTER, later.last_index, None).await {
            Ok(_) => assert!(!by_number, "it holds parts of another one"),
            Err(error) => assert!(by_number && matches!(error, NotChecked::Read(ReadError::Bad { .. })), "{error}"),
        }
    }
}

#[tokio::test]
async fn a_snapshot_below_a_newer_one_fails_its_check() {
    let mut w = Writer::new(&MemBucket::new());
    w.append(5).await;
    let first = snapshot(&w, None).await;
    w.append(5).await;
    snapshot(&w, Some(&first)).await;
    let again = check_snapshot(&unkeyed(&w.bucket), CLUSTER, first.index(), None).await;
    assert!(matches!(again, Err(NotChecked::Overtaken { .. })));
}

async fn history() -> Writer {
    let mut w = Writer::new(&MemBucket::new());
    w.seal(1).await;
    for i in 0..12u64 {
        w.append(if i % 5 == 4 { 40 } else { 2 }).await;
    }
    w.session = Session(8);
    w.seal(2).await;
    for _ in 0..9 {
        w.append(2).await;
    }
    w
}

fn seals(w: &Writer) -> Vec<String> {
    let _ = w;
    [1, 14].map(|seq| layout::chunk(ChunkSeq(seq))).to_vec()
}

#[tokio::test]
async fn seals_and_the_newest_chunk_stay() {
    let mut w = history().await;
    merge_all(&w.log, &MERGE).await.unwrap();
    GarbageCollector::new(w.log.clone()).run(None, &NO_RETENTION).await.unwrap();
    assert_restores(&w.bucket, &w, "folded").await;
    let newest = |w: &Writer| layout::chunk(w.at.seq);
    let mut expected = seals(&w);
    expected.extend([6, 11].map(|seq| layout::chunk(ChunkSeq(seq))));
    expected.push(newest(&w));
    expected.sort();
    assert_eq!(w.bucket.keys_below(layout::LOG), expected, "merged: large chunks, seals and the newest are left");

    let mut known = None;
    for _ in 0..3 {
        let checked = snapshot(&w, known.as_ref()).await;
        collect_garbage(&w, &checked).await;
        assert_restores(&w.bucket, &w, "cleaned").await;
        known = Some(checked);
        w.append(3).await;
    }
    let log = w.bucket.keys_below(layout::LOG);
    for key in seals(&w).iter().chain([&newest(&w)]) {
        assert!(log.contains(key), "{key} in {log:?}");
    }
    assert!(w.bucket.keys_below(layout::SEGMENTS).is_empty());
    assert_eq!(list_snapshots(&*w.bucket).await.unwrap().len(), 2);
    // The newest chunk stays even when the snapshot covers the whole log.
    let checked = snapshot(&w, known.as_ref()).await;
    collect_garbage(&w, &checked).await;
    collect_garbage(&w, &checked).await;
    assert!(w.bucket.keys_below(layout::LOG).contains(&newest(&w)));
}

#[tokio::test]
async fn a_seal_alone_at_the_end_stays_as_well() {
    let mut w = history().await;
    w.seal(5).await;
    let checked = snapshot(&w, None).await;
    collect_garbage(&w, &checked).await;
    collect_garbage(&w, &checked).await;
    w.seal(6).await;
    collect_garbage(&w, &checked).await;
    let seals: Vec<String> = [1, 14, 24, 25].map(|seq| layout::chunk(ChunkSeq(seq))).to_vec();
    assert_eq!(w.bucket.keys_below(layout::LOG), seals);
    assert_restores(&w.bucket, &w, "only seals").await;
}

#[tokio::test]
async fn history_within_the_retention_stays() {
    let mut w = history().await;
    let policy = GcPolicy { retention_ms: 1_000, now: UnixMillis(10_000), uptime: uptime(0) };
    let first = snapshot_of(&w, w.rows(), None, 9_500).await;
    w.append(2).await;
    let second = snapshot_of(&w, w.rows(), Some(&first), 9_900).await;
    let mut cleaner = GarbageCollector::new(w.log.clone());
    cleaner.run(Some(&second), &policy).await.unwrap();
    assert_eq!(w.bucket.keys_below(layout::LOG).len(), 24, "no snapshot is old enough");
    let jumped = GcPolicy { now: UnixMillis(10_600), ..policy };
    cleaner.run(Some(&second), &jumped).await.unwrap();
    assert_eq!(w.bucket.keys_below(layout::LOG).len(), 24, "only the wall clock has advanced");
    let later = GcPolicy { uptime: uptime(1_000), ..jumped };
    cleaner.run(Some(&second), &later).await.unwrap();
    assert_eq!(w.bucket.keys_below(layout::LOG).len(), 3, "seals and the newest");
    assert_eq!(list_snapshots(&*w.bucket).await.unwrap().len(), 2, "the first is the anchor");
    assert_restores(&w.bucket, &w, "retention").await;
}

/// Otherwise a log too long to scan within one run's time limit would never shrink.
#[tokio::test]
async fn an_interrupted_garbage_collection_makes_progress() {
    let mut w = Writer::new(&MemBucket::new());
    for _ in 0..1_100 {
        w.append(1).await;
    }
    let checked = snapshot_of(&w, Vec::new(), None, 0).await;
    let refuses = FaultBucket::new(dynamic(&w.bucket));
    refuses.inject(BucketOp::Get, &layout::chunk(ChunkSeq(1_050)), 0, u64::MAX, BucketFault::Refused);
    let log = ObjectLog::new(KeyedBucket::without_keys(Arc::new(refuses)), CLUSTER);
    assert!(GarbageCollector::new(log).run(Some(&checked), &NO_RETENTION).await.is_err());
    assert_eq!(w.bucket.keys_below(layout::LOG).len(), 100);
    collect_garbage(&w, &checked).await;
    assert_eq!(w.bucket.keys_below(layout::LOG).len(), 1, "the newest");
}

#[tokio::test]
async fn garbage_collection_keeps_referenced_parts_and_those_being_written() {
    let mut w = Writer::new(&MemBucket::new());
    for _ in 0..20 {
        w.append(5).await;
    }
    let mut known: Option<CheckedSnapshot> = None;
    for round in 0..6 {
        w.append(5).await;
        let rows: Vec<Row> = w.rows().into_iter().filter(|row| mix(row.position.0) % 40 >= round).collect();
        let checked = snapshot_of(&w, rows.clone(), known.as_ref(), 0).await;
        // A part that another node is writing, whose manifest does not exist yet.
        let index = LogIndex(checked.index().0 + 1);
        let unfinished = layout::snapshot_part(index, netsy_api::ids::Position(1), &"ab".repeat(32));
        w.bucket.put(&unfinished, "part");
        collect_garbage(&w, &checked).await;
        assert!(w.bucket.keys().contains(&unfinished));
        check_snapshot(&unkeyed(&w.bucket), CLUSTER, checked.index(), None).await.unwrap();
        let mut sink = Collect::default();
        let restored = restore(&w.log, &mut sink).await.unwrap();
        assert!(restored.passed_over.is_empty());
        assert_eq!(sink.rows, rows);
        known = Some(checked);
    }
    let named: HashSet<String> = {
        let mut named = HashSet::new();
        for index in list_snapshots(&*w.bucket).await.unwrap() {
            let manifest =
                netsy_bucket::snapshot::read_snapshot_manifest(&unkeyed(&w.bucket), CLUSTER, index).await.unwrap();
            named.extend(manifest.parts.into_iter().map(|part| part.key));
        }
        named
    };
    let parts = w.bucket.keys_below(layout::SNAPSHOTS).into_iter().filter(|key| key.ends_with(".netsy"));
    let stray: Vec<String> = parts.filter(|key| !named.contains(key)).collect();
    assert_eq!(stray.len(), 1, "only what may still be being written is left: {stray:?}");
}

#[tokio::test]
async fn a_damaged_segment_keeps_its_chunks() {
    let w = history().await;
    merge_all(&w.log, &MERGE).await.unwrap();
    let segment = w.bucket.keys_below(layout::SEGMENTS)[0].clone();
    w.bucket.change(&segment, |bytes| bytes[70] ^= 1);
    let report = GarbageCollector::new(w.log.clone()).run(None, &NO_RETENTION).await.unwrap();
    assert_eq!(report.bad[0].key(), Some(segment.as_str()));
    assert!(report.chunks > 0);
    assert_restores(&w.bucket, &w, "damaged segment").await;
}

#[tokio::test]
async fn a_conflict_with_a_deleted_chunk_is_reported_as_deleted() {
    let mut w = history().await;
    let chunk = w.next(w.make(1));
    // The create reports a conflict, and the read-back finds nothing.
    #[derive(Debug)]
    struct Vanishing(Arc<MemBucket>);
    #[async_trait::async_trait]
    impl netsy_objects::Bucket for Vanishing {
        async fn get(&self, key: &str) -> netsy_objects::Result<Option<netsy_objects::Object>> {
            self.0.get(key).await
        }
        async fn get_range(
            &self,
            key: &str,
            range: std::ops::Range<u64>,
        ) -> netsy_objects::Result<Option<bytes::Bytes>> {
            self.0.get_range(key, range).await
        }
        async fn create(&self, _: &str, _: bytes::Bytes) -> netsy_objects::Result<netsy_objects::CreateOutcome> {
            Ok(netsy_objects::CreateOutcome::Exists)
        }
        async fn swap(
            &self,
            key: &str,
            expected: Option<&netsy_objects::Version>,
            bytes: bytes::Bytes,
        ) -> netsy_objects::Result<netsy_objects::SwapOutcome> {
            self.0.swap(key, expected, bytes).await
        }
        async fn list(
            &self,
            prefix: &str,
            after: Option<&str>,
            limit: usize,
        ) -> netsy_objects::Result<Vec<netsy_objects::Listed>> {
            self.0.list(prefix, after, limit).await
        }
        async fn delete(&self, key: &str) -> netsy_objects::Result<()> {
            self.0.delete(key).await
        }
        async fn download(&self, key: &str) -> netsy_objects::Result<Option<netsy_objects::Download>> {
            self.0.download(key).await
        }
        fn describe(&self) -> String {
            "vanishing".to_string()
        }
    }
    let log = ObjectLog::new(KeyedBucket::without_keys(Arc::new(Vanishing(w.bucket.clone()))), CLUSTER);
    assert!(matches!(log.create(&chunk).await.unwrap(), Created::CleanedUp));
}

/// One round of all background work: merge, garbage collection and snapshot.
async fn background(bucket: &Arc<MemBucket>, w: &Writer, known: Option<&CheckedSnapshot>) -> Option<CheckedSnapshot> {
    let log = ObjectLog::new(KeyedBucket::without_keys(bucket.clone()), CLUSTER);
    let mut cleaner = GarbageCollector::new(log.clone());
    merge_all(&log, &MERGE).await.ok()?;
    cleaner.run(known, &NO_RETENTION).await.ok()?;
    let checked = match write_snapshot(&unkeyed(bucket), w.spec(0), stream_of(w.rows()), known, SMALL_PARTS).await {
        Ok(checked) => checked,
        // The attempt before the crash had already written the manifest.
        Err(WriteError::NotNewer { .. }) => {
            check_snapshot(&unkeyed(bucket), CLUSTER, w.at.last_index, None).await.ok()?
        }
        Err(_) => return None,
    };
    cleaner.run(Some(&checked), &NO_RETENTION).await.ok()?;
    Some(checked)
}

/// Crashes at each call in turn, with and without that call's effect. The bucket must restore to the same state, and
/// the next process must finish the work.
#[tokio::test]
async fn a_stop_at_any_call_leaves_a_bucket_that_restores() {
    let mut w = history().await;
    let first = background(&w.bucket, &w, None).await.unwrap();
    for _ in 0..7 {
        w.append(2).await;
    }
    let second = background(&w.bucket, &w, Some(&first)).await.unwrap();
    for _ in 0..15 {
        w.append(2).await;
    }
    // Leftovers of an unfinished snapshot.
    for n in [1, 2] {
        let part = layout::snapshot_part(first.index(), netsy_api::ids::Position(n), &"ab".repeat(32));
        w.bucket.put(&part, "part");
    }
    let before = w.bucket.copy_of();
    let calls = {
        let bucket = before.copy_of();
        background(&bucket, &w, Some(&second)).await.unwrap();
        let calls = bucket.calls.load(SeqCst);
        assert_restores(&bucket, &w, "undisturbed").await;
        let deleted = bucket.deleted.lock().unwrap();
        for (prefix, count) in [(layout::LOG, 10), (layout::SEGMENTS, 1), (layout::SNAPSHOTS, 3)] {
            let found = deleted.iter().filter(|key| key.starts_with(prefix)).count();
            assert!(found >= count, "{prefix} {deleted:?}");
        }
        calls
    };
    assert!(calls > 50, "{calls}");
    for applies in [false, true] {
        for stop in 1..=calls {
            let context = format!("stopped at call {stop} of {calls}, which lands: {applies}");
            let bucket = before.copy_of();
            bucket.stop_at.store(stop, SeqCst);
            bucket.last_call_applies.store(applies, SeqCst);
            assert!(background(&bucket, &w, Some(&second)).await.is_none(), "{context}");
            bucket.stop_at.store(0, SeqCst);
            assert_restores(&bucket, &w, &context).await;
            // A new process, which has checked nothing.
            let checked = background(&bucket, &w, None).await;
            let checked = checked.unwrap_or_else(|| panic!("{context}: not finished"));
            assert_restores(&bucket, &w, &format!("{context}, finished")).await;
            check_snapshot(&unkeyed(&bucket), CLUSTER, checked.index(), None).await.unwrap();
            let newest = layout::chunk(w.at.seq);
            let deleted = bucket.deleted.lock().unwrap().clone();
            let protected = seals(&w).into_iter().chain([newest]);
            for key in protected {
                assert!(!deleted.contains(&key), "{context}: {key} was deleted");
            }
        }
    }
}

/// Nothing is old enough to go.
const LONG_RETENTION: GcPolicy = GcPolicy { retention_ms: 1_000_000, now: UnixMillis(1_000), uptime: uptime(0) };

/// Appends `chunks` chunks, then writes a snapshot.
async fn grow(w: &mut Writer, chunks: usize, known: Option<&CheckedSnapshot>) -> CheckedSnapshot {
    for _ in 0..chunks {
        w.append(5).await;
    }
    snapshot(w, known).await
}

#[tokio::test]
async fn the_size_limit_deletes_only_the_oldest_history() {
    let mut w = Writer::new(&MemBucket::new());
    let mut newest = grow(&mut w, 10, None).await;
    let round = GarbageCollector::new(w.log.clone()).history_size().await.unwrap().bytes;
    let limit = round * 4;
    let mut cleaner = GarbageCollector::new(w.log.clone()).limit_history(Some(limit));
    let mut shortened = vec![];
    for _ in 0..12 {
        newest = grow(&mut w, 10, Some(&newest)).await;
        cleaner.run(Some(&newest), &LONG_RETENTION).await.unwrap();
        shortened.push(cleaner.has_shortened_history());
        assert_restores(&w.bucket, &w, "limited").await;
        let named: HashSet<_> = newest.manifest().parts.iter().map(|part| &part.key).collect();
        let history = w.bucket.keys().into_iter().filter(|key| key.ends_with(".netsy") && !named.contains(key));
        let bytes: u64 = history.map(|key| w.bucket.bytes(&key).len() as u64).sum();
        assert!(bytes <= limit && bytes > round * 3 / 2, "{bytes} bytes of history, {round} in each round");
        assert_eq!(cleaner.history_size().await.unwrap().bytes, bytes);
    }
    assert!(!shortened[0] && shortened.iter().filter(|was| **was).count() > 3, "{shortened:?}");
    cleaner.run(Some(&newest), &LONG_RETENTION).await.unwrap();
    assert!(!cleaner.has_shortened_history());
}

#[tokio::test]
async fn the_size_limit_leaves_two_snapshots_and_a_bucket_that_restores_after_every_call() {
    let mut w = Writer::new(&MemBucket::new());
    let mut newest = grow(&mut w, 3, None).await;
    for _ in 0..3 {
        newest = grow(&mut w, 3, Some(&newest)).await;
    }
    w.append(2).await;
    for calls in 1.. {
        let copy = w.bucket.copy_of();
        copy.stop_at.store(calls, SeqCst);
        let mut cleaner = GarbageCollector::new(ObjectLog::new(KeyedBucket::without_keys(copy.clone()), CLUSTER))
            .limit_history(Some(1));
        let ended = cleaner.run(Some(&newest), &LONG_RETENTION).await.is_ok();
        let left = copy.copy_of();
        assert_restores(&left, &w, &format!("stopped after {calls} calls")).await;
        if ended {
            assert_eq!(list_snapshots(&*left).await.unwrap().len(), 2);
            assert_eq!(left.keys_below(layout::LOG).len(), 4, "the log after the older snapshot");
            break;
        }
    }
}
