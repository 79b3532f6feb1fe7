//! What an operator must know besides a plan's steps.

use super::claims::ExpectedClaim;
use super::hazards::Warnings;
use crate::deletions::Deletion;
use crate::kubernetes::object::{Object, Owner};
use crate::kubernetes::selection::Scope;
use crate::kubernetes::workload::{WORKLOADS, Workload};
use crate::kubernetes::{CLAIMS, JOBS, REPLICA_SETS, SERVICES, VOLUMES};
use netsy_api::ids::Revision;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub struct Review {
    /// Keys that were created again since the earlier point. They are left.
    pub existing: Vec<Box<[u8]>>,
    /// The Kubernetes objects that the plan leaves, although a newer object with other content has their name. Each has a
    /// revision with its earlier content.
    pub superseded: BTreeMap<Box<[u8]>, Revision>,
    /// The objects that the plan skips for their [hidden owners](super::Skip::HiddenOwner), each with the plan's point.
    pub hidden_owners: BTreeMap<Box<[u8]>, Revision>,
    /// The selection has Kubernetes objects, but the losses that went with them could not be read.
    pub lacks_losses: bool,
    /// The objects whose addresses, volumes or Pods cannot be checked, because a value is opaque.
    pub unchecked: BTreeSet<Box<[u8]>>,
    /// The workloads that must have Pods again, each with the number that were available.
    pub workloads: BTreeMap<Box<[u8]>, u64>,
    /// How many objects the plan leaves to their controllers without listing them, such as Pods and Events.
    pub transient: usize,
    /// Objects that already had a `deletionTimestamp`. Kubernetes would finish deleting them.
    pub being_deleted: BTreeSet<Box<[u8]>>,
    /// The last revision before their deletion began, if the history has it.
    pub before_deletion: Option<Revision>,
    /// Namespaces and definitions that Kubernetes is still emptying, and that the plan does not revive.
    pub terminating: BTreeSet<Vec<u8>>,
    /// Lost namespaces and definitions that objects of the plan need, and that the plan does not bring back.
    pub missing: BTreeSet<Vec<u8>>,
    /// Owners that are neither in the plan nor among the keys that were read from the cluster.
    pub unknown_owners: BTreeSet<Owner>,
    /// Keys of the plan that had a newer value when they were deleted.
    pub changed_later: BTreeSet<Box<[u8]>>,
    /// Selected keys that were created after the earlier point, and deleted too.
    pub created_later: BTreeSet<Box<[u8]>>,
    /// The bursts that the plan undoes only in part.
    pub remainders: Vec<Remainder>,
    /// Helm releases of the plan whose status is encrypted.
    pub encrypted_releases: BTreeSet<Box<[u8]>>,
    /// The objects that a terminating namespace or definition still has. Its controller may be about to delete them.
    pub survivors: Vec<Box<[u8]>>,
    /// The selected claims that were lost or are in danger. Each is checked after the plan is written.
    pub claims: BTreeMap<Box<[u8]>, ExpectedClaim>,
    pub rescue: Rescue,
    /// The named keys and prefixes of a revert that match nothing, either now or at the earlier point.
    pub unmatched: Vec<Scope>,
    /// The same for its exclusions.
    pub unused_exclusions: Vec<Vec<u8>>,
    pub hazards: Warnings,
}

impl Review {
    /// Notes what must hold in the end for an object that returns or is updated.
    pub(crate) fn expect(&mut self, key: &[u8], resource: &str, earlier: &[u8]) {
        let is_workload = WORKLOADS.contains(&resource);
        if !is_workload && ![SERVICES, CLAIMS, VOLUMES, JOBS].contains(&resource) {
            return;
        }

        let Some(object) = Object::of(earlier) else {
            // Nearly every ReplicaSet is a Deployment's.
            if resource != REPLICA_SETS {
                self.unchecked.insert(key.into());
            }
            return;
        };

        let follows_deployment = resource == REPLICA_SETS && object.controller().is_some();
        if is_workload && !follows_deployment {
            let available = Workload::of(resource, earlier).map_or(0, |workload| workload.available);
            self.workloads.extend((available > 0).then(|| (key.into(), available)));
        }
    }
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
