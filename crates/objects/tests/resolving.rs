//! The pitfalls of conditional writes over a network, on every dialect. Whatever happens to a response, the write is
//! applied once and its writer learns the outcome.

use crate::common;
use crate::timing::{eventually, ignore_stalls};

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use common::fake::{DIALECTS, RETRY_MAX_AGE, config, start, start_all, stop};
use netsy_fakestore::{Calls, Conditions, Dialect, FakeStore, Fault, FaultKind, Op};
use netsy_objects::resolve::{Resolved, create_resolved, swap_resolved};
use netsy_objects::{Bucket, BucketConfig, BucketError, CreateOutcome, ErrorKind, SwapOutcome, Version, open};
use tokio::time::Instant;

/// The request timeout. Short enough to wait for, so the tests use a clock that ignores stalls.
const TIMEOUT: Duration = Duration::from_secs(1);
const KEY: &str = "log/00000000000000000001.netsy";

async fn create(bucket: &dyn Bucket, text: &'static str) -> Result<Resolved, BucketError> {
    create_resolved(bucket, KEY, Bytes::from_static(text.as_bytes()), &move |b| b == text.as_bytes()).await
}

async fn swap(bucket: &dyn Bucket, from: &Version, text: &'static str) -> Result<Resolved, BucketError> {
    swap_resolved(bucket, KEY, Some(from), Bytes::from_static(text.as_bytes()), &move |b| b == text.as_bytes()).await
}

fn mine(resolved: Result<Resolved, BucketError>) -> Version {
    match resolved {
        Ok(Resolved::Mine(version)) => version,
        other => panic!("not mine: {other:?}"),
    }
}

fn puts(fake: &FakeStore) -> u64 {
    fake.calls(&Calls::new(Op::Put, KEY))
}

fn put_fault(kind: FaultKind) -> Fault {
    Fault::new(Calls::new(Op::Put, KEY), kind).once()
}

fn stored(fake: &FakeStore) -> String {
    fake.object(KEY).map_or_else(|| "(nothing)".into(), |b| String::from_utf8_lossy(&b).into_owned())
}

/// Faults that hide the outcome of a write that was applied.
fn after() -> Vec<FaultKind> {
    vec![
        FaultKind::StatusAfter(500),
        FaultKind::StatusAfter(503),
        FaultKind::StatusAfter(504),
        FaultKind::StatusAfter(408),
        FaultKind::CloseAfter,
        FaultKind::StallAfter(TIMEOUT * 2),
        FaultKind::NoVersion,
    ]
}

/// Faults after which the write was not applied.
fn before() -> Vec<FaultKind> {
    vec![
        FaultKind::StatusBefore(500),
        FaultKind::StatusBefore(503),
        FaultKind::StatusBefore(429),
        FaultKind::StatusBefore(408),
        FaultKind::CloseBefore,
        FaultKind::StallBefore(TIMEOUT * 2),
    ]
}

/// Runs one case on every dialect at once.
async fn on_every_dialect<F, R>(case: F)
where
    F: Fn(FakeStore, Arc<dyn Bucket>) -> R,
    R: Future<Output = ()>,
{
    on_every_dialect_with(RETRY_MAX_AGE, case).await;
}

async fn on_every_dialect_with<F, R>(retry_max_age: Duration, case: F)
where
    F: Fn(FakeStore, Arc<dyn Bucket>) -> R,
    R: Future<Output = ()>,
{
    // Opening a client blocks this task, which would use up the timeout of another dialect's request.
    let stores = start_all(TIMEOUT, retry_max_age).await;
    futures::future::join_all(stores.into_iter().map(|(fake, buckets)| case(fake, buckets.data))).await;
}

#[tokio::test]
async fn an_applied_create_with_a_lost_response_resolves_as_ours() {
    ignore_stalls();
    for kind in after() {
        on_every_dialect(async |fake, bucket| {
            let hits = fake.inject(put_fault(kind.clone()));
            let version = mine(create(&*bucket, "mine").await);
            assert_eq!((hits.hits(), stored(&fake).as_str()), (1, "mine"), "{kind:?}");
            assert_eq!(bucket.get(KEY).await.unwrap().unwrap().version, version);
            assert_eq!(puts(&fake), 1, "{kind:?}: written again before it was looked for");
        })
        .await;
    }
}

#[tokio::test]
async fn an_applied_swap_with_a_lost_response_resolves_as_ours() {
    ignore_stalls();
    for kind in after() {
        on_every_dialect(async |fake, bucket| {
            let first = mine(create(&*bucket, "first").await);
            let hits = fake.inject(put_fault(kind.clone()));
            let second = mine(swap(&*bucket, &first, "second").await);
            assert_eq!((hits.hits(), stored(&fake).as_str()), (1, "second"), "{kind:?}");
            assert_eq!(bucket.get(KEY).await.unwrap().unwrap().version, second);
            assert_eq!(puts(&fake), 2, "{kind:?}: written again before it was looked for");
            // The version from the read-back works for the next swap.
            mine(swap(&*bucket, &second, "third").await);
        })
        .await;
    }
}

#[tokio::test]
async fn a_write_that_was_not_applied_is_retried() {
    ignore_stalls();
    for kind in before() {
        on_every_dialect(async |fake, bucket| {
            let hits = fake.inject(put_fault(kind.clone()));
            let first = mine(create(&*bucket, "first").await);
            assert_eq!((hits.hits(), stored(&fake).as_str()), (1, "first"), "{kind:?}");
            let hits = fake.inject(put_fault(kind.clone()));
            mine(swap(&*bucket, &first, "second").await);
            assert_eq!((hits.hits(), stored(&fake).as_str()), (1, "second"), "{kind:?}");
            assert_eq!(puts(&fake), 4);
        })
        .await;
    }
}

/// S3 responds with 409 while another conditional write is in progress. It means neither a lost race nor an existing
/// object.
#[tokio::test]
async fn a_409_is_not_a_lost_race() {
    ignore_stalls();
    on_every_dialect(async |fake, bucket| {
        let conflict = || put_fault(FaultKind::StatusBefore(409)).times(2);
        fake.inject(conflict());
        let raw = bucket.create(KEY, Bytes::from_static(b"x")).await.unwrap_err();
        assert_eq!(raw.kind, ErrorKind::Unavailable, "mistaken for an existing key");
        let first = mine(create(&*bucket, "first").await);
        fake.inject(conflict());
        let raw = bucket.swap(KEY, Some(&first), Bytes::from_static(b"x")).await.unwrap_err();
        assert_eq!(raw.kind, ErrorKind::Unavailable, "mistaken for a lost race");
        mine(swap(&*bucket, &first, "second").await);
        assert_eq!((stored(&fake).as_str(), puts(&fake)), ("second", 6));
    })
    .await;
}

#[tokio::test]
async fn another_writers_object_is_returned() {
    ignore_stalls();
    for kind in [
        None,
        Some(FaultKind::CloseBefore),
        Some(FaultKind::StatusAfter(500)),
        Some(FaultKind::StallBefore(TIMEOUT * 2)),
    ] {
        on_every_dialect(async |fake, bucket| {
            fake.put_object(KEY, "theirs");
            let unclear = kind.is_some();
            if let Some(kind) = &kind {
                fake.inject(put_fault(kind.clone()));
            }
            let Resolved::Theirs(theirs) = create(&*bucket, "mine").await.unwrap() else { panic!("won") };
            assert_eq!((&theirs.object.bytes[..], theirs.ours_unclear), (&b"theirs"[..], unclear));
            let theirs = theirs.object.version;
            fake.put_object(KEY, "theirs still");
            if let Some(kind) = &kind {
                fake.inject(put_fault(kind.clone()));
            }
            let Resolved::Theirs(now) = swap(&*bucket, &theirs, "mine").await.unwrap() else { panic!("won") };
            assert_eq!(&now.object.bytes[..], b"theirs still");
            assert_eq!(stored(&fake), "theirs still");
        })
        .await;
    }
}

/// A conflict followed by no object means that it was garbage-collected. The caller lists again.
#[tokio::test]
async fn an_object_deleted_before_the_read_back_is_missing() {
    ignore_stalls();
    on_every_dialect(async |fake, bucket| {
        fake.inject(put_fault(FaultKind::StatusBefore(412)));
        assert!(matches!(create(&*bucket, "mine").await.unwrap(), Resolved::Missing));
        let first = mine(create(&*bucket, "first").await);
        fake.remove_object(KEY);
        assert!(matches!(swap(&*bucket, &first, "second").await.unwrap(), Resolved::Missing));
        assert!(fake.object(KEY).is_none(), "a swap made an object");
    })
    .await;
}

/// The ABA problem: S3's version is a function of the body, so a stale one matches again once the old bytes are back. A
/// nonce in every body prevents that.
#[tokio::test]
async fn equal_bodies_have_equal_versions_on_s3_and_nonces_keep_them_apart() {
    ignore_stalls();
    on_every_dialect(async |fake, bucket| {
        let first = mine(create(&*bucket, "a").await);
        let second = mine(swap(&*bucket, &first, "b").await);
        let third = mine(swap(&*bucket, &second, "a").await);
        let stale = bucket.swap(KEY, Some(&first), Bytes::from_static(b"lost update")).await.unwrap();
        match fake.dialect() {
            Dialect::S3 => assert_eq!((first, matches!(stale, SwapOutcome::Swapped(_))), (third, true)),
            Dialect::Gcs | Dialect::Azure => assert_eq!(stale, SwapOutcome::Conflict),
        }
        fake.remove_object(KEY);
        let first = mine(create(&*bucket, "a, nonce 1").await);
        let second = mine(swap(&*bucket, &first, "b, nonce 2").await);
        mine(swap(&*bucket, &second, "a, nonce 3").await);
        assert_eq!(bucket.swap(KEY, Some(&first), Bytes::from_static(b"x")).await.unwrap(), SwapOutcome::Conflict);
    })
    .await;
}

/// Throttling that ends within `retry_max_age` is waited out. Longer throttling gives a retryable error, and the same
/// call succeeds afterwards.
#[tokio::test]
async fn throttling_that_outlasts_the_retries_is_a_retryable_error() {
    ignore_stalls();
    let slow_down = |n| Fault::new(Calls::all(), FaultKind::StatusBefore(503)).times(n);
    let max_age = Duration::from_secs(3);
    on_every_dialect_with(max_age, async |fake, bucket| {
        let storm = fake.inject(slow_down(6));
        let first = mine(create(&*bucket, "first").await);
        assert_eq!(storm.hits(), 6);

        let storm = fake.inject(slow_down(u64::MAX));
        let started = Instant::now();
        let error = swap(&*bucket, &first, "second").await.unwrap_err();
        assert!(error.is_retryable(), "{error}");
        assert!(error.to_string().contains("SlowDown"), "{error}");
        assert!(started.elapsed() > max_age / 2 && started.elapsed() < max_age * 4, "{:?}", started.elapsed());
        assert!(storm.hits() < 40, "{} calls in {max_age:?} are no backing off", storm.hits());
        for error in [
            bucket.get(KEY).await.unwrap_err(),
            bucket.list("", None, 10).await.unwrap_err(),
            bucket.download(KEY).await.unwrap_err(),
        ] {
            assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
        }
        fake.clear_faults();
        mine(swap(&*bucket, &first, "second").await);
    })
    .await;
}

#[tokio::test]
async fn no_connection_is_unavailable_and_certainly_not_written() {
    ignore_stalls();
    for dialect in DIALECTS {
        let fake = FakeStore::start(dialect).await.unwrap();
        let config = BucketConfig { retry_max_age: Duration::from_millis(400), ..config(&fake) };
        let bucket = open(&config).await.unwrap().data;
        stop(fake).await;
        assert_eq!(bucket.create(KEY, Bytes::new()).await.unwrap_err().kind, ErrorKind::Unavailable);
        assert_eq!(create(&*bucket, "mine").await.unwrap_err().kind, ErrorKind::Unavailable);
        assert_eq!(bucket.get(KEY).await.unwrap_err().kind, ErrorKind::Unavailable);
    }
}

/// A write that is applied after its call timed out still takes effect at most once.
#[tokio::test]
async fn a_create_applied_late_takes_effect_once() {
    ignore_stalls();
    // Applied before the retry, and after it.
    for late in [TIMEOUT + TIMEOUT / 20, TIMEOUT * 3] {
        on_every_dialect(async |fake, bucket| {
            fake.inject(put_fault(FaultKind::ApplyLate(late)));
            mine(create(&*bucket, "mine").await);
            tokio::time::sleep(late).await;
            assert_eq!(stored(&fake), "mine");
        })
        .await;
    }
}

#[tokio::test]
async fn a_swap_applied_late_undoes_nothing() {
    ignore_stalls();
    on_every_dialect(async |fake, bucket| {
        let first = mine(create(&*bucket, "first").await);
        let late = TIMEOUT * 3;
        fake.inject(put_fault(FaultKind::ApplyLate(late)));
        let second = mine(swap(&*bucket, &first, "second").await);
        mine(swap(&*bucket, &second, "third").await);
        tokio::time::sleep(late).await;
        assert_eq!(stored(&fake), "third", "the late one came through");
    })
    .await;
}

/// The store applies a write after the caller gave up. The error warned of that, and a retry with the same bytes finds
/// the write.
#[tokio::test]
async fn a_create_applied_after_the_caller_gave_up_is_found_by_a_retry() {
    ignore_stalls();
    on_every_dialect_with(Duration::from_millis(1_200), async |fake, bucket| {
        let late = TIMEOUT * 4;
        fake.inject(put_fault(FaultKind::ApplyLate(late)));
        // All later requests are rejected.
        let storm = Fault::new(Calls::all(), FaultKind::StatusBefore(503));
        fake.inject(storm);
        let error = create(&*bucket, "mine").await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::Unclear, "{error}");
        assert!(fake.object(KEY).is_none(), "applied too early for this test");
        eventually("the late write", || fake.object(KEY).is_some()).await;
        assert_eq!(stored(&fake), "mine");
        fake.clear_faults();
        mine(create(&*bucket, "mine").await);
        // Another writer does not mistake it for its own.
        assert!(matches!(create(&*bucket, "other").await.unwrap(), Resolved::Theirs(_)));
    })
    .await;
}

/// Permanent errors are returned immediately, with the remedy.
#[tokio::test]
async fn permanent_errors_are_not_retried() {
    ignore_stalls();
    on_every_dialect(async |fake, bucket| {
        for (status, expected_text) in [(403, "permission"), (400, "400"), (501, "501")] {
            let hits = fake.inject(Fault::new(Calls::new(Op::Put, KEY), FaultKind::StatusBefore(status)));
            let started = Instant::now();
            let error = create(&*bucket, "mine").await.unwrap_err();
            assert_eq!((error.kind, hits.hits()), (ErrorKind::Refused, 1), "{error}");
            assert!(error.to_string().contains(expected_text), "{error}");
            assert!(started.elapsed() < RETRY_MAX_AGE / 2);
            fake.clear_faults();
        }
    })
    .await;
    for dialect in DIALECTS {
        let fake = FakeStore::start(dialect).await.unwrap();
        let bucket = open(&BucketConfig { bucket: "nowhere".into(), ..config(&fake) }).await.unwrap().data;
        for error in [
            bucket.get(KEY).await.unwrap_err(),
            bucket.list("log/", None, 1).await.unwrap_err(),
            create(&*bucket, "mine").await.unwrap_err(),
            bucket.swap(KEY, Some(&Version::new("\"1\"")), Bytes::new()).await.unwrap_err(),
        ] {
            assert_eq!(error.kind, ErrorKind::Refused, "{error}");
            assert!(error.to_string().contains("does not exist"), "{error}");
        }
    }
}

/// If this were transient, a starting node would wait forever.
#[tokio::test]
async fn a_bucket_in_another_region_is_refused_with_the_remedy() {
    ignore_stalls();
    let (fake, buckets) = start(Dialect::S3).await;
    fake.inject(Fault::new(Calls::all(), FaultKind::StatusBefore(301)));
    for error in [
        buckets.data.get(KEY).await.unwrap_err(),
        buckets.data.list("log/", None, 1).await.unwrap_err(),
        create(&*buckets.data, "mine").await.unwrap_err(),
    ] {
        assert_eq!(error.kind, ErrorKind::Refused, "{error}");
        assert!(error.to_string().contains("correct storage.region"), "{error}");
    }
}

/// Google responds with 401 to an expired token. The next call may have a new one.
#[tokio::test]
async fn an_expired_token_is_a_transient_error() {
    ignore_stalls();
    let (fake, buckets) = start(Dialect::Gcs).await;
    let unauthorized = |op| Fault::new(Calls::new(op, KEY), FaultKind::StatusBefore(401)).once();
    fake.inject(unauthorized(Op::Put));
    mine(create(&*buckets.data, "first").await);
    fake.inject(unauthorized(Op::Get));
    let error = buckets.data.get(KEY).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains("token"), "{error}");
}

/// `object_store` fails a whole listing for one key that is not a valid path.
#[tokio::test]
async fn listings_skip_foreign_keys() {
    ignore_stalls();
    on_every_dialect(async |fake, bucket| {
        let strange = ["log/", "log//1", "log/1//2", "log/1/", "log/../1", "log/1&2", "log/a b"];
        for key in strange.into_iter().chain(["log/1", "log/1-2", "log/3"]) {
            fake.put_object(key, "x");
        }
        fake.set_page_size(3);
        for (after, expected) in
            [(None, &["log/1", "log/1-2", "log/3"][..]), (Some("log/1"), &["log/1-2", "log/3"][..])]
        {
            let listed = bucket.list("log/", after, 100).await.unwrap();
            assert_eq!(listed.into_iter().map(|l| l.key).collect::<Vec<_>>(), expected);
        }
    })
    .await;
}

#[tokio::test]
async fn large_objects_are_read_whole() {
    ignore_stalls();
    let (fake, buckets) = start(Dialect::S3).await;
    let large = Bytes::from(vec![7; 257 << 20]);
    fake.put_object(KEY, large.clone());
    assert!(buckets.data.get(KEY).await.unwrap().unwrap().bytes == large);
}

/// Reads and listings retry automatically, even in the middle of a body or between pages.
#[tokio::test]
async fn reads_survive_interruptions() {
    ignore_stalls();
    on_every_dialect(async |fake, bucket| {
        let bytes: Vec<u8> = (0..3_000_000_u32).map(|n| (n % 241) as u8).collect();
        fake.put_object("big", bytes.clone());
        let get = |kind| Fault::new(Calls::new(Op::Get, "big"), kind).once();
        for kind in [
            FaultKind::CutBody(1_000_000),
            FaultKind::StatusBefore(503),
            FaultKind::CloseBefore,
            FaultKind::StallBefore(TIMEOUT * 2),
        ] {
            fake.inject(get(kind.clone()));
            assert!(bucket.get("big").await.unwrap().unwrap().bytes == bytes, "{kind:?}");
            fake.inject(get(kind.clone()));
            let mut body = bucket.download("big").await.unwrap().unwrap().body;
            let mut got = Vec::new();
            while let Some(piece) = futures::TryStreamExt::try_next(&mut body).await.unwrap() {
                got.extend_from_slice(&piece);
            }
            assert!(got == bytes, "{kind:?}");
            fake.inject(get(kind.clone()));
            let some = bucket.get_range("big", 500_000..2_500_000).await.unwrap().unwrap();
            assert!(some == bytes[500_000..2_500_000], "{kind:?}");
        }
        fake.set_page_size(10);
        let keys: Vec<String> = (0..35).map(|n| format!("page/{n:03}")).collect();
        for key in &keys {
            fake.put_object(key, "x");
        }
        for nth in 0..4 {
            fake.inject(Fault::new(Calls::new(Op::List, "page/"), FaultKind::StatusBefore(500)).skip(nth).once());
            let listed = bucket.list("page/", None, 100).await.unwrap();
            assert_eq!(listed.into_iter().map(|l| l.key).collect::<Vec<_>>(), keys);
        }
    })
    .await;
}

/// Injects every fault into every write of a short history. The final state must be the same.
#[tokio::test]
async fn any_fault_on_any_write_gives_the_same_final_state() {
    ignore_stalls();
    const WRITES: u64 = 4;
    let mut kinds = [before(), after()].concat();
    kinds.push(FaultKind::StatusBefore(409));
    kinds.push(FaultKind::ApplyLate(TIMEOUT + TIMEOUT / 20));
    for nth in 0..WRITES {
        // The runs share one task, so building a client during them would stall the others' requests until they time out.
        let mut runs = Vec::new();
        for dialect in DIALECTS {
            for kind in &kinds {
                let fake = FakeStore::start(dialect).await.unwrap();
                let buckets = open(&BucketConfig { timeout: TIMEOUT, ..config(&fake) }).await.unwrap();
                runs.push((dialect, kind.clone(), (fake, buckets)));
            }
        }
        futures::future::join_all(runs.into_iter().map(async |(dialect, kind, (fake, buckets))| {
            let hits = fake.inject(Fault::new(Calls::new(Op::Put, "*"), kind.clone()).skip(nth).once());
            let b = &*buckets.data;
            for seq in 1..=2 {
                let body = Bytes::from(format!("chunk {seq}"));
                let is_mine = |found: &[u8]| found == &body[..];
                mine(create_resolved(b, &format!("log/{seq}"), body.clone(), &is_mine).await);
            }
            let first = mine(create(b, "manifest, nonce 1").await);
            mine(swap(b, &first, "manifest, nonce 2").await);
            assert_eq!(hits.hits(), 1);
            assert_eq!(fake.object("log/1").unwrap(), "chunk 1", "{dialect:?} {kind:?} {nth}");
            assert_eq!(fake.object("log/2").unwrap(), "chunk 2", "{dialect:?} {kind:?} {nth}");
            assert_eq!(stored(&fake), "manifest, nonce 2", "{dialect:?} {kind:?} {nth}");
            // The key remains taken.
            assert_eq!(b.create("log/1", Bytes::new()).await.unwrap(), CreateOutcome::Exists);
        }))
        .await;
    }
}

#[tokio::test]
async fn an_upload_corrupted_in_transit_is_sent_again() {
    ignore_stalls();
    for (dialect, code) in
        [(Dialect::S3, "XAmzContentSHA256Mismatch"), (Dialect::Gcs, "BadDigest"), (Dialect::Azure, "Md5Mismatch")]
    {
        let (fake, buckets) = start(dialect).await;
        fake.inject(put_fault(FaultKind::Rejected(400, code)));
        mine(create(&*buckets.data, "mine").await);
        assert_eq!(puts(&fake), 2);
    }
}

#[tokio::test]
async fn a_locked_azure_blob_is_an_error_and_not_a_lost_race() {
    ignore_stalls();
    let (fake, buckets) = start(Dialect::Azure).await;
    let version = mine(create(&*buckets.data, "first").await);
    for (status, code) in [(412, "LeaseIdMissing"), (409, "BlobImmutableDueToPolicy")] {
        fake.inject(Fault::new(Calls::all(), FaultKind::Rejected(status, code)).times(2));
        for error in
            [swap(&*buckets.data, &version, "second").await.unwrap_err(), buckets.data.delete(KEY).await.unwrap_err()]
        {
            assert!(error.kind == ErrorKind::Refused && error.reason.contains("remove it"), "{error}");
        }
    }
}

/// With exponential back-off, nine pauses would take more than the four seconds allowed here.
#[tokio::test]
async fn a_throttled_write_is_retried_without_back_off_at_first() {
    ignore_stalls();
    let fake = FakeStore::start(Dialect::Gcs).await.unwrap();
    let buckets = open(&BucketConfig { retry_max_age: Duration::from_secs(4), ..config(&fake) }).await.unwrap();
    fake.inject(put_fault(FaultKind::StatusBefore(429)).times(9));
    mine(create(&*buckets.control, "mine").await);
}

/// Callers repeat a lost race at once, so they would spin.
#[tokio::test]
async fn a_swap_that_is_always_refused_from_the_current_version_is_an_error() {
    ignore_stalls();
    on_every_dialect(async |fake, bucket| {
        let version = mine(create(&*bucket, "first").await);
        fake.set_conditions(Conditions::SwapRefused);
        let error = swap(&*bucket, &version, "second").await.unwrap_err();
        assert!(error.kind == ErrorKind::Refused && error.reason.contains("has not changed"), "{error}");
        assert!(puts(&fake) < 10, "{} writes", puts(&fake));
    })
    .await;
}

#[tokio::test]
async fn a_swap_that_is_briefly_refused_from_the_current_version_succeeds() {
    ignore_stalls();
    on_every_dialect(async |fake, bucket| {
        let version = mine(create(&*bucket, "first").await);
        // Only the 412s count towards the limit.
        fake.inject(put_fault(FaultKind::StatusBefore(409)).times(3));
        fake.inject(put_fault(FaultKind::StatusBefore(412)).times(3));
        mine(swap(&*bucket, &version, "second").await);
        assert_eq!(stored(&fake), "second");
    })
    .await;
}
