//! Metrics of bucket calls and of the HTTP requests that they cause.

use crate::common;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use common::fake::{DIALECTS, start};
use netsy_fakestore::{Calls, Fault, FaultKind, Op};
use netsy_objects::BucketConfig;
use netsy_objects::calls::{CallCounts, CallOutcome, ObjectKind};
use netsy_objects::resolve::{Resolved, create_resolved};

const KEY: &str = "log/00000000000000000001.netsy";

/// The non-zero counts, by outcome.
fn ends(counts: &CallCounts) -> Vec<(&'static str, u64)> {
    let all = CallOutcome::OF_READS.iter().chain(CallOutcome::OF_WRITES);
    let found: BTreeMap<&str, u64> = all.map(|end| (end.label(), counts.count_of(*end))).collect();
    found.into_iter().filter(|(_, count)| *count > 0).collect()
}

#[tokio::test]
async fn a_retried_write_counts_both_attempts() {
    for dialect in DIALECTS {
        let (fake, buckets) = start(dialect).await;
        fake.inject(Fault::new(Calls::new(Op::Put, KEY), FaultKind::StatusBefore(503)).once());
        let created = create_resolved(&*buckets.data, KEY, Bytes::from_static(b"mine"), &|b| b == b"mine").await;
        assert!(matches!(created, Ok(Resolved::Mine(_))), "{created:?}");
        let chunks = buckets.metrics.of(ObjectKind::Chunk);
        assert_eq!(ends(&chunks.writes), [("success", 1), ("unknown", 1)]);
        assert_eq!((chunks.writes.seconds.count(), chunks.writes.bytes.count()), (2, 1));
        assert_eq!(chunks.writes.bytes.sum(), 4.0);
        assert_eq!(ends(&chunks.reads), [("missing", 1)]);
        assert_eq!(chunks.retries.load(Ordering::Relaxed), 1);
        buckets.control.list("log/", None, 10).await.expect("listed");
        assert_eq!(ends(&chunks.reads), [("missing", 1), ("success", 1)]);
        let requests: Vec<_> = buckets.metrics.requests.counts().collect();
        assert_eq!(requests, [("GET", "4xx", 1), ("LIST", "2xx", 1), ("PUT", "2xx", 1), ("PUT", "5xx", 1)]);
    }
}

#[tokio::test]
async fn each_kind_of_object_is_counted_separately() {
    let dir = tempfile::tempdir().expect("a directory");
    let buckets = netsy_objects::open(&BucketConfig::file(dir.path())).await.expect("a bucket");
    let keys =
        ["cluster.json", "elector.json", "nodes/a.json", KEY, "segments/1-2", "snapshots/1/x", "bootstrap.netsy"];
    for (key, kind) in keys.into_iter().zip(ObjectKind::ALL) {
        for _ in 0..2 {
            buckets.control.create(key, Bytes::from_static(b"x")).await.expect("a response");
        }
        buckets.data.delete(key).await.expect("deleted");
        let counts = buckets.metrics.of(kind);
        assert_eq!(ends(&counts.writes), [("conflict", 1), ("success", 1)], "{key}");
        assert_eq!(ends(&counts.deletes), [("success", 1)], "{key}");
    }
    // A cancelled write may have been applied.
    drop(futures::FutureExt::now_or_never(buckets.data.create(KEY, Bytes::from_static(b"x"))));
    assert_eq!(buckets.metrics.of(ObjectKind::Chunk).writes.count_of(CallOutcome::Unknown), 1);
}
