//! No mistake in the flags leads to an empty cluster where data is expected.

use super::members::{Members, assert_refused, member};
use netsy_e2e::ports::free_address;
use std::io::{Read, Write};

#[tokio::test]
async fn a_damaged_data_directory_of_etcd_is_refused_and_left_alone() {
    let server = &mut Members::new(1, "http", &[]).servers[0];
    std::fs::create_dir_all(server.data_dir().join("member/snap")).unwrap();
    std::fs::write(server.data_dir().join("member/snap/db"), "").unwrap();
    assert_refused(server, "member/snap/db: it is not an etcd snapshot").await;
    assert_eq!(server.data_dir().read_dir().unwrap().count(), 1);
}

#[tokio::test]
async fn an_initial_cluster_with_a_running_etcd_is_refused() {
    let etcd = std::net::TcpListener::bind(free_address()).unwrap();
    let peer_urls = [format!("http://{}", free_address()), format!("http://{}", etcd.local_addr().unwrap())];
    std::thread::spawn(move || {
        let (mut socket, _) = etcd.accept().unwrap();
        assert!(socket.read(&mut [0; 1024]).unwrap() > 0);
        socket.write_all(b"HTTP/1.1 200 OK\r\n\r\n{\"etcdserver\":\"3.6.5\",\"etcdcluster\":\"3.6.0\"}").unwrap();
    });
    assert_refused(&mut Members::at(&peer_urls, "http", &[]).servers[0], "is an etcd member").await;
}

#[tokio::test]
async fn joining_needs_a_cluster_in_the_bucket() {
    let mut members = Members::new(2, "http", &["--initial-cluster-state=existing".into()]);
    assert_refused(&mut members.servers[0], "the bucket has no cluster").await;
}

#[tokio::test]
async fn a_member_that_loses_its_storage_url_is_refused() {
    let mut members = Members::new(1, "http", &[]);
    members.start().await;
    let server = &mut members.servers[0];
    server.stop().await;
    server.options_mut().env.clear();
    assert_refused(server, "belongs to a cluster with a bucket").await;
}

#[tokio::test]
async fn a_local_store_moves_to_a_bucket_by_copying() {
    let mut server = member("a", "http", &[]);
    server.start_again().await;
    server.client().await.put("key", "value").await;
    server.stop().await;
    let bucket = tempfile::tempdir().unwrap();
    server.options_mut().env.push(("NETSY_STORAGE_URL".into(), format!("file://{}", bucket.path().display())));
    assert_refused(&mut server, "copy that directory's contents to the bucket").await;

    let copy =
        std::process::Command::new("cp").arg("-R").arg(server.data_dir().join("store/.")).arg(bucket.path()).status();
    assert!(copy.unwrap().success());
    server.start_again().await;
    assert!(server.client().await.get("key").await.is_some());
}
