//! A bucket together with the keys of its objects.

use super::Keyring;
use netsy_objects::bucket::Bucket;
use std::ops::Deref;
use std::sync::Arc;

/// Whatever reads or writes a chunk, a segment or a snapshot takes this, so no caller can leave the keys behind.
/// [`Keyring::attach`] makes one.
#[derive(Clone, Debug)]
pub struct KeyedBucket {
    pub(super) bucket: Arc<dyn Bucket>,
    pub(super) keyring: Option<Arc<Keyring>>,
}

impl KeyedBucket {
    /// A bucket that writes plaintext, and refuses to read an encrypted object.
    pub fn without_keys(bucket: Arc<dyn Bucket>) -> Self {
        Self { bucket, keyring: None }
    }

    /// The bucket alone, for what is never encrypted.
    pub fn plain(&self) -> &Arc<dyn Bucket> {
        &self.bucket
    }

    pub fn keyring(&self) -> Option<&Arc<Keyring>> {
        self.keyring.as_ref()
    }
}

impl Deref for KeyedBucket {
    type Target = dyn Bucket;

    fn deref(&self) -> &Self::Target {
        &*self.bucket
    }
}
