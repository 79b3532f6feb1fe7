//! The writes of a revert or an undelete.

pub(crate) mod aftermath;
pub(crate) mod claims;
pub(crate) mod cluster;
pub(crate) mod commits;
pub(crate) mod differing;
pub(crate) mod hazards;
pub(crate) mod kept;
pub(crate) mod planner;
pub(crate) mod preview;
pub(crate) mod revert;
pub(crate) mod review;
pub(crate) mod source;
pub(crate) mod undelete;
pub(crate) mod value;

use crate::kubernetes::Layout;
use crate::kubernetes::selection::Selection;
use bytes::Bytes;
use netsy_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use netsy_api::etcdserverpb::request_op::Request;
use netsy_api::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use netsy_api::ids::{Position, Revision};
use netsy_api::plan::PlannedWrite;
use netsy_backup::{Moment, Values, Version};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use value::{Live, Manner};

/// What differs between a cluster and an earlier state.
pub struct UndoPlan {
    /// The earlier state's point.
    pub at: Moment,
    /// In key order.
    pub steps: Vec<Step>,
    /// What the plan leaves out on purpose.
    pub skipped: Vec<(Step, Skip)>,
    /// The volumes to write with the reclaim policy `Retain` in place of their earlier one.
    pub retained: BTreeSet<Box<[u8]>>,
    /// The cluster's revision when its last key was read.
    pub cluster_revision: Revision,
    /// As in etcd's response headers.
    pub(crate) cluster_id: u64,
    /// A key that the cluster last wrote before the earlier state, which has it differently.
    pub(crate) contradiction: Option<Box<[u8]>>,
    pub layout: Layout,
    /// Has the values that the steps' keys had when the plan was made.
    live_values: File,
}

/// Why a key is not written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Skip {
    /// Put back without its lease, the key would never expire.
    LeaseEnded,
    /// The lease's holder does not know that it has the key again, which may be a lock that it released.
    Leased,
    /// Another Service has this Service's address or node port.
    AddressTaken { address: String, holder: Box<[u8]> },
    /// A claim, a volume, or an object that one of them needs. The step could cost a disk.
    HoldsVolume,
    /// Along with this object, Kubernetes would delete one that is excluded, or not among the only keys to write.
    HoldsExcluded,
    /// Like the two above, for an object that the operator has named.
    NamedHolder,
    /// The volume was deleted under a reclaim policy that deletes its disk.
    DiskDeleted,
    /// The object has a controller, which decides what becomes of it.
    Controlled,
    /// The workload must change, which its controller does once the plan has updated an owner.
    FollowsOwner,
    /// The value is opaque, and may belong to an owner or a release of the plan.
    HiddenOwner,
    /// The object must leave, but its value is opaque, and may have finalizers.
    HiddenFinalizers,
    /// The Job may have finished since the earlier point, and would run again.
    MayHaveRun,
    /// The object must keep its present status, but that has another encoding than its earlier content.
    OtherEncoding,
}

impl UndoPlan {
    /// The step that puts or deletes `key`, if there is one.
    pub fn step_for(&self, key: &[u8]) -> Option<&Step> {
        let index = self.steps.binary_search_by(|step| step.key[..].cmp(key)).ok()?;
        Some(&self.steps[index])
    }

    /// A revision at which the key has the step's wanted version. Each deletion of a plan has its own point.
    pub fn point_of(&self, step: &Step) -> Revision {
        step.wanted.map_or(self.at.revision, |wanted| wanted.mod_revision.max(self.at.revision))
    }

    /// The steps of the workloads that [follow their owners](Skip::FollowsOwner), by key.
    pub(crate) fn followers(&self) -> BTreeMap<&[u8], &Step> {
        let followers = self.skipped.iter().filter(|(_, skip)| *skip == Skip::FollowsOwner);
        followers.map(|(step, _)| (&step.key[..], step)).collect()
    }

    /// The puts whose values the steps write.
    pub(crate) fn wanted_puts(&self) -> Vec<Position> {
        self.steps.iter().filter_map(|step| step.wanted).map(|wanted| wanted.position).collect()
    }

    /// Moves the steps for which there is a reason to `skipped`.
    pub(crate) fn skip(&mut self, mut reason: impl FnMut(&Step) -> Option<Skip>) {
        for step in std::mem::take(&mut self.steps) {
            match reason(&step) {
                Some(reason) => self.skipped.push((step, reason)),
                None => self.steps.push(step),
            }
        }
    }

    /// Skips the steps that would recreate a released lock or election candidacy, whose holder would not know that it
    /// has the key again. The operator can override that by naming the exact key.
    pub(crate) fn skip_released_locks(&mut self, selection: &Selection) {
        self.skip(|step| {
            let lease = step.wanted?.lease.0;
            // etcd's clients name such a key `PREFIX/LEASE`, with the ID of its lease in hexadecimal.
            let is_lock = lease != 0 && step.key.ends_with(format!("/{lease:x}").as_bytes());
            let is_released_lock = is_lock && step.action() == Action::Create;
            (is_released_lock && !selection.names(&step.key)).then_some(Skip::Leased)
        });
    }
}

/// One write.
pub struct Step {
    pub key: Box<[u8]>,
    /// The key's mod revision when the plan was made; 0: it did not exist.
    pub mod_revision: Revision,
    /// `None` deletes the key.
    pub wanted: Option<Version>,
    pub(crate) manner: Manner,
    /// `None` for an absent key, and for the deletion of a key that is not Kubernetes'.
    pub(crate) live: Option<Live>,
}

/// What a step does to its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Create,
    Update,
    Delete,
}

impl Action {
    /// As a plan lists it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Update => "update",
            Self::Delete => "delete",
        }
    }
}

impl Step {
    pub(crate) fn new(key: &[u8], mod_revision: Revision, wanted: Option<Version>) -> Self {
        Self { key: key.into(), mod_revision, wanted, manner: Manner::Verbatim, live: None }
    }

    /// As a plan lists it.
    pub fn verb(&self) -> &'static str {
        if self.is_replacement() { "replace" } else { self.action().name() }
    }

    /// Whether a newer object of the same name leaves before the step writes the earlier one.
    pub fn is_replacement(&self) -> bool {
        self.manner == Manner::Replace
    }

    /// A step without a wanted version deletes its key. A mod revision of 0 means that the cluster lacks the key.
    pub fn action(&self) -> Action {
        match (self.wanted, self.mod_revision) {
            (None, _) => Action::Delete,
            (Some(_), Revision(0)) => Action::Create,
            (Some(_), _) => Action::Update,
        }
    }

    /// Writes the earlier value as it is. `None` for a deletion. `values` must be those of the step's plan.
    pub fn put(&self, values: &Values) -> io::Result<Option<PutRequest>> {
        let Some(wanted) = &self.wanted else { return Ok(None) };
        let key = Bytes::copy_from_slice(&self.key);
        let value = values.get(wanted)?.into();
        Ok(Some(PutRequest { key, value, lease: wanted.lease.0, ..Default::default() }))
    }

    /// The mod revision that the key must have when it is written.
    pub(crate) fn guard(&self) -> i64 {
        if self.is_replacement() { 0 } else { self.mod_revision.0 }
    }

    /// Like [`transaction`](Self::transaction), as part of a single commit.
    pub fn planned_write(&self, put: Option<PutRequest>) -> PlannedWrite {
        let PutRequest { value, lease, .. } = put.unwrap_or_default();
        let key = Bytes::copy_from_slice(&self.key);
        let delete = self.wanted.is_none();
        PlannedWrite { key, mod_revision: self.guard(), delete, value, lease }
    }

    /// Writes the result of [`put`](Self::put), or deletes the key for `None`, unless the key has changed since the
    /// plan was made.
    pub fn transaction(&self, put: Option<PutRequest>) -> TxnRequest {
        let key = Bytes::copy_from_slice(&self.key);
        let unchanged = Compare {
            key: key.clone(),
            target: CompareTarget::Mod.into(),
            result: CompareResult::Equal.into(),
            target_union: Some(TargetUnion::ModRevision(self.guard())),
            ..Compare::default()
        };

        let request = match put {
            None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }),
            Some(put) => Request::RequestPut(put),
        };
        TxnRequest { compare: vec![unchanged], success: vec![RequestOp { request: Some(request) }], failure: vec![] }
    }
}
