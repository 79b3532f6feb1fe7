//! Real servers. Suitable ones pass the conformance suite and the startup probe, and the probe rejects the others.

use crate::common;

use std::time::Instant;

use common::{Effort, Versions};
use netsy_fakestore::BUCKET;
use netsy_fakestore::real::RealServer as Server;
use netsy_objects::probe::{ProbeFailed, probe};
use netsy_objects::resolve::{Resolved, create_resolved};
use netsy_objects::{Bucket, BucketConfig, Encryption, Provider, open};

/// A small workload, because SeaweedFS queues contending writers, for seconds if there are many.
const FEW: Effort = Effort { listed_keys: 2_500, race_rounds: 5, race_width: 3, counter_tasks: 2, counter_steps: 10 };

fn config(server: &Server) -> BucketConfig {
    common::fake::credentials();
    BucketConfig {
        bucket: BUCKET.into(),
        endpoint: Some(server.endpoint()),
        allow_http: true,
        encryption: Encryption::None,
        ..BucketConfig::new(Provider::S3)
    }
}

async fn probed(server: &Server) -> Result<(), ProbeFailed> {
    let started = Instant::now();
    let buckets = open(&config(server)).await.unwrap();
    let outcome = probe(&*buckets.data).await;
    println!("probed in {:?}: {outcome:?}", started.elapsed());
    outcome
}

async fn assert_empty(bucket: &dyn Bucket) {
    assert_eq!(bucket.list("", None, 10).await.unwrap(), [], "the probe left objects");
}

/// The server's 404s must have the error codes that distinguish them from a proxy's.
async fn assert_404s_are_believed(config: &BucketConfig) {
    let bucket = open(config).await.unwrap().data;
    assert!(bucket.get("absent/key").await.unwrap().is_none());
    assert!(bucket.download("absent/key").await.unwrap().is_none());
    for range in [0..0, 0..1] {
        assert_eq!(bucket.get_range("absent/key", range).await.unwrap(), None);
    }
    bucket.delete("absent/key").await.unwrap();
    let missing = open(&BucketConfig { bucket: "missing".into(), ..config.clone() }).await.unwrap().data;
    for error in [missing.get("key").await.unwrap_err(), missing.get_range("key", 0..0).await.unwrap_err()] {
        assert!(!error.is_retryable() && error.reason.contains("correct storage.bucket_name"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_404s_of_seaweedfs_and_other_real_servers_are_believed() {
    for start in [Server::seaweedfs, Server::moto, Server::rclone] {
        let server = start();
        assert_404s_are_believed(&config(&server)).await;
    }
    let server = Server::azurite();
    assert_404s_are_believed(&BucketConfig { provider: Provider::Azure, ..config(&server) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_seaweedfs_conforms_but_is_refused_for_its_version() {
    let server = Server::seaweedfs();
    let buckets = open(&config(&server)).await.unwrap();
    assert_eq!(probed(&server).await.unwrap_err().check, "the store's version");
    assert_empty(&*buckets.data).await;

    // For ten seconds after its start, this version stalls writes while it waits for volume servers.
    let ready = create_resolved(&*buckets.data, "ready", "ready".into(), &|found| found == b"ready").await;
    assert!(matches!(ready, Ok(Resolved::Mine(_))), "{ready:?}");
    buckets.data.delete("ready").await.unwrap();

    common::conforms(buckets.data, FEW, Versions::OfContent).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn moto_conforms_and_passes_the_probe() {
    let server = Server::moto();
    let buckets = open(&config(&server)).await.unwrap();
    probed(&server).await.unwrap();
    assert_empty(&*buckets.data).await;
    common::conforms(buckets.data, FEW, Versions::OfContent).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rclones_server_is_refused_as_it_ignores_conditions() {
    let server = Server::rclone();
    let failed = probed(&server).await.unwrap_err();
    assert!(failed.check.contains("create-only write") && !failed.unavailable, "{failed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn azurite_conforms_and_passes_the_probe() {
    let server = Server::azurite();
    let config = BucketConfig { provider: Provider::Azure, ..config(&server) };
    let buckets = open(&config).await.unwrap();
    probe(&*buckets.data).await.unwrap();
    assert_empty(&*buckets.data).await;
    common::conforms(buckets.data, Effort { listed_keys: 200, ..FEW }, Versions::Unique).await;

    let missing = open(&BucketConfig { bucket: "missing".into(), ..config }).await.unwrap().data;
    for error in [missing.get("key").await.unwrap_err(), missing.delete("key").await.unwrap_err()] {
        assert!(!error.is_retryable() && error.reason.contains("correct storage.bucket_name"), "{error}");
    }
}

mod suite_s3s {
    use super::*;

    /// `tests/probe.rs` covers the same defect with the fakes' racy mode.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "s3s-fs is built from source: scripts/tools.sh s3s"]
    async fn s3s_fs_is_refused_as_its_conditions_lose_races() {
        let server = Server::s3s_fs();
        // Races are probabilistic, so check that the probe catches this one repeatedly.
        for _ in 0..3 {
            let failed = probed(&server).await.unwrap_err();
            assert!(failed.check.contains("race") && !failed.unavailable, "{failed}");
        }
    }
}
