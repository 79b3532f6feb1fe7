//! A wrong bucket or a dropped flag stops the member that is wrong, and no other.

use super::members::{Members, assert_refused, await_log, member, member_at, printed_command, set_store};
use super::pki::Ca;
use netsy_api::etcdserverpb::MemberListRequest;
use netsy_e2e::ports::free_address;
use netsy_e2e::{Server, eventually, logged};
use std::path::Path;

fn identity(store: &Path) -> String {
    let object: serde_json::Value =
        serde_json::from_slice(&std::fs::read(store.join("identity.json")).unwrap()).unwrap();
    object["cluster_uid"].as_str().unwrap().to_owned()
}

async fn peer_urls(server: &Server) -> Vec<String> {
    let listed = server.client().await.cluster().member_list(MemberListRequest { linearizable: true }).await;
    listed.unwrap().into_inner().members.into_iter().flat_map(|member| member.peer_ur_ls).collect()
}

/// Makes the member give up its vote when it stops, so that empty disks resume the cluster without an operator.
fn scale_to_zero(server: &mut Server) {
    let config = server.data_dir().with_file_name("scale-to-zero.json");
    std::fs::write(&config, r#"{ "replication": { "keep_vote_on_stop": false } }"#).unwrap();
    server.options_mut().env.push(("NETSY_CONFIG".into(), config.display().to_string()));
}

#[tokio::test]
async fn members_with_a_store_each_form_no_cluster_until_they_share_one() {
    let mut members = Members::new(3, "http", &[]);
    let stores = [(); 4].map(|()| tempfile::tempdir().unwrap());
    for (server, store) in members.servers.iter_mut().zip(&stores) {
        set_store(server, store.path());
        server.spawn();
    }
    eventually("a member stops", || members.servers.iter_mut().any(|server| !server.is_running())).await;
    let stopped = members.servers.iter_mut().position(|server| !server.is_running()).unwrap();
    let error = logged(&members.servers[stopped], 1, &["the same bucket and prefix on every member"]).await;
    for (server, store) in members.servers.iter_mut().zip(&stores) {
        assert!(error.contains(&identity(store.path())), "{error}");
        assert!(!store.path().join("cluster.json").exists());
        server.kill();
        set_store(server, stores[3].path());
    }

    members.start().await;
    members.servers[0].client().await.put("key", "value").await;
    assert!(members.servers[2].client().await.get("key").await.is_some());
    assert_eq!(peer_urls(&members.servers[1]).await.len(), 3);
}

#[tokio::test]
async fn staging_on_productions_bucket_is_refused_and_changes_nothing() {
    let stores = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [mut production, mut staging] = [(); 2].map(|()| member("default", "http", &[]));
    for (server, store) in [(&mut production, &stores[0]), (&mut staging, &stores[1])] {
        set_store(server, store.path());
        server.start_again().await;
        server.client().await.put("store", store.path().display().to_string()).await;
    }
    staging.stop().await;
    set_store(&mut staging, stores[0].path());
    let registration = || std::fs::read(stores[0].path().join("nodes/default.json")).unwrap();
    for production_runs in [true, false] {
        if !production_runs {
            production.stop().await;
        }
        let before = registration();
        assert_refused(&mut staging, "holds another cluster").await;
        logged(&staging, 1, &[&identity(stores[0].path()), &identity(stores[1].path())]).await;
        assert!(registration() == before);
    }
    set_store(&mut staging, stores[1].path());
    for server in [&mut production, &mut staging] {
        server.start_again().await;
        assert!(server.client().await.get("store").await.is_some());
        assert!(!server.whole_log().contains("database_set_aside"));
    }
}

#[tokio::test]
async fn a_member_on_another_clusters_bucket_prints_the_command_that_rebuilds_its_own() {
    let [lost, taken, target] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let [mut own, mut other] = [(); 2].map(|()| member("default", "http", &[]));
    for (server, store, value) in [(&mut own, &lost, "own"), (&mut other, &taken, "other")] {
        set_store(server, store.path());
        server.start_again().await;
        server.client().await.put(value, "").await;
        server.stop().await;
    }

    drop(lost);
    set_store(&mut own, taken.path());
    assert_refused(&mut own, "if that bucket is gone").await;
    let refusal = own.log_since_start().replace("NEW_URL", &format!("file://{}", target.path().display()));
    own.command(&printed_command(&refusal, "restore")).unwrap();

    std::fs::remove_dir_all(own.data_dir()).unwrap();
    set_store(&mut own, target.path());
    own.start_again().await;
    assert!(own.client().await.get("own").await.is_some());
    assert!(own.client().await.get("other").await.is_none());
}

/// On two machines, etcd's default URLs are the same and lead each member to itself.
#[tokio::test]
async fn a_new_member_with_the_same_urls_does_not_evict_a_running_one() {
    let (store, url) = (tempfile::tempdir().unwrap(), format!("http://{}", free_address()));
    let mut first = member_at("first", "http", &url, &[]);
    let mut second = member("second", "http", &[&format!("--initial-advertise-peer-urls={url}")]);
    for server in [&mut first, &mut second] {
        set_store(server, store.path());
    }
    first.start_again().await;
    assert_refused(&mut second, "first renews the elector lock").await;
    first.client().await.put("key", "value").await;
    let listed = first.client().await.cluster().member_list(MemberListRequest { linearizable: true }).await;
    assert_eq!(listed.unwrap().into_inner().members[0].name, "first");
}

#[tokio::test]
async fn the_initial_flags_do_not_change_a_peer_url_that_works() {
    let mut members = Members::new(3, "http", &[]);
    members.start().await;
    let urls = peer_urls(&members.servers[0]).await;
    for (index, server) in members.servers.iter_mut().enumerate() {
        server.stop().await;
        server.options_mut().extra_args.retain(|flag| !flag.starts_with("--initial-"));
        match index {
            1 => {
                server.options_mut().extra_args.push(format!("--initial-advertise-peer-urls=http://{}", free_address()))
            }
            2 => std::fs::remove_dir_all(server.data_dir()).unwrap(),
            _ => {}
        }
        server.start_again().await;
        server.client().await.put("key", "value").await;
        assert_eq!(peer_urls(server).await, urls);
    }
}

#[tokio::test]
async fn a_member_that_no_longer_listens_at_its_url_takes_the_new_one() {
    let mut server = member("a", "http", &[]);
    server.start_again().await;
    server.stop().await;
    let url = format!("http://{}", free_address());
    let flags = ["listen-peer-urls", "initial-advertise-peer-urls"].map(|flag| format!("--{flag}={url}"));
    server.options_mut().extra_args.extend(flags);
    // Pods list host names and advertise addresses.
    server.options_mut().extra_args.push(format!("--initial-cluster=a={}", url.replace("127.0.0.1", "localhost")));
    server.start_again().await;
    assert_eq!(peer_urls(&server).await, [url]);
}

#[tokio::test]
async fn a_new_member_must_advertise_its_url_in_the_initial_cluster() {
    let url = format!("http://{}", free_address());
    let mut server = member_at("a", "http", &url, &[&format!("--initial-cluster=a=http://{}", free_address())]);
    assert_refused(&mut server, "give both the same URLs").await;
    server.options_mut().extra_args.push(format!("--initial-cluster=a={}", url.replace("127.0.0.1", "localhost")));
    server.start_again().await;
}

#[tokio::test]
async fn empty_disks_resume_a_cluster_under_another_ca_only_on_request() {
    let (store, cas) = (tempfile::tempdir().unwrap(), [Ca::new(), Ca::new()]);
    let machine = |ca: &Ca| {
        let mut server = member("a", "https", &super::strs(&[ca.flags(""), ca.flags("peer-")].concat()));
        set_store(&mut server, store.path());
        scale_to_zero(&mut server);
        server
    };
    for (round, ca) in [&cas[0], &cas[0], &cas[1]].into_iter().enumerate() {
        let mut server = machine(ca);
        if round == 2 {
            let uid = identity(store.path());
            assert_refused(&mut server, &format!("NETSY_RESUME_CLUSTER={uid}")).await;
            server.options_mut().env.push(("NETSY_RESUME_CLUSTER".into(), "0".repeat(32)));
            assert_refused(&mut server, "To start a new, empty cluster").await;
            server.options_mut().env.last_mut().unwrap().1 = uid;
        }
        server.spawn();
        await_log(&mut server, "ready to serve client requests").await;
        if round > 0 {
            let keys = format!("{round} keys, last write");
            logged(&server, 60, &["cluster_resumed", &identity(store.path()), &keys, "seconds ago"]).await;
        }
        ca.etcdctl(server.address(), "app").run(&["put", &format!("key{round}"), "value"]);
        server.stop().await;
    }
}

#[tokio::test]
async fn a_member_that_keeps_the_old_url_after_a_move_does_not_resume_the_old_bucket() {
    let (mut members, new) = (Members::new(3, "http", &[]), tempfile::tempdir().unwrap());
    members.servers.iter_mut().for_each(scale_to_zero);
    members.start().await;
    members.servers[0].client().await.put("key", "value").await;
    for server in &mut members.servers {
        server.stop().await;
        std::fs::remove_dir_all(server.data_dir()).unwrap();
    }
    let old = format!("{}/.", members.storage().1.trim_start_matches("file://"));
    assert!(std::process::Command::new("cp").args(["-R", &old]).arg(new.path()).status().unwrap().success());
    for server in &mut members.servers[..2] {
        set_store(server, new.path());
        server.start_again().await;
    }
    assert_refused(&mut members.servers[2], "runs on another copy of that bucket").await;
    members.servers[1].client().await.put("key", "moved").await;
}

#[tokio::test]
async fn a_stopped_member_is_replaced_only_with_the_flags_of_its_cluster() {
    let mut members = Members::new(3, "http", &[]);
    members.start().await;
    members.servers[2].stop().await;
    let urls = peer_urls(&members.servers[0]).await;
    let own = format!("http://{}", free_address());
    let mut other = member_at("Member-2", "http", &own, &[]);
    other.options_mut().env.push(members.storage());
    assert_refused(&mut other, "its --initial-cluster names none of them").await;
    assert_eq!(peer_urls(&members.servers[0]).await, urls);

    let flags = &members.servers[0].options_mut().extra_args;
    let first = flags.iter().find_map(|flag| flag.strip_prefix("--listen-peer-urls=")).unwrap();
    other.options_mut().extra_args.push(format!("--initial-cluster=Member-0={first},Member-2={own}"));
    other.start_again().await;
    assert!(peer_urls(&members.servers[0]).await.contains(&own));
}
