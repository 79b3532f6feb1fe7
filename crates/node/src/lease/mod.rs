//! Leases. Only the Primary keeps their deadlines.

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
use crate::write::proposal::{Change, Written};
use bytes::Bytes;
use netsy_api::ids::{LeaseId, LogIndex};
use netsy_mvcc::auth::Caller;
use netsy_mvcc::{Outcome, Renewal, WriteRequest};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Ids offered for a lease that may choose: with 2^63 of them one is enough, more cost nothing.
const LEASE_CANDIDATES: usize = 4;
/// An answer that tells of a lease's time is late after this.
const LATE_ANSWER_MS: u64 = 100;

/// A lease, as LeaseTimeToLive shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    /// Seconds left, rounded down.
    pub ttl: i64,
    /// Seconds granted.
    pub granted_ttl: i64,
    /// Keys that hang on it, if asked for.
    pub keys: Vec<Bytes>,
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
                    random_128().map_err(|e| NodeError::Storage(format!("cannot generate random bytes: {e}")))?;
                candidates.push(LeaseId((random as u64 >> 1) as i64));
            }
        }
        let began = boot_millis();
        // Its time runs from when it is evaluated, which a hand-over or a full disk may hold up.
        let grant = Change::Write(WriteRequest::LeaseGrant { id, ttl_seconds, candidates, now_ms: 0 });
        let granted = self.proposer.propose(caller, grant, &mut Reservation::default()).await?;
        if let Outcome::LeaseGrant { id, .. } = granted.outcome {
            // Though its time may be over by now: it does not end before leases were looked at once more.
            self.lasts_from_now(id, began);
        }
        Ok(granted)
    }

    /// Gives a lease all its time again: seconds, or `None` if there is no such lease.
    pub(crate) async fn keep_alive(&self, id: LeaseId) -> Result<Option<i64>, NodeError> {
        let primary = self.driver.role().primary().ok_or(Unavailable::NotPrimary)?;
        let began = boot_millis();
        let renewed = self.renew_for_sure(&primary, id).await?;
        if renewed.is_none() || self.lasts_from_now(id, began) {
            return Ok(renewed);
        }
        // Its time ran out while this waited.
        self.renew_for_sure(&primary, id).await
    }

    /// A lease's time, and its keys if asked for.
    pub(crate) async fn time_to_live(&self, id: LeaseId, keys: bool) -> Result<Option<LeaseInfo>, NodeError> {
        let primary = self.driver.role().primary().ok_or(Unavailable::NotPrimary)?;
        self.driver.confirm_leadership(&primary).await?;
        let found = {
            let store = self.state.store.read();
            store.lease(id, boot_millis()).map(|info| LeaseInfo {
                ttl: info.remaining_seconds,
                granted_ttl: info.granted_seconds,
                keys: if keys { store.lease_keys(id) } else { vec![] },
            })
        };
        // Only the Primary keeps the time of leases, and forgets it when its term ends.
        let leads = self.driver.leads_term(primary.term);
        if leads { Ok(found) } else { Err(Unavailable::NotPrimary.into()) }
    }

    /// Gives a lease all its time again: seconds, or `None` if there is no such lease. Both are certain.
    async fn renew_for_sure(&self, primary: &Arc<Primary>, id: LeaseId) -> Result<Option<i64>, NodeError> {
        let (renewed, depends_on) = self.renew(primary, id).await?;
        // Its grant, or its end, may be on its way yet (R8).
        tokio::select! {
        biased;
        applied = self.state.wait_applied(depends_on) => applied?,
        () = primary.ended() => return Err(Unavailable::NotPrimary.into()),
        }
        // After the renewal: a Primary that was deposed meanwhile renewed nothing.
        self.driver.confirm_leadership(primary).await?;
        Ok(renewed)
    }

    /// Clients count a lease's time from the answer on: one that waited for long, as for a commit, gives all of it again.
    /// False: it was over before.
    fn lasts_from_now(&self, id: LeaseId, began_ms: u64) -> bool {
        if boot_millis().saturating_sub(began_ms) < LATE_ANSWER_MS {
            return true;
        }
        let mut store = self.state.store.write();
        matches!(store.lease_renew(id, boot_millis()), Renewal::Renewed { .. })
    }

    /// Gives a lease all its time again, and the entry up to which the answer depends on the log.
    async fn renew(&self, primary: &Primary, id: LeaseId) -> Result<(Option<i64>, LogIndex), NodeError> {
        let (now, renewal, newest, newest_term) = {
            let mut store = self.state.store.write();
            // Under the lock: one that had looked at the clock before another one would take back what that one gave.
            let now = boot_millis();
            (now, store.lease_renew(id, now), store.last_index(), store.last_term())
        };
        match renewal {
            Renewal::NotFound => Ok((None, newest)),
            Renewal::Expiring => {
                // Its end is under way: told once it is certain.
                self.expire_lease(id, now).await?;
                Ok((None, newest))
            }
            Renewal::Renewed { ttl_seconds, reset_checkpoint } => {
                self.metrics.leases_renewed.fetch_add(1, Ordering::Relaxed);
                // A term without entries leaves nothing in the logs that keeps a Primary of before from being elected,
                // who may have ended this lease by its own clock since.
                if reset_checkpoint || newest_term != primary.term {
                    self.proposer.submit(WriteRequest::LeaseCheckpoint { ids: vec![id], now_ms: now }).await?;
                }
                Ok((Some(ttl_seconds), newest))
            }
        }
    }

    /// Ends a lease if its time was over at `now_ms`, in as many entries as its keys need.
    async fn expire_lease(&self, id: LeaseId, now_ms: u64) -> Result<(), NodeError> {
        loop {
            let written = self.proposer.submit(WriteRequest::LeaseExpire { id, now_ms }).await?;
            if !written.made || written.outcome == (Outcome::LeaseExpire { revoked: true }) {
                return Ok(());
            }
        }
    }
}
