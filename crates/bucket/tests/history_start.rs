//! The start of the restorable range, as the bucket check reports it.

use crate::support;

use netsy_api::ids::{ChunkSeq, Revision, UnixMillis};
use netsy_bucket::control::manifest::SnapshotManifest;
use netsy_bucket::snapshot::{SnapshotOptions, write_snapshot};
use netsy_bucket::verify::{HistoryStart, ScrubBudget, Verdict, Verifier};
use netsy_objects::layout;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use support::*;

const NO_CONTENT: ScrubBudget = ScrubBudget { objects: 0, bytes: 0, time: Duration::from_secs(60), is_rationed: false };
const LOG_START: HistoryStart = HistoryStart { revision: Revision(1), time: None };

/// Appends three chunks and writes a snapshot.
async fn snapshot(w: &mut Writer, created_at: i64) -> SnapshotManifest {
    for _ in 0..3 {
        w.append(5).await;
    }
    let bucket = unkeyed(&w.bucket);
    let written = write_snapshot(&bucket, w.spec(created_at), stream_of(w.rows()), None, SnapshotOptions::default());
    SnapshotManifest::clone(written.await.unwrap().manifest())
}

fn at(snapshot: &SnapshotManifest) -> Option<HistoryStart> {
    Some(HistoryStart { revision: snapshot.revision, time: Some(snapshot.created_at) })
}

async fn start(verifier: &mut Verifier, w: &Writer) -> Option<HistoryStart> {
    let verdict = verifier.check(&w.log, w.at, NO_CONTENT).await;
    assert!(!matches!(verdict, Verdict::Inconclusive(_)), "{verdict:?}");
    verifier.history_start()
}

#[tokio::test]
async fn history_starts_at_the_oldest_snapshot_without_a_later_gap() {
    let mut w = Writer::new(&MemBucket::new());
    let mut verifier = Verifier::default();
    assert_eq!(verifier.history_start(), None);
    let first = snapshot(&mut w, 10).await;
    let second = snapshot(&mut w, 20).await;
    let third = snapshot(&mut w, 30).await;
    w.append(1).await;
    w.append(1).await;
    assert_eq!(start(&mut verifier, &w).await, Some(LOG_START));
    w.bucket.remove(&layout::chunk(first.seq));
    assert_eq!(start(&mut verifier, &w).await, at(&first));
    assert_eq!(verifier.history_start().unwrap().time, Some(UnixMillis(10)));
    w.bucket.remove(&layout::chunk(first.seq.next()));
    assert_eq!(start(&mut verifier, &w).await, at(&second));
    w.bucket.remove(&layout::snapshot_manifest(second.last_index));
    assert_eq!(start(&mut verifier, &w).await, at(&third));
    w.bucket.remove(&layout::chunk(third.seq.next()));
    assert_eq!(start(&mut verifier, &w).await, None, "the newest state cannot be restored");
}

#[tokio::test]
async fn a_repeated_check_reads_no_old_manifest_again() {
    let mut w = Writer::new(&MemBucket::new());
    let mut verifier = Verifier::default();
    let first = snapshot(&mut w, 10).await;
    snapshot(&mut w, 20).await;
    let mut calls = vec![];
    for check in 0..3 {
        if check == 1 {
            w.bucket.remove(&layout::chunk(ChunkSeq(1)));
        }
        let before = w.bucket.calls.load(SeqCst);
        assert_eq!(start(&mut verifier, &w).await, if check == 0 { Some(LOG_START) } else { at(&first) });
        calls.push(w.bucket.calls.load(SeqCst) - before);
    }
    assert_eq!(calls[1..], [calls[0] + 1, calls[0]]);
}
