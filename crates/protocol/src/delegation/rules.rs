//! The decisions of R15 to R17 and R31: quorum sizes, and which terms an election may use.

use super::{Delegation, DelegationRecord, Elections};
use crate::quorum::QuorumRule;
use crate::reconcile::Run;
use netsy_api::ids::{LogIndex, Term};
use netsy_mutants::{Mutant, is_mutant};

/// An epoch is this many bits of terms. A recovery starts the next one (R12).
const EPOCH_BITS: u32 = 32;

/// R17: `Qv`, the promises that an election by the voters needs. Two such sets always intersect.
pub(crate) fn votes_needed(rule: QuorumRule) -> usize {
    if is_mutant(Mutant::VotersElectWithQe) {
        return rule.election;
    }
    rule.election.max(rule.commit.unwrap_or(0))
}

/// R16: `Qr`, the voters that must store a revocation. They intersect every set of `Qv`.
pub(crate) fn revocations_needed(rule: QuorumRule) -> usize {
    let needed = rule.election.min(rule.commit.unwrap_or(0));
    if is_mutant(Mutant::RevokesOneLess) {
        return needed.saturating_sub(1);
    }
    needed
}

/// R15: a Primary does not delegate while a change of the voters is unsettled.
pub(super) fn voters_are_settled(is_changing: bool) -> bool {
    !is_changing || is_mutant(Mutant::DelegatesDuringChange)
}

/// R15: only an entry of the Primary's term makes the logs that hold it outrank all that lack what the bucket committed.
/// Nothing is committed in a log that has always been empty.
pub(super) fn has_own_entry(end: Run, term: Term, was_recovered: bool) -> bool {
    if is_mutant(Mutant::DelegatesWithoutEntry) {
        return true;
    }
    let was_always_empty = end.last_index == LogIndex(0) && !was_recovered;
    end.term == term || was_always_empty
}

/// R15: a Primary delegates once a commit quorum holds its log through `prepared`.
pub(super) fn is_prepared(on_quorum: Option<LogIndex>, prepared: LogIndex) -> bool {
    on_quorum.is_some_and(|index| index >= prepared) || is_mutant(Mutant::DelegatesBeforeQuorum)
}

/// R16: a Primary that the Elector chose must revoke, because a predecessor's delegation may be in force.
pub(super) fn revokes_after_seal() -> bool {
    !is_mutant(Mutant::BucketElectionSkipsRevoke)
}

/// R16: a node keeps the newest record.
pub(super) fn supersedes(record: &DelegationRecord, stored: &DelegationRecord) -> bool {
    if is_mutant(Mutant::RevocationForgotten) && record.delegation.is_some() {
        return record != stored;
    }
    record.rank() > stored.rank()
}

/// R16: a Primary revokes only once the bucket has passed a test, because elections then depend on it.
pub(super) fn needs_bucket_test() -> bool {
    !is_mutant(Mutant::RevokesUntested)
}

/// Section 4: a voter stops with its vote only if the other running voters can commit and elect.
pub(super) fn others_suffice(running: usize, needed: usize) -> bool {
    running >= needed || is_mutant(Mutant::RestsWithoutQuorum)
}

/// R17: an election counts only where this node's own delegation names the same voters as the election's.
pub(super) fn upholds(own: Option<&Delegation>, record: &DelegationRecord) -> bool {
    own.zip(record.delegation.as_ref()).is_some_and(|(own, theirs)| own.matches(theirs))
        || is_mutant(Mutant::ElectionIgnoresRevoked)
}

/// R31: a voter takes part only in elections whose record names its own destination, which the winner then inherits.
pub(super) fn has_same_destination(own: &DelegationRecord, record: &DelegationRecord) -> bool {
    own.destination == record.destination || is_mutant(Mutant::ElectionForgetsMove)
}

/// R31: the voters that must store a move. They intersect every set that can elect or revoke.
pub(super) fn move_copies_needed(rule: QuorumRule) -> usize {
    if is_mutant(Mutant::MovesWithOneLess) {
        return votes_needed(rule).saturating_sub(1);
    }
    votes_needed(rule)
}

/// R31: a claim is for the move with its `number`, so it is void once the cluster has made that many `moves`.
pub(super) fn is_claim_current(number: u64, moves: u64) -> bool {
    number > moves || is_mutant(Mutant::OutdatedClaimFollowed)
}

/// R31: a node promises nothing to an Elector whose bucket precedes the destination of the node's record.
pub(super) fn is_bucket_left(elector_moves: u64, own_moves: u64) -> bool {
    elector_moves < own_moves && !is_mutant(Mutant::OldBucketElects)
}

/// R31: a Primary revokes only while its own bucket is the one that its records name.
pub(super) fn may_revoke_in(is_at_destination: bool) -> bool {
    is_at_destination || is_mutant(Mutant::OldBucketBreaksTie)
}

/// Section 4: whether an election by the voters can pass a promise that keeps a node from following `term`.
pub(super) fn voters_can_pass(promised: Term, term: Term, elections: Elections) -> bool {
    elections == Elections::Voters && same_epoch(term, promised) && !is_mutant(Mutant::LearnerPromiseUnreported)
}

/// R16: a node that promised a later term may already have elected its Primary, so its copy does not count.
pub(crate) fn may_acknowledge(record: Term, promised: Term) -> bool {
    promised <= record || is_mutant(Mutant::RevokeIgnoresPromise)
}

/// R17: a node promises a term to one election by the voters only. It may repeat the promise to that election.
pub(crate) fn may_promise(term: Term, promised: Term, is_repeat: bool) -> bool {
    if is_mutant(Mutant::PromiseShared) {
        return term >= promised;
    }
    let repeats_promise = term == promised && is_repeat;
    term > promised || repeats_promise
}

/// R17: a delegation allows only later terms. Otherwise it could revive an election that a revocation had stopped.
pub(crate) fn follows_record(term: Term, record: Term) -> bool {
    term > record || is_mutant(Mutant::DelegationRevivesElection)
}

/// R17: the voters elect in odd terms. This is the first one after `known`.
pub(crate) fn voter_term(known: Term) -> Term {
    Term(known.next().0 | 1)
}

/// R6, R17: where the voters may elect, the Elector uses even terms, as it promises a term more than once. This is the
/// first usable term from `least` on.
pub(crate) fn elector_term(least: Term, elections: Elections) -> Term {
    if elections == Elections::Bucket || is_mutant(Mutant::ElectorSharesTerms) {
        return least;
    }
    Term(least.0 + least.0 % 2)
}

/// R12: lost voters may hold terms that the manifest never saw, so a recovery starts the epoch after the manifest's.
pub(crate) fn recovery_term(least: Term, manifest: Term, elections: Elections) -> Term {
    if elections == Elections::Bucket || is_mutant(Mutant::RecoveryKeepsEpoch) {
        return least;
    }
    least.max(Term(((manifest.0 >> EPOCH_BITS) + 1) << EPOCH_BITS))
}

/// R17: a delegation is valid only in its own epoch.
pub(crate) fn same_epoch(one: Term, other: Term) -> bool {
    one.0 >> EPOCH_BITS == other.0 >> EPOCH_BITS
}

/// R25: the voters elected a log that ends before the object log, so their disks have lost committed entries.
pub(crate) fn lacks_uploaded_entries(own_end: LogIndex, log_end: LogIndex) -> bool {
    own_end < log_end && !is_mutant(Mutant::OlderDisksLead)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_election_intersects_every_other_quorum() {
        for voters in 1..=9 {
            for (quorum, copies_min) in [-1, 1, 2, 3].into_iter().flat_map(|q| (1..=3).map(move |c| (q, c))) {
                let rule = QuorumRule::new(voters, quorum, copies_min);
                let Some(commit) = rule.commit else { continue };
                let votes = votes_needed(rule);
                for other in [votes, commit, rule.election, revocations_needed(rule)] {
                    assert!(votes <= voters && votes + other > voters, "{voters} voters, {rule:?}");
                }
            }
        }
    }

    #[test]
    fn the_voters_and_the_elector_never_share_a_term() {
        assert_eq!([4, 5].map(|known| voter_term(Term(known))), [Term(5), Term(7)]);
        assert_eq!([4, 5].map(|least| elector_term(Term(least), Elections::Voters)), [Term(4), Term(6)]);
        assert_eq!(elector_term(Term(5), Elections::Bucket), Term(5));
    }

    #[test]
    fn a_recovery_starts_the_next_epoch_only_where_the_voters_elect() {
        let recovered = recovery_term(Term(9), Term(8), Elections::Voters);
        assert_eq!(recovered, Term(1 << 32));
        assert!(!same_epoch(recovered, Term(9)) && same_epoch(recovered, voter_term(recovered)));
        assert_eq!(recovery_term(Term(9), Term(8), Elections::Bucket), Term(9));
    }
}
