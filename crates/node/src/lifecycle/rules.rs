//! What a process must check before it registers, refills the bucket or resumes its cluster (R11, R13, R20, R21, R23, R28, R30).

use crate::cluster::peers::description::{Description, DiskState};
use crate::lifecycle::settings::NodeSettings;
use netsy_api::ids::{Incarnation, Session, Term};
use netsy_bucket::control::manifest::{ClusterManifest, ElectorLock, Registration, Voter};
use netsy_mutants::{Mutant, is_mutant};

/// R11: a `database` whose boot counter is lower than the `registered` one is a restored backup.
pub(super) fn is_backup(database: Incarnation, boot_counter: u64, registered: &Registration) -> bool {
    registered.outdates(database, compared_boot(boot_counter)) && !is_mutant(Mutant::ForgetBootCounter)
}

/// R11: a peer runs on a restored backup of `database` if its boot counter is lower than that in a `known`
/// registration.
pub(super) fn is_older_disk(database: Incarnation, boot_counter: u64, known: &Registration) -> bool {
    known.outdates(database, boot_counter) && !is_mutant(Mutant::OlderDiskAdmitted)
}

/// R11: the boot counter is compared before it is raised, or a backup would catch up through failed starts.
fn compared_boot(boot_counter: u64) -> u64 {
    boot_counter + u64::from(is_mutant(Mutant::RaiseBootFirst))
}

/// Whether this very process wrote `stored`, which is then no sign of a later start of the database (R11).
/// `counted_boot` is the boot counter once this process has raised it. The nonce cannot tell, because a member call may
/// have replaced it.
pub(super) fn is_own_registration(
    stored: &Registration,
    counted_boot: Option<u64>,
    database: Incarnation,
    session: Session,
) -> bool {
    counted_boot == Some(stored.boot)
        && stored.names_process(database, session)
        && !is_mutant(Mutant::OwnRegistrationLooksNewer)
}

/// R13: only a database that has seen no log may run on the bucket of any cluster.
pub(super) fn fits_any_cluster(is_unused: bool) -> bool {
    is_unused || is_mutant(Mutant::IgnoreClusterIdentity)
}

/// R23: a process does not replace the registration of one that is still running.
pub(super) fn must_check_for_live_member() -> bool {
    !is_mutant(Mutant::TakeOverLiveMember)
}

/// R23: where the voters elect, a process that has not run here before must hear from the cluster, or challenge it.
pub(super) fn must_hear_cluster(voters_elect: bool, has_run_here: bool) -> bool {
    voters_elect && !has_run_here && !is_mutant(Mutant::NewPlaceUnchecked)
}

/// R23: only a registered node's response shows that a process reaches the cluster that owns the prefix. An
/// unregistered node may be a copy too.
pub(super) fn is_registered(node: &Description) -> bool {
    !node.unregistered || is_mutant(Mutant::CopiesVouch)
}

/// R23: an Elector that has `renewed` its lock keeps a starting process out of the prefix. The exception is a starting
/// voter, if the Elector has known no Primary for seconds: the voters may have elected a Primary without that Elector.
pub(super) fn holds_prefix(renewed: &ElectorLock, against_voter: bool) -> bool {
    !(against_voter && renewed.is_leaderless()) || is_mutant(Mutant::LeaderlessElectorOwns)
}

/// R20: a process asks the members before it writes to the bucket.
pub(super) fn must_ask_members() -> bool {
    !is_mutant(Mutant::StartsUnasked)
}

/// R21: a `stopped` cluster may resume from its disks only if no empty disks can have resumed it from the bucket. Either its
/// manifest makes every election need the last Primary's database, or an operator vouches by stating `keep_vote_on_stop`.
pub(super) fn may_resume_from_disks(settings: &NodeSettings, stopped: &ClusterManifest) -> bool {
    if is_mutant(Mutant::ResumesAfterEmptyDisks) {
        return settings.keeps_vote();
    }
    let last_primary = stopped.primary.incarnation;
    let needs_last_disk = stopped.kept.as_ref().is_some_and(|kept| kept.incarnation == last_primary);
    let operator_vouches = stopped.kept.is_none() && settings.keep_vote_on_stop == Some(true);
    settings.keeps_vote() && (needs_last_disk || operator_vouches)
}

/// R21: a cluster resumes from its disks only if no `member` has served after the term in which the cluster `stopped`.
pub(super) fn is_still_stopped(member: &DiskState, last_primary: &DiskState, stopped: Term) -> bool {
    if is_mutant(Mutant::ResumesAfterLaterTerm) {
        return true;
    }

    // An abandoned attempt to resume may have left entries of a later term that the last Primary has not stored.
    let (last_entry_term, _) = member.end;
    let has_unknown_entries = last_entry_term > stopped && member.end > last_primary.end;
    let has_served_since = member.served > stopped;
    !has_served_since && !has_unknown_entries
}

/// R30: an entry that was committed in `term` must not be lost, unless an operator has `recovered` the cluster since.
pub(super) fn must_keep(term: Term, recovered: Option<Term>) -> bool {
    recovered.is_none_or(|recovered| recovered <= term) && !is_mutant(Mutant::OnlyCopyQuarantined)
}

/// Whether the registrations show that no node runs, so that a starting process need not look for a live owner (R23).
pub(super) fn is_cluster_stopped(registrations: &[Registration], voters: &[Voter]) -> bool {
    let all_have_stopped = !registrations.is_empty() && registrations.iter().all(|registration| registration.stopped);

    // The bucket may have lost the running nodes' registrations, and kept only tombstones and reservations.
    all_have_stopped && voters.iter().all(|voter| is_listed(voter, registrations))
}

/// Whether the database that holds the vote of `voter` has a registration.
fn is_listed(voter: &Voter, registrations: &[Registration]) -> bool {
    registrations.iter().any(|registration| registration.incarnation == voter.incarnation)
        || is_mutant(Mutant::PartialListingLooksStopped)
}

/// R20: a running member's report of a removal overrides the registration in the bucket.
pub(crate) fn counts_as_removed(is_reported_as_removed: bool) -> bool {
    is_reported_as_removed && !is_mutant(Mutant::StartsAsRemovedMember)
}

/// R31: whether a move lies between this node's bucket and that of a peer. The peer registers only in its own bucket, so an
/// older registration in this one does not refute its process.
pub(super) fn is_across_move(peer_moves: Option<u64>, own_moves: u64) -> bool {
    peer_moves.is_some_and(|moves| moves != own_moves) && !is_mutant(Mutant::OldRegistrationRefuses)
}

/// R31: the bucket that a cluster `has_moved_to` is its members' own, even if it lacks their registrations.
pub(super) fn is_own_destination(has_moved_to: bool) -> bool {
    has_moved_to && !is_mutant(Mutant::DestinationIsStrange)
}
