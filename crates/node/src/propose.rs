//! Admits a write, passes it to the log thread and waits for its commit.

use crate::apply::fetched::Fetched;
use crate::cluster::Registry;
use crate::driver::Driver;
use crate::error::{NodeError, Unavailable};
use crate::fair_queue::{Admission, Flow, Gate, Permit, Ticket};
use crate::read::Reader;
use crate::read::budget::{Reservation, SHORT_BYTES_MAX};
use crate::read::retry::ReadFailure;
use crate::telemetry::metrics::Metrics;
use crate::write::LogThread;
use crate::write::primary::Primary;
use crate::write::proposal::{Change, Deferred, FromDisk, Need, Proposal, Reply, Response, Written};
use crate::write::rules::confirmation_rule;
use netsy_api::writer::Writer;
use netsy_mutants::{Mutant, is_mutant};
use netsy_mvcc::auth::Caller;
use netsy_mvcc::{ResultEstimate, WriteRequest};
use netsy_runtime::memory;
use std::sync::Arc;
use tokio::time::Instant;

/// Responses that may wait for a commit. Further writes are refused.
const WAITING_RESPONSES_MAX: usize = 100_000;

/// R10: no write is acknowledged with less durability than a member has stated. A delegation needs an empty entry, which no
/// client sees.
fn awaits_durability(change: &Change) -> bool {
    !matches!(change, Change::NoOp) && !is_mutant(Mutant::WritesBeforeStatedDurability)
}

pub(crate) struct Proposer {
    driver: Arc<Driver>,
    registry: Arc<Registry>,
    log_thread: Arc<LogThread>,
    reader: Arc<Reader>,
    metrics: Arc<Metrics>,
    txn_ops_max: usize,
    gate: Arc<Gate>,
}

impl Proposer {
    pub(crate) fn new(
        driver: Arc<Driver>,
        registry: Arc<Registry>,
        log_thread: Arc<LogThread>,
        reader: Arc<Reader>,
        metrics: Arc<Metrics>,
        txn_ops_max: usize,
    ) -> Self {
        Self {
            driver,
            registry,
            log_thread,
            reader,
            metrics,
            txn_ops_max,
            gate: Gate::new(memory::PENDING_WRITES.bytes()),
        }
    }

    /// Proposes a client's change and waits for it to commit. `reservation` starts empty and covers the result
    /// afterwards.
    pub(crate) async fn propose(&self, request: Proposal, reservation: &mut Reservation) -> Result<Written, NodeError> {
        // While the Primary turns encryption on, writes pause for a bounded time and then proceed either way.
        if self.registry.awaits_conversion() && self.driver.role().is_primary() {
            Box::pin(self.registry.wait_for_conversion()).await;
        }
        let primary = self.driver.role().primary().ok_or(Unavailable::NotPrimary)?;
        if primary.publisher.waiting() > WAITING_RESPONSES_MAX {
            return Err(Unavailable::TooManyRequests.into());
        }

        let mut permit = match self.enter(&request.writer, &request.change)? {
            Admission::Now(permit) => permit,
            Admission::Queued(ticket) => Box::pin(self.wait_for_turn(&primary, *ticket)).await?,
        };

        // R10: while the manifest is less durable than a member's settings require, only a no-op may proceed.
        if self.registry.lacks_durability() && awaits_durability(&request.change) {
            permit.leave_window();
            Box::pin(self.wait_for_durability(&primary)).await?;
        }

        // The log thread builds the result and cannot wait for memory. Here the write can still be refused.
        if let Change::Write(write) = &request.change
            && let Some(estimate) = ResultEstimate::new(write, self.txn_ops_max)
        {
            let bytes = self.reader.estimate_result(estimate).await;
            if bytes > SHORT_BYTES_MAX {
                permit.leave_window();
            }
            self.reader.budget.resize(reservation, bytes).await?;
        }

        let proposal = self.metrics.proposal();
        // Not in a function of its own, whose future would store the request once more.
        let timer = WriteTimer::begin(&self.metrics, &primary);
        // R9: a result without an entry, including an MVCC error, is a read and needs leadership confirmation.
        let needs_confirmation = confirmation_rule(&primary.publisher);
        let mut result = self.send(&primary, request, Some(permit), reservation).await;
        timer.ended(&result);

        // Boxed to keep this rare path out of every write's future.
        if needs_confirmation(&result)
            && let Err(error) = Box::pin(self.driver.confirm_leadership(&primary)).await
        {
            result = Err(error);
        }

        proposal.ended(result.as_ref().err());
        result
    }

    /// Only writes of keys take turns.
    fn enter(&self, client: &Writer, change: &Change) -> Result<Admission, Unavailable> {
        let bytes = change.waiting_bytes();
        match change {
            Change::Write(WriteRequest::Put(put)) => self.gate.enter(bytes, || Flow::of(client, &put.key)),
            Change::Write(WriteRequest::DeleteRange(delete)) => {
                self.gate.enter(bytes, || Flow::of(client, &delete.key))
            }
            Change::Write(WriteRequest::Txn(txn)) => self.gate.enter(bytes, || Flow::of_txn(client, txn)),
            _ => self.gate.bypass(bytes).map(Admission::Now),
        }
    }

    async fn wait_for_turn(&self, primary: &Primary, ticket: Ticket) -> Result<Permit, Unavailable> {
        tokio::select! {
            biased;
            // The write was not evaluated, so it can be forwarded.
            why = self.driver.term_ended(primary) => Err(why),
            turn = ticket => turn,
        }
    }

    /// Waits until the cluster is as durable as its members' settings state.
    async fn wait_for_durability(&self, primary: &Primary) -> Result<(), Unavailable> {
        let mut required = self.registry.required_durability().subscribe();
        tokio::select! {
            biased;
            why = self.driver.term_ended(primary) => Err(why),
            _ = required.wait_for(Option::is_none) => Ok(()),
        }
    }

    /// Commits an entry that changes nothing.
    pub(crate) async fn no_op(&self) -> Result<(), NodeError> {
        self.propose(Proposal::new(Caller::Node, Change::NoOp), &mut Reservation::default()).await.map(drop)
    }

    /// Proposes one of the node's own writes and waits for it to commit.
    pub(crate) async fn submit(&self, request: WriteRequest) -> Result<Written, NodeError> {
        let primary = self.driver.role().primary().ok_or(Unavailable::NotPrimary)?;
        let proposal = self.metrics.proposal();
        let request = Proposal::new(Caller::Node, Change::Write(request));
        let result = self.send(&primary, request, None, &mut Reservation::default()).await;
        proposal.ended(result.as_ref().err());
        result
    }

    async fn send(
        &self,
        primary: &Primary,
        request: Proposal,
        permit: Option<Permit>,
        reservation: &mut Reservation,
    ) -> Result<Written, NodeError> {
        let reply = self.log_thread.write(request, permit, || self.driver.term_ended(primary)).await?;
        let Response { mut written, epoch } = match reply {
            Reply::Done(response) => response,
            // Boxed to keep this rare path out of every write's future.
            Reply::Deferred(deferred) => Box::pin(self.send_again(primary, deferred, reservation.flow())).await?,
        };

        // The write is committed, so the error must not say that it was refused.
        self.reader.budget.adopt(reservation, written.outcome.own_bytes()).await.map_err(|_| Unavailable::TimedOut)?;
        if let Some(epoch) = epoch {
            // Boxed to keep this rare path out of every write's future.
            Box::pin(self.reader.fill_outcome(&mut written.outcome, epoch, reservation)).await?;
        }
        Ok(written)
    }

    /// Reads from the disk what a proposal needs, and proposes it again, until its evaluation lacks nothing.
    async fn send_again(
        &self,
        primary: &Primary,
        mut deferred: Box<Deferred>,
        flow: Flow,
    ) -> Result<Response, NodeError> {
        let mut reservation = Reservation::of(flow);
        loop {
            let Deferred { mut proposal, mut permit, term, need } = *deferred;
            // Other writes must not wait for their turn behind the disk.
            if let Some(permit) = &mut permit {
                permit.leave_window();
            }

            // What an earlier attempt has read is valid only within its term.
            let earlier = proposal.from_disk.take().filter(|earlier| earlier.term == term);
            let empty = || Box::new(FromDisk { term, values: Fetched::new(), is_measured: false });
            let from_disk = proposal.from_disk.insert(earlier.unwrap_or_else(empty));
            tokio::select! {
                biased;
                // The write had no effect, so it can be forwarded.
                why = self.driver.term_ended(primary) => return Err(why.into()),
                read = self.read_from_disk(need, from_disk, &mut reservation) => read?,
            }

            match self.log_thread.write(proposal, permit, || self.driver.term_ended(primary)).await? {
                Reply::Done(response) => return Ok(response),
                Reply::Deferred(again) => deferred = again,
            }
        }
    }

    async fn read_from_disk(
        &self,
        need: Need,
        from_disk: &mut FromDisk,
        reservation: &mut Reservation,
    ) -> Result<(), NodeError> {
        match need {
            Need::Measurement => {
                // Only a measurement that begins after they are known leaves out all rows that compaction has released.
                from_disk.is_measured = self.reader.local.usage.knows_released();
                self.reader.local.measure_usage().await
            }
            Need::Values(missed, epoch) => {
                let fetched = self.reader.fetch(missed, &epoch, &mut from_disk.values, reservation).await;
                fetched.map_err(|failure| match failure {
                    ReadFailure::Failed(error) | ReadFailure::RowMissing { error, .. } => error,
                    ReadFailure::Replaced | ReadFailure::Outgrown => Unavailable::TooManyRequests.into(),
                })
            }
        }
    }
}

enum End {
    Committed,
    /// The outcome is unknown.
    Failed,
    /// The write produced no log entry.
    NoEntry,
}

/// Measures a write's latency. A write that its caller cancels counts as failed.
struct WriteTimer<'a> {
    metrics: &'a Metrics,
    primary: &'a Primary,
    began: Instant,
    end: End,
}

impl<'a> WriteTimer<'a> {
    fn begin(metrics: &'a Metrics, primary: &'a Primary) -> Self {
        Self { metrics, primary, began: Instant::now(), end: End::Failed }
    }

    fn ended(mut self, result: &Result<Written, NodeError>) {
        self.end = match result {
            Ok(written) if written.created_entry => End::Committed,
            Ok(_) | Err(NodeError::Mvcc(_)) => End::NoEntry,
            Err(NodeError::Unavailable(Unavailable::NotPrimary | Unavailable::TooManyRequests)) => End::NoEntry,
            Err(_) => End::Failed,
        };
    }
}

impl Drop for WriteTimer<'_> {
    fn drop(&mut self) {
        let path = self.metrics.path(self.primary.write_path());
        match self.end {
            End::Committed => path.committed.observe_duration(self.began.elapsed()),
            End::Failed => path.failed.observe_duration(self.began.elapsed()),
            End::NoEntry => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{alone, eventually};
    use futures::FutureExt;
    use netsy_api::etcdserverpb::{DeleteRangeRequest, PutRequest};

    #[tokio::test]
    async fn writes_that_wait_for_their_commit_are_bounded_in_bytes() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |config| config.copies_min = 1).await;
        let put = |bytes| {
            WriteRequest::Put(PutRequest { key: "k".into(), value: vec![0; bytes].into(), ..PutRequest::default() })
        };
        let gate = node.components.proposer.gate.clone();
        // Committed writes are now neither applied nor acknowledged.
        let guard = node.components.driver.pause_commands().await;
        let writer = node.clone();
        let large = put(1 << 20);
        let before = node.components.state.applied_index();
        let written = tokio::spawn(async move { writer.write(large).await });
        eventually("the commit", || node.components.driver.committed() != before).await;
        written.abort();
        assert!(written.await.is_err(), "the client gave up");
        let left = gate.free_bytes();
        assert!(left <= memory::PENDING_WRITES.bytes() as u64 - (1 << 20), "its write is there all the same");
        let others = gate.bypass(left - 1_000).expect("what was left");
        assert_eq!(node.write(put(1_000)).await, Err(Unavailable::TooManyRequests.into()));
        let delete = DeleteRangeRequest { key: vec![b'k'; 1_000].into(), ..DeleteRangeRequest::default() };
        let refused = node.write(WriteRequest::DeleteRange(delete)).now_or_never();
        assert_eq!(refused, Some(Err(Unavailable::TooManyRequests.into())), "a delete, too");
        drop((guard, others));
        node.write(put(1_000)).await.expect("the queue has space again");
        assert_eq!(gate.free_bytes(), memory::PENDING_WRITES.bytes() as u64);
        node.finish().await;
    }

    #[tokio::test]
    async fn a_queued_write_lets_leases_pass_and_is_forwarded_when_the_term_ends() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |config| config.copies_min = 1).await;
        let enter = |_| {
            node.components.proposer.gate.enter(1 << 20, || Flow::of(&Writer::Unknown, b"/flood/k")).expect("memory")
        };
        let flood: Vec<Admission> = (0..20).map(enter).collect();
        let put = || WriteRequest::Put(PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() });
        let mut written = Box::pin(node.write(put()));
        assert!(futures::poll!(&mut written).is_pending());
        node.lease_grant(netsy_api::ids::LeaseId(7), 60).await.expect("it needs no turn");
        node.components.driver.depose(node.term());
        assert_eq!(written.await, Err(Unavailable::NotPrimary.into()));
        drop(flood);
        assert_eq!(node.components.proposer.gate.free_bytes(), memory::PENDING_WRITES.bytes() as u64);
        node.serving().await.expect("serves again");
        node.finish().await;
    }
}
