//! The minimal interface that netsy needs from an object store.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use netsy_api::ids::UnixMillis;

/// Identifies one write of one object.
///
/// Two reads with the same version saw the same write, as far as the provider can detect. On S3 it is the ETag, which
/// is equal for equal bodies, so every body written by compare-and-swap carries a fresh nonce (R1).
#[derive(Clone)]
pub struct Version {
    token: Arc<str>,
    /// The response had an S3 version ID, so the bucket has versioning. Not part of the identity.
    pub(crate) in_versioned_bucket: bool,
}

impl Version {
    /// The token without quotes. Some stores quote an ETag in one response and not in another.
    pub(crate) fn unquoted(&self) -> &str {
        self.token.trim_matches('"')
    }
}

impl PartialEq for Version {
    fn eq(&self, other: &Self) -> bool {
        self.unquoted() == other.unquoted()
    }
}

impl Eq for Version {}

impl std::hash::Hash for Version {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.unquoted().hash(state);
    }
}

impl Version {
    /// For providers only. Callers treat a version as opaque.
    pub fn new(token: impl Into<Arc<str>>) -> Self {
        Version { token: token.into(), in_versioned_bucket: false }
    }

    pub fn as_str(&self) -> &str {
        &self.token
    }
}

impl fmt::Debug for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Version({})", self.token)
    }
}

/// A whole object.
#[derive(Debug, Clone)]
pub struct Object {
    pub bytes: Bytes,
    pub version: Version,
}

/// One entry of a listing. Entries are ordered by key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Listed {
    pub key: String,
    /// Size in bytes.
    pub size: u64,
    /// When it was written, by the store's own clock. `None` for a directory, which has only this machine's clock.
    pub stored_at: Option<UnixMillis>,
}

/// One entry of a listing, and a tag that changes whenever the object does. `None` if the store lists no such tag.
pub type Tagged = (Listed, Option<String>);

/// The result of a create-only write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CreateOutcome {
    Created(Version),
    /// The key exists. An earlier attempt of this same write may have created it and lost its response, which
    /// [`crate::resolve::create_resolved`] detects.
    Exists,
}

/// The result of a compare-and-swap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SwapOutcome {
    Swapped(Version),
    /// The object is not at the expected version. As with [`CreateOutcome::Exists`], the conflicting write may be the
    /// caller's own.
    Conflict,
}

/// The effect of a failed call. Callers may branch on this and on the [`Origin`], but on no text in the error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The outcome of a write is unknown: it may or may not have been applied, and may still be applied later. Reads
    /// never return this.
    Unclear,
    /// Transient, and nothing was changed: throttling, no connection, a read timeout or a full disk.
    Unavailable,
    /// Permanent, and nothing was changed: missing permissions, a missing bucket, unusable credentials or a malformed
    /// key.
    Refused,
}

/// What has failed. The failure of a wrapping key must not send an operator to the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Origin {
    #[error("object storage")]
    Store,
    #[error("encryption")]
    WrappingKey,
}

/// A failed call to the store, or to a wrapping key.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{origin}: {op} {key:?}: {reason}")]
pub struct BucketError {
    pub origin: Origin,
    pub kind: ErrorKind,
    /// `get`, `create`, `swap`, `list`, `delete`, `upload`, `download`.
    pub op: &'static str,
    pub key: String,
    pub reason: String,
}

impl BucketError {
    pub fn new(kind: ErrorKind, op: &'static str, key: impl Into<String>, reason: impl fmt::Display) -> Self {
        BucketError { origin: Origin::Store, kind, op, key: key.into(), reason: reason.to_string() }
    }

    /// Blames a wrapping key instead of the store.
    #[must_use]
    pub fn of_wrapping_key(self) -> Self {
        Self { origin: Origin::WrappingKey, ..self }
    }

    pub fn outcome_unknown(op: &'static str, key: impl Into<String>, reason: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Unclear, op, key, reason)
    }

    pub fn unavailable(op: &'static str, key: impl Into<String>, reason: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Unavailable, op, key, reason)
    }

    pub fn refused(op: &'static str, key: impl Into<String>, reason: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Refused, op, key, reason)
    }

    /// Whether the outcome is unknown: the write may have been applied, or may be applied later.
    pub fn is_outcome_unknown(&self) -> bool {
        self.kind == ErrorKind::Unclear
    }

    /// Whether a later retry may succeed. Includes [`ErrorKind::Unclear`], because a conditional write can be repeated
    /// with the same bytes.
    pub fn is_retryable(&self) -> bool {
        self.kind != ErrorKind::Refused
    }
}

pub type Result<T, E = BucketError> = std::result::Result<T, E>;

/// Retry limits for [`crate::resolve`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryPolicy {
    /// Total time for all attempts of one operation. It then fails with [`ErrorKind::Unavailable`], or with `Unclear`
    /// if any attempt of a write had an unknown outcome. The first attempt of a large write does not count.
    pub max_age: Duration,
    /// The initial backoff. It doubles, with jitter, up to `pause_max`.
    pub pause_min: Duration,
    pub pause_max: Duration,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        RetryPolicy {
            max_age: Duration::from_secs(30),
            pause_min: Duration::from_millis(50),
            pause_max: Duration::from_secs(2),
        }
    }
}

/// A streaming read.
pub struct Download {
    /// Size of the whole object, in bytes.
    pub size: u64,
    pub version: Version,
    /// Each item is at most a few MiB. An error ends the stream.
    pub body: BoxStream<'static, Result<Bytes>>,
}

impl fmt::Debug for Download {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Download").field("size", &self.size).field("version", &self.version).finish_non_exhaustive()
    }
}

/// A bucket, or the part of one under `storage.key_prefix`. Keys are relative to that prefix.
///
/// A key is at most [`KEY_BYTES_MAX`] bytes of `/`-separated segments; a segment is one
/// or more of `A-Z a-z 0-9 . _ - = + @ ,` and is not `.` or `..` and does not start with
/// a dot. Anything else is [`ErrorKind::Refused`].
///
/// Calls are cancel-safe for the caller, but a write whose future was dropped may still be applied. Reads are retried
/// within the provider's time limits. Conditional writes are sent only once, so that a reported conflict is never
/// caused by a hidden retry.
#[async_trait]
pub trait Bucket: Send + Sync + fmt::Debug {
    /// The whole object; `None` if there is none.
    async fn get(&self, key: &str) -> Result<Option<Object>>;

    /// Reads `range`, truncated at the end of the object. Returns `None` if there is no object.
    async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Option<Bytes>>;

    /// Writes the object if there is none. Sent once: an error may be
    /// [`ErrorKind::Unclear`].
    async fn create(&self, key: &str, bytes: Bytes) -> Result<CreateOutcome>;

    /// Replaces the object if it is still at `expected`; `None` expects no object and is
    /// the same as `create`. Sent once.
    async fn swap(&self, key: &str, expected: Option<&Version>, bytes: Bytes) -> Result<SwapOutcome>;

    /// Lists up to `limit` objects whose keys start with `prefix` and sort after `after`, in byte order.
    ///
    /// Fewer than `limit` results means that there are no more. `prefix` is empty or ends in `/`. `limit` may exceed
    /// the provider's page size.
    async fn list(&self, prefix: &str, after: Option<&str>, limit: usize) -> Result<Vec<Listed>>;

    /// Like [`list`](Self::list), with tags by which a caller can skip the objects that it has read before.
    async fn list_tagged(&self, prefix: &str, after: Option<&str>, limit: usize) -> Result<Vec<Tagged>> {
        let listed = self.list(prefix, after, limit).await?;
        Ok(listed.into_iter().map(|object| (object, None)).collect())
    }

    /// Deletes the object. Succeeds if it does not exist.
    async fn delete(&self, key: &str) -> Result<()>;

    /// Deletes several objects, in any order. After an error, any of them may have been deleted.
    async fn delete_many(&self, keys: &[String]) -> Result<()> {
        for key in keys {
            self.delete(key).await?;
        }
        Ok(())
    }

    /// Starts a streaming read; `None` if there is no object.
    async fn download(&self, key: &str) -> Result<Option<Download>>;

    /// Reports that a failed call for this key is being retried, for metrics.
    fn repeats(&self, _key: &str) {}

    /// The retry limits for [`crate::resolve`].
    fn retry_policy(&self) -> RetryPolicy {
        RetryPolicy::default()
    }

    /// How long the link to the store may now need for a write of `bytes`. Zero if the bucket does not measure it.
    fn transfer_time(&self, _bytes: u64) -> Duration {
        Duration::ZERO
    }

    /// Whether [`crate::probe`] can detect anything that opening the bucket did not.
    fn needs_probe(&self) -> bool {
        true
    }

    /// Why the store is unsafe, if its responses have named a version with a known defect.
    fn known_defect(&self) -> Option<String> {
        None
    }

    /// Sends `If-Match` ETags without quotes from now on, as some Ceph versions require. Returns false if that
    /// changes nothing. Only for [`crate::probe`], which then verifies that the store enforces this form.
    fn use_unquoted_etags(&self) -> bool {
        false
    }

    /// For log lines and errors: `s3://bucket/prefix`, `gs://bucket/prefix`, `az://container/prefix`, `file:///path`.
    fn describe(&self) -> String;

    /// The URL of the service that has the bucket. Empty if [`describe`](Self::describe) implies it.
    fn endpoint(&self) -> String {
        String::new()
    }
}

/// From this size on, the time of a write says more about the link's bandwidth than about its latency.
pub(crate) const LARGE_WRITE_BYTES: u64 = 256 << 10;
/// Longest key with its prefix, in bytes. S3 and GCS allow 1,024.
pub const KEY_BYTES_MAX: usize = 1024;
/// Longest segment of a key, in bytes: the file system limit, less space for suffixes.
pub const KEY_SEGMENT_BYTES_MAX: usize = 200;

/// Drops the tags of a listing.
pub(crate) fn untagged(listing: Vec<Tagged>) -> Vec<Listed> {
    listing.into_iter().map(|(object, _)| object).collect()
}

/// Checks a key against the rules documented on [`Bucket`].
pub fn check_key(op: &'static str, key: &str) -> Result<()> {
    match key_error(key) {
        None => Ok(()),
        Some(fault) => Err(BucketError::refused(op, key, format_args!("not a valid object key: {fault}"))),
    }
}

/// Checks a listing's prefix: empty, or a key followed by one `/`.
pub fn check_prefix(op: &'static str, prefix: &str) -> Result<()> {
    if prefix.is_empty() {
        return Ok(());
    }
    match prefix.strip_suffix('/') {
        Some(key) => check_key(op, key),
        None => Err(BucketError::refused(op, prefix, "a prefix to list must be empty or end in '/'")),
    }
}

/// Why the key is invalid, if it is.
pub(crate) fn key_error(key: &str) -> Option<String> {
    if key.is_empty() {
        return Some("it is empty".into());
    }
    if key.len() > KEY_BYTES_MAX {
        return Some(format!("it has {} bytes, {KEY_BYTES_MAX} are allowed", key.len()));
    }
    for segment in key.split('/') {
        if segment.is_empty() {
            return Some("it has an empty segment".into());
        }
        if segment.starts_with('.') {
            return Some(format!("segment {segment:?} starts with a dot"));
        }
        if segment.len() > KEY_SEGMENT_BYTES_MAX {
            return Some(format!("segment {segment:?} has more than {KEY_SEGMENT_BYTES_MAX} bytes"));
        }
        if let Some(c) = segment.chars().find(|c| !(c.is_ascii_alphanumeric() || "._-=+@,".contains(*c))) {
            return Some(format!("character {c:?} is not one of A-Z a-z 0-9 . _ - = + @ , /"));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_could_leave_the_root_or_confuse_a_store_are_refused() {
        for bad in [
            "", "/", "/a", "a/", "a//b", ".", "..", "a/../b", "../a", ".netsy/x", "a/.b", "a\\b", "a b", "a#1", "a%2e",
            "ä", "a\0",
        ] {
            let e = check_key("get", bad).unwrap_err();
            assert_eq!(e.kind, ErrorKind::Refused, "{bad:?}");
        }
        assert!(check_key("get", &"x".repeat(KEY_SEGMENT_BYTES_MAX + 1)).is_err());
        assert!(check_key("get", &vec!["x"; KEY_BYTES_MAX].join("/")).is_err());
        for good in ["cluster.json", "log/00000000000000000001.netsy", "nodes/a-b_c.json", "snapshots/1/x=y+z@,"] {
            check_key("get", good).unwrap();
        }
        check_prefix("list", "").unwrap();
        check_prefix("list", "log/").unwrap();
        assert!(check_prefix("list", "log").is_err());
        assert!(check_prefix("list", "../").is_err());
    }
}
