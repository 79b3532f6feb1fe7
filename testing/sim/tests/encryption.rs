//! Encrypted clusters under faults. Each run also checks every object's key, and that the bucket restores the log.

use netsy_protocol::delegation::Elections;
use netsy_sim::run::{RunResult, run};
use netsy_sim::scenario::{DiskFate, Encryption, Fault, Scenario, Weather};

const END: u64 = 30_000;

fn clean(encryption: Encryption, faults: &[(u64, Fault)], change: impl FnOnce(&mut Scenario)) -> RunResult {
    let mut scenario = Scenario { encryption, ..Scenario::scripted(3, 3, -1, END, faults) };
    if encryption == Encryption::AfterRestarts {
        // The restarts configure the wrapping key.
        scenario.faults.extend(
            (0..3).map(|node| (2_000 + 700 * node as u64, Fault::Crash { node, down: 100, disk: DiskFate::Kept })),
        );
    }
    (scenario.upkeep.snapshot_records, scenario.upkeep.chunk_age) = (100, 100);
    change(&mut scenario);
    let result = run(scenario, None, false);
    assert!(result.violations.is_empty(), "{:?}", result.violations);
    result
}

#[test]
fn keys_rotate_during_retries_merges_and_snapshots() {
    let unreliable = Weather { store_lost: 20, store_unanswered: 40, store_late: 20, ..Weather::FAIR };
    let rotations = (5..28).step_by(2).map(|second| (second * 1_000, Fault::RotateKey));
    // A merge can retry for as long as the store is unreliable, and the next snapshot waits for it.
    let weather = [(4_000, Fault::Weather(unreliable)), (20_000, Fault::Weather(Weather::FAIR))];
    let faults: Vec<_> = weather.into_iter().chain(rotations).collect();
    for elections in Elections::ALL {
        let result = clean(Encryption::AfterRestarts, &faults, |scenario| {
            (scenario.elections, scenario.upkeep.small_limits) = (elections, true);
        });
        for event in ["data_key_changed", "segment written", "snapshot_written"] {
            assert!(result.count(event) >= 2, "{elections:?}: {event} {}", result.count(event));
        }
    }
}

#[test]
fn plaintext_leaves_the_bucket_after_a_conversion_and_a_rotation() {
    assert_eq!(clean(Encryption::AfterRestarts, &[(8_000, Fault::RotateKey)], |_| {}).count("plaintext_gone"), 1);
}

#[test]
fn no_write_or_failover_waits_for_the_key_service() {
    let crash = Fault::CrashPrimary { down: 100_000, disk: DiskFate::Kept };
    let faults = [(6_000, Fault::KeyServiceDown { length: END }), (9_000, crash)];
    let result = clean(Encryption::FromStart, &faults, |_| {});
    assert!(result.puts.iter().any(|at| (9_100..12_000).contains(at)));
    assert_eq!(result.count("data_key_unavailable"), 0);
}

#[test]
fn voters_restart_during_an_outage_of_the_key_service_or_the_bucket() {
    for outage in [Fault::KeyServiceDown { length: END }, Fault::StoreDown { length: END }] {
        let losses = (0..3).map(|node| (9_000, Fault::PowerLoss { node, down: 500 }));
        let faults: Vec<_> = [(6_000, outage)].into_iter().chain(losses).collect();
        let result = clean(Encryption::FromStart, &faults, |scenario| scenario.elections = Elections::Voters);
        assert_eq!(result.count("start_without_bucket"), 3, "{outage:?}");
        assert!(result.puts.iter().any(|at| (END - 5_000..END).contains(at)), "{outage:?}");
    }
}
