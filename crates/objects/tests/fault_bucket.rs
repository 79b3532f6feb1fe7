//! Resolved write outcomes must match what is stored. Uses the file provider, with faults injected above it.
//!
//! The paused clock stands still during file operations, so the delays alone decide the order of events.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use netsy_objects::fault::{BucketFault, BucketOp, FaultBucket};
use netsy_objects::resolve::{Resolved, create_resolved, swap_resolved};
use netsy_objects::{Bucket, BucketConfig, ErrorKind, RetryPolicy, open};

const POLICY: RetryPolicy = RetryPolicy {
    max_age: Duration::from_millis(300),
    pause_min: Duration::from_millis(5),
    pause_max: Duration::from_millis(20),
};

async fn bucket(dir: &tempfile::TempDir) -> (Arc<dyn Bucket>, FaultBucket) {
    let inner = open(&BucketConfig::file(dir.path())).await.unwrap().data;
    (Arc::clone(&inner), FaultBucket::new(inner).with_retry_policy(POLICY))
}

async fn create(bucket: &FaultBucket) -> Result<Resolved, netsy_objects::BucketError> {
    create_resolved(bucket, "k", Bytes::from_static(b"mine"), &|b| b == b"mine").await
}

#[tokio::test(start_paused = true)]
async fn creates_and_swaps_resolve_correctly_under_every_fault() {
    for fault in [
        BucketFault::Unavailable,
        BucketFault::UnclearNotDone,
        BucketFault::UnclearDone,
        BucketFault::FalseLoss,
        BucketFault::UnclearLate(Duration::from_millis(1)),
        BucketFault::UnclearLate(Duration::from_millis(50)),
        BucketFault::Delay(Duration::from_millis(10)),
        BucketFault::Hang(Duration::from_millis(10)),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (inner, faulty) = bucket(&dir).await;
        let hits = faulty.inject(BucketOp::Create, "k", 0, 1, fault.clone());
        let Resolved::Mine(first) = create(&faulty).await.unwrap() else { panic!("{fault:?}") };
        assert_eq!(hits.load(Ordering::SeqCst), 1);
        assert_eq!(inner.get("k").await.unwrap().unwrap().version, first);

        faulty.inject(BucketOp::Swap, "k", 0, 1, fault.clone());
        let swapped = swap_resolved(&faulty, "k", Some(&first), Bytes::from_static(b"next"), &|b| b == b"next").await;
        let Resolved::Mine(second) = swapped.unwrap() else { panic!("{fault:?}") };
        let Resolved::Mine(third) =
            swap_resolved(&faulty, "k", Some(&second), Bytes::from_static(b"last"), &|b| b == b"last").await.unwrap()
        else {
            panic!("{fault:?}")
        };
        tokio::time::sleep(Duration::from_millis(60)).await;
        let now = inner.get("k").await.unwrap().unwrap();
        assert_eq!((&now.bytes[..], now.version), (&b"last"[..], third), "{fault:?}: undone by the late one");
    }
}

#[tokio::test(start_paused = true)]
async fn an_error_reports_whether_the_write_may_have_been_applied() {
    let dir = tempfile::tempdir().unwrap();
    let (inner, faulty) = bucket(&dir).await;
    faulty.inject(BucketOp::Create, "", 0, u64::MAX, BucketFault::Unavailable);
    assert_eq!(create(&faulty).await.unwrap_err().kind, ErrorKind::Unavailable);
    faulty.clear();
    // One attempt with an unknown outcome makes the result unknown, although all the others certainly failed.
    faulty.inject(BucketOp::Create, "", 2, 1, BucketFault::UnclearLate(Duration::from_millis(400)));
    faulty.inject(BucketOp::Create, "", 0, u64::MAX, BucketFault::Unavailable);
    assert_eq!(create(&faulty).await.unwrap_err().kind, ErrorKind::Unclear);
    assert!(inner.get("k").await.unwrap().is_none());
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(inner.get("k").await.unwrap().is_some());
    faulty.clear();
    faulty.inject(BucketOp::Create, "", 0, 1, BucketFault::Refused);
    assert_eq!(create(&faulty).await.unwrap_err().kind, ErrorKind::Refused);
    assert!(matches!(create(&faulty).await.unwrap(), Resolved::Mine(_)));
}

/// A swap is applied, loses its response and is then overwritten. The result must report that uncertainty.
#[tokio::test(start_paused = true)]
async fn an_overwritten_swap_reports_that_it_may_have_been_applied() {
    let dir = tempfile::tempdir().unwrap();
    let (inner, faulty) = bucket(&dir).await;
    let Resolved::Mine(first) = create(&faulty).await.unwrap() else { panic!() };
    faulty.inject(BucketOp::Swap, "", 0, 1, BucketFault::UnclearDone);
    // Delay our read-back until another writer has swapped.
    faulty.inject(BucketOp::Get, "", 0, 1, BucketFault::Delay(Duration::from_millis(100)));
    let overtake = async {
        tokio::time::sleep(Duration::from_millis(30)).await;
        let ours = inner.get("k").await.unwrap().unwrap();
        assert_eq!(&ours.bytes[..], b"next");
        inner.swap("k", Some(&ours.version), Bytes::from_static(b"theirs")).await.unwrap();
    };
    let swap = swap_resolved(&faulty, "k", Some(&first), Bytes::from_static(b"next"), &|b| b == b"next");
    let (resolved, ()) = tokio::join!(swap, overtake);
    let Resolved::Theirs(theirs) = resolved.unwrap() else { panic!("not theirs") };
    assert!(theirs.ours_unclear && theirs.object.bytes == "theirs");
}

/// The linker drops the module from the binary as long as nothing refers to it.
#[test]
fn only_tests_refer_to_the_fault_bucket() {
    fn users(path: &std::path::Path) -> Vec<std::path::PathBuf> {
        if path.file_stem().is_some_and(|name| name == "tests") {
            return Vec::new();
        }
        if let Ok(entries) = std::fs::read_dir(path) {
            return entries.flat_map(|entry| users(&entry.unwrap().path())).collect();
        }
        let text = std::fs::read_to_string(path).unwrap_or_default();
        let product = text.split("mod tests {").next().unwrap_or_default();
        product.contains("FaultBucket").then(|| path.to_owned()).into_iter().collect()
    }
    let crates = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let found: Vec<_> =
        std::fs::read_dir(crates).unwrap().flat_map(|entry| users(&entry.unwrap().path().join("src"))).collect();
    assert_eq!(found, [crates.join("objects/src/fault.rs")]);
}
