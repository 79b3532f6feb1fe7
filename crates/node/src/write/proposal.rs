//! A write on its way to the log thread, and its response on the way back.

use crate::apply::fetched::Fetched;
use crate::apply::store::ReadEpoch;
use crate::error::NodeError;
use crate::fair_queue::Permit;
use crate::log::quota;
use crate::telemetry::trace::Span;
use netsy_api::ids::{Position, Revision, Term};
use netsy_api::log::Mutation;
use netsy_api::plan::PlanConflict;
use netsy_api::writer::Writer;
use netsy_mvcc::auth::{AuthChange, AuthError, Caller};
use netsy_mvcc::mirror::Step;
use netsy_mvcc::plan::Plan;
use netsy_mvcc::system_records::MemberRecords;
use netsy_mvcc::{Outcome, WriteRequest};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::oneshot;

/// The result of a committed write.
#[derive(Clone, Debug, PartialEq)]
pub struct Written {
    /// The result.
    pub outcome: Outcome,
    /// For the response header.
    pub revision: Revision,
    /// The term it was written in.
    pub term: Term,
    /// Whether the write created an entry. If not, it needs leadership confirmation like a read (R9).
    pub(crate) created_entry: bool,
    /// A refusal depends on the log like any other result, and is released the same way.
    pub(super) refusal: Option<AuthError>,
    /// The conflicts of a plan. Empty for other changes.
    pub(crate) conflicts: Box<[PlanConflict]>,
}

impl Written {
    /// Turns a refusal by the authorization state into an error.
    pub(crate) fn permitted(self) -> Result<Self, AuthError> {
        match self.refusal {
            Some(refusal) => Err(refusal),
            None => Ok(self),
        }
    }
}

/// What a caller proposes.
pub(crate) enum Change {
    Write(WriteRequest),
    Plan(Box<Plan>),
    Auth(Box<AuthChange>),
    /// An entry that changes nothing.
    NoOp,
    /// What etcd has done, as the Primary of this term saw it.
    Mirror(Term, Vec<Step>),
    /// Records of members, which are written only if the list is still the one that they were derived from.
    Members(Arc<MemberRecords>, Vec<Mutation>),
}

impl Change {
    /// The size of a write or a plan while it waits; other changes count as nothing.
    pub(crate) fn waiting_bytes(&self) -> u64 {
        match self {
            Self::Write(request) => quota::waiting_bytes(request),
            Self::Plan(plan) => quota::plan_bytes(plan.request.writes.iter()),
            Self::Auth(_) | Self::NoOp | Self::Mirror(..) | Self::Members(..) => 0,
        }
    }
}

/// A change on its way to the log thread.
pub(crate) struct Proposal {
    pub(crate) caller: Caller,
    pub(crate) writer: Writer,
    pub(crate) change: Change,
    /// `Some` once an evaluation has [deferred](Deferred) it.
    pub(crate) from_disk: Option<Box<FromDisk>>,
}

/// What a proposal's caller has read from the disk for it.
pub(crate) struct FromDisk {
    /// It holds only in this term, because a truncation reuses positions.
    pub(crate) term: Term,
    pub(crate) values: Fetched,
    /// The database's usage was measured.
    pub(crate) is_measured: bool,
}

/// What an evaluation needs from the disk.
pub(crate) enum Need {
    /// The epoch keeps these rows from deletion.
    Values(Vec<Position>, ReadEpoch),
    /// The estimate of the database's usage would refuse the write.
    Measurement,
}

/// A proposal that had no effect. Its caller reads what it needs and proposes it again, so no other write waits for that.
pub(crate) struct Deferred {
    pub(crate) proposal: Proposal,
    pub(crate) permit: Option<Permit>,
    pub(crate) term: Term,
    pub(crate) need: Need,
}

/// What becomes of a proposal.
pub(crate) enum Reply {
    Done(Response),
    Deferred(Box<Deferred>),
}

impl Proposal {
    /// A change that has no writer to record.
    pub(crate) fn new(caller: Caller, change: Change) -> Self {
        Self::by(caller, Writer::Unknown, change)
    }

    pub(crate) fn by(caller: Caller, writer: Writer, change: Change) -> Self {
        Self { caller, writer, change, from_disk: None }
    }
}

/// The log thread's response to a proposal.
pub(crate) struct Response {
    pub(crate) written: Written,
    /// Keeps the rows of values that the response still has to fetch.
    pub(crate) epoch: Option<ReadEpoch>,
}

/// Decides the race between the log thread, which evaluates a write, and the caller, which cancels it. The first to
/// take the claim wins.
#[derive(Clone, Default)]
pub(crate) struct Claim(Arc<AtomicBool>);

impl Claim {
    /// Returns true for the first caller only.
    pub(crate) fn take(&self) -> bool {
        !self.0.swap(true, Ordering::AcqRel)
    }
}

/// Delivers a write's response.
pub(crate) struct Responder {
    pub(crate) to: oneshot::Sender<Result<Reply, NodeError>>,
    pub(crate) claim: Claim,
    /// Released with the response, even if the client disconnected earlier. Internal writes have none.
    pub(crate) permit: Option<Permit>,
    /// Set if the write is traced.
    pub(crate) span: Option<Span>,
}

impl Responder {
    pub(crate) fn send(self, response: Result<Response, NodeError>) {
        // Release the permit before the client can send its next write.
        drop(self.permit);
        // The client may have disconnected.
        let _ = self.to.send(response.map(Reply::Done));
    }

    /// Returns the proposal to its caller, which keeps its permit.
    pub(crate) fn defer(self, proposal: Proposal, term: Term, need: Need) {
        let deferred = Deferred { proposal, permit: self.permit, term, need };
        // The client may have disconnected.
        let _ = self.to.send(Ok(Reply::Deferred(Box::new(deferred))));
    }

    /// Claims the write for evaluation. Returns false if it was cancelled and must not be evaluated.
    pub(crate) fn begin(&self) -> bool {
        let caller_still_waits = !self.to.is_closed();
        caller_still_waits && self.claim.take()
    }
}
