//! Every mutant must be caught: by a random schedule here, or by a script in another module.

use netsy_mutants::Mutant;
use netsy_sim::run::run;
use netsy_sim::scenario::Scenario;
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// How many seeds are tried for a mutant whose own seed no longer catches it.
const SEARCHED: u64 = 400;

const SEEDS: &[(Mutant, u64)] = &[
    (Mutant::BlindManifestWrite, 1),
    (Mutant::CommitQuorumMinusOne, 9),
    (Mutant::DeposedSendsNewCommit, 109),
    (Mutant::ForwardAgain, 2),
    (Mutant::GcNewest, 8),
    (Mutant::LeasedReadBeforeApply, 65),
    (Mutant::NoSeal, 1),
    (Mutant::NoTailNoTermCheck, 1),
    (Mutant::NoTailUpload, 1),
    (Mutant::OverwriteChunks, 1),
    (Mutant::OwnRegistrationLooksNewer, 74),
    (Mutant::ProofAlone, 2),
    (Mutant::ReadAcrossInstall, 48),
    (Mutant::ReadBeforeReady, 2),
    (Mutant::RecoverByTimer, 12),
    (Mutant::ReplicaAheadOfPrimary, 11),
    (Mutant::RowsGoBeforeLogged, 1),
    (Mutant::SkipOnConflict, 17),
    (Mutant::SnapshotPastObjectLog, 2),
];

/// Mutants that remove a second line of defence. A script in `races/` forces the race, and shows that the first line holds.
const HARMLESS: &[Mutant] = &[Mutant::SealBeforeTruncate];

/// Mutants that a scripted schedule catches: in `rules/`, unless noted otherwise.
const SCRIPTED: &[Mutant] = &[
    Mutant::AckBeforeSync,
    Mutant::AppliesBeforeTruncation,
    Mutant::LastPrimaryKeepsBacklog,
    Mutant::LearnerRequestConfirms,
    Mutant::RequestConfirmsBelowPromise,
    Mutant::PromiseNotDurable,
    Mutant::PromiseBeforeSync,
    Mutant::PromiseOnce,
    Mutant::AcceptBelowPromise,
    Mutant::ConfirmBelowPromise,
    Mutant::PrimaryIgnoresOwnPromise,
    Mutant::AdoptWithoutPromise,
    Mutant::ActsUnread,
    Mutant::ResumeTerm,
    Mutant::CleanedUpDeposes,
    Mutant::SealRaceUntold,
    Mutant::HigherTermUnheeded,
    Mutant::StoreLossKept,
    Mutant::NoCheckAfterSeal,
    Mutant::ServeBeforeSeal,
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
    Mutant::UnregisteredCounts,
    Mutant::UnregisteredWitness,
    Mutant::WitnessesItself,
    Mutant::WitnessBelowPromise,
    Mutant::StampsStayForgotten,
    Mutant::StampsIgnored,
    Mutant::WitnessesSurviveChange,
    Mutant::RecoveryKeepsEpoch,
    Mutant::UploadsUncommitted,
    Mutant::DelegatesBeforeQuorum,
    Mutant::DelegatesWithoutEntry,
    Mutant::DelegatesDuringChange,
    Mutant::RevokesOneLess,
    Mutant::RevokeIgnoresPromise,
    Mutant::RevocationForgotten,
    Mutant::BucketElectionSkipsRevoke,
    Mutant::ChangesWhileDelegated,
    Mutant::ManifestConfirmsReads,
    Mutant::ElectionIgnoresRevoked,
    Mutant::DelegationRevivesElection,
    Mutant::VotersElectWithQe,
    Mutant::PromiseShared,
    Mutant::ElectorSharesTerms,
    Mutant::CountsEarlierTerms,
    Mutant::LackingPrimaryLeads,
    Mutant::LearnerPromiseIgnored,
    Mutant::LearnerPromiseUnreported,
    Mutant::MovesWithOneLess,
    Mutant::OldBucketElects,
    Mutant::OldBucketBreaksTie,
    Mutant::ElectionForgetsMove,
    Mutant::OutdatedClaimFollowed,
    Mutant::StalledTakeoverKept,
    Mutant::FailedUploaderForgotten,
    Mutant::LearnerKeepsLeadership,
    // In `races/`.
    Mutant::LearnerElected,
    Mutant::OnlyVotersRelieve,
    Mutant::UnfitWinnerNotAwaited,
    Mutant::ServesBeforeBump,
    Mutant::AnyClaimFilled,
    Mutant::OldBucketRefilled,
    Mutant::OldRegistrationRefuses,
    Mutant::GapStopsSuccessor,
    Mutant::DestinationIsStrange,
    Mutant::ReplicasKeepRemovedMember,
    Mutant::ElectorBlocksResumedVoters,
    Mutant::ApplyIgnoresInstall,
    Mutant::CompactionDeletesFromSnapshot,
    Mutant::DurableAfterFailedCommit,
    Mutant::ForwardedRenewalUnchecked,
    Mutant::LateRenewalUnchecked,
    Mutant::PartialListingLooksStopped,
    Mutant::RemovalKeepsVote,
    Mutant::ReturnedDatabaseStaysReplaced,
    Mutant::RollbackBeforeApply,
    Mutant::RowsOfNewestGo,
    Mutant::SealsDeleted,
    Mutant::StartsAsRemovedMember,
    Mutant::CopiesMinStaysRaised,
    Mutant::DepartedNodeNeverReturns,
    Mutant::LatestDepartedForgotten,
    Mutant::AnyNodeWritesFirstSnapshot,
    // In `staged.rs`.
    Mutant::MergeUnchecked,
    // In `scenarios.rs`.
    Mutant::BlindFirstManifest,
    Mutant::NobodyElects,
    Mutant::NoReadCheck,
    Mutant::ConfirmQuorumMinusOne,
    Mutant::UnprovenAnswers,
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
    Mutant::SnapshotAcrossInstall,
    // In `mistakes.rs`.
    Mutant::IgnoreClusterIdentity,
    Mutant::TakeOverLiveMember,
    Mutant::FormWithoutMajority,
    Mutant::DefaultPeerUrlWins,
    Mutant::IgnoreReach,
    // In `disks_first.rs`.
    Mutant::RevokesUntested,
    Mutant::OldBucketTrusted,
    Mutant::RefillsUnconfirmed,
    Mutant::ContinuesShortLog,
    Mutant::StartsUnasked,
    Mutant::ResumesAfterLaterTerm,
    Mutant::RestsWithoutQuorum,
    Mutant::ReusedTermTrusted,
    Mutant::OlderDiskAdmitted,
    Mutant::RegistrationOverridesList,
    Mutant::LostRegistrationStays,
    Mutant::EndpointIgnored,
    Mutant::NewPlaceUnchecked,
    Mutant::CopiesVouch,
    Mutant::LeaderlessElectorOwns,
    Mutant::RegistrationUnseatsVoter,
    Mutant::DamagedRegistrationStops,
    Mutant::OlderDisksLead,
    Mutant::OnlyCopyQuarantined,
    Mutant::CorruptManifestStops,
    // In `stops.rs`.
    Mutant::KeptVoteSkipsUpload,
    Mutant::ResumesAfterEmptyDisks,
    Mutant::ResumptionReusesRevisions,
    Mutant::WritesBeforeStatedDurability,
    // In `health.rs`.
    Mutant::HidesUnreconnectablePeer,
    Mutant::RequestsNeedOwnConnection,
    Mutant::VotersGrowAroundDead,
    // In `slow_members.rs`.
    Mutant::UnstoredValuesEvicted,
    Mutant::AppliedIndexUncapped,
];

#[test]
fn every_mutant_is_accounted_for() {
    let scripts = scripts();
    for (mutant, name, _) in Mutant::ALL {
        let scripted = SCRIPTED.contains(mutant) || HARMLESS.contains(mutant);
        let seeded = SEEDS.iter().any(|(seeded, _)| seeded == mutant);
        assert!(scripted || seeded, "{name} is caught by nothing");
        // Being listed is not enough: a test must use the mutant.
        assert!(!scripted || scripts.contains(&format!("Mutant::{name}")), "no scripted schedule has {name}");
    }
}

/// The source text of all tests with scripted schedules.
fn scripts() -> String {
    let directory = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    let read = |path: std::path::PathBuf| std::fs::read_to_string(path).expect("a file of tests");
    let rules = std::fs::read_dir(directory.join("tests/rules")).expect("the rules' tests");
    let races = std::fs::read_dir(directory.join("tests/races")).expect("the races' tests");
    let mut all: String = rules.chain(races).map(|file| read(file.expect("a file").path())).collect();
    all += &read(directory.join("tests/scenarios.rs"));
    all += &read(directory.join("tests/mistakes.rs"));
    all += &read(directory.join("tests/disks_first.rs"));
    all += &read(directory.join("tests/moves.rs"));
    all += &read(directory.join("tests/stops.rs"));
    all += &read(directory.join("tests/health.rs"));
    all += &read(directory.join("tests/staged.rs"));
    all += &read(directory.join("tests/slow_members.rs"));
    all
}

/// The most lines that the body of a function with a switch may have.
const RULE_LINES_MAX: usize = 12;

/// The line numbers of the switches in formatted `code` that are out of place. A switch belongs in a short function
/// that is not async: anywhere if the body is one expression, otherwise in the condition of a top-level early return.
fn misplaced_switches(code: &str) -> Vec<usize> {
    let lines: Vec<(usize, &str)> =
        code.lines().map(|line| (line.len() - line.trim_start().len(), line.trim_start())).collect();
    let is_switch =
        |text: &str| text.contains("is_mutant(") && !text.starts_with("//") && !text.contains("fn is_mutant(");
    let is_placed = |at: usize| {
        let head = lines[..at].iter().rposition(|(_, text)| text.contains("fn ") && !text.starts_with("//"))?;
        let (depth, signature) = lines[head];
        let open = (head..at).find(|line| lines[*line].1.ends_with('{'))?;
        let close = (at..lines.len()).find(|line| lines[*line] == (depth, "}"))?;
        if close - open - 1 > RULE_LINES_MAX || signature.contains("async fn") {
            return Some(false);
        }
        // A statement ends with a semicolon, or with a block that more code follows.
        let ends_statement =
            |line: usize| lines[line].1.ends_with(';') || lines[line] == (depth + 4, "}") && line + 1 < close;
        if !(open + 1..close).any(ends_statement) {
            return Some(true);
        }
        let statement = (open + 1..=at).rfind(|line| lines[*line].0 == depth + 4)?;
        let then = (statement..close).find(|line| lines[*line].1.ends_with('{'))?;
        let end = (then..close).find(|line| lines[*line] == (depth + 4, "}"))?;
        let returns = lines[then..end].iter().any(|(indent, text)| *indent == depth + 8 && text.starts_with("return"));
        Some(lines[statement].1.starts_with("if ") && at <= then && returns)
    };
    (0..lines.len()).filter(|at| is_switch(lines[*at].1) && is_placed(*at) != Some(true)).map(|at| at + 1).collect()
}

#[test]
fn every_switch_is_in_a_short_rule_function() {
    let (mut paths, mut misplaced) =
        (vec![std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../crates")], vec![]);
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().expect("a directory").map(|entry| entry.expect("an entry").path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let code = std::fs::read_to_string(&path).expect("a source file");
            misplaced.extend(misplaced_switches(&code).into_iter().map(|line| format!("{}:{line}", path.display())));
        }
    }
    assert!(
        misplaced.is_empty(),
        "move these switches into rules of their own (docs/internals/simulator.md): {misplaced:#?}"
    );
}

#[test]
fn misplaced_switches_are_found() {
    let rule = "fn rule() -> bool {\n    if is_mutant(Mutant::A) {\n        return true;\n    }\n    real()\n}\n";
    assert!(misplaced_switches(rule).is_empty());
    assert_eq!(misplaced_switches(&format!("async {rule}")), [2]);
    assert_eq!(misplaced_switches(&rule.replace("return true", "step()")), [2]);
    assert_eq!(misplaced_switches(&rule.replace("real()", "real() || is_mutant(Mutant::B)")), [5]);
    assert_eq!(misplaced_switches(&rule.replace("true", "is_mutant(Mutant::B)")), [3]);
    assert_eq!(misplaced_switches(&rule.replace("    real()\n", &"    step();\n".repeat(RULE_LINES_MAX))), [2]);

    let expression = "fn rule() -> bool {\n    real() || is_mutant(Mutant::A)\n}\n";
    assert!(misplaced_switches(expression).is_empty());
    assert_eq!(misplaced_switches(&format!("async {expression}")), [2]);
    assert_eq!(misplaced_switches(&expression.replace("real()", "step();\n    real()")), [3]);
}

mod suite_mutants {
    use super::*;

    #[test]
    #[cfg_attr(debug_assertions, ignore = "slow: run by scripts/test --full mutants")]
    fn each_seeded_mutant_is_caught() {
        let fails = |mutant, seed| !run(Scenario::of_seed(seed), mutant, false).violations.is_empty();
        // Any change to the simulated crates shifts all schedules.
        let catching_seed =
            |mutant, named| [named].into_iter().chain(1..=SEARCHED).find(|seed| fails(Some(mutant), *seed));
        let (queue, passed, missed) = (Mutex::new(SEEDS.iter()), Mutex::new(BTreeSet::new()), Mutex::new(vec![]));
        let next = || queue.lock().next().copied();
        let work = || {
            while let Some((mutant, named)) = next() {
                let Some(seed) = catching_seed(mutant, named) else {
                    missed.lock().push(mutant);
                    continue;
                };
                let is_new = passed.lock().insert(seed);
                assert!(!is_new || !fails(None, seed), "seed {seed} fails without a mutant");
                if seed != named {
                    println!("{mutant:?} is now caught by seed {seed}, not {named}");
                }
            }
        };
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));
        let missed = missed.into_inner();
        assert!(missed.is_empty(), "not caught: {missed:?}; look for other seeds with --mutants");
    }
}
