//! Write, kill, wipe the local database, restore, compare.

use crate::stores::everything::{observe, write};
use crate::stores::setup::{Setting, metric, server};
use netsy_e2e::{Kind, Server, netsy_only, wait_for};
use netsy_fakestore::real::RealServer;
use netsy_fakestore::{Calls, Dialect, FakeStore, Fault, FaultKind, Op};
use std::time::Duration;

/// First `quorum` 0 with constant snapshots and garbage collection, then a single node's default quorum with a restore
/// from the log alone.
const SETTINGS: [Setting; 2] = [
    Setting { prefix: "team/one", quorum: 0, snapshot_records: 200 },
    Setting { prefix: "two", quorum: -1, snapshot_records: 1_000_000 },
];

async fn assert_restores(server: &mut Server, setting: Setting) {
    server.start_again().await;
    for round in 0..2 {
        let client = server.client().await;
        write(&client, round).await;
        if setting.snapshot_records < 1_000 {
            // The restore then needs a snapshot and the log after it.
            await_snapshot(server).await;
            write(&client, round + 10).await;
        }
        let before = observe(&client).await;
        server.kill();
        server.wipe_local_database();
        server.start_again().await;
        let client = server.client().await;
        assert_eq!(observe(&client).await, before, "restore {round}");
        assert_eq!(client.put("next", "v").await, before.revision + 1);
    }
    // After a graceful stop, the bucket has everything too.
    let before = observe(&server.client().await).await;
    server.stop().await;
    server.wipe_local_database();
    server.start_again().await;
    assert_eq!(observe(&server.client().await).await, before);
    server.stop().await;
}

/// Waits until this process has written a snapshot.
async fn await_snapshot(server: &Server) {
    wait_for("a snapshot", async || metric(server, "netsy_snapshots_total").await >= 1.0).await;
}

async fn assert_restores_with_each_setting(dialect: Dialect, endpoint: &str) {
    for setting in SETTINGS {
        assert_restores(&mut server(dialect, endpoint, setting), setting).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fake_s3() {
    if Kind::under_test() == Kind::Netsy {
        let store = FakeStore::start(Dialect::S3).await.expect("the fake starts");
        assert_restores_with_each_setting(Dialect::S3, &store.endpoint()).await;
        assert!(!store.keys().iter().any(|key| !key.starts_with("team/one/") && !key.starts_with("two/")));
        assert!(store.keys().iter().any(|key| key.starts_with("team/one/snapshots/")), "{:?}", store.keys());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fake_gcs() {
    if Kind::under_test() == Kind::Netsy {
        let store = FakeStore::start(Dialect::Gcs).await.expect("the fake starts");
        assert_restores_with_each_setting(Dialect::Gcs, &store.endpoint()).await;
    }
}

/// The store keeps losing responses, stalling, closing connections and returning transient errors. Clients must not
/// notice.
#[tokio::test(flavor = "multi_thread")]
async fn a_store_with_every_fault() {
    netsy_only!();
    for dialect in [Dialect::S3, Dialect::Gcs, Dialect::Azure] {
        let store = FakeStore::start(dialect).await.expect("the fake starts");
        store.set_page_size(7);
        let faults = [
            // A create that takes effect but whose response is lost.
            (Op::Put, "*log/*", FaultKind::CloseAfter),
            (Op::Put, "*log/*", FaultKind::StatusAfter(500)),
            (Op::Put, "*", FaultKind::StatusBefore(503)),
            (Op::Put, "*", FaultKind::StatusBefore(409)),
            (Op::Put, "*.json", FaultKind::CloseAfter),
            (Op::Get, "*", FaultKind::CloseBefore),
            (Op::Get, "*.netsy", FaultKind::CutBody(100)),
            (Op::Get, "*.netsy", FaultKind::FlipBody(70)),
            (Op::List, "*", FaultKind::StatusBefore(500)),
            (Op::Delete, "*", FaultKind::StatusAfter(500)),
        ];
        let mut handles = Vec::new();
        for (nth, (op, pattern, kind)) in faults.iter().enumerate() {
            // Each fault strikes several times.
            for skip in [5, 40, 90] {
                let fault = Fault::new(Calls::new(*op, pattern), kind.clone()).skip(skip + 3 * nth as u64).once();
                handles.push((kind, store.inject(fault)));
            }
        }
        store.inject(
            Fault::new(Calls::new(Op::Put, "*log/*"), FaultKind::Delay(Duration::from_millis(300))).skip(20).times(5),
        );
        let setting = Setting { snapshot_records: 300, ..SETTINGS[0] };
        assert_restores(&mut server(dialect, &store.endpoint(), setting), setting).await;
        let hits: u64 = handles.iter().map(|(_, handle)| handle.hits()).sum();
        assert!(hits > 10, "only {hits} faults were met");
    }
}

mod suite_stores {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn moto() {
        if Kind::under_test() == Kind::Netsy {
            let store = RealServer::moto();
            assert_restores_with_each_setting(Dialect::S3, &store.endpoint()).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn azurite() {
        if Kind::under_test() == Kind::Netsy {
            let store = RealServer::azurite();
            assert_restores_with_each_setting(Dialect::Azure, &store.endpoint()).await;
        }
    }

    /// A store that lacks a required capability is refused at startup, and the error names the failed check.
    #[tokio::test(flavor = "multi_thread")]
    async fn an_unfit_store_is_refused_with_rclone() {
        netsy_only!();
        let store = RealServer::rclone();
        let mut server = server(Dialect::S3, &store.endpoint(), SETTINGS[0]);
        server.spawn();
        let ended = server.wait_for_exit(Duration::from_secs(60)).await.expect("it ends by itself");
        let log = server.log_since_start();
        assert!(!ended.success() && log.contains("failed the start-up check \"create-only write"), "{log}");
        assert!(log.contains("not Backblaze B2, Garage, s3s-fs or rclone serve s3"), "it says what to do: {log}");
    }
}
