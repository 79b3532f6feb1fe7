//! A throttling store gets few requests, however many callers retry.

use std::time::Instant;

use bytes::Bytes;
use netsy_fakestore::{Calls, Dialect, Fault, FaultKind};
use netsy_objects::ErrorKind;
use netsy_objects::resolve::{Resolved, create_resolved};

use crate::common::fake::{DIALECTS, start};

const KEY: &str = "log/00000000000000000001.netsy";

#[tokio::test(flavor = "multi_thread")]
async fn the_data_and_control_buckets_share_one_retry_budget() {
    for (dialect, kind) in [
        (Dialect::S3, FaultKind::StatusBefore(503)),
        (Dialect::S3, FaultKind::StatusBefore(502)),
        (Dialect::Azure, FaultKind::Rejected(500, "OperationTimedOut")),
        (Dialect::Gcs, FaultKind::StatusBefore(429)),
        (Dialect::Azure, FaultKind::Rejected(400, "ThrottlingException")),
    ] {
        let (fake, buckets) = start(dialect).await;
        let storm = fake.inject(Fault::new(Calls::all(), kind));
        let started = Instant::now();
        for n in 0..20 {
            let error = buckets.data.create(&format!("log/{n}"), Bytes::new()).await.unwrap_err();
            assert!(error.is_retryable(), "{error}");
        }
        let keys: Vec<String> = (20..40).map(|n| format!("log/{n}")).collect();
        let writes = keys.iter().map(|key| buckets.control.create(key, Bytes::new()));
        let errors: Vec<_> = futures::future::join_all(writes).await.into_iter().map(Result::unwrap_err).collect();
        // Five probes fit into the first second.
        assert!(storm.hits() <= 26 + started.elapsed().as_secs(), "{dialect:?}: {} requests", storm.hits());
        for error in errors.iter().filter(|error| error.reason.contains("not sent")) {
            assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
        }

        fake.clear_faults();
        let created = create_resolved(&*buckets.data, KEY, Bytes::from_static(b"mine"), &|b| b == b"mine").await;
        assert!(matches!(created, Ok(Resolved::Mine(_))), "{created:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn throttling_with_another_client_error_status_is_retried() {
    for dialect in DIALECTS {
        let (fake, buckets) = start(dialect).await;
        fake.put_object(KEY, "x");
        for (status, code) in [(400, "Throttling"), (400, "TooManyRequests"), (403, "RequestLimitExceeded")] {
            let throttle = || fake.inject(Fault::new(Calls::all(), FaultKind::Rejected(status, code)).once());
            throttle();
            let error = buckets.data.create(KEY, Bytes::new()).await.unwrap_err();
            assert!(error.kind == ErrorKind::Unavailable && error.reason.contains(code), "{error}");
            throttle();
            assert!(buckets.data.get(KEY).await.unwrap().is_some());
            // A HEAD, whose response has no error code.
            throttle();
            assert!(buckets.data.get_range(KEY, 0..0).await.unwrap().is_some());
        }
    }
}
