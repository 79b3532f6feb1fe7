//! Client-side encryption of chunks, segments and snapshots (docs/encryption.md).
//!
//! A *data key* encrypts objects, and is stored in the bucket only as *wrapping keys* have encrypted it. A [`Keyring`]
//! unwraps data keys on demand. It travels with its bucket, in a [`KeyedBucket`], so every reader and writer of that bucket uses it.
//!
//! A key that cannot be obtained is a [`BucketError`](netsy_objects::BucketError), never damage.

mod key_object;
mod keyed_bucket;
mod keyring;
pub mod manage;
pub(crate) mod snapshot_manifest;
#[allow(clippy::disallowed_methods, reason = "not simulated")]
pub mod wrapping;

pub use key_object::{KeyObject, Wrapping};
pub use keyed_bucket::KeyedBucket;
pub use keyring::{KeySettings, Keyring};
pub(crate) use keyring::{key_to_read, key_to_write};
pub use snapshot_manifest::{EncryptedSnapshotManifest, snapshot_key};
pub(crate) use snapshot_manifest::{decode_snapshot_manifest, encode_snapshot_manifest, read_without_key};

use netsy_objects::layout::KeyId;

/// The ID of the data key that an object needs, if it is encrypted. Of a file, the first
/// [`CHUNK_HEADER_READ_BYTES`](crate::format::CHUNK_HEADER_READ_BYTES) suffice.
pub fn key_id_of(object: &bytes::Bytes) -> Option<KeyId> {
    match crate::format::encrypted::Protection::of(object) {
        Ok(protection) => protection.key_id(),
        Err(_) => snapshot_manifest::named_key(object),
    }
}

/// Whether a read failed for good because of one data key, so that objects under other keys may still be readable.
pub fn lacks_key(error: &netsy_objects::BucketError) -> bool {
    !error.is_retryable() && netsy_objects::layout::parse_data_key(&error.key).is_some()
}
