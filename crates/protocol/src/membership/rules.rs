//! The decisions of a change (R10): when one may start, what it waits for, and how many voters it may add.

use crate::commit::VoterConfig;
use crate::config::Config;
use crate::manifest::Manifest;
use crate::replication::primary::{Phase, Primary};
use netsy_api::ids::{LogIndex, Nonce};
use netsy_mutants::{Mutant, is_mutant};

/// Section 2: a static quorum of N allows 2N + 1 voters. With more, an election would need more of them than a commit.
pub(super) fn voters_max(quorum: i32) -> usize {
    if is_mutant(Mutant::StaticQuorumUnbounded) {
        return usize::MAX;
    }
    usize::try_from(quorum).ok().filter(|n| *n > 0).map_or(usize::MAX, |n| 2 * n + 1)
}

/// R10: a change starts only after the takeover (R4).
pub(super) fn may_change(primary: &Primary) -> bool {
    if is_mutant(Mutant::ChangeBeforeReady) {
        return primary.uploads();
    }
    primary.phase == Phase::Ready && primary.uploads()
}

/// R10: where voters are removed automatically, a newcomer takes the place of a silent voter. Otherwise each replaced
/// machine would leave a dead voter, until those are the majority.
pub(super) fn replaces_silent_voters(config: &Config) -> bool {
    config.settings.deregistration_timeout > 0 && !is_mutant(Mutant::VotersGrowAroundDead)
}

/// R16: the old voters must no longer be able to elect when a change to them starts.
pub(super) fn must_revoke(voters_may_elect: bool) -> bool {
    voters_may_elect && !is_mutant(Mutant::ChangesWhileDelegated)
}

/// R11: witnesses count only until a change begins, that is, under the version of the manifest that they were given in.
pub(super) fn witnesses_count(given_in: &Manifest, manifest: &Manifest) -> bool {
    given_in.config_version == manifest.config_version || is_mutant(Mutant::WitnessesSurviveChange)
}

/// R10 (1): during a change, commits and read confirmations also need a quorum of the `new` manifest.
pub(super) fn joint_config(new: &Manifest, config: &Config) -> Option<VoterConfig> {
    if is_mutant(Mutant::NoJoint) {
        return None;
    }
    Some(VoterConfig::of(new, config))
}

/// R10 (2): a change waits for the whole log, and not only for what is `committed`.
pub(super) fn catch_up_target(end: LogIndex, committed: LogIndex) -> LogIndex {
    if is_mutant(Mutant::ChangeBeforeReady) {
        return committed;
    }
    end
}

/// R10 (3): the swap replaces only the manifest that the change started `from`, whichever is the `latest`.
pub(super) fn expected_nonce(from: Nonce, latest: Option<&Manifest>) -> Option<Nonce> {
    if is_mutant(Mutant::BlindManifestWrite) {
        return latest.map(|manifest| manifest.nonce);
    }
    Some(from)
}
