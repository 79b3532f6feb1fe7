//! Lease deadlines behind a lock of their own, so that a renewal does not wait while a large write holds the store.
//!
//! A lease has a timer only while a renewal changes nothing but its deadline. Every other renewal goes through
//! [`Store::lease_renew`](crate::Store::lease_renew). The store [closes](LeaseTimers::close) the timer, and adopts its
//! deadline, before it evaluates anything that conflicts with a renewal. The lock thus orders the two:
//!
//! - Expiry. An earlier renewal is in the deadline that the expiry checks, so no lease expires early.
//! - Revocation. The timer is gone before the entry exists, so no renewal that follows the revocation succeeds.
//! - Checkpoint. It records any earlier renewal. A later one finds no timer, and resets the checkpoint in the log.

use netsy_api::ids::{LeaseId, LogIndex};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

pub(crate) fn millis(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000)
}

#[derive(Debug)]
struct Timer {
    ttl_seconds: i64,
    deadline_ms: u64,
    /// The lease's grant and last checkpoint are at or before this index.
    depends_on: LogIndex,
}

/// A handle to the timers of one store. Only the Primary has any.
#[derive(Clone, Debug, Default)]
pub struct LeaseTimers(Arc<Mutex<BTreeMap<LeaseId, Timer>>>);

impl LeaseTimers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<LeaseId, Timer>> {
        // Nothing can panic in the middle of an update, so the map is consistent even if the lock is poisoned.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Renews a lease. Returns its TTL in seconds, and the index that must be committed before the response (R8).
    /// After `None`, only the store can decide.
    ///
    /// The clock is read under the lock, so that a lease which the store has seen expired stays expired.
    pub fn renew(&self, id: LeaseId, now_ms: impl FnOnce() -> u64) -> Option<(i64, LogIndex)> {
        let mut timers = self.lock();
        let now_ms = now_ms();
        let timer = timers.get_mut(&id).filter(|timer| timer.deadline_ms > now_ms)?;
        timer.deadline_ms = timer.deadline_ms.max(now_ms.saturating_add(millis(timer.ttl_seconds)));
        Some((timer.ttl_seconds, timer.depends_on))
    }

    /// Creates a timer, or moves its deadline forward.
    pub(crate) fn open(&self, id: LeaseId, ttl_seconds: i64, deadline_ms: u64, depends_on: LogIndex) {
        let mut timers = self.lock();
        let timer = timers.entry(id).or_insert(Timer { ttl_seconds, deadline_ms, depends_on });
        timer.deadline_ms = timer.deadline_ms.max(deadline_ms);
    }

    pub(crate) fn deadline_ms(&self, id: LeaseId) -> Option<u64> {
        self.lock().get(&id).map(|timer| timer.deadline_ms)
    }

    /// Removes a timer and returns its last deadline.
    pub(crate) fn close(&self, id: LeaseId) -> Option<u64> {
        self.lock().remove(&id).map(|timer| timer.deadline_ms)
    }

    pub(crate) fn close_all(&self) {
        self.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use crate::types::NoValues;
    use crate::{Outcome, Renewal, Store, StoreConfig, WriteRequest};
    use netsy_api::ids::{LeaseId, Term, UnixMillis};

    fn write(store: &mut Store, request: WriteRequest) -> Option<Outcome> {
        let outcome = store.evaluate(Term(1), UnixMillis(0), &request, &NoValues).ok().map(|done| done.outcome);
        store.set_visible(store.last_index());
        outcome
    }

    /// The second store gets every renewal under its own lock.
    #[test]
    fn renewals_through_the_timers_equal_renewals_in_the_store() {
        let mut seed = 1_u64;
        let mut below = |n: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (seed >> 33) % n
        };
        let mut stores = [Store::new(StoreConfig::default()), Store::new(StoreConfig::default())];
        let timers = stores[0].lease_timers();
        let mut now_ms = 0;
        let mut fast = 0;
        let mut resets = 0;
        let mut expired = 0;
        for _ in 0..20_000 {
            now_ms += below(40_000);
            let id = LeaseId(1 + below(3) as i64);
            let mut request = None;
            match below(20) {
                0..=2 => {
                    request =
                        Some(WriteRequest::LeaseGrant { id, ttl_seconds: 200 * id.0, candidates: vec![], now_ms });
                }
                3 => request = Some(WriteRequest::LeaseRevoke { id }),
                4..=6 => request = Some(WriteRequest::LeaseExpire { id, now_ms }),
                7 => request = Some(WriteRequest::LeaseCheckpoint { ids: vec![id], now_ms }),
                8 => {
                    let [a, b] = stores.each_mut().map(|store| store.lease_expired(now_ms, 10));
                    assert_eq!(a.len(), b.len());
                    assert!(a.iter().all(|id| b.contains(id)));
                }
                9 => {
                    let [a, b] = stores.each_mut().map(|store| store.lease_due_checkpoints(now_ms, 10));
                    assert_eq!(a.len(), b.len());
                    assert!(a.iter().all(|id| b.contains(id)));
                }
                10 => {
                    for store in &mut stores {
                        store.lease_forget_deadlines();
                        assert_eq!(store.lease_timers().renew(id, || now_ms), None);
                        store.lease_extend_all(now_ms);
                    }
                }
                _ => {
                    let renewal = match timers.renew(id, || now_ms) {
                        Some((ttl_seconds, _)) => {
                            fast += 1;
                            Renewal::Renewed { ttl_seconds, reset_checkpoint: false }
                        }
                        None => stores[0].lease_renew(id, now_ms),
                    };
                    assert_eq!(renewal, stores[1].lease_renew(id, now_ms));
                    if matches!(renewal, Renewal::Renewed { reset_checkpoint: true, .. }) {
                        resets += 1;
                        request = Some(WriteRequest::LeaseCheckpoint { ids: vec![id], now_ms });
                    }
                }
            }
            if let Some(request) = request {
                let [a, b] = stores.each_mut().map(|store| write(store, request.clone()));
                assert_eq!(a, b);
                expired += u32::from(a == Some(Outcome::LeaseExpire { revoked: true }));
            }
            assert_eq!(stores[0].lease(id, now_ms), stores[1].lease(id, now_ms));
            assert_eq!(stores[0].leases(), stores[1].leases());
        }
        assert!(fast > 0 && resets > 0 && expired > 0, "{fast} {resets} {expired}");
    }
}
