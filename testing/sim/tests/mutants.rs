//! Broken variants that random schedules catch, each with the seed that shows it; the others are in `rules/` and
//! `scenarios.rs`. And the rules as written, over some seeds.

use netsy_protocol::mutant::Mutant;
use netsy_sim::run::run;
use netsy_sim::scenario::Scenario;

fn breaks(mutant: Mutant, seed: u64) -> bool {
    !run(Scenario::of_seed(seed), Some(mutant), false).breaches.is_empty()
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run by scripts/test --full mutants")]
fn the_rules_hold() {
    for seed in 1..=30 {
        let finding = run(Scenario::of_seed(seed), None, false);
        assert!(finding.breaches.is_empty(), "seed {seed}: {:?}", finding.breaches);
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run by scripts/test --full mutants")]
fn each_is_caught_by_a_named_seed() {
    // Any change of the engine moves all schedules: some seeds each, and where none of them does any more, the first ones.
    let caught = |(mutant, seeds): &&(Mutant, &[u64])| {
        let by = seeds.iter().copied().chain(1..=SEARCHED).find(|seed| breaks(*mutant, *seed));
        if by.is_some_and(|seed| !seeds.contains(&seed)) {
            println!("{mutant:?} is caught by {by:?} now, and not by {seeds:?}");
        }
        by.is_some()
    };
    let missed: Vec<_> = SEEDS.iter().filter(|named| !caught(named)).collect();
    assert!(missed.is_empty(), "not caught: {missed:?}; look for other seeds with --mutants");
}

/// Half a minute of runs for a variant.
const SEARCHED: u64 = 500;

const SEEDS: &[(Mutant, &[u64])] = &[
    (Mutant::BlindFirstManifest, &[4, 36, 102, 215, 303, 419]),
    (Mutant::BlindManifestWrite, &[2, 3, 8, 9, 12, 17]),
    (Mutant::CommitQuorumMinusOne, &[4, 11, 12, 16]),
    (Mutant::ConfirmQuorumMinusOne, &[44, 54, 82, 90, 129, 153]),
    (Mutant::ForwardAgain, &[2, 5, 9, 11, 16, 22]),
    (Mutant::GcNewest, &[69, 85, 91, 92, 133, 321]),
    (Mutant::NoReadCheck, &[67, 40, 60, 73, 82, 85, 121, 129]),
    (Mutant::NoSeal, &[3, 8, 30, 51, 55, 59, 62, 92]),
    (Mutant::NoTailNoTermCheck, &[15, 39, 46, 92]),
    (Mutant::NoTailUpload, &[9, 15, 26, 36, 37, 39]),
    (Mutant::OverwriteChunks, &[2, 3, 4, 7]),
    (Mutant::ProofAlone, &[47, 130, 144, 196, 308, 390]),
    (Mutant::ReadBeforeReady, &[3, 8, 11, 12, 13, 14]),
    (Mutant::RecoverByTimer, &[1, 4, 10, 15]),
    (Mutant::ReplicaAheadOfPrimary, &[1, 2, 3, 4, 5]),
    (Mutant::ResumeTerm, &[76, 78, 122, 151]),
    (Mutant::RowsGoBeforeLogged, &[1, 3, 4, 5]),
    (Mutant::RowsOfNewestGo, &[2, 3, 4, 27, 30, 37]),
    (Mutant::SealsDeleted, &[22, 92, 99, 103, 193, 225]),
    (Mutant::ServeBeforeSeal, &[25, 31, 33, 50, 55, 57, 58, 60]),
    (Mutant::SkipOnConflict, &[3, 54, 59, 66, 74, 131, 134, 138]),
    (Mutant::SnapshotPastObjectLog, &[2, 3, 4, 7, 11, 12]),
    (Mutant::UnprovenAnswers, &[105]),
];

/// Those that `rules/` shows to be caught by a scripted schedule.
const SCRIPTED: &[Mutant] = &[
    Mutant::AckBeforeSync,
    Mutant::PromiseNotDurable,
    Mutant::PromiseBeforeSync,
    Mutant::PromiseOnce,
    Mutant::AcceptBelowPromise,
    Mutant::ConfirmBelowPromise,
    Mutant::PrimaryIgnoresOwnPromise,
    Mutant::AdoptWithoutPromise,
    Mutant::ActsUnread,
    Mutant::CleanedUpDeposes,
    Mutant::SealRaceUntold,
    Mutant::HigherTermUnheeded,
    Mutant::StoreLossKept,
    Mutant::NoCheckAfterSeal,
    Mutant::SealAfterHigherTerm,
    Mutant::SnapshotWithoutTerm,
    Mutant::IgnoreIncarnation,
    Mutant::PrimaryAlwaysCounts,
    Mutant::ElectionQuorumMinusOne,
    Mutant::HalfElectionLeft,
    Mutant::PickAnyPromiser,
    Mutant::PickByIndexOnly,
    Mutant::ElectionWritesQuorum,
    Mutant::ReconcileAlwaysTruncates,
    Mutant::OldMessageTruncates,
    Mutant::CommitUnverified,
    Mutant::RoundServesLaterReads,
    Mutant::JointReadsOldOnly,
    Mutant::NoLeaseWait,
    Mutant::LeaseWaitForWritesOnly,
    Mutant::LeaseDuringChange,
    Mutant::LeaseFromAnswer,
    Mutant::SameNodeSkipsLeaseWait,
    Mutant::LeaseWaitByOwnSetting,
    Mutant::NoJoint,
    Mutant::ChangeBeforeReady,
    Mutant::ChangeSkipsCatchUp,
    Mutant::QuorumChangeUnchecked,
    Mutant::OldManifestMeansFailed,
    Mutant::StaticQuorumUnbounded,
    Mutant::AbaEtag,
    Mutant::ReadsUnverified,
    Mutant::GivenUpComesBack,
    Mutant::KeptForgotten,
    Mutant::HaltUnlearned,
    // In the unit test of `checks/objects.rs`.
    Mutant::FoldUnchecked,
    // In `scenarios.rs`.
    Mutant::NobodyElects,
    Mutant::HaltOnRecovered,
    Mutant::ReleasedLeaseUsed,
    Mutant::RaiseBootFirst,
    Mutant::ForgetBootCounter,
    Mutant::ReadsBeforeShown,
    Mutant::UploadAnswerOfAnyTerm,
    Mutant::DeadRowsGoBeforeLogged,
    Mutant::RenewalLeavesNoEntry,
    Mutant::CommitBeforeProves,
    Mutant::ClockStopsAsleep,
];

#[test]
fn every_broken_variant_is_caught_somewhere() {
    let scripts = scripts();
    for (mutant, name, _) in Mutant::ALL {
        let scripted = SCRIPTED.contains(mutant);
        assert!(scripted || SEEDS.iter().any(|(seeded, _)| seeded == mutant), "{name} is caught by nothing");
        // The list alone shows nothing.
        assert!(!scripted || scripts.contains(&format!("Mutant::{name}")), "no scripted schedule has {name}");
    }
}

/// The text of all tests with scripted schedules.
fn scripts() -> String {
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    let read = |path: std::path::PathBuf| std::fs::read_to_string(path).expect("a file of tests");
    let rules = std::fs::read_dir(folder.join("tests/rules")).expect("the rules' tests");
    let mut all: String = rules.map(|file| read(file.expect("a file").path())).collect();
    all += &read(folder.join("tests/scenarios.rs"));
    let checks = read(folder.join("src/checks/objects.rs"));
    all += checks.split_once("mod tests").expect("its tests").1;
    all
}
