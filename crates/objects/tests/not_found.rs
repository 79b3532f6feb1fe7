//! A 404 means that something is missing only if it has the store's own error code.

use crate::common;
use crate::timing::PATIENCE;

use std::time::Duration;

use bytes::Bytes;
use common::fake::{DIALECTS, config, start, start_all};
use futures::future::join_all;
use netsy_fakestore::{Calls, FakeStore, Fault, FaultKind, Op};
use netsy_objects::resolve::{Resolved, swap_resolved};
use netsy_objects::{Bucket, BucketConfig, BucketError, Version, open};

const TRAEFIK: &str = "404 page not found\n";

/// Makes every kind of call, and expects each to fail.
async fn errors(bucket: &dyn Bucket) -> Vec<BucketError> {
    vec![
        bucket.get("key").await.unwrap_err(),
        bucket.get_range("key", 0..1).await.unwrap_err(),
        bucket.get_range("key", 0..0).await.unwrap_err(),
        bucket.download("key").await.unwrap_err(),
        bucket.list("", None, 1).await.unwrap_err(),
        bucket.create("key", Bytes::new()).await.unwrap_err(),
        bucket.swap("key", Some(&Version::new("1")), Bytes::new()).await.unwrap_err(),
        bucket.delete("key").await.unwrap_err(),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxys_404_is_an_outage_for_every_call() {
    for body in [TRAEFIK, "", "<html>/NoSuchKey was not found</html>", "<Error><Code>NoRoute</Code></Error>"] {
        join_all(start_all(PATIENCE, Duration::from_millis(20)).await.into_iter().map(async |(fake, buckets)| {
            let dialect = fake.dialect();
            let bucket = buckets.data;
            fake.inject(Fault::new(Calls::all(), FaultKind::Proxy(404, body)));
            for error in errors(&*bucket).await {
                assert!(error.is_retryable(), "{dialect:?} {body:?}: {error}");
                let reason = &error.reason;
                assert!(reason.contains("behind a proxy") && reason.contains("404 Not Found"), "{error}");
                assert!(!reason.contains("Bad Gateway"), "{error}");
            }
        }))
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_outlast_a_short_outage_behind_a_proxy() {
    for dialect in DIALECTS {
        let (fake, buckets) = start(dialect).await;
        let outage = |op| fake.inject(Fault::new(Calls::new(op, "key"), FaultKind::Proxy(404, TRAEFIK)).times(2));
        fake.put_object("key", "old");
        outage(Op::Get);
        assert_eq!(buckets.data.get_range("key", 0..0).await.unwrap(), Some(Bytes::new()));
        outage(Op::Get);
        let version = buckets.data.get("key").await.unwrap().unwrap().version;
        outage(Op::Put);
        let swapped = swap_resolved(&*buckets.data, "key", Some(&version), "new".into(), &|body| body == b"new").await;
        assert!(matches!(swapped, Ok(Resolved::Mine(_))), "{swapped:?}");
        outage(Op::Delete);
        buckets.data.delete("key").await.unwrap();
        assert_eq!(fake.object("key"), None);
        assert_eq!(buckets.data.get_range("key", 0..0).await.unwrap(), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_bucket_is_a_permanent_error_for_every_call() {
    for dialect in DIALECTS {
        let fake = FakeStore::start(dialect).await.unwrap();
        let bucket = open(&BucketConfig { bucket: "nowhere".into(), ..config(&fake) }).await.unwrap().data;
        for error in errors(&*bucket).await {
            assert!(error.reason.contains("does not exist"), "{dialect:?}: {error}");
            assert!(!error.is_retryable(), "{dialect:?}: {error}");
        }
    }
}
