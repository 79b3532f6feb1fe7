//! Leases. Only the Primary keeps their deadlines.
//!
//! A successful renewal waits for no other write, because it depends on only three things:
//!
//! - The lease's grant and last checkpoint are committed, and so is an entry of this term.
//! - The lease has been neither revoked nor expired at the head. [`netsy_mvcc::LeaseTimers`] orders that with the renewal.
//! - This node still leads after the renewal. Any later Primary then starts the TTL again, at a later time.
//!
//! A missing lease is reported only once the head is committed, because its revocation may yet be rolled back (R8).

use netsy_mutants::{Mutant, is_mutant};

mod expiry;
#[cfg(test)]
mod tests;

use crate::apply::AppliedState;
use crate::driver::Driver;
use crate::error::{NodeError, Unavailable};
use crate::host::clock::boot_millis;
use crate::host::random::random_128;
use crate::propose::Proposer;
use crate::read::budget::Reservation;
use crate::telemetry::metrics::Metrics;
use crate::write::primary::Primary;
use crate::write::proposal::{Change, Proposal, Written};
use netsy_api::ids::{LeaseId, LogIndex, Session, Term};
use netsy_mvcc::auth::Caller;
use netsy_mvcc::{KeyList, Outcome, Renewal, WriteRequest};
use netsy_runtime::simulation::{self, Point};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Random candidate ids for a grant without an id. With 2^63 ids one is enough, but more cost nothing.
const LEASE_CANDIDATES: usize = 4;
/// A response that reports a lease's TTL counts as late after this long.
const LATE_RESPONSE_MS: u64 = 100;

/// R9: without an entry in this term, a former Primary that has since expired the lease could be elected again.
fn renewal_needs_entry(term_has_entry: bool) -> bool {
    !term_has_entry && !is_mutant(Mutant::RenewalLeavesNoEntry)
}

/// Clients count a TTL from the response, so a lease is checked and renewed again if the response is late.
fn is_late(waited_ms: u64) -> bool {
    waited_ms >= LATE_RESPONSE_MS && !is_mutant(Mutant::LateRenewalUnchecked)
}

/// A lease, as LeaseTimeToLive reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    /// The remaining TTL in seconds, rounded down.
    pub ttl: i64,
    /// The granted TTL in seconds.
    pub granted_ttl: i64,
    /// The attached keys, if requested.
    pub keys: KeyList,
}

pub(crate) struct Leases {
    pub(crate) state: Arc<AppliedState>,
    pub(crate) driver: Arc<Driver>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) metrics: Arc<Metrics>,
}

impl Leases {
    /// Chooses an id if `id` is 0.
    pub(crate) async fn grant(&self, caller: Caller, id: LeaseId, ttl_seconds: i64) -> Result<Written, NodeError> {
        let mut candidates = vec![];
        if id.0 == 0 {
            for _ in 0..LEASE_CANDIDATES {
                let random =
                    random_128().map_err(|e| NodeError::Database(format!("cannot generate random bytes: {e}")))?;
                candidates.push(LeaseId((random as u64 >> 1) as i64));
            }
        }
        let began = boot_millis();
        // The TTL starts when the grant is evaluated, which a leadership transfer or a full disk may delay.
        let grant = Change::Write(WriteRequest::LeaseGrant { id, ttl_seconds, candidates, now_ms: 0 });
        let granted = self.proposer.propose(Proposal::new(caller, grant), &mut Reservation::default()).await?;
        if let Outcome::LeaseGrant { id, .. } = granted.outcome {
            // The TTL may have run out by now, but the lease is not revoked before the next expiry check.
            self.renew_if_late(id, began);
        }
        Ok(granted)
    }

    /// Renews a lease. Returns its TTL in seconds, or `None` if it does not exist. `confirmer` is the replica that
    /// forwarded the renewal, and the term that it will confirm when it gets the response (R9).
    pub(crate) async fn keep_alive(
        &self,
        id: LeaseId,
        confirmer: Option<(Session, Term)>,
    ) -> Result<Option<i64>, NodeError> {
        let primary = self.driver.role().primary().ok_or(Unavailable::NotPrimary)?;
        let began = boot_millis();
        let renewed = self.renew_confirmed(&primary, id, confirmer).await?;
        if renewed.is_none() || self.renew_if_late(id, began) {
            return Ok(renewed);
        }
        // The lease expired while the renewal waited.
        self.renew_confirmed(&primary, id, confirmer).await
    }

    /// Returns a lease's remaining time, and its keys if requested.
    pub(crate) async fn time_to_live(&self, id: LeaseId, keys: bool) -> Result<Option<LeaseInfo>, NodeError> {
        let primary = self.driver.role().primary().ok_or(Unavailable::NotPrimary)?;
        self.driver.confirm_leadership(&primary).await?;
        let found = {
            let store = self.state.store.read();
            store.lease(id, boot_millis()).map(|info| LeaseInfo {
                ttl: info.remaining_seconds,
                granted_ttl: info.granted_seconds,
                keys: if keys { store.lease_keys(id) } else { KeyList::default() },
            })
        };
        // Only the Primary tracks lease deadlines, and it drops them when its term ends.
        let leads = self.driver.leads_term(primary.term);
        if leads { Ok(found) } else { Err(Unavailable::NotPrimary.into()) }
    }

    /// Renews a lease and confirms the result: its TTL in seconds, or `None` if it does not exist.
    async fn renew_confirmed(
        &self,
        primary: &Arc<Primary>,
        id: LeaseId,
        confirmer: Option<(Session, Term)>,
    ) -> Result<Option<i64>, NodeError> {
        simulation::hold_at(Point::Renewal).await;
        let (renewed, depends_on) = self.renew(primary, id).await?;
        // The lease's grant or revocation may not be committed yet (R8).
        tokio::select! {
        biased;
        applied = self.state.wait_applied(depends_on) => applied?,
        () = primary.ended() => return Err(Unavailable::NotPrimary.into()),
        }
        simulation::hold_at(Point::RenewalConfirmation).await;
        // Confirm after renewing: a renewal by a deposed Primary has no effect.
        if !confirmer
            .is_some_and(|(session, term)| term == primary.term && self.driver.is_confirmed_with(session, term))
        {
            self.driver.confirm_term(primary).await?;
        }
        Ok(renewed)
    }

    /// Renews the lease again if the response is late, for example after waiting for a commit, because clients count
    /// the TTL from the response. Returns false if the lease has already expired.
    fn renew_if_late(&self, id: LeaseId, began_ms: u64) -> bool {
        if !is_late(boot_millis().saturating_sub(began_ms)) {
            return true;
        }
        if self.driver.role().primary().is_some_and(|primary| self.renew_timer(&primary, id).is_some()) {
            return true;
        }
        let mut store = self.state.store.write();
        matches!(store.lease_renew(id, boot_millis()), Renewal::Renewed { .. })
    }

    /// Renews a lease without the store's lock, if that needs no entry. Returns its TTL and the index that it depends on.
    fn renew_timer(&self, primary: &Primary, id: LeaseId) -> Option<(i64, LogIndex)> {
        let (timers, own_entry) = primary.lease_timers.get()?;
        if renewal_needs_entry(self.state.applied_index() >= *own_entry) {
            return None;
        }
        timers.renew(id, boot_millis)
    }

    /// Renews a lease locally. Returns its TTL in seconds, or `None` if it is gone, and the last log index on which that
    /// result depends.
    async fn renew(&self, primary: &Primary, id: LeaseId) -> Result<(Option<i64>, LogIndex), NodeError> {
        // The fast path takes no store lock. It applies only once an entry of this term is applied.
        if let Some((ttl_seconds, depends_on)) = self.renew_timer(primary, id) {
            self.metrics.leases_renewed.fetch_add(1, Ordering::Relaxed);
            return Ok((Some(ttl_seconds), depends_on));
        }

        let (now, renewal, last_index, last_term) = {
            let mut store = self.state.store.write();
            // Read the clock under the lock, or a renewal with an older timestamp could undo a newer one.
            let now = boot_millis();
            (now, store.lease_renew(id, now), store.last_index(), store.last_term())
        };

        match renewal {
            Renewal::NotFound => Ok((None, last_index)),
            Renewal::Expiring => {
                // The lease is being revoked. Report that only once the revocation is committed.
                self.expire_lease(id, now).await?;
                Ok((None, last_index))
            }
            Renewal::Renewed { ttl_seconds, reset_checkpoint } => {
                self.metrics.leases_renewed.fetch_add(1, Ordering::Relaxed);
                if reset_checkpoint || renewal_needs_entry(last_term == primary.term) {
                    self.proposer.submit(WriteRequest::LeaseCheckpoint { ids: vec![id], now_ms: now }).await?;
                }
                Ok((Some(ttl_seconds), last_index))
            }
        }
    }

    /// Revokes a lease if it had expired at `now_ms`, in as many entries as its keys need.
    async fn expire_lease(&self, id: LeaseId, now_ms: u64) -> Result<(), NodeError> {
        loop {
            let written = self.proposer.submit(WriteRequest::LeaseExpire { id, now_ms }).await?;
            if !written.created_entry || written.outcome == (Outcome::LeaseExpire { revoked: true }) {
                return Ok(());
            }
        }
    }
}
