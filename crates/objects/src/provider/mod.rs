//! Opening the bucket that `storage.*` names.

pub(crate) mod cloud;
pub(crate) mod file;
pub mod fs_ops;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use crate::bucket::{Bucket, BucketError, Result};
use crate::calls::{BucketMetrics, CountedBucket};
use crate::config::{BucketConfig, Provider};
use crate::slow::SlowBucket;

pub use cloud::{Wire, chain, dns_suffix};
pub(crate) use cloud::{endpoint_note, is_denied, is_list_query, is_not_implemented, is_throttled, validate};

/// The slowest expected rate of a local disk or a healthy link.
const SLOWEST_BYTES_PER_SECOND: u64 = 1 << 20;

/// The timeout for one call that transfers `bytes`.
pub(crate) fn timeout_for(timeout: Duration, bytes: u64) -> Duration {
    timeout + Duration::from_millis(bytes.saturating_mul(1_000) / SLOWEST_BYTES_PER_SECOND)
}

/// Whether the store did not respond or could not be reached, as opposed to responding with `error`.
pub(crate) fn is_silence(error: &BucketError) -> bool {
    cloud::is_silence(error) || file::is_timeout(error)
}

/// One bucket, through two connection pools with different timeouts.
#[derive(Debug, Clone)]
pub struct Buckets {
    /// For the log, segments and snapshots. Uses `storage.timeout` and `storage.retry_max_age`.
    pub data: Arc<dyn Bucket>,
    /// For `cluster.json`, `elector.json` and registrations. Uses short timeouts, because a late result is of little
    /// use. For the file provider, the same as `data`.
    pub control: Arc<dyn Bucket>,
    /// The statistics of both.
    pub metrics: Arc<BucketMetrics>,
}

impl Buckets {
    /// Wraps both buckets to count their calls.
    pub fn counted(data: Arc<dyn Bucket>, control: Arc<dyn Bucket>, metrics: Arc<BucketMetrics>) -> Buckets {
        let counted = |bucket| Arc::new(CountedBucket::new(bucket, Arc::clone(&metrics)));
        Buckets { data: counted(data), control: counted(control), metrics }
    }
}

/// A variable that adds a delay (such as `30ms`) to every call, to simulate a distant store in benchmarks.
/// [`BucketConfig::extra_latency`] takes precedence.
pub const LATENCY_VARIABLE: &str = "NETSY_TEST_STORE_LATENCY";

/// Sets the provider up. Call [`crate::probe::probe`] before relying on the store: this function sends no
/// request to it, unless the file and the environment name different S3 endpoints.
pub async fn open(config: &BucketConfig) -> Result<Buckets> {
    let metrics = Arc::default();
    let (data, control) = open_provider(config, &metrics).await?;
    let latency = match std::env::var(LATENCY_VARIABLE) {
        _ if !config.extra_latency.is_zero() => config.extra_latency,
        Err(_) => return Ok(Buckets::counted(data, control, metrics)),
        Ok(text) => parse_latency(&text)?,
    };
    let slow = |bucket| Arc::new(SlowBucket::new(bucket, latency));
    Ok(Buckets::counted(slow(data), slow(control), metrics))
}

/// Opens a bucket that will only be read. A directory must exist, and may be read-only or on a network file system.
pub async fn open_read_only(config: &BucketConfig) -> Result<Arc<dyn Bucket>> {
    match config.provider {
        Provider::File => Ok(Arc::new(file::FileBucket::open_read_only(config)?)),
        _ => Ok(open(config).await?.data),
    }
}

/// Like [`open`] for the file provider, with custom file operations.
pub async fn open_over(config: &BucketConfig, fs: Arc<dyn fs_ops::FsOps>) -> Result<Buckets> {
    let (data, control) = file_bucket(config, fs).await?;
    Ok(Buckets::counted(data, control, Arc::default()))
}

/// Boxed, so that the crates that call [`open`] do not compile the providers' setup again.
fn open_provider<'a>(config: &'a BucketConfig, metrics: &'a Arc<BucketMetrics>) -> BoxFuture<'a, Result<Pair>> {
    Box::pin(async move {
        match config.provider {
            Provider::File => file_bucket(config, Arc::new(fs_ops::HostFs)).await,
            Provider::S3 => cloud::open_s3(config, metrics).await,
            Provider::Gcs => cloud::open_gcs(config, metrics).await,
            Provider::Azure => cloud::open_azure(config, metrics),
        }
    })
}

/// The data bucket and the control bucket.
type Pair = (Arc<dyn Bucket>, Arc<dyn Bucket>);

async fn file_bucket(config: &BucketConfig, fs: Arc<dyn fs_ops::FsOps>) -> Result<Pair> {
    let bucket: Arc<dyn Bucket> = Arc::new(file::FileBucket::open_over(config, fs).await?);
    Ok((Arc::clone(&bucket), bucket))
}

fn parse_latency(text: &str) -> Result<Duration> {
    text.strip_suffix("ms").and_then(|n| n.parse().ok()).map(Duration::from_millis).ok_or_else(|| {
        BucketError::refused(
            "open",
            "",
            format_args!("{LATENCY_VARIABLE} is {text:?}: give milliseconds, as in \"30ms\""),
        )
    })
}
