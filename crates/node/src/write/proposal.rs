//! A write on its way to the log thread, and its response on the way back.

use crate::apply::store::ReadEpoch;
use crate::error::NodeError;
use crate::telemetry::trace::Span;
use netsy_api::ids::{Revision, Term};
use netsy_mvcc::auth::{AuthChange, AuthError, Caller};
use netsy_mvcc::{Outcome, WriteRequest};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

/// What a committed write came to.
#[derive(Clone, Debug, PartialEq)]
pub struct Written {
    /// The result.
    pub outcome: Outcome,
    /// For the response header.
    pub revision: Revision,
    /// The term it was written in.
    pub term: Term,
    /// Whether it changed anything: else it is a read, and answered like one (R9).
    pub(crate) made: bool,
    /// A refusal depends on the log like any other result, and is released the same way.
    pub(super) refusal: Option<AuthError>,
}

impl Written {
    pub(crate) fn permitted(self) -> Result<Self, AuthError> {
        self.refusal.map_or(Ok(self), Err)
    }
}

/// What a caller proposes.
pub(crate) enum Change {
    Write(WriteRequest),
    Auth(Box<AuthChange>),
}

impl Change {
    /// Measures a write; auth changes count as nothing.
    pub(crate) fn bytes(&self, measure: fn(&WriteRequest) -> u64) -> u64 {
        match self {
            Self::Write(request) => measure(request),
            Self::Auth(_) => 0,
        }
    }
}

/// A change on its way to the log thread.
pub(crate) struct Proposal {
    pub(crate) caller: Caller,
    pub(crate) change: Change,
}

/// An answer on its way to the request.
pub(crate) struct Response {
    pub(crate) written: Written,
    /// Where it shows values that are to be fetched: keeps their rows.
    pub(crate) epoch: Option<ReadEpoch>,
}

/// What a client's write takes of the bytes that may wait for a commit.
pub(crate) type MemoryPermit = OwnedSemaphorePermit;

/// A write is begun by the log thread, or given up before that by who waits for it: whoever takes this first decides.
#[derive(Clone, Default)]
pub(crate) struct Claim(Arc<AtomicBool>);

impl Claim {
    /// Whether nobody has taken it before.
    pub(crate) fn take(&self) -> bool {
        !self.0.swap(true, Ordering::AcqRel)
    }
}

/// Where the answer to a write goes.
pub(crate) struct Responder {
    pub(crate) to: oneshot::Sender<Result<Response, NodeError>>,
    pub(crate) claim: Claim,
    /// Given back with the answer, though the client went away before; the node's own writes have none.
    pub(crate) permit: Option<MemoryPermit>,
    /// Of a write that is traced.
    pub(crate) span: Option<Span>,
}

impl Responder {
    pub(crate) fn send(self, answer: Result<Response, NodeError>) {
        // Before the client hears of it, and writes again.
        drop(self.permit);
        // One that went away needs no answer.
        let _ = self.to.send(answer);
    }

    /// The write is about to be evaluated. False: it was given up, and must not be.
    pub(crate) fn begin(&self) -> bool {
        !self.to.is_closed() && self.claim.take()
    }
}
