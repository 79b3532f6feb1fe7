//! `keys/{id}.json`: a data key, wrapped once by each wrapping key.

use crate::control::manifest::{JsonObject, ManifestError};
use netsy_api::ids::UnixMillis;
use netsy_objects::bucket::{Bucket, BucketError, Result, Version};
use netsy_objects::layout;
use netsy_objects::layout::KeyId;
use netsy_objects::resolve::{Resolved, swap_resolved};
use netsy_objects::retry::{list_all, retried};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// More than any configuration has. It bounds the requests that one object can cause.
pub(super) const WRAPPINGS_MAX: usize = 16;

/// A stored data key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyObject {
    /// [`SCHEMA_VERSION`](crate::control::manifest::SCHEMA_VERSION).
    pub schema_version: u32,
    /// The data key's ID.
    pub id: KeyId,
    /// When it was generated.
    pub created_at: UnixMillis,
    /// Any one of them yields the key.
    pub wrappings: Vec<Wrapping>,
}

/// A data key as one wrapping key encrypted it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Wrapping {
    /// The wrapping key's name. It is only compared and shown: no request goes to a location that the bucket names.
    pub key: String,
    /// The key service's ciphertext.
    pub wrapped: String,
}

impl JsonObject for KeyObject {
    const WHAT: &'static str = "the data key";

    fn schema_version(&self) -> u32 {
        self.schema_version
    }

    fn check(&self) -> Result<(), ManifestError> {
        let is_printable = |wrapping: &Wrapping| !wrapping.key.contains(char::is_control);
        if (1..=WRAPPINGS_MAX).contains(&self.wrappings.len()) && self.wrappings.iter().all(is_printable) {
            return Ok(());
        }
        Err(ManifestError::Invalid(format!(
            "data key {} needs 1 to {WRAPPINGS_MAX} wrappings with printable names",
            self.id
        )))
    }
}

impl KeyObject {
    /// The IDs of a bucket's data keys.
    pub async fn list(bucket: &dyn Bucket) -> Result<Vec<KeyId>> {
        let listed = list_all(bucket, layout::DATA_KEYS, None).await?;
        Ok(listed.iter().filter_map(|object| layout::parse_data_key(&object.key)).collect())
    }

    /// Reads a key that must exist.
    pub async fn read(bucket: &dyn Bucket, id: KeyId) -> Result<(Self, Version)> {
        Self::read_below(bucket, "", id).await
    }

    /// `prefix` is empty, or that of a replaced cluster.
    pub(super) async fn read_below(bucket: &dyn Bucket, prefix: &str, id: KeyId) -> Result<(Self, Version)> {
        let key = format!("{prefix}{}", layout::data_key(id));
        let remedy = "copy it back from a backup, because the objects that it encrypts need it";
        let Some(object) = retried(bucket, || bucket.get(&key)).await? else {
            let reason = format!("data key {id} is missing in {}: {remedy}", bucket.describe());
            return Err(BucketError::refused("get", key, reason));
        };
        match Self::from_json(&object.bytes) {
            Ok(found) if found.id == id => Ok((found, object.version)),
            Ok(found) => Err(BucketError::refused("get", key, format_args!("it is data key {}: {remedy}", found.id))),
            Err(error) => Err(BucketError::refused("get", key, format_args!("{error}: {remedy}"))),
        }
    }

    /// Writes it if the stored one has the version `expected`. Returns whether it did.
    pub async fn write(&self, bucket: &dyn Bucket, expected: Option<&Version>) -> Result<bool> {
        self.write_below(bucket, "", expected).await
    }

    pub(super) async fn write_below(
        &self,
        bucket: &dyn Bucket,
        prefix: &str,
        expected: Option<&Version>,
    ) -> Result<bool> {
        let key = format!("{prefix}{}", layout::data_key(self.id));
        let bytes = self.to_json().map_err(|error| BucketError::refused("swap", &key, error))?;
        let resolved = swap_resolved(bucket, &key, expected, bytes.clone().into(), &|found| found == bytes).await?;
        Ok(matches!(resolved, Resolved::Mine(_)))
    }

    /// The names of its wrapping keys, each once.
    pub fn wrapped_by(&self) -> Vec<&str> {
        let mut seen = BTreeSet::new();
        self.wrappings.iter().map(|wrapping| wrapping.key.as_str()).filter(|name| seen.insert(*name)).collect()
    }
}
