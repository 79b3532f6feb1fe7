//! Backup and restore between providers.

use crate::stores::everything::write;
use crate::stores::setup::{Setting, environment, server};
use netsy_e2e::ops::range;
use netsy_e2e::{Kind, http, retry};
use netsy_fakestore::{Calls, Dialect, FakeStore, Fault, FaultKind, Op};
use netsy_harness::Process;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const SETTING: Setting = Setting { prefix: "cluster", quorum: 0, snapshot_records: 1_000_000 };

fn cluster_file(store: &FakeStore, directory: &Path) -> String {
    let path = directory.join(format!("{:?}.jsonc", store.dialect()));
    let mut unstarted = server(store.dialect(), &store.endpoint(), SETTING);
    std::fs::write(&path, &unstarted.options_mut().template.as_ref().unwrap().1).unwrap();
    path.display().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_goes_from_read_only_s3_to_azure_and_restores_into_gcs() {
    let s3 = FakeStore::start(Dialect::S3).await.unwrap();
    let azure = FakeStore::start(Dialect::Azure).await.unwrap();
    let gcs = FakeStore::start(Dialect::Gcs).await.unwrap();
    let mut source = server(Dialect::S3, &s3.endpoint(), SETTING);
    source.start_again().await;
    write(&source.client().await, 0).await;
    let before = source.client().await.range(range([0], [0])).await.unwrap();
    source.kill();

    let files = tempfile::tempdir().unwrap();
    let [from, backup, to] = [&s3, &azure, &gcs].map(|store| cluster_file(store, files.path()));
    let forbid_writes = |store: &FakeStore| {
        [Op::Put, Op::Delete].map(|op| store.inject(Fault::new(Calls::new(op, "*"), FaultKind::StatusBefore(403))))
    };
    let s3_writes = forbid_writes(&s3);
    source.command(&["backup", "--config", &from, "--to", &backup]).unwrap();
    let azure_writes = forbid_writes(&azure);
    source.command(&["verify", &backup]).unwrap();
    source.command(&["diff", "1", "latest", "--config", &backup]).unwrap();
    source.command(&["restore", "--from", &backup, "--config", &to]).unwrap();
    assert!(s3_writes.iter().chain(&azure_writes).all(|writes| writes.hits() == 0));

    let mut copy = server(Dialect::Gcs, &gcs.endpoint(), SETTING);
    copy.start_again().await;
    let restored = copy.client().await.range(range([0], [0])).await.unwrap();
    assert!(restored.header.unwrap().revision > before.header.unwrap().revision);
    assert!(!restored.kvs.is_empty() && restored.kvs == before.kvs);
}

/// Waits until a metric of the follower satisfies `wanted`.
async fn await_metric(follower: &Process, name: &str, wanted: impl Fn(f64) -> bool) {
    retry(60, async || {
        let log = follower.log_since_start();
        let address =
            log.lines().rev().find_map(|line| line.split_once("metrics at http://")?.1.strip_suffix("/metrics"));
        let metrics = http::get(address.ok_or(&log)?, "/metrics").await.map_err(|error| format!("{error}\n{log}"))?;
        let value = metrics.lines().find_map(|line| line.strip_prefix(&format!("netsy_backup_{name} "))?.parse().ok());
        if value.is_some_and(&wanted) { Ok(()) } else { Err(format!("{name} is {value:?}\n{log}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_outlasts_outages_and_restarts_and_its_backup_replaces_the_lost_bucket() {
    let s3 = FakeStore::start(Dialect::S3).await.unwrap();
    let azure = FakeStore::start(Dialect::Azure).await.unwrap();
    let gcs = FakeStore::start(Dialect::Gcs).await.unwrap();
    let mut source = server(Dialect::S3, &s3.endpoint(), SETTING);
    source.start_again().await;
    let client = source.client().await;
    write(&client, 0).await;

    let files = tempfile::tempdir().unwrap();
    let [from, backup, to] = [&s3, &azure, &gcs].map(|store| cluster_file(store, files.path()));
    let start = |log: &str| {
        let mut command = Command::new(Kind::Netsy.binary());
        command.envs(environment()).args(["backup", "--follow", "--config", &from, "--to", &backup]);
        let mut follower = Process::new("follower", files.path().join(log));
        follower.start(command.args(["--listen-metrics", "127.0.0.1:0"])).unwrap();
        follower
    };
    let catch_up = async |follower: &Process, key: &str| {
        let revision = client.put(key, "value").await as f64;
        await_metric(follower, "revision", |found| found >= revision).await;
        await_metric(follower, "lag_seconds", |lag| lag < 4.0).await;
    };
    let mut follower = start("first.log");
    catch_up(&follower, "first").await;
    catch_up(&follower, "second").await;

    // The cluster writes on while its bucket cannot be listed.
    for (store, calls) in [(&s3, Calls::new(Op::List, "*")), (&azure, Calls::all())] {
        store.inject(Fault::new(calls, FaultKind::StatusBefore(503)));
        client.put(format!("during the outage of {:?}", store.dialect()), "").await;
        await_metric(&follower, "lag_seconds", |lag| lag > 6.0).await;
        store.clear_faults();
        catch_up(&follower, "after the outage").await;
    }

    follower.kill().unwrap();
    client.put("without a follower", "").await;
    let outage = azure.inject(Fault::new(Calls::all(), FaultKind::StatusBefore(503)));
    let mut follower = start("second.log");
    netsy_e2e::eventually("the follower to meet the outage", || outage.hits() > 2).await;
    azure.clear_faults();
    catch_up(&follower, "last").await;

    let before = client.range(range([0], [0])).await.unwrap();
    source.kill();
    for key in &s3.keys() {
        s3.remove_object(key);
    }
    await_metric(&follower, "failures_total", |failures| failures >= 2.0).await;
    await_metric(&follower, "lag_seconds", |lag| lag > 6.0).await;
    assert!(follower.stop(Duration::from_secs(30)).await.unwrap().success());

    assert!(source.command(&["verify", &backup]).unwrap().contains("is intact"));
    source.command(&["restore", "--from", &backup, "--config", &to]).unwrap();
    let mut copy = server(Dialect::Gcs, &gcs.endpoint(), SETTING);
    copy.start_again().await;
    assert!(copy.client().await.range(range([0], [0])).await.unwrap().kvs == before.kvs);
}
