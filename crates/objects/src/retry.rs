//! Reads, listings and deletes that retry through transient failures.

use crate::bucket::{Bucket, BucketError, ErrorKind, Listed};
use crate::resolve::Backoff;

/// Keys deleted in one call.
const DELETE_MAX: usize = 1000;

/// Retries a read or a delete after transient errors, within the bucket's retry policy.
pub async fn retried<T, F, Fut>(bucket: &dyn Bucket, mut call: F) -> Result<T, BucketError>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T, BucketError>>,
{
    let mut tries = Backoff::new(bucket.retry_policy());
    loop {
        match call().await {
            Err(e) if e.kind != ErrorKind::Refused => {
                tracing::debug!(key = %e.key, error = %e.reason, tries = tries.count, "object storage request has no response yet");
                if !tries.pause().await {
                    return Err(e);
                }
                bucket.repeats(&e.key);
            }
            done => return done,
        }
    }
}

/// Lists all keys under `prefix` that sort after `after`, in order.
///
/// This is one call, which the provider paginates, because a store with unordered listings (S3 Express) must scan the
/// whole prefix for every call. With ordered listings, a key created meanwhile can be missed only if it sorts before
/// one that was already returned.
pub async fn list_all(bucket: &dyn Bucket, prefix: &str, after: Option<&str>) -> Result<Vec<Listed>, BucketError> {
    retried(bucket, || bucket.list(prefix, after, usize::MAX)).await
}

/// Deletes `keys`, with retries. Deletes are idempotent, so an unknown outcome is retried too.
pub async fn delete_all(bucket: &dyn Bucket, keys: &[String]) -> Result<(), BucketError> {
    for batch in keys.chunks(DELETE_MAX) {
        retried(bucket, || bucket.delete_many(batch)).await?;
    }
    Ok(())
}
