//! What an operator must know besides a plan's steps.

use super::claims::ExpectedClaim;
use super::hazards::Warnings;
use crate::deletions::Deletion;
use crate::kubernetes::object::Owner;
use crate::kubernetes::selection::Scope;
use netsy_api::ids::Revision;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub struct Review {
    /// Keys that were created again since the earlier point. They are left.
    pub existing: Vec<Box<[u8]>>,
    /// Events, IPAddresses, and Pods that a controller replaces.
    pub transient: usize,
    /// Objects that already had a `deletionTimestamp`. Kubernetes would finish deleting them.
    pub being_deleted: BTreeSet<Box<[u8]>>,
    /// The last revision before their deletion began, if the history has it.
    pub before_deletion: Option<Revision>,
    /// Namespaces and definitions that Kubernetes is still emptying, and that the plan does not revive.
    pub terminating: BTreeSet<Vec<u8>>,
    /// Namespaces and definitions that objects of the plan need, and that neither the plan nor the cluster has.
    pub missing: BTreeSet<Vec<u8>>,
    /// Owners that are neither in the plan nor among the keys that were read from the cluster.
    pub unknown_owners: BTreeSet<Owner>,
    /// Keys of the plan that had a newer value when they were deleted.
    pub changed_later: BTreeSet<Box<[u8]>>,
    /// Selected keys that were created after the earlier point, and deleted too.
    pub created_later: BTreeSet<Box<[u8]>>,
    /// Deleted objects that are not selected, and that objects of the plan owned.
    pub owned_elsewhere: BTreeSet<Box<[u8]>>,
    /// The bursts that the plan undoes only in part.
    pub remainders: Vec<Remainder>,
    /// Helm releases of the plan whose status is encrypted.
    pub encrypted_releases: BTreeSet<Box<[u8]>>,
    /// The objects that a terminating namespace or definition still has. Its controller may be about to delete them.
    pub survivors: Vec<Box<[u8]>>,
    /// The selected claims that were lost or are in danger. Each is checked after the plan is written.
    pub claims: BTreeMap<Box<[u8]>, ExpectedClaim>,
    /// One of those claims is encrypted, which hides its volume.
    pub has_encrypted_claims: bool,
    pub rescue: Rescue,
    /// The named keys and prefixes of a revert that match nothing, either now or at the earlier point.
    pub unmatched: Vec<Scope>,
    /// The same for its exclusions.
    pub unused_exclusions: Vec<Vec<u8>>,
    pub hazards: Warnings,
}

/// The rest of a burst, beside the subject's part.
#[derive(Debug)]
pub struct Remainder {
    /// The whole burst.
    pub deletion: Deletion,
    /// The keys outside the subject that are still lost.
    pub keys: BTreeSet<Box<[u8]>>,
}

/// What must be written at once, because a disk cannot be brought back. Empty unless a disk is in danger.
#[derive(Debug, Default)]
pub struct Rescue {
    /// The volumes that Kubernetes would destroy with their claims, each with its reclaim policy.
    pub volumes: BTreeMap<Box<[u8]>, String>,
    /// The indexes of the steps that revive a namespace, a claim or a volume.
    pub revivals: Vec<usize>,
}

impl Rescue {
    pub fn is_empty(&self) -> bool {
        self.volumes.is_empty() && self.revivals.is_empty()
    }
}
