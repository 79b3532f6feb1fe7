//! What a starting process must check before it registers (R11, R13).

use netsy_api::ids::Nonce;
use netsy_runtime::simulation::is_mutant;

/// R11: a database whose boot counter is lower than the `registered` one is a restored backup.
pub(super) fn is_backup(boot_counter: u64, registered: u64) -> bool {
    if is_mutant("ForgetBootCounter") {
        return false;
    }
    boot_counter < registered
}

/// R11: the boot counter is compared before it is raised, or a backup would catch up through failed starts.
pub(super) fn compares_boot_first() -> bool {
    if is_mutant("RaiseBootFirst") {
        return false;
    }
    true
}

/// R11: a registration with the nonce that this process `tried` is its own, and no sign of a later start.
pub(super) fn is_own_registration(found: Nonce, tried: Option<Nonce>) -> bool {
    if is_mutant("OwnRegistrationLooksNewer") {
        return false;
    }
    tried == Some(found)
}

/// R13: only a database that has seen no log may run on the bucket of any cluster.
pub(super) fn fits_any_cluster(is_unused: bool) -> bool {
    if is_mutant("IgnoreClusterIdentity") {
        return true;
    }
    is_unused
}

/// R13: a process does not replace the registration of one that is still running.
pub(super) fn must_check_for_live_member() -> bool {
    if is_mutant("TakeOverLiveMember") {
        return false;
    }
    true
}
