//! The manifest of an encrypted snapshot.
//!
//! Its CRCs are linear in the rows, so they are zero in the readable copy and encrypted beside it. That encryption also
//! authenticates the readable copy.

use super::keyring::{check_plaintext_allowed, key_by_id};
use crate::control::manifest::{JsonObject, ManifestError, SCHEMA_VERSION, SnapshotManifest};
use crate::encryption::KeyedBucket;
use crate::format::{DataKey, crc, stream};
use crate::read::{ReadError, get};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use netsy_api::ids::LogIndex;
use netsy_objects::bucket::Bucket;
use netsy_objects::layout;
use netsy_objects::layout::KeyId;
use serde::{Deserialize, Serialize};

/// `snapshots/{index}/manifest.json` of an encrypted snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EncryptedSnapshotManifest {
    schema_version: u32,
    /// The data key of this manifest and of all its parts.
    pub key_id: KeyId,
    /// The manifest without its CRCs.
    pub snapshot: SnapshotManifest,
    /// Each part's `rows_crc`, little-endian, encrypted and in base64.
    rows_crcs: String,
}

impl JsonObject for EncryptedSnapshotManifest {
    const WHAT: &'static str = SnapshotManifest::WHAT;

    fn schema_version(&self) -> u32 {
        self.schema_version
    }

    fn check(&self) -> Result<(), ManifestError> {
        self.snapshot.check()
    }
}

impl EncryptedSnapshotManifest {
    fn encrypt(manifest: &SnapshotManifest, key: &DataKey) -> Result<Self, ManifestError> {
        let crcs: Vec<u8> = manifest.parts.iter().flat_map(|part| part.rows_crc.to_le_bytes()).collect();
        let snapshot = with_crcs(manifest.clone(), std::iter::repeat(0));
        let mut encrypted = vec![];
        stream::encrypt(key.content(), &associated(&snapshot)?, &crcs, &mut encrypted)
            .map_err(|error| ManifestError::Invalid(error.to_string()))?;
        let rows_crcs = BASE64_STANDARD.encode(encrypted);
        Ok(Self { schema_version: SCHEMA_VERSION, key_id: key.id(), snapshot, rows_crcs })
    }

    /// The whole manifest.
    pub fn decrypt(self, key: &DataKey) -> Result<SnapshotManifest, ManifestError> {
        let stored = BASE64_STANDARD.decode(&self.rows_crcs).unwrap_or_default();
        let mut crcs = vec![];
        stream::decrypt(key.content(), &associated(&self.snapshot)?, &stored, &mut crcs)
            .map_err(|_| ManifestError::Invalid(format!("{} fails authentication: it was changed", Self::WHAT)))?;
        Ok(with_crcs(self.snapshot, crcs.as_chunks().0.iter().copied().map(u64::from_le_bytes)))
    }
}

fn associated(snapshot: &SnapshotManifest) -> Result<Vec<u8>, ManifestError> {
    serde_json::to_vec(snapshot).map_err(|error| ManifestError::Invalid(error.to_string()))
}

fn with_crcs(mut manifest: SnapshotManifest, crcs: impl Iterator<Item = u64>) -> SnapshotManifest {
    manifest.parts.iter_mut().zip(crcs).for_each(|(part, crc)| part.rows_crc = crc);
    manifest.state_digest =
        manifest.parts.iter().fold(0, |all, part| crc::combine(all, part.rows_crc, part.rows_bytes));
    manifest
}

/// The `key_id` of a JSON object, which may be damaged otherwise.
pub(crate) fn named_key(bytes: &[u8]) -> Option<KeyId> {
    #[derive(Deserialize)]
    struct Named {
        key_id: KeyId,
    }
    serde_json::from_slice(bytes).ok().map(|Named { key_id }| key_id)
}

pub(crate) fn encode_snapshot_manifest(
    manifest: &SnapshotManifest,
    key: Option<&DataKey>,
) -> Result<Vec<u8>, ManifestError> {
    match key {
        Some(key) => EncryptedSnapshotManifest::encrypt(manifest, key)?.to_json(),
        None => manifest.to_json(),
    }
}

/// Decodes the manifest `name`, whether it is encrypted or not.
pub(crate) async fn decode_snapshot_manifest(
    bucket: &KeyedBucket,
    name: &str,
    bytes: &[u8],
) -> Result<SnapshotManifest, ReadError> {
    let invalid = |error| ReadError::manifest(name, &error);
    if named_key(bytes).is_none() {
        let manifest = SnapshotManifest::from_json(bytes).map_err(invalid)?;
        check_plaintext_allowed(bucket, name)?;
        return Ok(manifest);
    }
    let stored = EncryptedSnapshotManifest::from_json(bytes).map_err(invalid)?;
    let key = key_by_id(bucket, name, stored.key_id).await?;
    stored.decrypt(&key).map_err(invalid)
}

/// The readable copy of the encrypted manifest at `index`: unauthenticated, and without its CRCs.
pub(crate) async fn read_without_key(
    bucket: &KeyedBucket,
    cluster_id: &str,
    index: LogIndex,
) -> Result<SnapshotManifest, ReadError> {
    let name = layout::snapshot_manifest(index);
    let bytes = get(&**bucket, &name).await?;
    let stored = EncryptedSnapshotManifest::from_json(&bytes).map_err(|error| ReadError::manifest(&name, &error))?;
    if stored.snapshot.cluster_id != cluster_id || stored.snapshot.last_index != index {
        return Err(ReadError::bad(name, "it belongs to another cluster or snapshot"));
    }
    Ok(stored.snapshot)
}

/// The data key of the snapshot at `index`, if it is encrypted.
pub async fn snapshot_key(bucket: &dyn Bucket, index: LogIndex) -> Result<Option<KeyId>, ReadError> {
    Ok(named_key(&get(bucket, &layout::snapshot_manifest(index)).await?))
}
