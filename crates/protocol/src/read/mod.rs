//! The conditions under which a Primary may serve a linearizable read (R9).

pub(crate) mod index;
pub(crate) mod rules;

use crate::quorum::{QuorumRule, Voter};

/// The ID of a waiting read. IDs increase in arrival order, so one ID also stands for all earlier reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReadId(pub u64);

/// How a linearizable read proceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadStart {
    /// Read the state now, then validate the result with [`Engine::read_end`](crate::engine::Engine::read_end).
    Now(ReadTicket),
    /// Wait until `ReadsReady` or `ReadsFailed` names this read or a later one.
    Wait(ReadId),
    /// This node knows no Primary, or its engine has ended. Wait for a Primary, or fail.
    NoPrimary,
}

/// Why a read could start without waiting for a leadership confirmation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadTicket {
    /// This node alone is the commit quorum of this term.
    Own(netsy_api::ids::Term),
    /// This node holds the read lease of this term.
    Lease(netsy_api::ids::Term),
}

/// The kind of leadership confirmation that a Primary needs before it serves a read (R9).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadConfirmation {
    /// R9 (i) with itself as the only voter: it just checks its own promise.
    Own,
    /// R9 (i): confirmations from `Qc` voters, in a round sent after the read arrived.
    Round(usize),
    /// R9 (iii), or (ii) without a valid lease: a read of `cluster.json` that shows its term and session.
    Manifest,
}

impl ReadConfirmation {
    /// The confirmation that `me` needs under `rule`.
    pub fn needed(rule: QuorumRule, voters: &[Voter], me: &Voter) -> Self {
        match rule.commit {
            None => Self::Manifest,
            Some(1) if voters == [me.clone()] => Self::Own,
            Some(quorum) => Self::Round(quorum),
        }
    }
}

/// The read lease of R9 (iii). It runs from the moment that a manifest read which confirmed the term was *sent*.
///
/// Times are milliseconds on a clock that counts suspended time.
#[derive(Clone, Copy, Debug)]
pub struct ReadLease {
    length_ms: u64,
    /// The longest lease that the manifest allows.
    allowed_ms: u64,
    sent_at_ms: Option<u64>,
}

/// The clock rates of two machines may differ by one part in this many.
const DRIFT_ONE_IN: u64 = 100;

impl ReadLease {
    /// Creates a lease that is not valid yet. With `length_ms` 0 it never becomes valid.
    pub fn new(length_ms: u64) -> Self {
        Self { length_ms, allowed_ms: 0, sent_at_ms: None }
    }

    /// Renews the lease after a manifest read, sent at `sent_at_ms`, showed this term and session. `allowed_ms` is the
    /// manifest's `read_lease`, which a successor waits out.
    pub fn renewed(&mut self, sent_at_ms: u64, allowed_ms: u64) {
        self.allowed_ms = allowed_ms;
        self.sent_at_ms = self.sent_at_ms.max(Some(sent_at_ms));
    }

    fn duration_ms(&self) -> u64 {
        self.length_ms.min(self.allowed_ms)
    }

    /// Invalidates the lease, because of a later term or a change of the quorum rule (R10). Under the new rule, a
    /// successor might not wait for the lease to expire.
    pub fn invalidate(&mut self) {
        self.sent_at_ms = None;
    }

    /// Whether the lease is valid. Check it *after* reading the state.
    pub fn is_valid(&self, now_ms: u64) -> bool {
        self.sent_at_ms.is_some_and(|sent| now_ms.saturating_sub(sent) < self.duration_ms())
    }

    /// Whether a renewal should be sent, so that reads need not wait for one.
    pub fn wants_renewal(&self, now_ms: u64) -> bool {
        self.length_ms > 0 && self.sent_at_ms.is_none_or(|sent| now_ms.saturating_sub(sent) >= self.duration_ms() / 2)
    }

    /// How long a new Primary must wait before serving, after it learns of its election. By then, earlier leases have
    /// expired on any clock of nearly the same rate.
    pub fn takeover_wait_ms(length_ms: u64) -> u64 {
        if length_ms == 0 { 0 } else { length_ms + length_ms / DRIFT_ONE_IN + 1 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::{Incarnation, NodeId};

    #[test]
    fn a_lease_counts_from_when_the_read_was_sent() {
        let mut lease = ReadLease::new(2000);
        assert!(!lease.is_valid(0));
        lease.renewed(1000, 60_000);
        assert!(lease.is_valid(2999));
        assert!(!lease.is_valid(3000));
        lease.renewed(500, 60_000);
        assert!(lease.is_valid(2999), "a delayed response does not shorten the lease");
        lease.invalidate();
        assert!(!lease.is_valid(1000));
        let mut off = ReadLease::new(0);
        off.renewed(5, 60_000);
        assert!(!off.is_valid(5));
        assert!(!off.wants_renewal(5));
        let mut longer = ReadLease::new(10_000);
        longer.renewed(0, 2_000);
        assert!(longer.is_valid(1_999) && !longer.is_valid(2_000), "the manifest's read_lease is the limit");
    }

    #[test]
    fn only_a_single_voter_with_copies_min_1_confirms_its_own_reads() {
        let me = Voter { node_id: NodeId::new("a").expect("valid"), incarnation: Incarnation(1) };
        let old = Voter { incarnation: Incarnation(2), ..me.clone() };
        let one = QuorumRule::new(1, -1, 1);
        assert_eq!(ReadConfirmation::needed(one, std::slice::from_ref(&me), &me), ReadConfirmation::Own);
        assert_eq!(ReadConfirmation::needed(one, &[old], &me), ReadConfirmation::Round(1));
        assert_eq!(
            ReadConfirmation::needed(QuorumRule::new(1, -1, 2), std::slice::from_ref(&me), &me),
            ReadConfirmation::Manifest
        );
    }
}
