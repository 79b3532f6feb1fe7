//! One memory budget for the partially received requests of all connections.
//!
//! A request never waits for memory: withholding flow-control credit would deadlock a client that interleaves its
//! requests. One connection may use the whole budget. When it is full, the connection that holds the most loses a
//! request, so that requests which never end cannot lock other clients out.
//!
//! An evicted request frees its memory when its call next runs, which a client that reads no responses can delay. Such
//! memory counts against its own connection's limit, and the total including it is limited to twice the budget.

use netsy_runtime::memory;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

/// The memory that the unfinished requests of a node may use together.
pub(crate) struct RequestBudget {
    bytes_max: usize,
    next_id: AtomicU64,
    ledger: Mutex<Ledger>,
}

/// Identifies a connection within one budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct ConnectionId(u64);

/// One request's share. The default is empty. Its owner must [release](RequestBudget::release) it.
#[derive(Default)]
pub(super) struct Claim {
    /// Assigned with the first byte, so older requests have lower IDs.
    id: u64,
    bytes: usize,
}

#[derive(Default)]
struct Ledger {
    usage: Usage,
    /// Only the connections that hold memory.
    holders: HashMap<ConnectionId, Holder>,
}

#[derive(Default)]
struct Holder {
    usage: Usage,
    /// The requests that have not been evicted, by claim ID.
    requests: BTreeMap<u64, Unfinished>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Usage {
    /// Bytes of requests that may still complete.
    live: usize,
    /// Also includes evicted requests that have not been released yet.
    total: usize,
}

#[derive(Default)]
struct Unfinished {
    bytes: usize,
    waker: Option<Waker>,
}

impl Default for RequestBudget {
    fn default() -> Self {
        Self::new(memory::PARTIAL_REQUESTS.bytes())
    }
}

impl RequestBudget {
    /// The share of the memory limit, but enough for a message of `message_bytes_max` in JSON.
    pub(crate) fn for_messages(message_bytes_max: usize) -> Self {
        Self::new(memory::PARTIAL_REQUESTS.bytes().max(message_bytes_max.saturating_mul(2)))
    }

    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, next_id: AtomicU64::new(0), ledger: Mutex::new(Ledger::default()) }
    }

    pub(super) fn connect(&self) -> ConnectionId {
        ConnectionId(self.next_id.fetch_add(1, Ordering::Relaxed))
    }

    /// Grows `claim` by `bytes`. Returns false if the request must be refused.
    pub(super) fn add(&self, connection: ConnectionId, claim: &mut Claim, bytes: usize) -> bool {
        if bytes == 0 {
            return true;
        }
        if claim.bytes == 0 {
            claim.id = self.next_id.fetch_add(1, Ordering::Relaxed);
        }
        let mut evicted = Vec::new();
        let mut ledger = self.ledger.lock();
        let is_evicted = claim.bytes > 0 && ledger.request(connection, claim).is_none();
        let fits = !is_evicted && ledger.make_space(connection, bytes, self.bytes_max, &mut evicted);
        if fits {
            ledger.charge(connection, claim, bytes);
        }
        drop(ledger);
        for waker in evicted {
            waker.wake();
        }
        fits
    }

    /// Ready once the request has been evicted. Poll it again after the claim has grown.
    pub(super) fn poll_evicted(&self, connection: ConnectionId, claim: &Claim, cx: &mut Context<'_>) -> Poll<()> {
        if claim.bytes == 0 {
            return Poll::Pending;
        }
        let mut ledger = self.ledger.lock();
        let Some(request) = ledger.request(connection, claim) else { return Poll::Ready(()) };
        request.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Empties `claim`, which can then be used for the next request.
    pub(super) fn release(&self, connection: ConnectionId, claim: &mut Claim) {
        // Most messages arrive complete, so avoid the lock.
        if claim.bytes > 0 {
            self.ledger.lock().release(connection, claim);
            claim.bytes = 0;
        }
    }
}

impl Ledger {
    fn request(&mut self, connection: ConnectionId, claim: &Claim) -> Option<&mut Unfinished> {
        self.holders.get_mut(&connection)?.requests.get_mut(&claim.id)
    }

    /// Evicts the oldest requests of connections that hold more than `connection` would, until `bytes` fit. Returns
    /// whether they do.
    fn make_space(
        &mut self,
        connection: ConnectionId,
        bytes: usize,
        bytes_max: usize,
        evicted: &mut Vec<Waker>,
    ) -> bool {
        let own = self.holders.get(&connection).map_or(0, |holder| holder.usage.total) + bytes;
        if own > bytes_max || self.usage.total + bytes > 2 * bytes_max {
            return false;
        }
        while self.usage.live + bytes > bytes_max {
            let largest = self.holders.values_mut().max_by_key(|holder| holder.usage.live);
            let Some(holder) = largest.filter(|holder| holder.usage.live > own) else { return false };
            let Some((_, request)) = holder.requests.pop_first() else { return false };
            holder.usage.live -= request.bytes;
            self.usage.live -= request.bytes;
            evicted.extend(request.waker);
        }
        true
    }

    fn charge(&mut self, connection: ConnectionId, claim: &mut Claim, bytes: usize) {
        let holder = self.holders.entry(connection).or_default();
        holder.requests.entry(claim.id).or_default().bytes += bytes;
        claim.bytes += bytes;
        for usage in [&mut holder.usage, &mut self.usage] {
            usage.live += bytes;
            usage.total += bytes;
        }
    }

    fn release(&mut self, connection: ConnectionId, claim: &Claim) {
        let Some(holder) = self.holders.get_mut(&connection) else { return };
        let live = holder.requests.remove(&claim.id).map_or(0, |request| request.bytes);
        for usage in [&mut holder.usage, &mut self.usage] {
            usage.live -= live;
            usage.total -= claim.bytes;
        }
        if holder.usage.total == 0 {
            self.holders.remove(&connection);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const BYTES_MAX: usize = 100;

    fn is_evicted(budget: &RequestBudget, connection: ConnectionId, claim: &Claim) -> bool {
        budget.poll_evicted(connection, claim, &mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn a_connection_may_fill_the_budget_until_another_needs_it() {
        let budget = RequestBudget::new(BYTES_MAX);
        let greedy = budget.connect();
        let other = budget.connect();
        let mut old = Claim::default();
        let mut new = Claim::default();
        let mut small = Claim::default();
        assert!(budget.add(greedy, &mut old, 30) && budget.add(greedy, &mut new, 70));
        assert!(!budget.add(greedy, &mut new, 1));
        assert!(budget.add(other, &mut small, 20));
        assert!(is_evicted(&budget, greedy, &old) && !is_evicted(&budget, greedy, &new));
        assert!(!budget.add(greedy, &mut new, 1), "the evicted request still has its memory");
        budget.release(greedy, &mut old);
        assert!(budget.add(greedy, &mut new, 10));
        assert!(!budget.add(greedy, &mut new, 1), "the largest holder evicts nobody");
    }

    proptest! {
        /// A step of 0 bytes releases the request. Evicted requests stay until then.
        #[test]
        fn usage_is_bounded_and_equals_a_recount(
            steps in proptest::collection::vec((0..16usize, 0..12usize), 0..300),
        ) {
            let budget = RequestBudget::new(BYTES_MAX);
            let connections: Vec<ConnectionId> = (0..4).map(|_| budget.connect()).collect();
            let mut claims: Vec<(ConnectionId, Claim)> =
                (0..16usize).map(|n| (connections[n % 4], Claim::default())).collect();
            for (n, size) in steps {
                let (connection, claim) = &mut claims[n];
                if size == 0 {
                    budget.release(*connection, claim);
                } else {
                    let was_evicted = is_evicted(&budget, *connection, claim);
                    let added = budget.add(*connection, claim, 3 * size);
                    prop_assert!(!(was_evicted && added));
                }
                let mut recount = Usage::default();
                for (connection, claim) in &claims {
                    recount.total += claim.bytes;
                    if !is_evicted(&budget, *connection, claim) {
                        recount.live += claim.bytes;
                    }
                }
                let usage = budget.ledger.lock().usage;
                prop_assert_eq!(usage, recount);
                prop_assert!(usage.live <= BYTES_MAX && usage.total <= 2 * BYTES_MAX);
            }
            for (connection, claim) in &mut claims {
                budget.release(*connection, claim);
            }
            let holders = budget.ledger.lock().holders.len();
            prop_assert_eq!(holders, 0);
        }
    }
}
