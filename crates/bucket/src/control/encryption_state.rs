//! The manifest's `encryption` field.

use crate::control::extras;
use crate::control::manifest::{ClusterManifest, ManifestError};
use netsy_objects::layout::KeyId;
use serde::{Deserialize, Serialize};

/// How an encrypted cluster writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptionState {
    /// The data key of new objects.
    pub key: KeyId,
    /// The bucket may still hold unencrypted content.
    pub plaintext_remains: bool,
}

impl ClusterManifest {
    /// `None` unless the cluster encrypts.
    pub fn encryption(&self) -> Option<EncryptionState> {
        extras::ENCRYPTION.get(&self.extra)
    }

    /// Whether the bucket may hold unencrypted content.
    pub fn allows_plaintext(&self) -> bool {
        self.encryption().is_none_or(|state| state.plaintext_remains)
    }

    /// Records how the cluster encrypts.
    pub fn set_encryption(&mut self, state: EncryptionState) {
        extras::ENCRYPTION.set(&mut self.extra, &state);
    }

    pub(crate) fn check_encryption(&self) -> Result<(), ManifestError> {
        match extras::ENCRYPTION.parse(&self.extra) {
            Some(Err(error)) => Err(ManifestError::Invalid(format!("encryption: {error}"))),
            _ => Ok(()),
        }
    }
}
