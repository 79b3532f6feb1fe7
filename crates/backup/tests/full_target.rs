//! Expiry in a backup that takes no write.

use crate::log_fixture::append;
use netsy_api::ids::{ChunkSeq, LeaseId, LogIndex, NodeId, Position, Revision, Session, Term};
use netsy_api::log::{Entry, Mutation};
use netsy_backup::{Point, Retention, Timeline, Verification, backup, now};
use netsy_bucket::control::manifest::TermRun;
use netsy_bucket::encryption::KeyedBucket;
use netsy_bucket::format::LogPoint;
use netsy_bucket::snapshot::{SnapshotOptions, SnapshotSpec, write_snapshot};
use netsy_objects::fault::{BucketFault, BucketOp, FaultBucket};
use netsy_objects::{Bucket, BucketConfig, layout};
use netsy_runtime::progress::Progress;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const CLUSTER: &str = "full";

async fn open(path: &Path) -> Arc<dyn Bucket> {
    netsy_objects::open(&BucketConfig::file(path)).await.unwrap().data
}

async fn timeline(bucket: &KeyedBucket) -> Timeline {
    Timeline::open(bucket.clone(), &Progress::default()).await.unwrap()
}

async fn put(bucket: &KeyedBucket, index: u64) -> Entry {
    let revision = Revision(index as i64 + 1);
    let key = index.to_string().into();
    let put = Mutation::Put { key, value: "".into(), create_revision: revision, version: 1, lease: LeaseId(0) };
    let entry = Entry { index: LogIndex(index), term: Term(1), time: now(), revision, mutations: vec![put] };
    append(bucket, CLUSTER, entry.clone()).await;
    entry
}

async fn snapshot_of_first_entry(bucket: &KeyedBucket, entry: &Entry) {
    let Entry { index: last_index, term, revision, .. } = *entry;
    let spec = SnapshotSpec {
        cluster_id: CLUSTER.into(),
        node_id: NodeId::new("n1").unwrap(),
        session: Session(1),
        covers: LogPoint { seq: ChunkSeq(1), term, last_index, last_term: term, next_position: Position(2), revision },
        runs: vec![TermRun { term, last_index }],
        compact_revision: Revision(0),
        created_at: now(),
        version: "test".into(),
    };
    let rows = futures::stream::iter([Ok::<_, String>(Vec::from_iter(entry.rows(Position(1))))]);
    write_snapshot(bucket, spec, rows, None, SnapshotOptions::default()).await.unwrap();
}

#[tokio::test]
async fn a_full_target_deletes_old_points_and_keeps_its_latest_state() {
    let directory = tempfile::tempdir().unwrap();
    let source = KeyedBucket::without_keys(open(&directory.path().join("source")).await);
    let store = Arc::new(FaultBucket::new(open(&directory.path().join("backup")).await));
    let target = KeyedBucket::without_keys(store.clone());
    let back_up = async |retention| {
        backup(&timeline(&source).await, target.clone(), Some(Retention::For(retention)), Verification::Share).await
    };
    let latest = async || timeline(&target).await.state(Point::Latest, b"").await.unwrap().keys.len();

    snapshot_of_first_entry(&source, &put(&source, 1).await).await;
    put(&source, 2).await;
    back_up(Duration::from_hours(1)).await.unwrap();
    let first_chunk = layout::chunk(ChunkSeq(1));
    assert!(store.get(&first_chunk).await.unwrap().is_some());

    let retention = Duration::from_millis(50);
    tokio::time::sleep(2 * retention).await;
    put(&source, 3).await;
    for write in [BucketOp::Create, BucketOp::Swap] {
        store.inject(write, "", 0, u64::MAX, BucketFault::Refused);
    }
    let failure = back_up(retention).await.unwrap_err().to_string();
    assert!(failure.starts_with(&store.describe()) && failure.contains("a shorter --retention"), "{failure}");
    assert!(failure.ends_with("had expired, and were deleted"), "{failure}");
    assert!(store.get(&first_chunk).await.unwrap().is_none());
    assert_eq!(latest().await, 2);

    store.clear();
    let done = back_up(retention).await.unwrap();
    assert!(!done.copied.repaired, "the deleted points are not copied again");
    assert_eq!(latest().await, 3);
}

#[tokio::test]
async fn a_source_with_another_history_deletes_no_point() {
    let directory = tempfile::tempdir().unwrap();
    let bucket = async |name: &str| KeyedBucket::without_keys(open(&directory.path().join(name)).await);
    let source = bucket("source").await;
    let other = bucket("other").await;
    let target = bucket("backup").await;
    let back_up = async |source: &KeyedBucket, retention| {
        backup(&timeline(source).await, target.clone(), Some(Retention::For(retention)), Verification::Share).await
    };

    snapshot_of_first_entry(&source, &put(&source, 1).await).await;
    put(&source, 2).await;
    back_up(&source, Duration::from_hours(1)).await.unwrap();

    let retention = Duration::from_millis(50);
    tokio::time::sleep(2 * retention).await;
    for index in 1..=3 {
        put(&other, index).await;
    }
    let failure = back_up(&other, retention).await.unwrap_err().to_string();
    assert!(failure.contains("another cluster or history"), "{failure}");
    assert!(target.get(&layout::chunk(ChunkSeq(1))).await.unwrap().is_some());
}
