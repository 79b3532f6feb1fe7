//! The manifest's record that a stopped cluster was resumed without any of its disks.

use crate::control::extras;
use crate::control::manifest::ClusterManifest;
use netsy_api::ids::Term;

impl ClusterManifest {
    /// The last term that began from the bucket alone. Its first entry is a [revision bump](netsy_api::revision_bump).
    pub fn resumed_without_disks(&self) -> Option<Term> {
        extras::RESUMED_WITHOUT_DISKS.get(&self.extra)
    }

    /// Records that this manifest's term begins from the bucket alone.
    pub fn set_resumed_without_disks(&mut self) {
        extras::RESUMED_WITHOUT_DISKS.set(&mut self.extra, &self.term);
    }
}
