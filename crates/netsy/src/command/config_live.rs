//! `netsy config check --live`: tests the bucket and the wrapping keys, and estimates the cost of the requests and their traffic.

use super::keys::StoredKey;
use super::terminal::say;
use crate::config::ClusterConfig;
use anyhow::{Context, ensure};
use netsy_api::printable;
use netsy_bucket::snapshot::PART_BYTES_TARGET;
use netsy_bucket::verify::READ_BACK_BYTES_PER_MONTH;
use netsy_node::{Depth, NextStart, StepFailure};
use netsy_objects::probe::live::{self, Step};
use netsy_objects::{BucketConfig, Provider, layout};
use std::time::{Duration, Instant};

const MONTH: Duration = Duration::from_secs(30 * 86_400);
// The prices and request counts are those of docs/reference/cost.md.
const PUT_DOLLARS: f64 = 5.0 / 1e6;
const GET_DOLLARS: f64 = 0.4 / 1e6;
const IDLE_DOLLARS: f64 = 2.80;
/// What AWS KMS bills for each GET and PUT on a bucket without a Bucket Key, and how many of those three idle nodes send.
const KMS_DOLLARS: f64 = 3.0 / 1e6;
const IDLE_GETS: f64 = 4.8e6;
/// A chunk's PUT, and its share of a merge of 65 chunks: 68 GET, 1 PUT and 7 LIST.
const CHUNK_DOLLARS: f64 = PUT_DOLLARS + (68.0 * GET_DOLLARS + 8.0 * PUT_DOLLARS) / 65.0;
/// The price of a GB that leaves the store's cloud.
const DOWNLOAD_DOLLARS_PER_GB: f64 = 0.09;
/// The manifest of three nodes with a response's headers. Nearly every GET of an idle cluster reads it.
const IDLE_GET_BYTES: f64 = 2_000.0;

/// How long the first request may retry. A node would wait for a store that is down, but an operator should not.
const CONTACT_RETRY_MAX: Duration = Duration::from_secs(2);

/// Also rehearses the `next` start, if the bucket is for one.
pub fn run(config: &ClusterConfig, next: Option<&NextStart>) -> anyhow::Result<()> {
    super::runtime::block_on(check(config, next))?
}

async fn check(config: &ClusterConfig, next: Option<&NextStart>) -> anyhow::Result<()> {
    let provider = config.storage.provider;
    let scratch = if provider == Provider::File { Some(scratch_directory(&config.storage)?) } else { None };
    let mut storage = config.storage.clone();
    if let Some(scratch) = &scratch {
        storage.path = scratch.path().to_owned();
        storage.key_prefix.clear();
    }
    let buckets = netsy_objects::open(&storage).await?;
    say(&format!("\nTesting {}:\n", buckets.data.describe()))?;
    if provider != Provider::File {
        contact(&storage).await?;
    }

    let mut failed = 0_usize;
    let mut write_latency = Duration::ZERO;
    let mut on_step = |step: Step| {
        let is_express = provider == Provider::S3 && storage.bucket.ends_with("--x-s3");
        let missing =
            step.missing.map(|needed| if is_express { "s3express:CreateSession" } else { needed.name(provider) });
        failed += usize::from(step.problem.is_some());
        if step.name == live::LATENCY_STEP {
            write_latency = step.took;
        }
        // The objects must be removed even if the output fails.
        let _ = say(&line(step.name, step.took, step.problem.as_deref(), missing));
    };
    live::check(&*buckets.data, PART_BYTES_TARGET, &mut on_step).await;

    let traits = buckets.metrics.bucket_traits();
    // The rehearsal would repeat the store's failures.
    if failed == 0
        && let Some(next) = next
    {
        failed += rehearse_start(next).await?;
    }
    failed += check_wrapping_keys(config).await?;

    say(&traits.advice().iter().map(|advice| format!("\n{advice}\n")).collect::<String>())?;
    ensure!(
        failed == 0,
        "{failed} of the tests failed: correct that, and run the check again. The permissions are in docs/security.md and \
         docs/reference/wrapping-keys.md"
    );
    if provider == Provider::File {
        return say("\nAll tests passed. Requests to a directory cost nothing.\n");
    }
    say(&format!("\nAll tests passed.\n\n{}", cost(config, write_latency, traits.calls_kms)))
}

/// Prints the outcome, and returns the number of failures.
async fn rehearse_start(next: &NextStart) -> anyhow::Result<usize> {
    let began = Instant::now();
    let failures = netsy_node::check_start(next, Depth::Bucket).await;
    let failed = failures.len();
    if failures.is_empty() {
        say(&line("rehearse a start", began.elapsed(), None, None))?;
    }
    for StepFailure { step, error, .. } in failures {
        say(&line(&format!("rehearse a start: the {}", step.name()), began.elapsed(), Some(&error), None))?;
    }
    Ok(failed)
}

/// Tests each wrapping key alone, and then against the cluster's data key. Returns the number of failures.
async fn check_wrapping_keys(config: &ClusterConfig) -> anyhow::Result<usize> {
    let mut failed = 0;
    for (key, one_key) in config.encryption.wrapping_keys.iter().zip(config.encryption.each()) {
        let began = Instant::now();
        let problem = one_key.check().await.err().map(|error| error.reason);
        failed += usize::from(problem.is_some());
        say(&line(&format!("wrap and unwrap with {}", key.name()), began.elapsed(), problem.as_deref(), None))?;
    }
    if let Some(stored) = StoredKey::find(&config.storage).await {
        let all_keys = &config.encryption;
        // Without a wrapping key, one test still runs, to report that the data key does not open.
        let each_key = if all_keys.is_empty() { vec![all_keys.clone()] } else { all_keys.each() };
        for one_key in each_key {
            let name = one_key.wrapping_keys.first().map_or("no wrapping key", |key| key.name());
            let name = format!("unwrap the cluster's data key with {name}");
            let began = Instant::now();
            let problem = stored.open_with(one_key).await.err().map(|error| error.to_string());
            failed += usize::from(problem.is_some());
            say(&line(&name, began.elapsed(), problem.as_deref(), None))?;
        }
    }
    Ok(failed)
}

/// Prints where requests go, and fails promptly if nothing responds there. A refusal is left to the tests, which explain it.
async fn contact(storage: &BucketConfig) -> anyhow::Result<()> {
    let impatient = BucketConfig { retry_max_age: storage.retry_max_age.min(CONTACT_RETRY_MAX), ..storage.clone() };
    let buckets = netsy_objects::open(&impatient).await?;
    let began = Instant::now();
    let problem = buckets.control.get(layout::CLUSTER).await.err().filter(|error| error.is_retryable());
    let name = format!("reach {}", buckets.metrics.route().unwrap_or("the store"));
    say(&line(&name, began.elapsed(), problem.as_ref().map(|error| error.reason.as_str()), None))?;
    ensure!(problem.is_none(), "the store cannot be reached: check storage.endpoint, the network and the credentials");
    Ok(())
}

/// A temporary directory on the store's file system. Opening the store itself would create it, owned by this user.
fn scratch_directory(storage: &BucketConfig) -> anyhow::Result<tempfile::TempDir> {
    let store = std::path::absolute(storage.path.join(&storage.key_prefix)).context("storage.path")?;
    let parent = store.ancestors().find(|path| path.exists()).unwrap_or(&store);
    tempfile::tempdir_in(parent)
        .with_context(|| format!("cannot write in {}: correct storage.path or its permissions", parent.display()))
}

fn line(name: &str, took: Duration, problem: Option<&str>, missing: Option<&str>) -> String {
    let verdict = if problem.is_some() { "FAILED" } else { "ok" };
    let mut text = format!("  {verdict:6}  {:8.1} ms  {name}\n", took.as_secs_f64() * 1000.0);
    if let Some(permission) = missing {
        let permission = printable::line(problem.and_then(kms_action).unwrap_or(permission));
        text.push_str(&format!("          missing permission: {permission}\n"));
    }
    if let Some(problem) = problem {
        // It quotes the store's response.
        text.push_str(&format!("          {}\n", printable::line(problem)));
    }
    text
}

/// With SSE-KMS, S3 also denies a request for lack of a permission on the bucket's key, which its response names.
fn kms_action(response: &str) -> Option<&str> {
    response.split_whitespace().find(|word| word.starts_with("kms:"))
}

/// The monthly cost of three nodes that upload one chunk in every `interval`.
fn dollars(interval: Duration, calls_kms: bool) -> f64 {
    let chunks = MONTH.div_duration_f64(interval.max(Duration::from_millis(1)));
    // A chunk is written once, and read once for its merge.
    idle_dollars(calls_kms) + chunks * (CHUNK_DOLLARS + if calls_kms { 2.0 * KMS_DOLLARS } else { 0.0 })
}

fn idle_dollars(calls_kms: bool) -> f64 {
    IDLE_DOLLARS + if calls_kms { IDLE_GETS * KMS_DOLLARS } else { 0.0 }
}

/// `write` is the typical latency of a write, which limits the rate of uploads.
fn cost(config: &ClusterConfig, write: Duration, calls_kms: bool) -> String {
    let mut text = format!(
        "Expected cost of requests a month, at S3's typical prices{} and without storage (docs/reference/cost.md):\n\
         \x20 ${:<7.2} three idle nodes\n",
        if calls_kms { ", with KMS requests" } else { "" },
        idle_dollars(calls_kms)
    );
    if config.quorum != 0 {
        let busy = dollars(config.chunk_age.max(write), calls_kms);
        text.push_str(&format!("  ${busy:<7.0} three nodes with continuous small writes\n"));
    }
    text.push_str(&format!(
        "  ${:<7.0} continuous writes that commit through the bucket (quorum 0, or fewer nodes than copies_min)\n",
        dollars(write, calls_kms)
    ));
    text + &traffic()
}

/// The monthly downloads of three idle nodes.
fn idle_gigabytes() -> f64 {
    (IDLE_GETS * IDLE_GET_BYTES + READ_BACK_BYTES_PER_MONTH as f64) / 1e9
}

fn traffic() -> String {
    let gigabytes = idle_gigabytes();
    format!(
        "\nTraffic is free within the store's region. From elsewhere, at ${DOWNLOAD_DOLLARS_PER_GB} for each GB downloaded:\n\
         \x20 ${:<7.2} three idle nodes: about {gigabytes:.0} GB a month, of which up to {} GB read the bucket back\n\
         \x20 ${:<7.2} each GB of writes, which merges and snapshots download about three times\n",
        gigabytes * DOWNLOAD_DOLLARS_PER_GB,
        READ_BACK_BYTES_PER_MONTH / 1_000_000_000,
        3.0 * DOWNLOAD_DOLLARS_PER_GB,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_by_the_buckets_key_names_that_permission() {
        let denied = |response| line("write", Duration::ZERO, Some(response), Some("s3:PutObject"));
        let by_key =
            denied("not authorized to perform: kms:GenerateDataKey on resource: arn:aws:kms:eu-west-1:1:key/k");
        assert!(by_key.contains("missing permission: kms:GenerateDataKey\n"), "{by_key}");
        assert!(!denied("kms:\x1b[2J").contains('\x1b'));
        assert!(denied("Access Denied").contains("missing permission: s3:PutObject\n"));
    }

    #[test]
    fn the_estimate_agrees_with_the_capacity_page() {
        assert!((17.0..=19.0).contains(&dollars(Duration::from_secs(1), false)));
        assert!((510.0..=530.0).contains(&dollars(Duration::from_millis(30), false)));
        assert!((17.0..=18.0).contains(&idle_dollars(true)));
        let page = include_str!("../../../../docs/reference/cost.md");
        let idle = format!("| {IDLE_DOLLARS:.2} |");
        let downloads = format!("about {:.0} GB", idle_gigabytes());
        let read_back = format!("at most {} GB", READ_BACK_BYTES_PER_MONTH / 1_000_000_000);
        assert!(traffic().contains(&downloads));
        for figure in [idle.as_str(), &downloads, &read_back, "68 GET, 1 PUT, 7 LIST", "about $520"] {
            assert!(page.contains(figure), "{figure}");
        }
    }

    #[test]
    fn a_directory_is_tested_without_leaving_anything() {
        let directory = tempfile::tempdir().expect("a directory");
        let storage = serde_json::json!({ "provider": "file", "path": directory.path().join("new/store") });
        let file = serde_json::json!({ "cluster_id": "c", "storage": storage });
        run(&crate::config::from_json(&file).expect("valid").config, None).expect("a suitable store");
        assert_eq!(directory.path().read_dir().expect("a directory").count(), 0);
    }
}
