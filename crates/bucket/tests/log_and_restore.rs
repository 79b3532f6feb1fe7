//! The object log and restores on an in-memory bucket: R3, R4, gaps, bad objects and alternative restore paths.

use crate::support;
use netsy_bucket::encryption::KeyedBucket;

use netsy_api::ids::{ChunkSeq, LogIndex, Session, Term};
use netsy_bucket::format::LogPoint;
use netsy_bucket::log;
use netsy_bucket::log::{Created, ListedChunk, ObjectLog};
use netsy_bucket::read::ReadError;
use netsy_bucket::snapshot::restore::{CaughtUp, RestoreError, Restored, catch_up, listed_after, restore};
use netsy_bucket::snapshot::{CheckedSnapshot, SnapshotOptions, write_snapshot};
use netsy_bucket::upkeep::merge::{MergePolicy, MergeRun, merge, merge_all};
use netsy_objects::layout;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use support::*;

const SMALL_PARTS: SnapshotOptions = SnapshotOptions { part_bytes_target: 600, parallel: 3 };

fn merge_all_policy() -> MergePolicy {
    MergePolicy { run_chunks_min: 2, run_chunks_max: 4, ..MergePolicy::default() }
}

async fn merge_run(w: &Writer, first: u64, last: u64) -> Result<(), ReadError> {
    let run = MergeRun { first: ChunkSeq(first), last: ChunkSeq(last), bytes: 0 };
    merge(&w.log, run, &merge_all_policy(), &mut vec![]).await
}

async fn snapshot(w: &Writer, known: Option<&CheckedSnapshot>) -> CheckedSnapshot {
    write_snapshot(&unkeyed(&w.bucket), w.spec(0), stream_of(w.rows()), known, SMALL_PARTS).await.unwrap()
}

async fn restored(w: &Writer) -> (Result<Restored, RestoreError>, Collect) {
    let mut sink = Collect::default();
    (restore(&w.log, &mut sink).await, sink)
}

async fn restores_whole(w: &Writer) -> (Restored, Collect) {
    let (result, sink) = restored(w).await;
    let result = result.unwrap_or_else(|e| panic!("{e}"));
    assert_eq!(sink.rows, w.rows());
    assert_eq!(result.end, w.at);
    (result, sink)
}

/// A log with seals and chunks of several sizes.
async fn written(chunks: u64) -> Writer {
    let mut w = Writer::new(&MemBucket::new());
    w.seal(1).await;
    for i in 1..chunks {
        if i == chunks / 2 {
            w.session = Session(8);
            w.seal(3).await;
        } else {
            w.append(1 + mix(i) % 9).await;
        }
    }
    w
}

#[tokio::test]
async fn an_empty_bucket_restores_to_nothing() {
    let w = Writer::new(&MemBucket::new());
    let (result, sink) = restores_whole(&w).await;
    assert_eq!((result.end, sink.begun), (LogPoint::START, 1));
}

#[tokio::test]
async fn the_log_alone_restores() {
    let w = written(30).await;
    let (result, sink) = restores_whole(&w).await;
    assert!(result.passed_over.is_empty() && result.snapshot.is_none());
    assert_eq!(sink.entries, w.entries);
    let seqs: Vec<u64> = sink.chunks.iter().map(|chunk| chunk.seq.0).collect();
    assert_eq!(seqs, (1..=30).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_create_whose_response_was_lost_resolves_as_uploaded() {
    let mut w = written(3).await;
    let chunk = w.next(w.make(2));
    w.bucket.lose_responses.store(3, SeqCst);
    assert!(matches!(w.log.create(&chunk).await.unwrap(), Created::Landed));
    // A retry by the same process finds its own bytes.
    assert!(matches!(w.log.create(&chunk).await.unwrap(), Created::Landed));
    restores_whole(&w).await;
}

#[tokio::test]
async fn a_conflicting_create_returns_the_existing_chunk() {
    let mut w = written(5).await;
    let before = w.at;
    let ours = w.make(2);
    w.append(3).await;
    let mut rival = Writer::new(&w.bucket);
    rival.at = before;
    rival.term = Term(3);
    rival.session = Session(99);
    let chunk = rival.next(ours);
    match rival.log.create(&chunk).await.unwrap() {
        Created::Taken(found) => {
            assert_eq!((found.meta.seq, found.meta.session), (before.seq.next(), w.session));
            assert_eq!(found.entries.len(), 3);
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn the_same_entries_of_another_session_are_not_ours() {
    let mut w = written(5).await;
    let mut rival = Writer::new(&w.bucket);
    rival.at = w.at;
    rival.term = w.term;
    rival.session = Session(99);
    let entries = w.make(2);
    let ours = w.next(entries.clone());
    let theirs = rival.next(entries);
    assert_eq!(ours.file.bytes.len(), theirs.file.bytes.len());
    assert_ne!(ours.file.checksum, theirs.file.checksum);
    assert!(matches!(w.log.create(&ours).await.unwrap(), Created::Landed));
    assert!(matches!(rival.log.create(&theirs).await.unwrap(), Created::Taken(_)));
}

#[tokio::test]
async fn the_second_list_detects_a_seal_in_a_gap() {
    let w = written(9).await;
    w.bucket.remove(&layout::chunk(ChunkSeq(3)));
    assert!(w.log.anything_after(ChunkSeq(3)).await.unwrap());
    assert!(!w.log.anything_after(ChunkSeq(9)).await.unwrap());
}

#[tokio::test]
async fn the_second_list_counts_chunks_only() {
    let w = written(9).await;
    w.bucket.put(&format!("{}.bak", layout::chunk(ChunkSeq(9))), "a copy");
    w.bucket.put("log/notes.txt", "of an operator");
    assert!(!w.log.anything_after(ChunkSeq(9)).await.unwrap());
    assert!(w.log.anything_after(ChunkSeq(8)).await.unwrap());
}

#[tokio::test]
async fn listings_of_several_pages_are_read_to_the_end() {
    let mut w = Writer::new(&MemBucket::new());
    for _ in 0..2_345 {
        w.append(1).await;
    }
    assert_eq!(w.log.list(ChunkSeq(0)).await.unwrap().end(), ChunkSeq(2_345));
    assert_eq!(w.log.list(ChunkSeq(2_000)).await.unwrap().chunks.len(), 345);
    restores_whole(&w).await;
}

#[tokio::test]
async fn a_gap_is_refused_and_named() {
    let w = written(12).await;
    w.bucket.remove(&layout::chunk(ChunkSeq(5)));
    w.bucket.remove(&layout::chunk(ChunkSeq(6)));
    match restored(&w).await.0 {
        Err(RestoreError::Read(ReadError::Gap { first, last })) => assert_eq!((first.0, last.0), (5, 6)),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn every_damaged_chunk_is_named_and_never_skipped() {
    let w = written(12).await;
    for seq in 1..=12 {
        let key = layout::chunk(ChunkSeq(seq));
        let good = w.bucket.bytes(&key);
        for damage in [flip, cut] {
            w.bucket.change(&key, damage);
            let error = restored(&w).await.0.unwrap_err();
            assert!(error.to_string().contains(&key), "{error}");
            w.bucket.put(&key, good.clone());
        }
    }
    restores_whole(&w).await;
}

#[allow(clippy::ptr_arg)] // must have the same type as `cut`
fn flip(bytes: &mut Vec<u8>) {
    let at = bytes.len() / 2;
    bytes[at] ^= 0x10;
}

fn cut(bytes: &mut Vec<u8>) {
    bytes.truncate(bytes.len() * 2 / 3);
}

#[tokio::test]
async fn a_chunk_under_the_wrong_key_is_named() {
    let w = written(12).await;
    w.bucket.put(&layout::chunk(ChunkSeq(4)), w.bucket.bytes(&layout::chunk(ChunkSeq(5))));
    let error = restored(&w).await.0.unwrap_err().to_string();
    assert!(error.contains(&layout::chunk(ChunkSeq(4))) && error.contains("it is chunk 5"), "{error}");
    let other = ObjectLog::new(KeyedBucket::without_keys(w.bucket.clone()), "other");
    let error = restore(&other, &mut Collect::default()).await.unwrap_err().to_string();
    assert!(error.contains("belongs to cluster test"), "{error}");
}

#[tokio::test]
async fn a_chunk_that_does_not_continue_the_one_before_is_named() {
    let mut w = written(6).await;
    let mut stale = Writer::new(&w.bucket);
    // Chunk 7 of another history, with different indexes.
    stale.at = w.at;
    stale.term = Term(3);
    stale.at.last_index = LogIndex(1_000);
    let chunk = stale.next(stale.make(1));
    w.bucket.put(&layout::chunk(ChunkSeq(7)), chunk.file.bytes);
    let error = restored(&w).await.0.unwrap_err().to_string();
    assert!(error.contains(&layout::chunk(ChunkSeq(7))) && error.contains("index 1001"), "{error}");
    // The term must not decrease either.
    w.bucket.remove(&layout::chunk(ChunkSeq(7)));
    w.term = Term(2);
    let chunk = NewMeta::seal_at(&w);
    w.bucket.put(&layout::chunk(ChunkSeq(7)), chunk);
    let error = restored(&w).await.0.unwrap_err().to_string();
    assert!(error.contains("in term 3"), "{error}");
}

struct NewMeta;

impl NewMeta {
    fn seal_at(w: &Writer) -> bytes::Bytes {
        log::NewChunk::encode(w.meta(), &[]).unwrap().file.bytes
    }
}

#[tokio::test]
async fn a_snapshot_and_the_log_after_it_restore() {
    let mut w = written(15).await;
    let checked = snapshot(&w, None).await;
    assert!(checked.manifest().parts.len() > 3, "{} parts", checked.manifest().parts.len());
    for _ in 0..5 {
        w.append(3).await;
    }
    let (result, sink) = restores_whole(&w).await;
    assert_eq!(result.snapshot.unwrap().last_index, checked.index());
    assert_eq!(sink.base, Some(checked.index()));
    // The chunks that it covers are not needed.
    for seq in 1..15 {
        w.bucket.remove(&layout::chunk(ChunkSeq(seq)));
    }
    restores_whole(&w).await;
}

#[tokio::test]
async fn a_bad_snapshot_falls_back_to_an_older_one_where_that_loses_nothing() {
    for damage in [flip, cut] {
        let mut w = written(15).await;
        let first = snapshot(&w, None).await;
        for _ in 0..5 {
            w.append(3).await;
        }
        let second = snapshot(&w, Some(&first)).await;
        w.append(2).await;
        let own = second.manifest().parts.iter().find(|part| !first.manifest().parts.contains(part)).unwrap();
        for key in [own.key.clone(), layout::snapshot_manifest(second.index())] {
            let good = w.bucket.bytes(&key);
            w.bucket.change(&key, damage);
            let (result, sink) = restores_whole(&w).await;
            assert_eq!(sink.base, Some(first.index()));
            assert_eq!(result.passed_over[0].key(), Some(key.as_str()));

            // Without a chunk in between, the fallback would lose data. It is refused, and the error names the bad
            // object.
            let between = layout::chunk(ChunkSeq(17));
            let chunk = w.bucket.bytes(&between);
            w.bucket.remove(&between);
            let error = restored(&w).await.0.unwrap_err().to_string();
            assert!(error.contains(&key) && error.contains("17"), "{error}");
            w.bucket.put(&between, chunk);
            w.bucket.put(&key, good);
        }
    }
}

#[tokio::test]
async fn a_missing_or_wrong_part_falls_back_to_the_log() {
    let mut w = written(15).await;
    let checked = snapshot(&w, None).await;
    w.append(2).await;
    let parts = &checked.manifest().parts;
    let good = w.bucket.bytes(&parts[1].key);
    w.bucket.put(&parts[1].key, w.bucket.bytes(&parts[2].key));
    let (result, sink) = restores_whole(&w).await;
    assert!(result.passed_over[0].to_string().contains("not the part that snapshot"), "{:?}", result.passed_over);
    assert_eq!(sink.base, None);
    w.bucket.remove(&parts[1].key);
    let (result, _) = restores_whole(&w).await;
    assert!(matches!(result.passed_over[0], ReadError::Missing { .. }));
    w.bucket.put(&parts[1].key, good);
    assert!(restores_whole(&w).await.0.passed_over.is_empty());
}

#[tokio::test]
async fn a_snapshot_that_reaches_beyond_the_log_is_refused() {
    let w = written(15).await;
    snapshot(&w, None).await;
    for seq in 1..=15 {
        w.bucket.remove(&layout::chunk(ChunkSeq(seq)));
    }
    let error = restored(&w).await.0.unwrap_err().to_string();
    assert!(error.contains("the object log ends at chunk 0"), "{error}");
}

#[tokio::test]
async fn segments_restore_with_and_without_their_chunks() {
    let mut w = written(20).await;
    let merged = merge_all(&w.log, &merge_all_policy()).await.unwrap();
    assert_eq!(merged.iter().map(|segment| segment.chunks().len()).sum::<usize>(), 19);
    assert!(merge_all(&w.log, &merge_all_policy()).await.unwrap().is_empty(), "chunks are merged only once");
    restores_whole(&w).await;
    for seq in [2, 3, 4, 7, 8, 12, 19] {
        w.bucket.remove(&layout::chunk(ChunkSeq(seq)));
    }
    restores_whole(&w).await;
    w.append(4).await;
    let (_, sink) = restores_whole(&w).await;
    let seqs: Vec<u64> = sink.chunks.iter().map(|chunk| chunk.seq.0).collect();
    assert_eq!(seqs, (1..=21).collect::<Vec<_>>());
}

#[tokio::test]
async fn segments_and_chunks_substitute_for_each_other_when_damaged() {
    let w = written(20).await;
    merge_all(&w.log, &merge_all_policy()).await.unwrap();
    let segment = layout::segment(ChunkSeq(5), ChunkSeq(8));
    let good = w.bucket.bytes(&segment);
    w.bucket.change(&segment, flip);
    assert_eq!(restores_whole(&w).await.0.passed_over[0].key(), Some(segment.as_str()));
    w.bucket.remove(&layout::chunk(ChunkSeq(6)));
    let error = restored(&w).await.0.unwrap_err().to_string();
    assert!(error.contains(&segment) && error.contains("chunks 6 to 6"), "{error}");
    w.bucket.put(&segment, good);
    w.bucket.change(&layout::chunk(ChunkSeq(7)), cut);
    assert!(restores_whole(&w).await.0.passed_over.is_empty());
}

#[tokio::test]
async fn a_void_seal_within_a_segments_range_is_ignored() {
    let w = written(20).await;
    merge_all(&w.log, &merge_all_policy()).await.unwrap();
    let mut late = Writer::new(&w.bucket);
    late.at.seq = ChunkSeq(5);
    late.session = Session(1234);
    w.bucket.put(&layout::chunk(ChunkSeq(6)), NewMeta::seal_at(&late));
    restores_whole(&w).await;
}

#[tokio::test]
async fn a_void_seal_is_not_merged() {
    let mut w = written(5).await;
    let end = w.at;
    for _ in 0..10 {
        w.append(2).await;
    }
    // One node merges chunks 5 to 9 and deletes them. A stalled Primary then seals at what it saw as the log's end.
    // Another node, which listed chunks 4 to 6 earlier, reads chunk 6 only now.
    merge_run(&w, 5, 9).await.unwrap();
    let mut late = Writer::new(&w.bucket);
    late.at = end;
    late.term = w.term;
    late.session = Session(1234);
    w.bucket.put(&layout::chunk(ChunkSeq(6)), NewMeta::seal_at(&late));
    for seq in 7..=9 {
        w.bucket.remove(&layout::chunk(ChunkSeq(seq)));
    }
    let error = merge_run(&w, 4, 6).await.unwrap_err().to_string();
    assert!(error.contains("it does not belong to the log"), "{error}");
    // A run whose next chunk is already in a segment can still be merged.
    merge_run(&w, 3, 4).await.unwrap();
    restores_whole(&w).await;
}

#[tokio::test]
async fn a_snapshot_in_the_middle_of_a_segment_restores() {
    let mut w = written(7).await;
    snapshot(&w, None).await;
    for _ in 0..6 {
        w.append(2).await;
    }
    // The segment starts before the snapshot, as when a snapshot appears during a merge.
    merge_run(&w, 4, 12).await.unwrap();
    for seq in 1..=12 {
        w.bucket.remove(&layout::chunk(ChunkSeq(seq)));
    }
    let (_, sink) = restores_whole(&w).await;
    assert_eq!(sink.base.map(|base| base.0 > 0), Some(true));
    assert_eq!(sink.chunks[0].seq, ChunkSeq(8));
}

#[tokio::test]
async fn catch_up_returns_missing_entries_or_needs_a_snapshot() {
    let mut w = written(10).await;
    let from = w.at;
    let before = w.entries.len();
    for _ in 0..6 {
        w.append(2).await;
    }
    let mut sink = Collect { next_position: from.next_position.0, ..Collect::default() };
    match catch_up(&w.log, from, from.last_index, None, &mut sink).await.unwrap() {
        CaughtUp::End(end) => assert_eq!(end, w.at),
        other => panic!("{other:?}"),
    }
    assert_eq!(sink.entries, w.entries[before..]);
    // Only a snapshot still covers the missing entries.
    let middle = w.at;
    snapshot(&w, None).await;
    w.append(2).await;
    for seq in 1..=16 {
        w.bucket.remove(&layout::chunk(ChunkSeq(seq)));
    }
    let mut sink = Collect::default();
    let behind = catch_up(&w.log, from, from.last_index, None, &mut sink).await.unwrap();
    assert!(matches!(behind, CaughtUp::NeedsSnapshot));
    // A node that has all the snapshot's entries starts from there.
    let mut sink = Collect { next_position: middle.next_position.0, ..Collect::default() };
    match catch_up(&w.log, from, middle.last_index, None, &mut sink).await.unwrap() {
        CaughtUp::End(end) => assert_eq!((end, sink.entries.len()), (w.at, 2)),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn catch_up_of_an_up_to_date_node_costs_one_list() {
    let mut w = written(10).await;
    let from = w.at;
    w.bucket.calls.store(0, SeqCst);
    let mut sink = Collect { next_position: from.next_position.0, ..Collect::default() };
    let caught_up = catch_up(&w.log, from, from.last_index, None, &mut sink).await.unwrap();
    assert!(matches!(caught_up, CaughtUp::End(end) if end == from));
    assert_eq!(w.bucket.calls.load(SeqCst), 1);
    w.append(2).await;
    w.bucket.calls.store(0, SeqCst);
    let caught_up = catch_up(&w.log, from, from.last_index, None, &mut sink).await.unwrap();
    assert!(matches!(caught_up, CaughtUp::End(end) if end == w.at));
    assert_eq!(w.bucket.calls.load(SeqCst), 2, "a list and the chunk");
}

#[tokio::test]
async fn an_earlier_listing_is_used_once_and_only_if_it_reaches_the_start() {
    let mut w = written(10).await;
    let from = w.at;
    let before = w.log.list_chunks(listed_after(from.seq)).await.unwrap();
    w.append(2).await;
    w.bucket.calls.store(0, SeqCst);
    let mut sink = Collect { next_position: from.next_position.0, ..Collect::default() };
    // Chunks created after the listing are found when the seal conflicts with them (R4).
    let caught_up = catch_up(&w.log, from, from.last_index, Some(before.clone()), &mut sink).await.unwrap();
    assert!(matches!(caught_up, CaughtUp::End(end) if end == from));
    assert_eq!(w.bucket.calls.load(SeqCst), 0);
    let from = w.at;
    let caught_up = catch_up(&w.log, from, from.last_index, Some(before), &mut sink).await.unwrap();
    assert!(matches!(caught_up, CaughtUp::End(end) if end == from), "not that the log is shorter: {caught_up:?}");
    assert_eq!(w.bucket.calls.load(SeqCst), 1);
    // If a listed chunk no longer exists, the log is listed again.
    let mut wrong = w.log.list_chunks(listed_after(from.seq)).await.unwrap();
    let last = *wrong.chunks.last().unwrap();
    wrong.chunks.push(ListedChunk { seq: last.seq.next(), ..last });
    let caught_up = catch_up(&w.log, from, from.last_index, Some(wrong), &mut sink).await.unwrap();
    assert!(matches!(caught_up, CaughtUp::End(end) if end == w.at), "{caught_up:?}");
}

#[tokio::test]
async fn a_log_that_ends_before_the_known_end_is_reported_as_shorter() {
    let mut w = written(10).await;
    w.append(2).await;
    let seen = w.at;
    w.bucket.remove(&layout::chunk(seen.seq));
    let shorter = catch_up(&w.log, seen, seen.last_index, None, &mut Collect::default()).await.unwrap();
    assert!(matches!(shorter, CaughtUp::Shorter), "{shorter:?}");
}

#[tokio::test]
async fn a_failing_store_is_an_error_and_not_an_empty_log() {
    let w = written(10).await;
    w.bucket.calls.store(0, SeqCst);
    w.bucket.stop_at.store(3, SeqCst);
    match restored(&w).await.0 {
        Err(RestoreError::Read(ReadError::Store(error))) => assert!(error.to_string().contains("stopped")),
        other => panic!("{other:?}"),
    }
    let _: Arc<MemBucket> = w.bucket.clone();
}
