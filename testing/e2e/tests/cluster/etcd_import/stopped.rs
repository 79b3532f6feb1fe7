//! The data directories of a stopped etcd cluster.

use super::*;
use crate::cluster::etcd_mode::members::recover_without_disks;

async fn assert_etcd_exits(server: &mut Server) {
    use_etcd(server);
    assert_refused(server, "/member").await;
}

/// The step in docs/replace-etcd.md. It also leaves the directory as netsy 0.5 does.
fn go_back(server: &Server) {
    let member = server.data_dir().join("member");
    std::fs::remove_file(&member).unwrap();
    std::fs::rename(member.with_extension("etcd"), member).unwrap();
}

#[tokio::test]
async fn etcd_starts_neither_from_a_separate_wal_nor_after_an_earlier_release_took_over() {
    let wal = tempfile::tempdir().unwrap();
    let mut members = Members::new(1, "http", &[format!("--wal-dir={}/wal", wal.path().display())]);
    let servers = &mut members.servers[..];
    start(servers, use_etcd).await;
    etcdctl(&servers[0], "put key etcd");
    stop(servers).await;

    start(servers, use_netsy).await;
    etcdctl(&servers[0], "put key netsy");
    stop(servers).await;
    assert_etcd_exits(&mut servers[0]).await;

    go_back(&servers[0]);
    start(servers, use_netsy).await;
    stop(servers).await;
    assert_etcd_exits(&mut servers[0]).await;

    std::fs::remove_dir_all(servers[0].data_dir().join("member.etcd")).unwrap();
    assert_etcd_exits(&mut servers[0]).await;
    start(servers, use_netsy).await;
    assert_eq!(value(&servers[0]), "netsy");
}

#[tokio::test]
async fn a_single_member_is_imported_once_and_can_roll_back() {
    let mut members = Members::new(1, "http", &[]);
    let servers = &mut members.servers[..];
    start(servers, use_etcd).await;
    let lease = etcdctl(&servers[0], "lease grant 600").split(' ').nth(1).unwrap().to_owned();
    for command in ["put key old".to_owned(), "put key etcd".to_owned(), format!("put kept x --lease {lease}")] {
        etcdctl(&servers[0], &command);
    }
    let (expected, directory) = (contents(&servers[0]), servers[0].data_dir().join("member"));
    stop(servers).await;
    let files = checksums(&directory);

    start(servers, use_netsy).await;
    assert_eq!(contents(&servers[0]), expected);
    assert!(!servers[0].log_since_start().contains("cluster_resumed"));
    assert_eq!(etcdctl(&servers[0], "get key --rev 2 --print-value-only"), "old\n");
    assert!(etcdctl(&servers[0], &format!("lease timetolive {lease} --keys")).contains("[kept]"));
    etcdctl(&servers[0], "put key netsy");
    servers[0].stop().await;
    // Neither a restart nor the loss of netsy's database imports the old data again.
    start(servers, use_netsy).await;
    assert_eq!(value(&servers[0]), "netsy");
    servers[0].stop().await;

    for entry in servers[0].data_dir().read_dir().unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_file() {
            std::fs::remove_file(entry.path()).unwrap();
        }
    }
    recover_without_disks(servers).await;
    assert_eq!(value(&servers[0]), "netsy");
    servers[0].stop().await;
    assert_etcd_exits(&mut servers[0]).await;

    go_back(&servers[0]);
    assert_eq!(checksums(&directory), files);
    start(servers, use_etcd).await;
    assert_eq!(contents(&servers[0]), expected);
    stop(servers).await;
    use_netsy(&mut servers[0]);
    assert_refused(&mut servers[0], "etcd has run on").await;
}

#[tokio::test]
async fn a_cluster_is_imported_from_its_most_advanced_member() {
    let mut members = Members::new(3, "http", &[]);
    start(&mut members.servers, use_etcd).await;
    etcdctl(&members.servers[0], "put key early");
    stop(&mut members.servers[..1]).await;
    await_serving(&mut members.servers[1]).await;
    etcdctl(&members.servers[1], "put key late");
    let expected = contents(&members.servers[1]);
    // As with kubeadm, the flags no longer describe the cluster.
    for (number, server) in members.servers.iter_mut().enumerate() {
        let url = flag(server, "listen-peer-urls")
            .replace("--listen-peer-urls", &format!("--initial-cluster=Member-{number}"));
        let state = format!("--initial-cluster-state={}", if number == 0 { "new" } else { "existing" });
        server.options_mut().extra_args.extend([url, state]);
    }
    use_netsy(&mut members.servers[0]);
    assert_refused(&mut members.servers[0], "is an etcd member").await;
    stop(&mut members.servers[1..]).await;

    // The member that is behind does not import its own directory.
    let reports = bucket(&members).join("import");
    members.servers[0].spawn();
    eventually("it reports", || reports.read_dir().is_ok_and(|mut files| files.next().is_some())).await;
    let mut without_data = Members::new(1, "http", &[]);
    without_data.servers[0].options_mut().env = vec![members.storage()];
    assert_refused(&mut without_data.servers[0], "have begun to import etcd's data").await;
    start(&mut members.servers[1..], use_netsy).await;
    await_serving(&mut members.servers[0]).await;
    for server in &members.servers {
        assert_eq!(contents(server), expected);
    }
    assert_eq!(etcdctl(&members.servers[0], "member list").matches(", Member-").count(), 3);
}

#[tokio::test]
async fn a_diverged_member_gets_the_data_of_the_majority() {
    let mut members = Members::new(3, "http", &[]);
    start(&mut members.servers, use_etcd).await;
    etcdctl(&members.servers[0], "put key right-value");
    for server in &members.servers {
        assert_eq!(value(server), "right-value");
    }
    stop(&mut members.servers).await;
    let path = members.servers[2].data_dir().join("member/snap/db");
    let mut database = std::fs::read(&path).unwrap();
    let places = database.windows(11).enumerate().filter(|(_, bytes)| *bytes == b"right-value");
    let places: Vec<usize> = places.map(|(at, _)| at).collect();
    for at in places {
        database[at..at + 5].copy_from_slice(b"wrong");
    }
    std::fs::write(&path, database).unwrap();

    start(&mut members.servers, use_netsy).await;
    for server in &members.servers {
        assert_eq!(value(server), "right-value");
    }
    assert!(members.servers.iter().any(|server| server.log_since_start().contains("etcd_member_outvoted")));
}

#[tokio::test]
async fn a_database_that_is_behind_its_wal_is_refused() {
    let mut members = Members::new(1, "http", &["--backend-batch-interval=1h".into()]);
    let servers = &mut members.servers[..];
    for refusal in ["may lack acknowledged writes", "etcd's WAL has writes up to entry"] {
        start(servers, use_etcd).await;
        etcdctl(&servers[0], "put key acknowledged");
        servers[0].kill();
        use_netsy(&mut servers[0]);
        assert_refused(&mut servers[0], refusal).await;
        start(servers, use_etcd).await;
        stop(servers).await;
    }
    start(servers, use_netsy).await;
    assert_eq!(value(&servers[0]), "acknowledged");
}

#[tokio::test]
async fn a_used_prefix_is_neither_joined_nor_replaced() {
    let mut members = Members::new(1, "http", &[]);
    let servers = &mut members.servers[..];
    start(servers, use_netsy).await;
    stop(servers).await;
    assert_etcd_exits(&mut servers[0]).await;

    // Without the link, etcd ignores netsy's files, and starts empty.
    std::fs::remove_file(servers[0].data_dir().join("member")).unwrap();
    start(servers, use_etcd).await;
    stop(servers).await;
    use_netsy(&mut servers[0]);
    assert_refused(&mut servers[0], "has both etcd's data and netsy's").await;

    std::fs::remove_dir_all(servers[0].data_dir()).unwrap();
    start(servers, use_etcd).await;
    stop(servers).await;
    use_netsy(&mut servers[0]);
    assert_refused(&mut servers[0], "holds a cluster that was not imported from it").await;
}
