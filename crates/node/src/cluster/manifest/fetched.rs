//! Reads and decodes a control object.

use crate::error::ManifestStoreError;
use netsy_bucket::control::claim::Claim;
use netsy_bucket::control::manifest::{JsonObject, ManifestError, is_corrupt};
use netsy_objects::{Bucket, Version};

/// What the bucket has under a key.
pub(crate) enum Fetched<T> {
    Missing,
    /// Two reads returned bytes that no release has written.
    Corrupt {
        error: ManifestError,
        version: Version,
    },
    Intact(T, Version),
    /// A cluster is to move here, and has not written its manifest yet (R31).
    Claimed(Claim, Version),
}

impl<T: JsonObject> Fetched<T> {
    /// Fails if the store does, or if the object has a newer format or is intact but invalid.
    pub(crate) async fn read(bucket: &dyn Bucket, key: &str) -> Result<Self, ManifestStoreError> {
        let Some(first) = bucket.get(key).await? else { return Ok(Self::Missing) };
        let error = match T::from_json(&first.bytes) {
            Ok(object) => return Ok(Self::Intact(object, first.version)),
            Err(error) => with_key(key, error),
        };

        if let Ok(claim) = Claim::from_json(&first.bytes) {
            return Ok(Self::Claimed(claim, first.version));
        }

        // The object may have been damaged in transit, so only a second failure counts.
        let Some(second) = bucket.get(key).await? else { return Ok(Self::Missing) };
        match T::from_json(&second.bytes).map_err(|error| with_key(key, error)) {
            Ok(object) => {
                tracing::warn!(event = "object_damaged_on_way", %error, "object damaged in transit; a second read was intact");
                Ok(Self::Intact(object, second.version))
            }
            Err(error) if is_corrupt(&second.bytes) => Ok(Self::Corrupt { error, version: second.version }),
            Err(error) => Err(error.into()),
        }
    }

    /// The object with its version, or `None` if it is missing. A corrupt object and a claim are errors.
    pub(crate) fn decoded(self) -> Result<Option<(T, Version)>, ManifestStoreError> {
        match self {
            Self::Missing => Ok(None),
            Self::Corrupt { error, .. } => Err(error.into()),
            Self::Claimed(claim, _) => Err(ManifestError::Unsupported(claim.refusal()).into()),
            Self::Intact(object, version) => Ok(Some((object, version))),
        }
    }

    /// The version that a compare-and-swap must expect in order to replace what is stored.
    pub(crate) fn version(&self) -> Option<&Version> {
        match self {
            Self::Missing => None,
            Self::Corrupt { version, .. } | Self::Intact(_, version) | Self::Claimed(_, version) => Some(version),
        }
    }

    /// The object, if there is an intact one.
    pub(crate) fn intact(&self) -> Option<&T> {
        match self {
            Self::Intact(object, _) => Some(object),
            Self::Missing | Self::Corrupt { .. } | Self::Claimed(..) => None,
        }
    }
}

/// Adds the object's key to an error.
pub(crate) fn with_key(key: &str, error: ManifestError) -> ManifestError {
    match error {
        ManifestError::Invalid(why) => ManifestError::Invalid(format!("object {key}: {why}")),
        ManifestError::Unsupported(why) => ManifestError::Unsupported(format!("object {key}: {why}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::ClusterIdentity;
    use netsy_bucket::control::identity::IdentityObject;

    #[tokio::test]
    async fn only_bytes_that_no_release_has_written_are_corrupt() {
        let directory = tempfile::tempdir().expect("a directory");
        let bucket = crate::test_nodes::buckets(directory.path()).await.control;
        let intact = String::from_utf8(IdentityObject::new(ClusterIdentity(1)).to_json().expect("JSON")).expect("text");
        let cases = [
            (intact.as_str(), "intact"),
            (&intact[..intact.len() / 2], "corrupt"),
            ("", "corrupt"),
            ("\0\0\0\0", "corrupt"),
            (r#"{"schema_version": 3, "checksum": "0000000000000000"}"#, "corrupt"),
            (r#"{"schema_version": 4}"#, "error"),
            (r#"{"schema_version": 2, "of_another_kind": true}"#, "error"),
        ];

        for (number, (text, expected)) in cases.into_iter().enumerate() {
            let key = format!("{number}.json");
            bucket.create(&key, text.to_owned().into()).await.expect("created");
            let outcome = match Fetched::<IdentityObject>::read(&*bucket, &key).await {
                Ok(Fetched::Missing) => "missing",
                Ok(Fetched::Corrupt { .. }) => "corrupt",
                Ok(Fetched::Intact(..)) => "intact",
                Ok(Fetched::Claimed(..)) | Err(_) => "error",
            };
            assert_eq!(outcome, expected, "{text:?}");
        }
    }
}
