//! The cluster-wide feature level: which formats nodes may write.
//!
//! | level | adds |
//! |---|---|
//! | 1 | the formats of the first release |
//! | 2 | JSON objects of schema 3, which carry a checksum; system records and revision bumps in the log |
//! | 3 | every node checks the cluster's identity and the log's reach; elections by the voters; encryption |
//! | 4 | the system record `writer` |
//! | 5 | the member list, in the system records `member/…`; plans, whose entries span several revisions |
//! | 6 | moves to another bucket |
//!
//! Nodes run at [`FeatureLevel::MIN`] or higher, and read what every level has stored.
//!
//! The manifest records the cluster's level, and each registration the highest level that its node accepts.

use crate::control::extras;
use crate::control::manifest::{ClusterManifest, ManifestError, Registration, SCHEMA_VERSION};
use serde::{Deserialize, Serialize};
use std::fmt;

/// A set of formats. Each level includes the lower ones, and a cluster's level never falls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// The level of the first release, which records none.
    pub const FIRST: Self = Self(1);
    /// The lowest level at which a node runs. A cluster below it rises to it as soon as this binary leads.
    pub const MIN: Self = Self(6);
    /// The highest level that this binary supports.
    pub const MAX: Self = Self(6);

    fn checked(number: u32) -> Option<Self> {
        Some(Self(number)).filter(|level| *level >= Self::FIRST)
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl ClusterManifest {
    /// The cluster's level.
    pub fn feature_level(&self) -> FeatureLevel {
        extras::FEATURE_LEVEL.get(&self.extra).and_then(FeatureLevel::checked).unwrap_or(FeatureLevel::FIRST)
    }

    /// Raises the level to at least `level`, which must be one with checksums.
    pub fn raise_feature_level(&mut self, level: FeatureLevel) {
        if level > self.feature_level() {
            extras::FEATURE_LEVEL.set(&mut self.extra, &level.0);
        }
        self.schema_version = SCHEMA_VERSION;
    }

    pub(crate) fn check_feature_level(&self) -> Result<(), ManifestError> {
        let Some(value) = self.extra.get(extras::FEATURE_LEVEL.name) else { return Ok(()) };
        match extras::FEATURE_LEVEL.get(&self.extra).and_then(FeatureLevel::checked) {
            None => Err(ManifestError::Invalid(format!("feature_level is {value}, expected a number from 1"))),
            Some(level) if level > FeatureLevel::MAX => Err(ManifestError::Unsupported(format!(
                "the cluster is at feature level {level}, and this binary supports up to {}: use a newer netsy",
                FeatureLevel::MAX
            ))),
            Some(_) => Ok(()),
        }
    }
}

/// The highest level that one start of a database accepts.
#[derive(Serialize, Deserialize)]
pub(crate) struct Support {
    feature_level: u32,
    start: String,
}

impl Registration {
    /// The highest level that the registered process accepts.
    pub fn feature_level_max(&self) -> FeatureLevel {
        let claim = extras::SUPPORTS.get(&self.extra).filter(|claim| claim.start == self.start());
        claim.and_then(|claim| FeatureLevel::checked(claim.feature_level)).unwrap_or(FeatureLevel::FIRST)
    }

    /// Records the highest level that this process accepts. The claim names its incarnation and boot counter, because
    /// after a rollback the older binary copies unknown fields into its own registration.
    pub fn set_feature_level_max(&mut self, level: FeatureLevel) {
        let claim = Support { feature_level: level.0, start: self.start() };
        extras::SUPPORTS.set(&mut self.extra, &claim);
    }

    pub(crate) fn start(&self) -> String {
        format!("{}/{}", self.incarnation, self.boot)
    }
}
