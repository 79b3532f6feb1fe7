//! Backups of a bucket that no cluster uses any more.

use super::*;
use crate::cluster::etcd_mode::members::Members;
use netsy_e2e::eventually;
use netsy_e2e::ports::free_address;
use netsy_harness::{Process, Shim};
use std::io::{Read, Write};

const UNUSED: &str = "no cluster has used file://";

/// Runs commands whose clock is ahead.
struct Later {
    directory: tempfile::TempDir,
    shim: Shim,
}

impl Later {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self { shim: Shim::build(directory.path()).unwrap(), directory }
    }

    fn backup_directory(&self) -> String {
        text(self.directory.path().join("backup"))
    }

    fn command(&self, hours: u32, args: &[&str]) -> Command {
        let mut env = vec![];
        self.shim.preload("command", &mut env).unwrap().set_clock_offset(f64::from(hours) * 3600.0).unwrap();
        let mut command = netsy(args);
        command.envs(env);
        command
    }

    fn backup(&self, hours: u32, bucket: &str, flags: &[&str]) -> Result<String, String> {
        let to = self.backup_directory();
        output_of(self.command(hours, &[&["backup", "--bucket", bucket, "--to", &to], flags].concat()))
    }
}

/// What holds five hours after the last use of `bucket`.
fn assert_abandoned(later: &Later, bucket: &str) {
    let refused = later.backup(5, bucket, &[]).unwrap_err();
    assert!(refused.contains(UNUSED) && refused.contains("--allow-stopped"), "{refused}");

    let output = later.backup(5, bucket, &["--allow-stopped"]).unwrap();
    assert!(output.contains(&format!("warning: {UNUSED}")), "{output}");
    assert_eq!(output.matches("(5h ago)").count(), 2, "{output}");
    later.backup(5, bucket, &["--stale-after", "6h"]).unwrap();
    later.backup(5, bucket, &["--allow-stale"]).unwrap();

    let refused = later.backup(5, bucket, &["--stale-after", "1h"]).unwrap_err();
    assert!(refused.contains(UNUSED) && refused.contains("reaches revision"), "{refused}");

    // The backup does not take the time of those runs for that of its data.
    let verified = output_of(later.command(5, &["verify", &later.backup_directory()])).unwrap();
    assert!(verified.contains("(4h ago)"), "{verified}");
}

#[tokio::test]
async fn the_bucket_of_stopped_servers_is_abandoned() {
    for count in [1, 3] {
        let (mut source, client) = started(count, "").await;
        client.put("key", "").await;
        for number in 1..=count {
            source.node(number).stop().await;
        }

        let (later, bucket) = (Later::new(), text(source.store()));
        assert!(later.backup(0, &bucket, &["--stale-after", "1h"]).unwrap().contains(UNUSED));
        assert_abandoned(&later, &bucket);
    }
}

#[tokio::test]
async fn the_bucket_of_stopped_members_is_stale_until_they_start_again() {
    for count in [1, 3] {
        let mut members = Members::new(count, "http", &[]);
        members.start().await;
        members.await_voters(count).await;
        members.servers[0].client().await.put("key", "").await;
        for server in &mut members.servers {
            server.stop().await;
        }

        // They keep their votes, so the bucket cannot tell their stop from a crash.
        let (later, bucket) = (Later::new(), members.storage().1);
        let refused = later.backup(5, &bucket, &[]).unwrap_err();
        assert!(refused.contains("--allow-stale if they are stopped on purpose"), "{refused}");
        later.backup(5, &bucket, &["--allow-stale"]).unwrap();

        members.start().await;
        let output = later.backup(0, &bucket, &["--stale-after", "1h"]).unwrap();
        assert!(!output.contains("warning"), "{output}");
    }
}

#[tokio::test]
async fn the_bucket_of_a_killed_lone_server_is_abandoned() {
    let (mut source, client) = started(1, "").await;
    client.put("key", "").await;
    let lock = source.store().join("elector.json");
    eventually("a time in the lock", || read_json(&lock)["log_complete_until"].is_i64()).await;

    // It renews that time only every five minutes.
    let (later, bucket) = (Later::new(), text(source.store()));
    let output = later.backup(0, &bucket, &["--stale-after", "1ms"]).unwrap();
    assert!(!output.contains("warning"), "{output}");

    source.kill_all();
    assert_abandoned(&later, &bucket);
}

#[tokio::test]
async fn an_unused_restore_is_abandoned_and_an_outdated_backup_fails_only_with_the_flag() {
    let (source, client) = started(1, "").await;
    client.put("key", "").await;
    let [restored, first] = ["restored", "first"].map(|name| source.directory().join(name));
    run(&["restore", "--from", &text(source.store()), "--to", &text(&restored)]).unwrap();
    assert_abandoned(&Later::new(), &text(&restored));

    backup(&source, &first).unwrap();
    let later = Later::new();
    assert!(!later.backup(5, &text(&first), &[]).unwrap().contains("warning"));
    let refused = later.backup(5, &text(&first), &["--stale-after", "1h"]).unwrap_err();
    assert!(refused.contains("a backup that has not advanced"), "{refused}");
}

#[tokio::test]
async fn a_follower_and_a_restore_warn_of_an_abandoned_bucket() {
    let (mut source, client) = started(1, "").await;
    client.put("key", "").await;
    source.node(1).stop().await;
    let (later, bucket) = (Later::new(), text(source.store()));

    let target = text(source.directory().join("restored"));
    let output = output_of(later.command(5, &["restore", "--from", &bucket, "--to", &target])).unwrap();
    assert!(output.contains(UNUSED), "{output}");

    let mut follower = Process::new("follower", source.directory().join("follower.log"));
    let to = later.backup_directory();
    follower.start(&mut later.command(5, &["backup", "--bucket", &bucket, "--to", &to, "--follow"])).unwrap();
    eventually("the warning", || follower.log_since_start().contains("warning: the backup may lack writes")).await;
}

/// The follower's lag in seconds, once it has finished a run.
fn lag(address: &str) -> Option<f64> {
    let mut stream = std::net::TcpStream::connect(address).ok()?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").ok()?;
    let mut metrics = String::new();
    stream.read_to_string(&mut metrics).ok()?;

    let value = |name: &str| metrics.lines().find_map(|line| line.strip_prefix(name)?.parse::<f64>().ok());
    let has_run = value("netsy_backup_revision ")? > 0.0;
    has_run.then_some(value("netsy_backup_lag_seconds ")?)
}

#[tokio::test]
async fn the_follower_of_an_abandoned_bucket_lags_unless_that_is_allowed() {
    let (mut source, client) = started(1, "").await;
    client.put("key", "").await;
    source.node(1).stop().await;
    let later = Later::new();
    let follow = |name: &str, flags: &[&str]| {
        let address = free_address();
        let to = source.directory().join(name);
        let mut follower = Process::new(name, to.with_extension("log"));
        let args =
            ["backup", "--follow", "--bucket", &text(source.store()), "--to", &text(to), "--listen-metrics", &address];
        follower.start(&mut later.command(5, &[&args, flags].concat())).unwrap();
        (follower, address)
    };
    let (_strict, strict) = follow("strict", &[]);
    let (_tolerant, tolerant) = follow("tolerant", &["--allow-stopped"]);

    // Passes are 2 s apart.
    eventually("the lag to grow", || lag(&strict).is_some_and(|lag| lag > 6.0)).await;
    eventually("no lag", || lag(&tolerant).is_some_and(|lag| lag < 3.0)).await;
}
