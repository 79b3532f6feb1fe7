//! Reads and writes.

use crate::error::NodeError;
use crate::fair_queue::Flow;
use crate::handle::Node;
use crate::read::budget::{Reservation, ResponseBudget};
use crate::read::catch_up::{self, requested_by_txn, requested_revision};
use crate::read::linearized;
use crate::read::pages::RangePages;
use crate::read::unloaded::RangeRead;
use crate::telemetry::trace;
use crate::write::proposal::{Change, Proposal, Written};
use netsy_api::etcdserverpb::{RangeRequest, TxnRequest};
use netsy_api::ids::Revision;
use netsy_api::plan::WritePlanResponse;
use netsy_api::writer::Writer;
use netsy_mvcc::auth::{AuthError, Caller};
use netsy_mvcc::plan::Plan;
use netsy_mvcc::{RangeResult, ResultEstimate, TxnResult, WriteRequest};
use std::future::Future;
use std::sync::Arc;

impl Node {
    /// Proposes a write and waits for it to commit. After an `Unavailable` error other than `TooManyRequests` and
    /// `NotPrimary`, its outcome is unknown.
    pub async fn write(&self, request: WriteRequest) -> Result<Written, NodeError> {
        self.write_reserved(request, &mut Reservation::default()).await
    }

    /// Like [`Self::write`]. `reservation` starts empty and covers the result afterwards.
    pub async fn write_reserved(
        &self,
        request: WriteRequest,
        reservation: &mut Reservation,
    ) -> Result<Written, NodeError> {
        self.components.proposer.propose(Proposal::new(Caller::Node, Change::Write(request)), reservation).await
    }

    /// Like [`Self::write_reserved`], if `caller` has permission when the write is evaluated. The inner error is a
    /// refusal.
    pub fn write_for(
        &self,
        caller: Caller,
        request: WriteRequest,
        reservation: &mut Reservation,
    ) -> impl Future<Output = Result<Result<Written, AuthError>, NodeError>> {
        let writer = match &caller {
            Caller::Token { user, .. } => Writer::User(user.clone()),
            Caller::Certified(name) => Writer::Certificate(name.clone()),
            Caller::Anonymous | Caller::Node => Writer::Unknown,
        };
        self.write_by(caller, writer, request, reservation)
    }

    /// Like [`Self::write_for`], with the writer that the log is to name.
    pub fn write_by(
        &self,
        caller: Caller,
        writer: Writer,
        request: WriteRequest,
        reservation: &mut Reservation,
    ) -> impl Future<Output = Result<Result<Written, AuthError>, NodeError>> {
        let proposal = Proposal::by(caller, writer, Change::Write(request));
        futures::TryFutureExt::map_ok(self.components.proposer.propose(proposal, reservation), Written::permitted)
    }

    /// Like [`Self::write_by`], for a plan.
    pub async fn write_plan(
        &self,
        caller: Caller,
        writer: Writer,
        plan: Plan,
    ) -> Result<Result<WritePlanResponse, AuthError>, NodeError> {
        let proposal = Proposal::by(caller, writer, Change::Plan(Box::new(plan)));
        let written = self.components.proposer.propose(proposal, &mut Reservation::default()).await?.permitted();
        Ok(written.map(|done| WritePlanResponse { revision: done.revision.0, conflicts: done.conflicts.into() }))
    }

    /// Waits until the applied state includes everything that was committed at the time of the call.
    pub async fn read_index(&self) -> Result<(), NodeError> {
        self.components.driver.read_index().await
    }

    /// Reads a range with all its values. The read is linearizable unless the request is serializable.
    pub async fn range(&self, request: &RangeRequest) -> Result<RangeResult, NodeError> {
        Ok(self.range_reserved(request, request.serializable, Flow::default()).await?.loaded()?.0)
    }

    /// A range, and the reservation to keep until it is sent. `serializable` overrides the request's flag.
    pub async fn range_reserved(
        &self,
        request: &RangeRequest,
        serializable: bool,
        flow: Flow,
    ) -> Result<RangeRead, NodeError> {
        self.catch_up_to(requested_revision(request)).await;
        linearized(&self.components.driver, serializable, || self.components.reader.range(request, flow)).await
    }

    /// Reads a range from this node's applied state. After [`read_index`](Self::read_index) it is also linearizable,
    /// however long it takes: no leadership confirmation has to stay valid until it ends.
    pub async fn range_applied(&self, request: &RangeRequest) -> Result<RangeResult, NodeError> {
        Ok(self.components.reader.range(request, Flow::default()).await?.loaded()?.0)
    }

    /// Reads a range in pages of one revision. The first step is linearizable unless the request is serializable.
    pub async fn range_pages(&self, request: RangeRequest, first_keys: usize) -> Result<RangePages, NodeError> {
        self.catch_up_to(requested_revision(&request)).await;
        let begin = || std::future::ready(RangePages::begin(&self.components.reader, &request, first_keys));
        linearized(&self.components.driver, request.serializable, begin).await
    }

    /// A transaction that only reads ([`netsy_mvcc::is_read_only`]), and the revision it read at.
    pub async fn read_txn(&self, request: &TxnRequest) -> Result<(TxnResult, Revision), NodeError> {
        Ok(self.read_txn_reserved(request, netsy_mvcc::all_serializable(request), Flow::default()).await?.0)
    }

    /// A read-only transaction, and the reservation to keep until it is sent. `serializable` overrides the request's
    /// flags.
    pub async fn read_txn_reserved(
        &self,
        request: &TxnRequest,
        serializable: bool,
        flow: Flow,
    ) -> Result<((TxnResult, Revision), Reservation), NodeError> {
        self.catch_up_to(requested_by_txn(request)).await;
        linearized(&self.components.driver, serializable, || self.components.reader.txn(request, flow)).await
    }

    /// Waits briefly for a revision that a serializable read names, unless it is applied.
    async fn catch_up_to(&self, revision: Option<Revision>) {
        if let Some(revision) = revision
            && revision > self.revision()
        {
            // Boxed to keep this rare path out of every read's future.
            Box::pin(catch_up::wait(&self.components.driver, &self.components.state, revision, self.is_migrating()))
                .await;
        }
    }

    /// The memory budget of this node's responses.
    pub fn response_budget(&self) -> &Arc<ResponseBudget> {
        &self.components.reader.budget
    }

    /// Completes an estimate against the current state and returns it, in bytes.
    pub async fn estimate_result(&self, estimate: ResultEstimate) -> usize {
        self.components.reader.estimate_result(estimate).await
    }

    /// Waits until this node has applied `revision`, so that a forwarded response is not ahead of its reads.
    pub async fn wait_revision(&self, revision: Revision) -> Result<(), NodeError> {
        if self.revision() >= revision {
            return Ok(());
        }
        let _span = trace::child_span("catch up");
        self.components.state.wait_revision(revision).await
    }
}
