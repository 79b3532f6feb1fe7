//! Bootstrapping a new cluster, on an in-memory bucket.

use crate::support;
use netsy_bucket::encryption::KeyedBucket;

use bytes::Bytes;
use netsy_api::file::FileHeader;
use netsy_api::ids::{ChunkSeq, LeaseId, LogIndex, NodeId, Position, Revision, Session, Term, UnixMillis};
use netsy_api::log::{Entry, Mutation};
use netsy_bucket::format::{ChunkMeta, crc};
use netsy_bucket::log::{NewChunk, ObjectLog};
use netsy_bucket::snapshot::bootstrap::{InitialData, LogStart, begin};
use netsy_objects::calls::ObjectKind;
use netsy_objects::{BucketConfig, layout};
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use support::*;

/// What `netsy export` of release 0.5.0 wrote for one key.
fn file(value: &'static str) -> Bytes {
    made_at(1, value)
}

fn made_at(time: i64, value: &'static str) -> Bytes {
    let put = Mutation::Put {
        key: Bytes::from_static(b"key"),
        value: Bytes::from_static(value.as_bytes()),
        create_revision: Revision(70),
        version: 1,
        lease: LeaseId(0),
    };
    let entry =
        Entry { index: LogIndex(1), term: Term(1), time: UnixMillis(1), revision: Revision(70), mutations: vec![put] };
    let meta = ChunkMeta {
        cluster_id: "bootstrap".to_owned(),
        node_id: NodeId::new("bootstrap").expect("a name"),
        session: Session(0),
        seq: ChunkSeq(1),
        term: Term(1),
        first_index: LogIndex(1),
        last_index: LogIndex(0),
        first_position: Position(1),
        last_position: Position(0),
        created_at: UnixMillis(time),
    };
    NewChunk::encode(meta, &[Arc::new(entry)]).expect("a file").file.bytes
}

const BEGUN: LogStart = LogStart::Keys(InitialData { entries: 1, revision: Revision(70) });

fn log(bucket: &Arc<MemBucket>) -> ObjectLog {
    ObjectLog::new(KeyedBucket::without_keys(bucket.clone()), CLUSTER)
}

/// A bucket whose node wrote the bootstrap chunk, then exited before it created the cluster.
async fn interrupted(value: &'static str) -> Arc<MemBucket> {
    let bucket = MemBucket::new();
    bucket.put(layout::BOOTSTRAP, file(value));
    assert_eq!(begin(&log(&bucket)).await.expect("begun"), BEGUN);
    bucket
}

#[tokio::test]
async fn the_file_is_not_read_if_a_log_exists() {
    let mut w = Writer::new(&MemBucket::new());
    w.seal(1).await;
    assert_eq!(begin(&w.log).await.expect("a seal is not a bootstrap chunk"), LogStart::Log { file: false });
    w.append(3).await;
    w.bucket.put(layout::BOOTSTRAP, "left there for years, and damaged by now");
    assert_eq!(begin(&w.log).await.expect("it does not count"), LogStart::Log { file: true });
}

#[tokio::test]
async fn a_bootstrap_interrupted_at_any_call_is_resumed() {
    let mut calls = 0;
    for applies in [false, true] {
        for stop_at in 1.. {
            let bucket = MemBucket::new();
            bucket.put(layout::BOOTSTRAP, file("a"));
            bucket.last_call_applies.store(applies, SeqCst);
            bucket.stop_at.store(stop_at, SeqCst);
            let ended = begin(&log(&bucket)).await;
            bucket.stop_at.store(0, SeqCst);
            let chunks = bucket.keys_below(layout::LOG);
            assert!(chunks.is_empty() || chunks == [layout::chunk(ChunkSeq(1))], "{chunks:?}");
            assert_eq!(begin(&log(&bucket)).await.expect("begun"), BEGUN, "after call {stop_at}");
            let chunk = log(&bucket).read_chunk(ChunkSeq(1)).await.expect("whole").expect("there");
            assert_eq!(chunk.entries.len(), 1);
            if ended.is_ok() {
                break;
            }
            calls += 1;
        }
    }
    assert!(calls >= 8, "{calls} calls were the last");
}

#[tokio::test]
async fn a_file_replaced_during_bootstrap_is_an_error() {
    let bucket = interrupted("a").await;
    bucket.put(layout::BOOTSTRAP, file("b"));
    let error = begin(&log(&bucket)).await.expect_err("the intended file is ambiguous").to_string();
    let first = layout::chunk(ChunkSeq(1));
    assert!(error.contains("bootstrap.netsy: it was replaced") && error.contains(&first), "{error}");
    // The first remedy that the error names.
    let other = bucket.copy_of();
    other.remove(&first);
    assert_eq!(begin(&log(&other)).await.expect("bootstrapped again"), BEGUN);
    // The second remedy.
    bucket.remove(layout::BOOTSTRAP);
    assert_eq!(begin(&log(&bucket)).await.expect("the one before"), BEGUN);
}

#[tokio::test]
async fn a_reencoded_file_with_the_same_entries_is_accepted() {
    let bucket = interrupted("a").await;
    bucket.put(layout::BOOTSTRAP, made_at(2, "a"));
    assert_eq!(begin(&log(&bucket)).await.expect("nothing is to be decided"), BEGUN);
}

#[tokio::test]
async fn an_unusable_file_is_refused_with_a_remedy() {
    let whole = file("a");
    let mut of_a_cluster = Writer::new(&MemBucket::new());
    let entries = of_a_cluster.make(3);
    let newer = |schema_version| {
        let header = FileHeader { schema_version, ..FileHeader::default() }.encode_to_vec();
        let mut bytes = vec![header.len() as u8];
        bytes.extend(header);
        let crc = crc::mask(crc::checksum(&bytes));
        bytes.extend(crc.to_le_bytes());
        Bytes::from(bytes)
    };
    let cases = [
        (Bytes::new(), "damaged", "upload the complete file"),
        (Bytes::from_static(b"no such file"), "damaged", "upload the complete file"),
        (whole.slice(..20), "damaged", "upload the complete file"),
        (whole.slice(..whole.len() - 1), "damaged", "upload the complete file"),
        (of_a_cluster.next(entries).file.bytes, "it is chunk 1 of cluster test", "upload the complete file"),
        (newer(99), "schema version 99", "use a newer netsy"),
    ];
    for (bytes, what, to_do) in cases {
        let bucket = MemBucket::new();
        bucket.put(layout::BOOTSTRAP, bytes);
        let error = begin(&log(&bucket)).await.expect_err(what).to_string();
        assert!(error.contains("bootstrap.netsy") && error.contains(what) && error.contains(to_do), "{error}");
        assert_eq!(bucket.keys(), [layout::BOOTSTRAP], "nothing was begun");
    }
}

/// The file could be larger than memory, such as another tool's backup.
#[tokio::test]
async fn a_foreign_file_is_not_read_whole() {
    let dir = tempfile::tempdir().expect("a directory");
    let buckets = netsy_objects::open(&BucketConfig::file(dir.path())).await.expect("a bucket");
    std::fs::write(dir.path().join(layout::BOOTSTRAP), vec![7u8; 1 << 20]).expect("put there");
    begin(&ObjectLog::new(KeyedBucket::without_keys(buckets.data), CLUSTER)).await.expect_err("it is no file of ours");
    let read = &buckets.metrics.of(ObjectKind::Other).reads.bytes;
    assert!(read.count() > 0 && read.sum() < 100_000.0, "{} bytes were read", read.sum());
}

#[tokio::test]
async fn without_a_file_a_cluster_starts_empty() {
    let bucket = MemBucket::new();
    assert_eq!(begin(&log(&bucket)).await.expect("nothing"), LogStart::Nothing);
    assert!(bucket.keys().is_empty());
}
