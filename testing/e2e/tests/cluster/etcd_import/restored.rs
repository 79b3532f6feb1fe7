//! etcd's disaster runbook: `etcdutl snapshot restore` on every member, then start them.

use super::*;
use crate::cluster::etcd_mode::members::{printed_after, set_store};
use netsy_api::etcdserverpb::alarm_request::AlarmAction;
use netsy_api::etcdserverpb::{AlarmRequest, AlarmType};
use netsy_e2e::{Kind, retry};
use tempfile::NamedTempFile;

/// Writes a value, and saves a snapshot with it.
fn snapshot_with(server: &Server, value: &str) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    etcdctl(server, &format!("put key {value}"));
    etcdctl(server, &format!("snapshot save {}", file.path().display()));
    file
}

/// The last value of the key in each cluster that was replaced, oldest first.
fn replaced_values(members: &Members) -> Vec<String> {
    let mut earlier: Vec<_> = bucket(members).join("replaced").read_dir().unwrap().map(|e| e.unwrap().path()).collect();
    earlier.sort();
    let last_value = |prefix: &std::path::PathBuf| {
        let netsy = |args: &[&str]| Command::new(Kind::Netsy.binary()).args(args).arg(prefix).output().unwrap();
        assert!(netsy(&["verify"]).status.success(), "{}", prefix.display());
        let history = String::from_utf8(netsy(&["history", "key", "--bucket"]).stdout).unwrap();
        history.lines().rfind(|line| line.contains(" put ")).unwrap().split('"').nth(1).unwrap().to_owned()
    };
    earlier.iter().map(last_value).collect()
}

#[tokio::test]
async fn three_members_restore_on_an_empty_prefix_and_then_on_their_own() {
    let mut members = Members::new(3, "http", &[]);
    start(&mut members.servers, use_etcd).await;
    let snapshot = snapshot_with(&members.servers[0], "saved");
    let expected = contents(&members.servers[0]);
    stop(&mut members.servers).await;
    let mut seen = 0;
    for round in ["first", "second"] {
        members.servers.iter_mut().for_each(|server| restore(server, snapshot.path()));
        start(&mut members.servers[..2], use_netsy).await;
        let restored = contents(&members.servers[0]);
        assert_eq!(restored[1], expected[1], "{round}");
        if round == "first" {
            assert_eq!(restored[0], expected[0], "an empty prefix keeps the revision");
        }
        assert!(restored[0].as_i64().unwrap() > seen, "{round}: {restored}");

        etcdctl(&members.servers[0], &format!("put key {round}"));
        seen = contents(&members.servers[0])[0].as_i64().unwrap();
        // A member that starts late joins the others, and rewinds nothing.
        start(&mut members.servers[2..], use_netsy).await;
        assert_eq!(value(&members.servers[2]), round);
        stop(&mut members.servers).await;
    }
    assert_eq!(replaced_values(&members), ["first"]);
}

#[tokio::test]
async fn nothing_is_replaced_while_a_member_of_the_earlier_cluster_runs() {
    let mut members = Members::new(3, "http", &[]);
    start(&mut members.servers, use_netsy).await;
    let snapshot = snapshot_with(&members.servers[0], "saved");
    etcdctl(&members.servers[0], "put key current");
    stop(&mut members.servers[..1]).await;
    restore(&mut members.servers[0], snapshot.path());
    assert_refused(&mut members.servers[0], "stop all its members first").await;
    await_serving(&mut members.servers[1]).await;
    assert_eq!(value(&members.servers[1]), "current");

    // A member that was not restored cannot bring the earlier cluster back.
    stop(&mut members.servers[1..]).await;
    restore(&mut members.servers[1], snapshot.path());
    start(&mut members.servers[..2], use_netsy).await;
    assert_refused(&mut members.servers[2], "holds another cluster").await;
    assert_eq!(value(&members.servers[0]), "saved");
    assert_eq!(replaced_values(&members), ["current"]);
}

#[tokio::test]
async fn one_restored_member_replaces_no_cluster_and_serves_no_earlier_restore() {
    let mut members = Members::new(3, "http", &[]);
    start(&mut members.servers, use_netsy).await;
    let snapshot = snapshot_with(&members.servers[0], "saved");
    etcdctl(&members.servers[0], "put key current");
    stop(&mut members.servers).await;
    let store = bucket(&members);
    let start_last = async |members: &mut Members| {
        let reports = || if store.join("import").exists() { checksums(&store.join("import")) } else { vec![] };
        let before = reports();
        restore(&mut members.servers[2], snapshot.path());
        members.servers[2].spawn();
        eventually("it reports", || reports() != before).await;
    };
    start_last(&mut members).await;
    start(&mut members.servers[..2], use_netsy).await;
    assert_eq!(value(&members.servers[0]), "current");
    let status = members.servers[2].wait_for_exit(std::time::Duration::from_secs(60)).await;
    assert!(!status.expect("it gives up").success());
    stop(&mut members.servers[..2]).await;

    // The last member misses one restore, and is the first to start after the next.
    members.servers[..2].iter_mut().for_each(|server| restore(server, snapshot.path()));
    start(&mut members.servers[..2], use_netsy).await;
    etcdctl(&members.servers[0], "put key unwanted");
    stop(&mut members.servers[..2]).await;
    members.servers[..2].iter_mut().for_each(|server| restore(server, snapshot.path()));
    start_last(&mut members).await;
    start(&mut members.servers[..2], use_netsy).await;
    await_serving(&mut members.servers[2]).await;
    assert_eq!(value(&members.servers[2]), "saved");
    assert_eq!(replaced_values(&members), ["current", "unwanted"]);
}

#[tokio::test]
async fn a_restored_member_directory_beside_netsys_database_replaces_it_once() {
    let mut members = Members::new(1, "http", &[]);
    let servers = &mut members.servers[..];
    start(servers, use_netsy).await;
    let snapshot = snapshot_with(&servers[0], "saved");
    let data_dir = servers[0].data_dir();
    let swap_in = |server: &mut Server| {
        let scratch = data_dir.with_file_name("restored");
        restore_to(server, snapshot.path(), &scratch);
        std::fs::remove_file(data_dir.join("member")).unwrap();
        std::fs::rename(scratch.join("member"), data_dir.join("member")).unwrap();
    };
    servers[0].kill();
    swap_in(&mut servers[0]);
    start(servers, use_netsy).await;
    assert_eq!(value(&servers[0]), "saved");
    etcdctl(&servers[0], "put key later");
    stop(servers).await;
    start(servers, use_netsy).await;
    assert_eq!(value(&servers[0]), "later");
    stop(servers).await;

    // The same snapshot again looks like a copied data directory.
    swap_in(&mut servers[0]);
    assert_refused(&mut servers[0], "to restore that snapshot again, delete").await;
    std::fs::remove_file(data_dir.join("etcd-import.json")).unwrap();
    start(servers, use_netsy).await;
    assert_eq!(value(&servers[0]), "saved");
}

#[tokio::test]
async fn a_cluster_with_other_members_is_not_replaced() {
    let mut production = Members::new(1, "http", &["--name=production".into(), "--initial-cluster=".into()]);
    start(&mut production.servers, use_netsy).await;
    let snapshot = snapshot_with(&production.servers[0], "saved");
    stop(&mut production.servers).await;
    let files = checksums(&bucket(&production).join("log"));
    let staging = &mut Members::new(1, "http", &[]).servers[0];
    staging.options_mut().env = vec![production.storage()];
    restore(staging, snapshot.path());
    assert_refused(staging, "have neither the name").await;
    assert_eq!(checksums(&bucket(&production).join("log")), files);
}

#[tokio::test]
async fn a_replacement_that_is_killed_at_any_step_continues_and_loses_nothing() {
    let mut members = Members::new(1, "http", &[]);
    start(&mut members.servers, use_netsy).await;
    let snapshot = snapshot_with(&members.servers[0], "saved");
    etcdctl(&members.servers[0], "put key current");
    stop(&mut members.servers).await;
    let store = bucket(&members);
    let server = &mut members.servers[0];
    restore(server, snapshot.path());
    let has = |key: &str, text: &str| std::fs::read_to_string(store.join(key)).is_ok_and(|found| found.contains(text));
    let steps: [&dyn Fn() -> bool; 4] = [
        &|| has("cluster.json", "unfinished_restore"),
        &|| has("import/lock.json", "\"is_complete\": true"),
        &|| has("import/lock.json", "\"archive\": null"),
        &|| store.join("snapshots").read_dir().is_ok_and(|mut directories| directories.next().is_some()),
    ];
    let points = ["import.claimed", "import.copied", "import.moved", "snapshot.parts-written"];
    for (point, is_reached) in points.into_iter().zip(steps) {
        server.process.hold(point);
        server.spawn();
        server.process.await_held(point).await;
        server.kill();
        server.process.release(point);
        assert!(is_reached(), "{point}");
    }
    start(&mut members.servers, use_netsy).await;
    assert_eq!(value(&members.servers[0]), "saved");
    assert!(contents(&members.servers[0])[0].as_i64().unwrap() > 1_000_000_000, "the revision is bumped");
    assert_eq!(replaced_values(&members), ["current"]);
}

#[tokio::test]
async fn a_corrupt_alarm_is_refused_and_its_remedy_works() {
    let mut members = Members::new(1, "http", &[]);
    let servers = &mut members.servers[..];
    start(servers, use_etcd).await;
    etcdctl(&servers[0], "put key saved");
    let alarm = AlarmRequest { action: AlarmAction::Activate as i32, member_id: 1, alarm: AlarmType::Corrupt as i32 };
    let client = servers[0].client().await;
    client.maintenance().alarm(alarm).await.unwrap();
    drop(client);
    let snapshot = NamedTempFile::new().unwrap();
    etcdctl(&servers[0], &format!("snapshot save {}", snapshot.path().display()));
    stop(servers).await;

    use_netsy(&mut servers[0]);
    assert_refused(&mut servers[0], "restore a healthy member's snapshot").await;
    restore(&mut servers[0], snapshot.path());
    start(servers, use_netsy).await;
    assert_eq!(value(&servers[0]), "saved");
    assert!(servers[0].log_since_start().contains("etcd_snapshot_suspect"));
    etcdctl(&servers[0], "put key later");
}

#[tokio::test]
async fn earlier_data_directories_are_told_the_way_back_from_each_restore() {
    for is_killed in [false, true] {
        let mut members = Members::new(3, "http", &[]);
        start(&mut members.servers, use_netsy).await;
        members.await_voters(3).await;
        let snapshot = snapshot_with(&members.servers[0], "saved");

        let values = ["first", "second"];
        for value in values {
            etcdctl(&members.servers[0], &format!("put key {value}"));
            if is_killed {
                members.servers.iter_mut().for_each(Server::kill);
            } else {
                stop(&mut members.servers).await;
            }
            for server in &mut members.servers {
                std::fs::rename(server.data_dir(), server.data_dir().with_extension(value)).unwrap();
                restore(server, snapshot.path());
            }
            start(&mut members.servers, use_netsy).await;
            members.await_voters(3).await;
        }
        stop(&mut members.servers).await;

        let store = bucket(&members);
        for expected in values {
            for server in &mut members.servers {
                std::fs::remove_dir_all(server.data_dir()).unwrap();
                std::fs::rename(server.data_dir().with_extension(expected), server.data_dir()).unwrap();
                set_store(server, &store);
                assert_refused(server, "/replaced/").await;

                let refusal = server.log_since_start();
                set_store(server, printed_after(&refusal, "`NETSY_STORAGE_URL=file://").as_ref());
            }
            start(&mut members.servers, use_netsy).await;
            assert_eq!(value(&members.servers[2]), expected, "killed: {is_killed}");
            etcdctl(&members.servers[0], "put key later");
            stop(&mut members.servers).await;
        }
    }
}

#[tokio::test]
async fn a_data_directory_whose_bucket_was_overwritten_continues_once_the_prefix_is_emptied() {
    let mut members = Members::new(1, "http", &[]);
    start(&mut members.servers, use_netsy).await;
    let (store, url) = (bucket(&members), members.storage().1);
    let server = &mut members.servers[0];
    let snapshot = snapshot_with(server, "saved");
    etcdctl(server, "put key current");
    server.stop().await;

    let earlier = server.data_dir().with_extension("earlier");
    std::fs::rename(server.data_dir(), &earlier).unwrap();
    std::fs::remove_dir_all(&store).unwrap();
    server
        .command(&["restore", "--from", snapshot.path().to_str().unwrap(), "--to", &url, "--allow-same-prefix"])
        .unwrap();
    server.start_again().await;
    server.stop().await;
    std::fs::remove_dir_all(server.data_dir()).unwrap();
    std::fs::rename(&earlier, server.data_dir()).unwrap();
    assert_refused(server, "empty the prefix and start the members again").await;

    std::fs::remove_dir_all(&store).unwrap();
    server.start_again().await;
    assert_eq!(value(server), "current");

    retry(120, async || server.command(&["status", "--check", "--endpoints", server.address()])).await;
    let in_bucket = server.command(&["get", "key", "--at=latest", "--bucket", &url]).unwrap();
    assert_eq!(in_bucket.trim(), "current");
}
