//! Leadership confirmation for linearizable reads (R9).

use crate::driver::waiting_reads::ReadOutcome;
use crate::driver::{Context, Driver};
use crate::error::{NodeError, Unavailable};
use crate::telemetry::trace;
use crate::write::primary::Primary;
use netsy_api::ids::{LogIndex, Session, Term};
use netsy_mutants::{Mutant, is_mutant};
use netsy_protocol::read::{ReadStart, ReadTicket};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;

/// How often a read is retried when its lease expires before it finishes.
pub(crate) const READ_ATTEMPTS_MAX: usize = 16;
/// The pause before a read that found no Primary tries again.
const NO_PRIMARY_PAUSE: Duration = Duration::from_millis(20);
/// How long the first reads of a process wait for the node to publish the Primary that confirmed them.
const FIRST_LEADER_WAIT_MAX: Duration = Duration::from_secs(1);

/// Admits a linearizable read. One that a lease admitted must be validated afterwards.
#[derive(Clone, Copy)]
pub(crate) struct ReadPermit(Option<ReadTicket>);

impl Driver {
    /// Waits for a Primary and a read index, and until that index is applied.
    pub(crate) fn begin_read(&self) -> impl Future<Output = Result<ReadPermit, NodeError>> {
        self.begin(Until::Applied)
    }

    async fn begin(&self, until: Until) -> Result<ReadPermit, NodeError> {
        let _span = trace::child_span("confirm read");
        let permit = self.confirm_read(until).await?;
        // The role follows the engine with a delay. A script that takes a read as readiness expects Status to name a leader.
        if !self.role.has_had_leader() {
            let _ = tokio::time::timeout(FIRST_LEADER_WAIT_MAX, self.role.wait_leader(Option::is_some)).await;
        }
        Ok(permit)
    }

    /// Waits until a read lease or a read index admits a linearizable read. While there is no Primary, it retries
    /// without a deadline. It fails if the node stops or stalls, or if too many reads are waiting.
    async fn confirm_read(&self, until: Until) -> Result<ReadPermit, NodeError> {
        let Context { host, state, metrics, .. } = &self.context;
        let mut leader = self.role.watch_leader();
        let mut wait = None;
        loop {
            if host.has_panicked() {
                return Err(Unavailable::Stopped.into());
            }

            let had_leader = leader.borrow_and_update().is_some();
            let (start, now) = self.step(|engine, now| {
                let start = match engine.read_begin(now) {
                    ReadStart::Now(ticket) => Ok(Start::Leased(ticket, engine.committed())),
                    // Registered under the engine's lock, so that the read cannot be released before it waits.
                    ReadStart::Wait(id) => self.reads.wait(id).map(Start::Waiting),
                    ReadStart::NoPrimary => Ok(Start::NoPrimary),
                };
                start.map(|start| (start, now))
            })?;

            if !matches!(start, Start::Leased(..)) {
                wait.get_or_insert_with(|| metrics.etcd.read_index_wait(now));
            }

            match start {
                Start::Leased(ticket, committed) => {
                    drop(wait);
                    if until == Until::Applied && leased_read_waits_for_apply() {
                        state.wait_applied(committed).await?;
                    }
                    return Ok(ReadPermit(Some(ticket)));
                }
                Start::Waiting(outcome) => {
                    let outcome = outcome.await.map_err(|_| Unavailable::Stopped)?;
                    // The engine has asked the next Primary again, so the client sees only a delay.
                    if had_leader && leader.has_changed().is_ok_and(|changed| changed) {
                        metrics.etcd.failed_read_indexes.fetch_add(1, Ordering::Relaxed);
                    }

                    if let ReadOutcome::Ready(index) = outcome {
                        drop(wait);
                        if until == Until::Applied && confirmed_read_waits_for_apply() {
                            state.wait_readable(index).await?;
                        }
                        return Ok(ReadPermit(None));
                    }
                }
                Start::NoPrimary => {}
            }

            if host.is_ended() || self.has_stopped() {
                return Err(Unavailable::Stopped.into());
            }
            state.check_not_stalled()?;
            let _ = tokio::time::timeout(NO_PRIMARY_PAUSE, leader.changed()).await;
        }
    }

    /// Whether what was read since `permit` was issued may be returned. If not, read again.
    pub(crate) fn is_valid(&self, permit: ReadPermit) -> bool {
        permit.0.is_none_or(|ticket| self.query(|engine, now| engine.read_end(now, ticket)))
            && !self.context.host.has_panicked()
    }

    /// Returns once the applied state includes everything that was committed at the call.
    pub(crate) async fn read_index(&self) -> Result<(), NodeError> {
        for _ in 0..READ_ATTEMPTS_MAX {
            if self.is_valid(self.begin_read().await?) {
                return Ok(());
            }
        }
        Err(Unavailable::TimedOut.into())
    }

    /// Confirms that `primary` still leads. A request that it evaluated without creating an entry is a read and needs this.
    /// `NotPrimary` means that the request had no effect and can be forwarded.
    pub(crate) async fn confirm_leadership(&self, primary: &Primary) -> Result<(), NodeError> {
        self.confirm(primary, Until::Applied).await
    }

    /// Like [`Self::confirm_leadership`], for a request that reads nothing from the applied state.
    pub(crate) async fn confirm_term(&self, primary: &Primary) -> Result<(), NodeError> {
        self.confirm(primary, Until::Confirmed).await
    }

    async fn confirm(&self, primary: &Primary, until: Until) -> Result<(), NodeError> {
        for _ in 0..READ_ATTEMPTS_MAX {
            if !self.role.is_current(primary) {
                return Err(Unavailable::NotPrimary.into());
            }
            let permit = tokio::select! {
                biased;
                permit = self.begin(until) => permit?,
                // Otherwise it would wait, like a read on a replica, for the next Primary.
                why = self.term_ended(primary) => return Err(why.into()),
            };
            // The confirmation must be this term's, not a later one's.
            if self.is_valid(permit) && self.role.is_current(primary) {
                return Ok(());
            }
        }
        Err(Unavailable::TimedOut.into())
    }

    /// The term of the Primary that this replica would confirm now.
    pub(crate) fn confirmed_term(&self) -> Option<Term> {
        self.query(|engine, _| engine.confirmed_term())
    }

    /// Whether this node leads `term`, and a confirmation by the replica with this `session` would complete a quorum.
    pub(crate) fn is_confirmed_with(&self, session: Session, term: Term) -> bool {
        self.query(|engine, _| engine.is_confirmed_with(session, term)) && !self.context.host.has_panicked()
    }

    /// Whether the engine still leads `term`. The role follows it with a delay.
    pub(crate) fn leads_term(&self, term: Term) -> bool {
        self.is_valid(ReadPermit(Some(ReadTicket::Own(term))))
    }

    /// Resolves when the term ends, with the error for requests that it did not start.
    pub(crate) async fn term_ended(&self, primary: &Primary) -> Unavailable {
        primary.ended().await;
        // A node that ends as Primary cannot forward them.
        if self.context.host.is_stopping() && self.role.is_primary() {
            Unavailable::Stopped
        } else {
            Unavailable::NotPrimary
        }
    }
}

/// R9: a replica may apply a committed entry before the Primary does, so even a read under a lease waits for that.
fn leased_read_waits_for_apply() -> bool {
    !is_mutant(Mutant::LeasedReadBeforeApply)
}

/// R9: a read is served only once its read index is applied.
fn confirmed_read_waits_for_apply() -> bool {
    !is_mutant(Mutant::ReadsBeforeShown)
}

/// How long to wait for a read index.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Until {
    Confirmed,
    Applied,
}

enum Start {
    /// With the commit index.
    Leased(ReadTicket, LogIndex),
    Waiting(oneshot::Receiver<ReadOutcome>),
    NoPrimary,
}
