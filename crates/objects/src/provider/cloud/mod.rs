//! S3, Google Cloud Storage and Azure Blob Storage through `object_store`.
//!
//! Conditional writes use a client without retries, because a retry could conflict with its own first attempt and
//! mistake it for another writer's. All other calls are retried automatically. All requests share one retry budget.

mod azure;
mod budget;
mod checksum;
mod endpoint_conflict;
mod errors;
mod gcs;
mod list;
mod partition;
mod proxy;
mod s3;
mod symptom;
mod trust;
mod uplink;
mod wire;
mod xml;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{
    Attribute, Attributes, BackoffConfig, Error, GetOptions, GetRange, GetResult, ObjectStore, ObjectStoreExt, PutMode,
    PutOptions, PutPayload, RetryConfig, UpdateVersion,
};

use self::errors::{NotWritten, classify, classify_conditional, no_object};
use self::uplink::Uplink;
use self::wire::{OfProbe, OutcomeSlot};
use crate::bucket::{
    Bucket, BucketError, CreateOutcome, Download, ErrorKind, Listed, Object, Result, RetryPolicy, SwapOutcome, Tagged,
    Version, check_key, key_error, untagged,
};
use crate::config::{BucketConfig, Provider};
use crate::layout::OBJECT_BYTES_MAX;
use crate::retry::retried;
use crate::{credentials, layout};

pub(crate) use self::azure::open as open_azure;
pub(crate) use self::errors::{is_denied, is_not_implemented, is_silence, is_throttled};
pub(crate) use self::gcs::open as open_gcs;
pub use self::partition::dns_suffix;
pub(crate) use self::s3::{endpoint_note, open as open_s3};
pub(crate) use self::wire::is_list_query;
pub use self::wire::{Wire, chain};

const STANDARD: &str = "STANDARD";
/// Concurrent deletes.
const DELETES_MAX: usize = 16;
/// Timeout of one call on the control bucket; see [`super::Buckets`].
const CONTROL_TIMEOUT_MAX: Duration = Duration::from_secs(3);
const CONTROL_RETRY_MAX: Duration = Duration::from_secs(10);
/// Total retry time of a read on the control bucket.
const CONTROL_READ_RETRY_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Clone)]
enum Dialect {
    S3 {
        /// Set by the probe. Shared by the data and control buckets.
        unquoted_etags: Arc<AtomicBool>,
    },
    /// S3 directory buckets, whose listings are unordered.
    S3Express,
    Gcs,
    Azure(Box<azure::AzureClient>),
}

/// The time limits of the data or the control bucket.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    timeout: Duration,
    read_retry_max: Duration,
    policy: RetryPolicy,
}

impl Limits {
    fn data(config: &BucketConfig) -> Limits {
        Limits {
            timeout: config.timeout,
            read_retry_max: config.retry_max_age,
            policy: RetryPolicy { max_age: config.retry_max_age, ..RetryPolicy::default() },
        }
    }

    fn control(config: &BucketConfig) -> Limits {
        Limits {
            timeout: config.timeout.min(CONTROL_TIMEOUT_MAX),
            read_retry_max: config.retry_max_age.min(CONTROL_READ_RETRY_MAX),
            policy: RetryPolicy { max_age: config.retry_max_age.min(CONTROL_RETRY_MAX), ..RetryPolicy::default() },
        }
    }

    /// The retry settings for reads, listings and deletes.
    fn retrying(&self) -> RetryConfig {
        RetryConfig {
            backoff: BackoffConfig {
                init_backoff: self.policy.pause_min,
                max_backoff: self.policy.pause_max,
                base: 2.0,
            },
            // Effectively unlimited: `retry_timeout` is the bound.
            max_retries: 10_000,
            retry_timeout: self.read_retry_max,
        }
    }

    fn once(&self) -> RetryConfig {
        RetryConfig { max_retries: 0, ..self.retrying() }
    }
}

#[derive(Debug)]
pub(crate) struct CloudBucket {
    dialect: Dialect,
    once: Arc<dyn ObjectStore>,
    retrying: Arc<dyn ObjectStore>,
    /// Empty, or ends in `/`.
    prefix: String,
    /// Storage class of what is written.
    class: Option<String>,
    policy: RetryPolicy,
    uplink: Arc<Uplink>,
    name: String,
    /// `None` for the provider's own service.
    endpoint: Option<String>,
}

impl CloudBucket {
    fn path(&self, op: &'static str, key: &str) -> Result<Path> {
        check_key(op, key)?;
        Path::parse(format!("{}{key}", self.prefix)).map_err(|e| BucketError::refused(op, key, e))
    }

    fn attributes(&self) -> Attributes {
        let mut attributes = Attributes::new();
        if let Some(class) = &self.class {
            attributes.insert(Attribute::StorageClass, class.clone().into());
        }
        attributes
    }

    /// The token that the store's own precondition takes. On S3, `generation` is `x-amz-version-id`.
    fn version(&self, e_tag: Option<String>, generation: Option<String>) -> Option<Version> {
        let is_s3 = matches!(self.dialect, Dialect::S3 { .. });
        let in_versioned_bucket = is_s3 && generation.as_ref().is_some_and(|id| id != "null");
        let token = match self.dialect {
            Dialect::S3 { .. } | Dialect::S3Express | Dialect::Azure(_) => e_tag,
            Dialect::Gcs => generation,
        };
        let mut version = Version::new(token.filter(|t| !t.is_empty())?);
        version.in_versioned_bucket = in_versioned_bucket;
        Some(version)
    }

    async fn put(&self, op: &'static str, key: &str, mode: PutMode, bytes: Bytes) -> Result<Option<Version>> {
        let path = self.path(op, key)?;
        let outcome = OutcomeSlot::default();
        let mut options = PutOptions { mode, attributes: self.attributes(), ..PutOptions::default() };
        options.extensions.insert(outcome.clone());
        OfProbe::mark(key, &mut options.extensions);
        match self.once.put_opts(&path, PutPayload::from_bytes(bytes), options).await {
            Ok(put) => match self.version(put.e_tag, put.version) {
                Some(version) => Ok(Some(version)),
                None => Err(BucketError::outcome_unknown(op, key, "the store's response to the write has no version")),
            },
            Err(e) => match classify_conditional(op, key, &e, &outcome) {
                NotWritten::Condition => Ok(None),
                NotWritten::Error(e) => Err(e),
            },
        }
    }

    /// `None` if there is no such object.
    async fn get_with(&self, op: &'static str, key: &str, mut options: GetOptions) -> Result<Option<GetResult>> {
        let path = self.path(op, key)?;
        OfProbe::mark(key, &mut options.extensions);
        match self.retrying.get_opts(&path, options).await {
            Ok(found) => Ok(Some(found)),
            Err(e @ Error::NotFound { .. }) if no_object(&chain(&e)) => Ok(None),
            Err(e) => Err(classify(op, key, &e, ErrorKind::Unavailable)),
        }
    }

    /// The object's size in bytes; `None` if there is no such object.
    async fn size(&self, key: &str) -> Result<Option<u64>> {
        let head = self.retrying.head(&self.path("get", key)?).await;
        match head.map_err(|e| classify("get", key, &e, ErrorKind::Unavailable)) {
            Ok(meta) => Ok(Some(meta.size)),
            // The response to a HEAD has no body, so only a GET shows who sent a 404, or that a 400 means throttling.
            Err(e) if e.kind == ErrorKind::Refused => {
                Ok(self.get_with("get", key, GetOptions::default()).await?.map(|found| found.meta.size))
            }
            Err(e) => Err(e),
        }
    }

    fn version_of(&self, op: &'static str, key: &str, found: &GetResult) -> Result<Version> {
        self.version(found.meta.e_tag.clone(), found.meta.version.clone()).ok_or_else(|| {
            BucketError::refused(
                op,
                key,
                "the store's response to a read has no version, so compare-and-swap is impossible",
            )
        })
    }

    async fn delete_path(&self, key: &str) -> Result<()> {
        let path = self.path("delete", key)?;
        if let Dialect::Azure(client) = &self.dialect {
            return retried(self, || client.delete(key, &path)).await;
        }
        match self.retrying.delete(&path).await {
            Ok(()) => Ok(()),
            Err(e @ Error::NotFound { .. }) if no_object(&chain(&e)) => Ok(()),
            Err(e) => Err(classify("delete", key, &e, ErrorKind::Unclear)),
        }
    }
}

/// Reads a whole body, and checks it against the declared length.
async fn collect(op: &'static str, key: &str, response: GetResult) -> Result<Bytes> {
    let expected = response.range.end.saturating_sub(response.range.start);
    if expected > OBJECT_BYTES_MAX {
        let why = format!("it has {expected} bytes, at most {OBJECT_BYTES_MAX} are read in one piece");
        return Err(BucketError::refused(op, key, why));
    }

    let mut body = response.into_stream();
    let mut only_piece: Option<Bytes> = None;
    let mut joined = BytesMut::new();
    while let Some(piece) = body.try_next().await.map_err(|e| classify(op, key, &e, ErrorKind::Unavailable))? {
        // Most bodies arrive as one piece, which needs no copy.
        match only_piece.take() {
            None if joined.is_empty() => only_piece = Some(piece),
            None => joined.extend_from_slice(&piece),
            Some(first) => {
                joined.reserve(expected as usize);
                joined.extend_from_slice(&first);
                joined.extend_from_slice(&piece);
            }
        }
        if (joined.len() as u64) > expected {
            break;
        }
    }

    let bytes = only_piece.unwrap_or_else(|| joined.freeze());
    if bytes.len() as u64 != expected {
        return Err(BucketError::unavailable(op, key, format_args!("{} bytes arrived of {expected}", bytes.len())));
    }
    Ok(bytes)
}

#[async_trait]
impl Bucket for CloudBucket {
    async fn get(&self, key: &str) -> Result<Option<Object>> {
        let Some(found) = self.get_with("get", key, GetOptions::default()).await? else { return Ok(None) };
        let version = self.version_of("get", key, &found)?;
        Ok(Some(Object { bytes: collect("get", key, found).await?, version }))
    }

    async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Option<Bytes>> {
        if range.start >= range.end {
            return Ok(self.size(key).await?.map(|_| Bytes::new()));
        }
        let options = GetOptions { range: Some(GetRange::Bounded(range.clone())), ..GetOptions::default() };
        match self.get_with("get", key, options).await {
            Ok(Some(found)) => Ok(Some(collect("get", key, found).await?)),
            Ok(None) => Ok(None),
            // Stores reject a range that starts at or past the end (416). Return it as empty.
            Err(e) => match self.size(key).await? {
                Some(size) if size <= range.start => Ok(Some(Bytes::new())),
                _ => Err(e),
            },
        }
    }

    async fn create(&self, key: &str, bytes: Bytes) -> Result<CreateOutcome> {
        Ok(match self.put("create", key, PutMode::Create, bytes).await? {
            Some(version) => CreateOutcome::Created(version),
            None => CreateOutcome::Exists,
        })
    }

    async fn swap(&self, key: &str, expected: Option<&Version>, bytes: Bytes) -> Result<SwapOutcome> {
        let mode = match expected {
            None => PutMode::Create,
            Some(v) => PutMode::Update(match &self.dialect {
                Dialect::S3 { unquoted_etags } if unquoted_etags.load(Ordering::Relaxed) => {
                    UpdateVersion { e_tag: Some(v.unquoted().into()), version: None }
                }
                Dialect::S3 { .. } | Dialect::S3Express | Dialect::Azure(_) => {
                    UpdateVersion { e_tag: Some(v.as_str().into()), version: None }
                }
                Dialect::Gcs => UpdateVersion { e_tag: None, version: Some(v.as_str().into()) },
            }),
        };
        // `op` determines what a 404 means: only for a swap can it be a conflict.
        let op = if expected.is_some() { "swap" } else { "create" };
        Ok(match self.put(op, key, mode, bytes).await? {
            Some(version) => SwapOutcome::Swapped(version),
            None => SwapOutcome::Conflict,
        })
    }

    async fn list(&self, prefix: &str, after: Option<&str>, limit: usize) -> Result<Vec<Listed>> {
        let listed = untagged(self.list_once(prefix, after, limit).await?);
        match self.dialect {
            Dialect::S3Express if prefix == layout::LOG => self.fill_false_gaps(listed, after, limit).await,
            _ => Ok(listed),
        }
    }

    async fn list_tagged(&self, prefix: &str, after: Option<&str>, limit: usize) -> Result<Vec<Tagged>> {
        self.list_once(prefix, after, limit).await
    }

    async fn delete(&self, key: &str) -> Result<()> {
        self.delete_path(key).await
    }

    async fn delete_many(&self, keys: &[String]) -> Result<()> {
        let mut in_flight = FuturesUnordered::new();
        for key in keys {
            if in_flight.len() == DELETES_MAX {
                in_flight.try_next().await?;
            }
            in_flight.push(self.delete_path(key));
        }
        in_flight.try_collect::<()>().await
    }

    async fn download(&self, key: &str) -> Result<Option<Download>> {
        let Some(found) = self.get_with("download", key, GetOptions::default()).await? else { return Ok(None) };
        let version = self.version_of("download", key, &found)?;
        let size = found.meta.size;
        let key = key.to_string();
        let body = found.into_stream().map_err(move |e| classify("download", &key, &e, ErrorKind::Unavailable)).boxed();
        Ok(Some(Download { size, version, body }))
    }

    fn retry_policy(&self) -> RetryPolicy {
        self.policy
    }

    fn transfer_time(&self, bytes: u64) -> Duration {
        self.uplink.transfer_time(bytes)
    }

    fn use_unquoted_etags(&self) -> bool {
        let Dialect::S3 { unquoted_etags } = &self.dialect else { return false };
        !unquoted_etags.swap(true, Ordering::Relaxed)
    }

    fn describe(&self) -> String {
        self.name.clone()
    }

    fn endpoint(&self) -> String {
        self.endpoint.as_deref().unwrap_or_default().trim_end_matches('/').to_owned()
    }
}

/// See [`BucketConfig::validate`].
pub(crate) fn validate(config: &BucketConfig) -> Result<()> {
    prefix_of(config)?;
    match config.provider {
        Provider::File => Ok(()),
        Provider::S3 => s3::validate(config),
        Provider::Gcs => gcs::validate(config),
        Provider::Azure => azure::validate(config),
    }
}

/// Tries credentials with one read through the client that `build` makes for them.
fn trial<T: Send + Sync + 'static, S: ObjectStore>(
    prefix: &str,
    build: impl Fn(credentials::Provider<T>) -> object_store::Result<S> + Send + Sync + 'static,
) -> credentials::Trial<T> {
    let key = format!("{prefix}{}", layout::CLUSTER);
    Box::new(move |provider| {
        let store = build(provider);
        let key = key.clone();
        Box::pin(async move {
            match async { store?.get(&Path::parse(&key)?).await }.await {
                Ok(_) | Err(Error::NotFound { .. }) => Ok(()),
                Err(e) => Err(classify("get", &key, &e, ErrorKind::Unavailable)),
            }
        })
    })
}

/// A setting that cannot work.
fn invalid(why: impl std::fmt::Display) -> BucketError {
    BucketError::refused("open", "", why)
}

fn require_bucket(config: &BucketConfig) -> Result<()> {
    if config.bucket.is_empty() {
        return Err(invalid("storage.bucket_name is empty: set the bucket the cluster keeps its data in"));
    }
    Ok(())
}

/// `key_prefix` with a trailing slash, or an empty string.
fn prefix_of(config: &BucketConfig) -> Result<String> {
    if config.key_prefix.is_empty() {
        return Ok(String::new());
    }
    match key_error(&config.key_prefix) {
        Some(fault) => {
            Err(BucketError::refused("open", "", format_args!("storage.key_prefix {:?}: {fault}", config.key_prefix)))
        }
        None => Ok(format!("{}/", config.key_prefix)),
    }
}

/// Chunks live for hours, but these classes bill each object for at least a month.
fn warn_of_class(class: &str) {
    tracing::warn!(
        event = "storage_class_costly",
        "storage.class {class:?} bills a minimum storage duration and every read, and netsy replaces its objects \
         within hours: \"STANDARD\" is usually cheaper"
    );
}

/// Checks that an endpoint is a URL, and uses TLS unless `allow_http` is set.
fn check_endpoint(endpoint: &str, allow_http: bool) -> Result<()> {
    check_endpoint_of("storage.endpoint", endpoint, allow_http)
}

/// [`check_endpoint`] for the setting or variable that errors name as `source`.
fn check_endpoint_of(source: &str, endpoint: &str, allow_http: bool) -> Result<()> {
    let refuse = |why: &str| Err(BucketError::refused("open", "", format_args!("{source} {endpoint:?}: {why}")));
    if endpoint.contains('@') {
        // Do not quote the endpoint: the password would reach the log.
        let why = format!("{source} holds a name or a password: credentials come from the environment or a profile");
        return Err(BucketError::refused("open", "", why));
    }
    match endpoint.split_once("://") {
        Some(("https", rest)) | Some(("http", rest)) if rest.is_empty() => refuse("it names no host"),
        Some(("https", _)) => Ok(()),
        Some(("http", _)) if allow_http => Ok(()),
        Some(("http", _)) => refuse("it has no TLS: use https://, or set storage.allow_http to true"),
        _ => refuse("it must start with https:// (or http:// with storage.allow_http)"),
    }
}
