//! The manifest's `elections` field: who elects the Primary.

use crate::control::extras;
use crate::control::feature_level::FeatureLevel;
use crate::control::manifest::{ClusterManifest, Extra, ManifestError};

const VOTERS: &str = "voters";
const BUCKET: &str = "bucket";

/// The lowest level at which the voters may elect.
pub(crate) const LEVEL: FeatureLevel = FeatureLevel(3);

/// Sets the field among a manifest's additional ones. It is left out where the Elector elects through the bucket.
pub fn record(voters_elect: bool, fields: &mut Extra) {
    if voters_elect {
        extras::ELECTIONS.set(fields, &VOTERS.to_owned())
    } else {
        drop(fields.swap_remove(extras::ELECTIONS.name))
    }
}

impl ClusterManifest {
    /// Whether `elections` is `"voters"`.
    pub fn voters_elect(&self) -> bool {
        extras::ELECTIONS.get(&self.extra).is_some_and(|value| value == VOTERS)
    }

    pub(crate) fn check_elections(&self) -> Result<(), ManifestError> {
        match self.extra.get(extras::ELECTIONS.name) {
            Some(value) if value != VOTERS && value != BUCKET => {
                Err(ManifestError::Invalid(format!("elections is {value}, expected \"{VOTERS}\" or \"{BUCKET}\"")))
            }
            _ => Ok(()),
        }
    }
}
