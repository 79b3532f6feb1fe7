//! The member list is in the log (R26), and no disk with the only copy of a write is quarantined (R30).

use super::disks_first::has_logged;
use super::members::{Members, assert_refused};
use super::outages::Cluster;
use netsy_api::etcdserverpb::{MemberAddRequest, MemberListRequest, MemberRemoveRequest, MemberUpdateRequest};
use netsy_e2e::ports::free_address;
use netsy_e2e::{Server, eventually};
use netsy_harness::proxy::Mode;
use std::path::Path;

fn new_url() -> Vec<String> {
    vec![format!("http://{}", free_address())]
}

async fn add_learner(server: &Server, peer_ur_ls: Vec<String>) -> u64 {
    let added = server.client().await.cluster().member_add(MemberAddRequest { peer_ur_ls, is_learner: true }).await;
    added.unwrap().into_inner().member.unwrap().id
}

async fn learners(server: &Server) -> Vec<(u64, Vec<String>)> {
    let listed = server.client().await.cluster().member_list(MemberListRequest { linearizable: true }).await;
    listed.unwrap().into_inner().members.into_iter().filter(|m| m.is_learner).map(|m| (m.id, m.peer_ur_ls)).collect()
}

fn copy(from: &Path, to: &Path) {
    assert!(std::process::Command::new("cp").arg("-RT").args([from, to]).status().unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn member_calls_need_no_bucket() {
    let mut cluster = Cluster::start_with(3, &["--strict-reconfig-check=false".into()]).await;
    let gone = add_learner(&cluster.members.servers[0], new_url()).await;
    cluster.store.set(Mode::Hang).unwrap();
    let servers = &cluster.members.servers;
    let mut calls = servers[1].client().await.cluster();
    calls.member_remove(MemberRemoveRequest { id: gone }).await.unwrap();
    let (id, urls) = (add_learner(&servers[2], new_url()).await, new_url());
    calls.member_update(MemberUpdateRequest { id, peer_ur_ls: urls.clone() }).await.unwrap();
    cluster.members.servers.iter_mut().for_each(Server::kill);
    cluster.members.servers.iter_mut().for_each(Server::spawn);
    for (at, server) in cluster.members.servers.iter().enumerate() {
        cluster.serves(at, "key").await;
        assert_eq!(learners(server).await, [(id, urls.clone())]);
    }
}

#[tokio::test]
async fn the_list_in_the_log_outweighs_outdated_registrations() {
    let mut members = Members::new(1, "http", &[]);
    let nodes = format!("{}/nodes", members.storage().1.trim_start_matches("file://"));
    members.start().await;
    let (server, before) = (&mut members.servers[0], tempfile::tempdir().unwrap());
    let gone = add_learner(server, new_url()).await;
    copy(nodes.as_ref(), before.path());
    server.client().await.cluster().member_remove(MemberRemoveRequest { id: gone }).await.unwrap();
    let urls = new_url();
    let expected = [(add_learner(server, urls.clone()).await, urls)];
    server.client().await.put("key", "value").await;
    assert_eq!(learners(server).await, expected);

    let cache = server.data_dir().join("cluster-cache.json");
    eventually("the cache is written", || cache.exists()).await;
    server.kill();
    std::fs::remove_dir_all(&nodes).unwrap();
    copy(before.path(), nodes.as_ref());
    std::fs::remove_file(cache).unwrap();
    server.start_again().await;
    assert_eq!(learners(server).await, expected);
    eventually("the copies are back", || std::fs::read_dir(&nodes).unwrap().flatten().filter(is_json).count() == 3)
        .await;
}

#[tokio::test]
async fn a_member_whose_bucket_is_the_authority_leaves_an_emptied_prefix_empty() {
    let mut members = Members::new(1, "http", &[]);
    members.servers[0].process.hold("refill");
    members.servers[0].process.hold("member-copy-timeout");
    members.start().await;
    let server = &members.servers[0];
    server.command(&["cluster", "set", "--elections=bucket", "--endpoints", server.address()]).unwrap();
    add_learner(server, new_url()).await;
    let store = members.storage().1.trim_start_matches("file://").to_owned();
    let registrations =
        || std::fs::read_dir(format!("{store}/nodes")).into_iter().flatten().flatten().filter(is_json).count();
    assert_eq!(registrations(), 2);

    std::fs::remove_file(format!("{store}/cluster.json")).unwrap();
    std::fs::remove_dir_all(format!("{store}/nodes")).unwrap();
    // An attempt also depends on what the previous attempt has found.
    for _ in 0..2 {
        // It lists the registrations.
        drop(server.command(&["member", "list", "--endpoints", server.address()]));
        server.process.step("refill").await;
    }
    assert_eq!(registrations(), 0);
}

fn is_json(file: &std::fs::DirEntry) -> bool {
    file.path().extension().is_some_and(|ending| ending == "json")
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_keeps_the_history_of_a_disk_whose_image_has_taken_its_place() {
    let mut cluster = Cluster::start(1).await;
    cluster.serves(0, "common").await;
    let data_dir = cluster.members.servers[0].data_dir();
    let [image, original] = ["image", "original"].map(|name| data_dir.with_file_name(name));
    cluster.members.servers[0].signal(libc::SIGSTOP);
    copy(&data_dir, &image);
    cluster.store.set(Mode::Refuse).unwrap();
    cluster.members.servers[0].signal(libc::SIGCONT);
    for key in ["original-1", "original-2"] {
        cluster.serves(0, key).await;
    }
    let server = &mut cluster.members.servers[0];
    server.kill();
    cluster.store.heal();
    std::fs::rename(&data_dir, &original).unwrap();
    std::fs::rename(&image, &data_dir).unwrap();
    server.start_again().await;
    eventually("the copy has registered", || has_logged(server, "registered_late")).await;
    server.client().await.put("copy", "written").await;
    server.stop().await;

    std::fs::rename(&data_dir, &image).unwrap();
    std::fs::rename(&original, &data_dir).unwrap();
    assert_refused(server, "Two histories").await;
    let bucket = tempfile::tempdir().unwrap();
    let (config, storage) = (data_dir.with_file_name("restored.json"), bucket.path());
    let settings = serde_json::json!({ "cluster_id": "restored", "storage": { "provider": "file", "path": storage } });
    std::fs::write(&config, settings.to_string()).unwrap();
    let config = config.to_str().unwrap();
    server.command(&["restore", "--from", data_dir.to_str().unwrap(), "--config", config, "--allow-stale"]).unwrap();
    std::fs::rename(&data_dir, &original).unwrap();
    server.options_mut().env.retain(|(name, _)| name != "NETSY_CONFIG");
    server.options_mut().env.push(("NETSY_CONFIG".into(), config.into()));
    server.start_again().await;
    let client = server.client().await;
    for (key, is_kept) in [("common", true), ("original-2", true), ("copy", false)] {
        assert_eq!(client.get(key).await.is_some(), is_kept, "{key}");
    }
}
