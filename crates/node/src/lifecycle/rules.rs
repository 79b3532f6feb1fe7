//! What a process must check before it registers, refills the bucket or resumes its cluster (R11, R13, R20, R21, R23, R28, R30).

use crate::cluster::description::{Description, DiskState};
use netsy_api::ids::{Incarnation, Session, Term};
use netsy_objects::manifest::{ElectorLock, Registration, VoterId};
use netsy_runtime::simulation::is_mutant;

/// R11: a `database` whose boot counter is lower than the `registered` one is a restored backup.
pub(super) fn is_backup(database: Incarnation, boot_counter: u64, registered: &Registration) -> bool {
    registered.outdates(database, compared_boot(boot_counter)) && !is_mutant("ForgetBootCounter")
}

/// R11: so is a peer's, if it is lower than the one that this node `knows`.
pub(super) fn is_older_disk(database: Incarnation, boot_counter: u64, knows: &Registration) -> bool {
    knows.outdates(database, boot_counter) && !is_mutant("OlderDiskAdmitted")
}

/// R11: the boot counter is compared before it is raised, or a backup would catch up through failed starts.
fn compared_boot(boot_counter: u64) -> u64 {
    boot_counter + u64::from(is_mutant("RaiseBootFirst"))
}

/// R11: the registration of the start that this process has `counted` is its own, and no sign of a later start. Its nonce
/// does not show that, because a member call may have rewritten it.
pub(super) fn is_own_registration(
    found: &Registration,
    counted: Option<u64>,
    own: Incarnation,
    session: Session,
) -> bool {
    counted == Some(found.boot) && found.names_process(own, session) && !is_mutant("OwnRegistrationLooksNewer")
}

/// R13: only a database that has seen no log may run on the bucket of any cluster.
pub(super) fn fits_any_cluster(is_unused: bool) -> bool {
    is_unused || is_mutant("IgnoreClusterIdentity")
}

/// R23: a process does not replace the registration of one that is still running.
pub(super) fn must_check_for_live_member() -> bool {
    !is_mutant("TakeOverLiveMember")
}

/// R23: where the voters elect, a process that has not run here before must hear from the cluster, or challenge it.
pub(super) fn must_hear_cluster(voters_elect: bool, has_run_here: bool) -> bool {
    voters_elect && !has_run_here && !is_mutant("NewPlaceUnchecked")
}

/// R23: only a registered node shows that a process reaches the prefix's owner. An unregistered one may be a copy too.
pub(super) fn vouches(node: Option<&Description>) -> bool {
    node.is_none_or(|node| !node.unregistered) || is_mutant("CopiesVouch")
}

/// R23: an Elector that has known no Primary for seconds does not keep the voters out. They may have elected one without it.
pub(super) fn holds_prefix(renewed: &ElectorLock, against_voter: bool) -> bool {
    !(against_voter && renewed.is_leaderless()) || is_mutant("LeaderlessElectorOwns")
}

/// R28: a Primary refills the bucket only after the voters have confirmed its term.
pub(super) fn must_confirm_refill() -> bool {
    !is_mutant("RefillsUnconfirmed")
}

/// R20: a process asks the members before it writes to the bucket.
pub(super) fn must_ask_members() -> bool {
    !is_mutant("StartsUnasked")
}

/// R21: a cluster resumes from its disks only if no member has served after the term in which it `stopped`. An attempt that
/// was given up may also have left entries that the last Primary, with `own`, has not stored.
pub(super) fn is_still_stopped(member: &DiskState, own: &DiskState, stopped: Term) -> bool {
    member.served <= stopped && (member.end.0 <= stopped || member.end <= own.end) || is_mutant("ResumesAfterLaterTerm")
}

/// R30: an entry that was committed in `term` must not be lost, unless an operator has `recovered` the cluster since.
pub(super) fn must_keep(term: Term, recovered: Option<Term>) -> bool {
    recovered.is_none_or(|recovered| recovered <= term) && !is_mutant("OnlyCopyQuarantined")
}

/// R23: whether the registrations show that no node runs. Those that a bucket has not lost may be only tombstones and
/// reservations, so each voter's must be among them.
pub(super) fn is_cluster_stopped(registrations: &[Registration], voters: &[VoterId]) -> bool {
    !registrations.is_empty()
        && registrations.iter().all(|r| r.stopped)
        && voters.iter().all(|voter| is_listed(voter, registrations))
}

fn is_listed(voter: &VoterId, registrations: &[Registration]) -> bool {
    registrations.iter().any(|r| r.incarnation == voter.incarnation) || is_mutant("PartialListingLooksStopped")
}
