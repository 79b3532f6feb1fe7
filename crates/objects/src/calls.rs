//! Object storage metrics. A wrapper around the bucket counts calls by kind of object, and the HTTP client counts
//! requests.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

use async_trait::async_trait;
use bytes::Bytes;
use http::{Method, StatusCode};

use crate::bucket::{
    Bucket, CreateOutcome, Download, ErrorKind, Listed, Object, Result, RetryPolicy, SwapOutcome, Tagged, Version,
};
use crate::bucket_traits::BucketTraits;
use crate::outage::Outage;
use crate::provider::is_list_query;
use crate::responses::Access;
use crate::{credentials, layout};
use netsy_runtime::histogram::{self, Histogram};

/// The kind of an object, for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ObjectKind {
    /// The manifest.
    Cluster,
    /// The Elector's lock.
    Elector,
    /// A registration.
    Node,
    /// A chunk of the object log.
    Chunk,
    /// A run of merged chunks.
    Segment,
    /// A snapshot's part or manifest.
    Snapshot,
    /// Anything else, such as the objects of the startup probe.
    Other,
}

impl ObjectKind {
    /// All kinds, in discriminant order.
    pub const ALL: [Self; 7] =
        [Self::Cluster, Self::Elector, Self::Node, Self::Chunk, Self::Segment, Self::Snapshot, Self::Other];

    /// The metric label.
    pub fn label(self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Elector => "elector",
            Self::Node => "node",
            Self::Chunk => "chunk",
            Self::Segment => "segment",
            Self::Snapshot => "snapshot",
            Self::Other => "other",
        }
    }

    /// Classifies a key, or the prefix of a listing.
    fn of(key: &str) -> Self {
        match key {
            layout::CLUSTER => Self::Cluster,
            layout::ELECTOR => Self::Elector,
            _ if key.starts_with(layout::LOG) => Self::Chunk,
            _ if key.starts_with(layout::NODES) => Self::Node,
            _ if key.starts_with(layout::SNAPSHOTS) => Self::Snapshot,
            _ if key.starts_with(layout::SEGMENTS) => Self::Segment,
            _ => Self::Other,
        }
    }
}

/// The outcome of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum CallOutcome {
    /// The call succeeded.
    Success,
    /// Reads only: the object does not exist.
    Missing,
    /// Writes only: the precondition failed.
    Conflict,
    /// Writes only: it may have been applied, or may be applied later. Includes cancelled writes.
    Unknown,
    /// A transient failure that changed nothing.
    Unavailable,
    /// A permanent failure that changed nothing.
    Refused,
    /// Reads only: the caller cancelled it.
    Abandoned,
}

impl CallOutcome {
    const COUNT: usize = 7;
    /// The possible outcomes of a read.
    pub const OF_READS: &[Self] = &[Self::Success, Self::Missing, Self::Unavailable, Self::Refused, Self::Abandoned];
    /// The possible outcomes of a write.
    pub const OF_WRITES: &[Self] = &[Self::Success, Self::Conflict, Self::Unknown, Self::Unavailable, Self::Refused];
    /// The possible outcomes of a deletion.
    pub const OF_DELETES: &[Self] = &[Self::Success, Self::Unknown, Self::Unavailable, Self::Refused];

    /// The metric label.
    pub fn label(self) -> &'static str {
        match self {
            Self::Success => "success",
            Self::Missing => "missing",
            Self::Conflict => "conflict",
            Self::Unknown => "unknown",
            Self::Unavailable => "unavailable",
            Self::Refused => "refused",
            Self::Abandoned => "abandoned",
        }
    }
}

impl From<ErrorKind> for CallOutcome {
    fn from(kind: ErrorKind) -> Self {
        match kind {
            ErrorKind::Unclear => Self::Unknown,
            ErrorKind::Unavailable => Self::Unavailable,
            ErrorKind::Refused => Self::Refused,
        }
    }
}

/// Statistics of one operation on one kind of object.
#[derive(Debug, Default)]
pub struct CallCounts {
    ends: [AtomicU64; CallOutcome::COUNT],
    /// Duration of each call, whatever its outcome.
    pub seconds: Histogram<histogram::Calls>,
    /// Bytes transferred by each successful read or write.
    pub bytes: Histogram<histogram::Bytes>,
}

impl CallCounts {
    /// The number of calls with this outcome.
    pub fn count_of(&self, end: CallOutcome) -> u64 {
        self.ends.get(end as usize).map_or(0, |count| count.load(Ordering::Relaxed))
    }

    fn count(&self, end: CallOutcome) {
        if let Some(count) = self.ends.get(end as usize) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Statistics of one kind of object.
#[derive(Debug, Default)]
pub struct KindCounts {
    /// Writes, conditional or not.
    pub writes: CallCounts,
    /// Reads and listings.
    pub reads: CallCounts,
    /// Deleted objects. Durations and sizes are not measured.
    pub deletes: CallCounts,
    /// Retries of failed calls.
    pub retries: AtomicU64,
}

/// All object storage statistics.
#[derive(Debug, Default)]
pub struct BucketMetrics {
    kinds: [KindCounts; ObjectKind::ALL.len()],
    /// HTTP requests.
    pub requests: Requests,
    pub outage: Outage,
    pub(crate) traits: std::sync::Mutex<BucketTraits>,
    pub(crate) route: std::sync::OnceLock<String>,
    pub(crate) credential_errors: Arc<credentials::Errors>,
}

impl BucketMetrics {
    /// What the responses for the probe's objects have revealed.
    pub fn bucket_traits(&self) -> BucketTraits {
        self.traits.lock().unwrap_or_else(std::sync::PoisonError::into_inner).clone()
    }

    /// Whether a rewritten credentials file gives no working credentials, so that the old ones stay in use.
    pub fn has_unusable_credentials_file(&self) -> bool {
        self.credential_errors.files.is_set()
    }

    /// Whether the last attempt to get or refresh the credentials failed.
    pub fn is_credentials_renewal_failing(&self) -> bool {
        self.credential_errors.renewal.is_set()
    }

    /// The server and any proxy that the first request went to.
    pub fn route(&self) -> Option<&str> {
        self.route.get().map(String::as_str)
    }

    /// The statistics of one kind of object.
    pub fn of(&self, kind: ObjectKind) -> &KindCounts {
        // The array has an element for each kind.
        &self.kinds[kind as usize]
    }
}

/// HTTP requests by method and status class, counted individually, as a store bills them.
#[derive(Debug, Default)]
pub struct Requests([[AtomicU64; STATUS_CLASSES.len()]; METHODS.len()]);

const METHODS: [&str; 7] = ["GET", "LIST", "HEAD", "PUT", "POST", "DELETE", "other"];
const STATUS_CLASSES: [&str; 5] = ["none", "2xx", "3xx", "4xx", "5xx"];

impl Requests {
    /// Counts a finished request. `status` is that of its response, if there was one.
    pub(crate) fn ended(&self, method: &Method, query: &str, status: Option<StatusCode>) {
        let method = match method.as_str() {
            // Billed like a write.
            "GET" if is_list_query(query) => 1,
            "GET" => 0,
            "HEAD" => 2,
            "PUT" => 3,
            "POST" => 4,
            "DELETE" => 5,
            _ => 6,
        };
        let class = status.map_or(0, |status| usize::from(status.as_u16() / 100).saturating_sub(1));
        if let Some(count) = self.0.get(method).and_then(|by_class| by_class.get(class)) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The non-zero counts, as (method, status class, count).
    pub fn counts(&self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
        METHODS
            .into_iter()
            .zip(&self.0)
            .flat_map(|(method, by_class)| {
                STATUS_CLASSES.into_iter().zip(by_class).map(move |(class, count)| (method, class, count))
            })
            .map(|(method, class, count)| (method, class, count.load(Ordering::Relaxed)))
            .filter(|(_, _, count)| *count > 0)
    }
}

/// A call in flight. It is counted when dropped, so cancelled calls count too.
struct Call<'a> {
    counts: &'a CallCounts,
    began: Instant,
    /// The outcome to count. Starts as that of a cancelled call.
    end: CallOutcome,
}

impl Call<'_> {
    fn ended(mut self, end: CallOutcome) {
        self.end = end;
    }

    fn ended_with(self, end: CallOutcome, bytes: usize) {
        self.counts.bytes.observe(bytes as u64);
        self.ended(end);
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.counts.count(self.end);
        self.counts.seconds.observe_duration(self.began.elapsed());
    }
}

/// A bucket whose calls are counted.
#[derive(Debug)]
pub(crate) struct CountedBucket {
    inner: Arc<dyn Bucket>,
    metrics: Arc<BucketMetrics>,
}

impl CountedBucket {
    pub(crate) fn new(inner: Arc<dyn Bucket>, metrics: Arc<BucketMetrics>) -> Self {
        Self { inner, metrics }
    }

    fn of(&self, key: &str) -> &KindCounts {
        self.metrics.of(ObjectKind::of(key))
    }

    async fn track<T>(&self, key: &str, access: Access, call: impl Future<Output = Result<T>> + Send) -> Result<T> {
        self.metrics.outage.responses.track(ObjectKind::of(key), access, call).await
    }

    async fn read<T>(
        &self,
        key: &str,
        call: impl Future<Output = Result<Option<T>>> + Send,
        bytes: impl Fn(&T) -> usize + Send,
    ) -> Result<Option<T>> {
        let counted = Call { counts: &self.of(key).reads, began: Instant::now(), end: CallOutcome::Abandoned };
        let found = self.track(key, Access::Read, call).await;
        match &found {
            Ok(Some(found)) => counted.ended_with(CallOutcome::Success, bytes(found)),
            Ok(None) => counted.ended(CallOutcome::Missing),
            Err(error) => counted.ended(error.kind.into()),
        }
        found
    }

    async fn write<T>(
        &self,
        key: &str,
        bytes: usize,
        call: impl Future<Output = Result<T>> + Send,
        applied: impl Fn(&T) -> bool + Send,
    ) -> Result<T> {
        let counted = Call { counts: &self.of(key).writes, began: Instant::now(), end: CallOutcome::Unknown };
        let written = self.track(key, Access::Write, call).await;
        match &written {
            Ok(outcome) if applied(outcome) => counted.ended_with(CallOutcome::Success, bytes),
            Ok(_) => counted.ended(CallOutcome::Conflict),
            Err(error) => counted.ended(error.kind.into()),
        }
        written
    }
}

#[async_trait]
impl Bucket for CountedBucket {
    async fn get(&self, key: &str) -> Result<Option<Object>> {
        self.read(key, self.inner.get(key), |object| object.bytes.len()).await
    }

    async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Option<Bytes>> {
        self.read(key, self.inner.get_range(key, range), Bytes::len).await
    }

    async fn create(&self, key: &str, bytes: Bytes) -> Result<CreateOutcome> {
        let applied = |outcome: &CreateOutcome| matches!(outcome, CreateOutcome::Created(_));
        self.write(key, bytes.len(), self.inner.create(key, bytes), applied).await
    }

    async fn swap(&self, key: &str, expected: Option<&Version>, bytes: Bytes) -> Result<SwapOutcome> {
        let applied = |outcome: &SwapOutcome| matches!(outcome, SwapOutcome::Swapped(_));
        self.write(key, bytes.len(), self.inner.swap(key, expected, bytes), applied).await
    }

    async fn list(&self, prefix: &str, after: Option<&str>, limit: usize) -> Result<Vec<Listed>> {
        let counted = Call { counts: &self.of(prefix).reads, began: Instant::now(), end: CallOutcome::Abandoned };
        let listed = self.track(prefix, Access::Read, self.inner.list(prefix, after, limit)).await;
        counted.ended(listed.as_ref().map_or_else(|error| error.kind.into(), |_| CallOutcome::Success));
        listed
    }

    async fn list_tagged(&self, prefix: &str, after: Option<&str>, limit: usize) -> Result<Vec<Tagged>> {
        let counted = Call { counts: &self.of(prefix).reads, began: Instant::now(), end: CallOutcome::Abandoned };
        let listed = self.track(prefix, Access::Read, self.inner.list_tagged(prefix, after, limit)).await;
        counted.ended(listed.as_ref().map_or_else(|error| error.kind.into(), |_| CallOutcome::Success));
        listed
    }

    async fn delete(&self, key: &str) -> Result<()> {
        let done = self.inner.delete(key).await;
        self.of(key).deletes.count(done.as_ref().map_or_else(|error| error.kind.into(), |()| CallOutcome::Success));
        done
    }

    async fn delete_many(&self, keys: &[String]) -> Result<()> {
        let done = self.inner.delete_many(keys).await;
        // After an error, any of them may have been deleted.
        let end = done.as_ref().map_or(CallOutcome::Unknown, |()| CallOutcome::Success);
        for key in keys {
            self.of(key).deletes.count(end);
        }
        done
    }

    /// Counted when the download starts, with the object's full size.
    async fn download(&self, key: &str) -> Result<Option<Download>> {
        self.read(key, self.inner.download(key), |download| usize::try_from(download.size).unwrap_or(usize::MAX)).await
    }

    fn repeats(&self, key: &str) {
        self.of(key).retries.fetch_add(1, Ordering::Relaxed);
    }

    fn retry_policy(&self) -> RetryPolicy {
        self.inner.retry_policy()
    }

    fn transfer_time(&self, bytes: u64) -> Duration {
        self.inner.transfer_time(bytes)
    }

    fn needs_probe(&self) -> bool {
        self.inner.needs_probe()
    }

    fn known_defect(&self) -> Option<String> {
        self.metrics.bucket_traits().known_defect()
    }

    fn use_unquoted_etags(&self) -> bool {
        self.inner.use_unquoted_etags()
    }

    fn describe(&self) -> String {
        self.inner.describe()
    }

    fn endpoint(&self) -> String {
        self.inner.endpoint()
    }
}
