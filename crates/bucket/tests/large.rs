//! Objects with a large decoded size: a request that deletes millions of keys is one entry, and a log may compress to
//! almost nothing.

mod support;

use bytes::Bytes;
use futures::StreamExt;
use netsy_api::ids::{ChunkSeq, LeaseId, Revision, UnixMillis};
use netsy_api::log::{Entry, Mutation};
use netsy_bucket::log::Created;
use netsy_bucket::upkeep::merge::{MergePolicy, merge_all};
use std::sync::Arc;
use std::time::Duration;
use support::*;

const MIB: usize = 1 << 20;
/// Serializes the tests, which use much memory or measure it.
static ALONE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

fn resident_bytes() -> usize {
    let pages = std::fs::read_to_string("/proc/self/statm").unwrap();
    pages.split(' ').nth(1).unwrap().parse::<usize>().unwrap() * 4096
}

/// Appends a chunk with one entry of these mutations.
async fn append(w: &mut Writer, mutations: Vec<Mutation>) {
    let entry = Entry {
        index: w.at.last_index.next(),
        term: w.term,
        time: UnixMillis(1),
        revision: w.at.revision.next(),
        mutations,
    };
    let chunk = w.next(vec![Arc::new(entry)]);
    assert!(matches!(w.log.create(&chunk).await.unwrap(), Created::Landed));
}

/// A log of chunks that each decode to 32 MiB and are stored in a few KiB.
async fn compressible(chunks: usize) -> Writer {
    let mut w = Writer::new(&MemBucket::new());
    let value = Bytes::from(vec![0; 32 * MIB]);
    for _ in 0..chunks {
        let key = Bytes::from_static(b"k");
        let value = value.clone();
        let put = Mutation::Put { key, value, create_revision: Revision(2), version: 1, lease: LeaseId(0) };
        append(&mut w, vec![put]).await;
    }
    w
}

#[tokio::test]
async fn a_segment_is_bounded_by_decoded_size() {
    let _alone = ALONE.lock().await;
    let w = compressible(12).await;
    let merged = merge_all(&w.log, &MergePolicy { run_chunks_min: 2, ..MergePolicy::default() }).await.unwrap();
    let chunks: Vec<usize> = merged.iter().map(|segment| segment.chunks().len()).collect();
    assert_eq!(chunks, [3, 3, 3, 2], "of 32 MiB each, but for the newest");
}

mod suite_large {
    use super::*;

    #[tokio::test]
    async fn an_entry_of_more_than_a_gibibyte_is_stored_and_read() {
        let _alone = ALONE.lock().await;
        let mut w = Writer::new(&MemBucket::new());
        let key = Bytes::from(vec![b'k'; MIB]);
        append(&mut w, vec![Mutation::Delete { key }; 1_030]).await;
        let read = w.log.read_chunk(ChunkSeq(1)).await.unwrap().unwrap();
        assert!(read.entries == w.entries);
    }

    #[tokio::test(flavor = "multi_thread")]
    #[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
    async fn what_is_read_ahead_is_bounded_by_decoded_size() {
        let _alone = ALONE.lock().await;
        let w = compressible(40).await;
        let plan = w.log.list(ChunkSeq(0)).await.unwrap().plan(ChunkSeq(0), &Default::default()).unwrap();
        let before = resident_bytes();
        let mut pieces = w.log.read(plan);
        let mut entries = 0;
        while let Some(piece) = pieces.next().await {
            entries += piece.unwrap().entries.len();
            if entries == 1 {
                // Let the read-ahead continue while the consumer holds the first piece.
                tokio::time::sleep(Duration::from_secs(1)).await;
                let more = resident_bytes().saturating_sub(before) / MIB;
                assert!(more < 400, "{more} MiB");
            }
        }
        assert_eq!(entries, 40);
    }
}
