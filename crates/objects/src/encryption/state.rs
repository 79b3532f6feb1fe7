//! The manifest's `encryption` field.

use super::KeyId;
use crate::extras::{Extras, ManifestExtras};
use crate::feature_level::FeatureLevel;
use crate::manifest::{ClusterManifest, ManifestError};
use serde::{Deserialize, Serialize};

/// The lowest level at which objects may be encrypted.
pub const LEVEL: FeatureLevel = FeatureLevel(3);

/// How an encrypted cluster writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptionState {
    /// The data key of new objects.
    pub key: KeyId,
    /// The bucket may still hold unencrypted content.
    pub plaintext_remains: bool,
}

#[doc(hidden)]
impl ClusterManifest {
    /// `None` unless the cluster encrypts.
    pub fn encryption(&self) -> Option<EncryptionState> {
        ManifestExtras::of(&self.extra).encryption.get()
    }

    /// Also raises the feature level, so that no older binary starts.
    pub fn set_encryption(&mut self, state: EncryptionState) {
        self.raise_feature_level(LEVEL);
        ManifestExtras::update(&mut self.extra, |extras| extras.encryption.set(&state));
    }

    pub(crate) fn check_encryption(&self) -> Result<(), ManifestError> {
        match ManifestExtras::of(&self.extra).encryption.parse() {
            Some(Err(error)) => Err(ManifestError::Invalid(format!("encryption: {error}"))),
            _ => Ok(()),
        }
    }
}
