//! The writes of a revert or an undelete.

use super::selection::{Scope, Selection};
use crate::{Moment, Result, Timeline, Values, Version};
use bytes::Bytes;
use netsy_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use netsy_api::etcdserverpb::request_op::Request;
use netsy_api::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use netsy_api::ids::Revision;
use netsy_api::plan::PlannedWrite;
use std::io;

/// What differs between a cluster and an earlier state.
pub struct Plan {
    /// The earlier state's point.
    pub at: Moment,
    /// In key order.
    pub steps: Vec<Step>,
    /// What the plan leaves out on purpose.
    pub skipped: Vec<(Step, Skip)>,
    /// The cluster's revision when its last key was read.
    pub cluster_revision: Revision,
    /// As in etcd's response headers.
    pub(super) cluster_id: u64,
    /// A key that the cluster last wrote before the earlier state, which has it differently.
    pub(super) contradiction: Option<Box<[u8]>>,
}

/// Why a key is not written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Skip {
    /// Put back without its lease, it would never expire.
    LeaseEnded,
    /// The lease's holder does not know that it has the key again, which may be a lock that it released.
    Leased,
    /// Another Service has this one's address or node port.
    AddressTaken { address: String, holder: Box<[u8]> },
}

impl Plan {
    /// Moves the steps for which there is a reason to `skipped`.
    pub(super) fn skip(&mut self, mut reason: impl FnMut(&Step) -> Option<Skip>) {
        for step in std::mem::take(&mut self.steps) {
            match reason(&step) {
                Some(reason) => self.skipped.push((step, reason)),
                None => self.steps.push(step),
            }
        }
    }

    /// Skips the locks and election candidates that were released and are not named. Their keys end with their lease.
    pub fn skip_released_locks(&mut self, selection: &Selection) {
        self.skip(|step| {
            let lease = step.wanted.map(|wanted| wanted.lease.0).filter(|lease| *lease != 0)?;
            let is_lock = step.action() == Action::Create && step.key.ends_with(format!("/{lease:x}").as_bytes());
            (is_lock && !selection.scopes.contains(&Scope::Key(step.key.to_vec()))).then_some(Skip::Leased)
        });
    }

    /// Reads the values that the steps write, from the source of the earlier state.
    pub async fn values(&self, source: &Timeline) -> Result<Values> {
        Values::fetch(source, self.at, self.steps.iter().flat_map(|step| &step.wanted)).await
    }
}

/// One write.
pub struct Step {
    pub key: Box<[u8]>,
    /// The key's mod revision when the plan was made; 0: it did not exist.
    pub mod_revision: Revision,
    /// `None` deletes the key.
    pub wanted: Option<Version>,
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
    pub fn action(&self) -> Action {
        match (self.wanted, self.mod_revision) {
            (None, _) => Action::Delete,
            (Some(_), Revision(0)) => Action::Create,
            (Some(_), _) => Action::Update,
        }
    }

    /// `None` for a deletion. `values` must be those of the step's plan.
    pub fn put(&self, values: &Values) -> io::Result<Option<PutRequest>> {
        let Some(wanted) = &self.wanted else { return Ok(None) };
        let key = Bytes::copy_from_slice(&self.key);
        let value = values.get(wanted)?.into();
        Ok(Some(PutRequest { key, value, lease: wanted.lease.0, ..Default::default() }))
    }

    /// Like [`transaction`](Self::transaction), as part of a single commit.
    pub fn planned_write(&self, put: Option<PutRequest>) -> PlannedWrite {
        let PutRequest { value, lease, .. } = put.unwrap_or_default();
        let key = Bytes::copy_from_slice(&self.key);
        let delete = self.wanted.is_none();
        PlannedWrite { key, mod_revision: self.mod_revision.0, delete, value, lease }
    }

    /// Writes the result of [`put`](Self::put), unless the key has changed since the plan was made.
    pub fn transaction(&self, put: Option<PutRequest>) -> TxnRequest {
        let key = Bytes::copy_from_slice(&self.key);
        let unchanged = Compare {
            key: key.clone(),
            target: CompareTarget::Mod.into(),
            result: CompareResult::Equal.into(),
            target_union: Some(TargetUnion::ModRevision(self.mod_revision.0)),
            ..Compare::default()
        };
        let request = match put {
            None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }),
            Some(put) => Request::RequestPut(put),
        };
        TxnRequest { compare: vec![unchanged], success: vec![RequestOp { request: Some(request) }], failure: vec![] }
    }
}
