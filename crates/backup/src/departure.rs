//! What a bucket records about its cluster's move to another bucket (R31).

use netsy_bucket::control::manifest::ClusterManifest;
use std::fmt;

/// Why a bucket may lack its cluster's latest writes.
#[derive(Clone, Debug)]
pub struct Departure {
    /// Of the new bucket.
    url: String,
    /// Otherwise the cluster has stopped with a move pending, and may still start with either bucket.
    pub(crate) is_certain: bool,
}

impl Departure {
    pub(crate) fn of(manifest: &ClusterManifest) -> Option<Self> {
        Some(Self { url: manifest.left_for()?.url, is_certain: manifest.moved_to().is_some() })
    }
}

impl fmt::Display for Departure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_certain {
            write!(f, "its cluster has moved to {}", self.url)
        } else {
            write!(f, "its cluster has moved to {}, unless it is still stopped and will start here again", self.url)
        }
    }
}
