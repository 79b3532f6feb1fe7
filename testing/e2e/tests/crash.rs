//! Kills the server repeatedly; see `netsy_e2e::crash`.
//!
//! `NETSY_CRASH_KILLS` sets the kills per test (default 200), and `NETSY_SEED` repeats a run. The tests that lose
//! unsynced writes need `NETSY_CRASHFS_BIN`, a netsy built with `--features crashfs`.

use netsy_e2e::crash::{Plan, is_netsy, run};
use netsy_e2e::random::Random;
use std::path::PathBuf;

fn plan() -> Plan {
    let kills = match std::env::var("NETSY_CRASH_KILLS") {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("NETSY_CRASH_KILLS is {text:?}: set it to a number")),
        Err(_) => 200,
    };
    Plan {
        kills,
        seed: Random::seed_of_run(),
        copies_min: 1,
        wipe_percent: 0,
        failpoints: None,
        snapshot_records: 500,
        snapshot_retention: "1s",
        crashfs: None,
        roll_back_after: None,
    }
}

async fn succeeds(plan: Plan) {
    match run(plan).await {
        Ok(report) => println!("{report:#?}"),
        Err(wrong) => panic!("{wrong}"),
    }
}

/// Writes are acknowledged from the local disk, as by a single etcd member.
#[tokio::test]
async fn kill_at_random_instants() {
    succeeds(plan()).await;
}

/// Writes are acknowledged from the bucket, and a third of the kills also wipe the local database.
#[tokio::test]
async fn kill_and_lose_the_local_database() {
    if is_netsy() {
        succeeds(Plan { copies_min: 2, wipe_percent: 33, ..plan() }).await;
    }
}

async fn every_failpoint(plan: Plan) {
    let plan = Plan { kills: 5, copies_min: 2, wipe_percent: 20, ..plan };
    // A snapshot makes segments obsolete, so the segment failpoints run without snapshots.
    let segments =
        Plan { failpoints: Some(|name| name.starts_with("segment.")), snapshot_records: 1 << 30, ..plan.clone() };
    succeeds(segments).await;
    succeeds(Plan { failpoints: Some(|name| !name.starts_with("segment.") && !name.starts_with("follow.")), ..plan })
        .await;
}

/// Random kills that also lose all or some unsynced writes.
#[tokio::test]
#[ignore = "needs a netsy built with --features crashfs, named by NETSY_CRASHFS_BIN: scripts/test --full crash"]
async fn lose_what_was_not_synced() {
    for copies_min in [1, 2] {
        succeeds(Plan {
            copies_min,
            wipe_percent: if copies_min > 1 { 20 } else { 0 },
            crashfs: Some(crashfs()),
            ..plan()
        })
        .await;
    }
}

/// Every failpoint again, with the loss of unsynced writes.
#[tokio::test]
#[ignore = "needs a netsy built with --features crashfs, named by NETSY_CRASHFS_BIN: scripts/test --full crash"]
async fn lose_what_was_not_synced_at_every_failpoint() {
    every_failpoint(Plan { crashfs: Some(crashfs()), ..plan() }).await;
}

fn crashfs() -> PathBuf {
    let binary = std::env::var_os("NETSY_CRASHFS_BIN");
    PathBuf::from(binary.expect("NETSY_CRASHFS_BIN is not set: run scripts/test --full crash"))
}

/// Tests the checker: a server whose data directory is rolled back must be detected.
#[tokio::test]
async fn a_rolled_back_data_directory_is_detected() {
    let wrong = run(Plan { kills: 10, roll_back_after: Some(6), ..plan() }).await.expect_err("the loss went unnoticed");
    assert!(wrong.contains("LostWrite") || wrong.contains("before the first"), "{wrong}");
}

mod suite_crash {
    use super::*;

    /// Crashes at every failpoint from accepting a write to garbage collection, and in startup, restore and shutdown.
    #[tokio::test]
    async fn end_at_every_failpoint() {
        if is_netsy() {
            every_failpoint(plan()).await;
        }
    }
}
