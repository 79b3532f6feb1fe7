//! Reads that tell damage in transit from damage in the bucket, and errors that name the offending object.

use crate::format::{Fault, FormatError};
use bytes::Bytes;
use netsy_api::ids::ChunkSeq;
use netsy_objects::bucket::{Bucket, BucketError};
use netsy_objects::retry::retried;
use std::future::Future;

/// Why something could not be read from the bucket.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReadError {
    /// The store timed out or rejected the request.
    #[error(transparent)]
    Store(#[from] BucketError),
    /// An object is damaged, or does not belong at its key.
    #[error("object {key}: {reason}")]
    Bad {
        /// The object's key.
        key: String,
        /// What is wrong.
        reason: String,
    },
    /// An object was written by a newer netsy.
    #[error("object {key}: {reason}")]
    Unsupported {
        /// The object's key.
        key: String,
        /// What this binary does not support.
        reason: String,
    },
    /// A referenced object does not exist.
    #[error("object {key} is missing")]
    Missing {
        /// The object's key.
        key: String,
    },
    /// Chunks are missing before the log's end, and no segment or snapshot covers them.
    #[error(
        "the object log has a gap: chunks {first} to {last} are missing and no segment or snapshot covers them \
         (was something other than netsy deleting in the bucket, such as a lifecycle rule?)"
    )]
    Gap {
        /// The first missing chunk.
        first: ChunkSeq,
        /// The last missing chunk.
        last: ChunkSeq,
    },
}

impl ReadError {
    /// The key of the offending object, if there is one.
    pub fn key(&self) -> Option<&str> {
        match self {
            ReadError::Bad { key, .. } | ReadError::Unsupported { key, .. } | ReadError::Missing { key } => Some(key),
            ReadError::Store(_) | ReadError::Gap { .. } => None,
        }
    }

    pub(crate) fn bad(key: impl Into<String>, reason: impl std::fmt::Display) -> Self {
        ReadError::Bad { key: key.into(), reason: reason.to_string() }
    }

    pub(crate) fn aborted(key: &str, error: &tokio::task::JoinError) -> Self {
        Self::bad(key, format_args!("decoding was aborted: {error}"))
    }

    pub(crate) fn format(key: &str, error: &FormatError) -> Self {
        match error.fault {
            Fault::Unsupported => ReadError::Unsupported { key: key.to_string(), reason: error.to_string() },
            _ => Self::bad(key, error),
        }
    }
}

/// Repeats a read once if the object is invalid: it may have been corrupted in transit and be intact in the bucket.
pub(crate) async fn twice<T, F, Fut>(mut read: F) -> Result<T, ReadError>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T, ReadError>>,
{
    match read().await {
        Err(error @ ReadError::Bad { .. }) => {
            let again = read().await;
            // If it fails again, the caller reports the error.
            if again.is_ok() {
                tracing::warn!(
                    event = "object_damaged_on_way",
                    %error,
                    "object damaged in transit; a second read was intact"
                );
            }
            again
        }
        done => done,
    }
}

/// Decodes `fetched`. If it is invalid, fetches it once more, as in [`twice`].
pub(crate) async fn decode_twice<T, F, D>(
    fetched: Bytes,
    fetch: impl Fn() -> F,
    decode: impl Fn(Bytes) -> D,
) -> Result<T, ReadError>
where
    F: Future<Output = Result<Bytes, ReadError>>,
    D: Future<Output = Result<T, ReadError>>,
{
    let mut fetched = Some(fetched);
    let fetch = &fetch;
    let decode = &decode;
    let read = || {
        let fetched = fetched.take();
        async move {
            let bytes = match fetched {
                Some(bytes) => bytes,
                None => fetch().await?,
            };
            decode(bytes).await
        }
    };
    twice(read).await
}

/// Reads a whole object, with retries. A missing object is an error.
pub async fn get(bucket: &dyn Bucket, key: &str) -> Result<Bytes, ReadError> {
    match retried(bucket, || bucket.get(key)).await? {
        Some(object) => Ok(object.bytes),
        None => Err(ReadError::Missing { key: key.to_string() }),
    }
}

/// How many whole objects, such as snapshot parts, to copy or check at a time.
pub fn objects_parallel() -> usize {
    /// Five in six snapshot parts are smaller.
    const OBJECT_BYTES: usize = 16 << 20;
    netsy_runtime::memory::READ_AHEAD.count(OBJECT_BYTES, 8)
}
