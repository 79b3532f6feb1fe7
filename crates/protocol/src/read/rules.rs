//! The decisions of R9: when reads are served, what confirms leadership, and the use of read leases.

use super::{ReadConfirmation, ReadId, ReadLease};
use crate::commit::{CommitTracker, VoterConfig};
use crate::config::{Config, Millis};
use crate::manifest::{Manifest, ProcessId};
use crate::quorum::Voter;
use crate::replication::primary::Phase;
use netsy_api::ids::{Session, Term};
use netsy_mutants::{Mutant, is_mutant};
use std::collections::BTreeSet;

/// R9: a Primary gives out a read index only after its takeover (R4).
pub(super) fn gives_read_index(phase: Phase) -> bool {
    phase == Phase::Ready || is_mutant(Mutant::ReadBeforeReady)
}

/// R9: a Primary serves its own reads only after its takeover, so not while it waits for earlier leases.
pub(super) fn serves_own_reads(phase: Phase) -> bool {
    if is_mutant(Mutant::LeaseWaitForWritesOnly) && matches!(phase, Phase::LeaseWait | Phase::Starting) {
        return true;
    }
    gives_read_index(phase)
}

/// R9: nor does it start a leadership confirmation earlier.
pub(super) fn starts_confirmations(phase: Phase) -> bool {
    gives_read_index(phase) || is_mutant(Mutant::LeaseWaitForWritesOnly)
}

/// R9: only a Primary that is a quorum by itself, with no change in progress and no later promise, needs no other node.
pub(super) fn confirms_alone(needed: ReadConfirmation, is_changing: bool, promised_later: bool) -> bool {
    if is_mutant(Mutant::NoReadCheck) {
        return true;
    }
    needed == ReadConfirmation::Own && !is_changing && !promised_later
}

/// R9, R12: a replica serves a read once its log is verified in the term that confirmed the read.
pub(super) fn is_verified(confirmed_in: Term, verified_in: Term) -> bool {
    confirmed_in <= verified_in || is_mutant(Mutant::ReadsUnverified)
}

/// R2: a node confirms no read for a term below its promise.
pub(super) fn may_confirm(term: Term, promised: Term) -> bool {
    promised <= term || is_mutant(Mutant::ConfirmBelowPromise)
}

/// R9 (i): a replica's request confirms `term` under the same condition as its response to a round.
pub(super) fn request_confirms(term: Term, promised: Term) -> bool {
    promised <= term || is_mutant(Mutant::RequestConfirmsBelowPromise)
}

/// R9 (i), R11: that confirmation is the `sender`'s own, so it counts only if the sender is a voter.
pub(super) fn requesting_voter(sender: Voter, manifest: &Manifest, config: &Config) -> Voter {
    if is_mutant(Mutant::LearnerRequestConfirms) {
        return manifest.voters.iter().find(|voter| **voter != config.me.voter()).cloned().unwrap_or(sender);
    }
    sender
}

/// R9 (i): a round confirms only the reads that had arrived when it was sent, and not all up to the `newest`.
pub(super) fn confirmed_reads(at_send: ReadId, newest: ReadId) -> ReadId {
    if is_mutant(Mutant::RoundServesLaterReads) {
        return newest;
    }
    at_send
}

/// R9 (i): whether `holds` is true of the voters. While a change is joint, it must be true of the old and the new ones.
fn all_configs(tracker: &CommitTracker, holds: impl Fn(&VoterConfig) -> bool) -> bool {
    if is_mutant(Mutant::JointReadsOldOnly) {
        return holds(tracker.current());
    }
    holds(tracker.current()) && tracker.joint().is_none_or(holds)
}

/// R9 (i): `Qc` voters must confirm.
fn is_quorum(config: &VoterConfig, confirmed: &BTreeSet<Voter>) -> bool {
    if is_mutant(Mutant::ConfirmQuorumMinusOne) {
        let count = config.voters.iter().filter(|voter| confirmed.contains(*voter)).count();
        return config.rule.commit.is_some_and(|quorum| count + 1 >= quorum);
    }
    config.commits(|voter| confirmed.contains(voter))
}

/// Whether voters can confirm leadership at all. Otherwise only the manifest can (R9 ii).
pub(crate) fn voters_can_confirm(tracker: &CommitTracker) -> bool {
    all_configs(tracker, |config| config.rule.commit.is_some())
}

/// R9 (i): whether the confirmations of one round suffice.
pub(crate) fn round_confirms(tracker: &CommitTracker, confirmed: &BTreeSet<Voter>) -> bool {
    all_configs(tracker, |config| is_quorum(config, confirmed))
}

/// R16: the manifest does not show a Primary that the voters have just elected.
pub(super) fn manifest_can_confirm(voters_may_elect: bool) -> bool {
    !voters_may_elect || is_mutant(Mutant::ManifestConfirmsReads)
}

/// R9 (iii): there is no read lease during a change, as under the new rule a successor might not wait for it.
pub(crate) fn may_lease(is_changing: bool) -> bool {
    !is_changing || is_mutant(Mutant::LeaseDuringChange)
}

/// R9 (iii): a lease starts when its manifest read was sent.
pub(super) fn lease_start(sent: Millis, received: Millis) -> Millis {
    if is_mutant(Mutant::LeaseFromAnswer) {
        return received;
    }
    sent
}

/// R9 (iii): a session that has released its lease takes none until the manifest's record of that is removed.
pub(crate) fn has_released(manifest: &Manifest, session: Session) -> bool {
    manifest.released == Some(session) && !is_mutant(Mutant::ReleasedLeaseUsed)
}

/// R9: whether `me`, newly elected by `manifest`, must wait for an earlier Primary's read lease to expire.
///
/// `waited_by` is an earlier process of this database that had itself waited out all earlier leases. It has exited, as
/// the data directory is locked exclusively.
pub(crate) fn must_wait_for_lease(manifest: &Manifest, me: &ProcessId, waited_by: Option<Session>) -> bool {
    let Some(previous) = &manifest.previous else { return false };
    if is_mutant(Mutant::NoLeaseWait) {
        return false;
    }
    if is_mutant(Mutant::SameNodeSkipsLeaseWait) && previous.incarnation == me.incarnation {
        return false;
    }

    let is_recovery = manifest.recovered.is_some_and(|recovered| recovered.term == manifest.term);
    let may_have_lease = manifest.rule().election == 0 || is_recovery;
    may_have_lease && manifest.released != Some(previous.session) && waited_by != Some(previous.session)
}

/// R9: the wait covers the longest lease that the manifest allowed, whatever this node's `own` setting.
pub(crate) fn lease_wait(manifest: &Manifest, own: Millis) -> Millis {
    if is_mutant(Mutant::LeaseWaitByOwnSetting) {
        return ReadLease::takeover_wait_ms(own);
    }
    ReadLease::takeover_wait_ms(manifest.read_lease.unwrap_or(own))
}

/// R9: a new Primary serves nothing until its wait for earlier leases ends at `until`.
pub(crate) fn waits_for_lease(now: Millis, until: Millis) -> bool {
    now < until && !is_mutant(Mutant::LeaseWaitForWritesOnly)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{manifest, process};
    use netsy_api::ids::LogIndex;

    #[test]
    fn a_round_during_a_joint_change_needs_both_quorums() {
        let old = manifest(&["a", "b", "c"], -1);
        let new = manifest(&["a", "d"], -1);
        let confirms = |tracker: &CommitTracker, names: &[&str]| {
            round_confirms(tracker, &names.iter().map(|name| process(name).voter()).collect())
        };
        let mut tracker = CommitTracker::new(Term(1), old.rule(), old.voters.clone(), LogIndex(0));
        assert!(!confirms(&tracker, &["a", "d"]));
        assert!(confirms(&tracker, &["a", "b"]));
        tracker.begin_joint(VoterConfig { rule: new.rule(), voters: new.voters.clone() });
        assert!(!confirms(&tracker, &["a", "b"]));
        assert!(confirms(&tracker, &["a", "b", "d"]));
        assert!(voters_can_confirm(&tracker));
        tracker.begin_joint(VoterConfig { rule: manifest(&["a", "d"], 0).rule(), voters: new.voters });
        assert!(!voters_can_confirm(&tracker));
    }

    #[test]
    fn a_new_primary_waits_only_if_its_predecessor_may_hold_a_lease() {
        let previous = process("b");
        let session = Some(previous.session);
        let leased = Manifest { previous: Some(previous), ..manifest(&["a", "b", "c"], 0) };
        let waits = |manifest: &Manifest, waited_by| must_wait_for_lease(manifest, &process("a"), waited_by);
        assert!(waits(&leased, None));
        assert!(!waits(&leased, session));
        assert!(!waits(&Manifest { released: session, ..leased.clone() }, None));
        assert!(!waits(&Manifest { previous: None, ..leased.clone() }, None));
        assert!(!waits(&Manifest { quorum: -1, ..leased }, None));
    }

    #[test]
    fn the_wait_is_the_manifests_lease_plus_drift() {
        let manifest = Manifest { read_lease: Some(10_000), ..manifest(&["a"], 0) };
        assert_eq!(lease_wait(&manifest, 2_000), 10_101);
    }
}
