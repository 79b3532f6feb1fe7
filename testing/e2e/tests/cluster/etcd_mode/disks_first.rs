//! Where the voters elect, the disks say who is a member, and the bucket follows them (R19 to R21, R26 to R28).

use super::members::{Members, assert_refused, recover_without_disks, set_store};
use super::outages::{Cluster, cached_voters};
use netsy_api::etcdserverpb::{MemberAddRequest, MemberListRequest, MemberRemoveRequest, MemberUpdateRequest};
use netsy_api::mvccpb::KeyValue;
use netsy_e2e::ops::{prefix, put};
use netsy_e2e::ports::free_address;
use netsy_e2e::{Server, eventually, retry};
use netsy_fakestore::{Calls, Fault, FaultKind, Op};
use netsy_harness::Store;
use netsy_harness::proxy::Mode;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Three voters on a file store, with one key.
async fn three_voters() -> Members {
    let mut members = Members::new(3, "http", &[]);
    members.start().await;
    eventually("all members vote", || members.servers.iter().all(|server| cached_voters(server) == Some(3))).await;
    members.servers[0].client().await.put("key", "value").await;
    members
}

async fn start_together(servers: &mut [Server]) {
    servers.iter_mut().for_each(Server::spawn);
    for server in servers {
        server.await_ready().await;
    }
}

pub(super) fn has_logged(server: &Server, text: &str) -> bool {
    server.log_since_start().contains(text)
}

async fn keys(server: &Server, start: &str) -> Vec<KeyValue> {
    let client = server.client().await;
    retry(60, async || client.range(prefix(start)).await.map_err(|status| status.to_string())).await.kvs
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prefix_that_is_deleted_under_load_is_refilled() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.members.servers[cluster.primary().await].client().await;
    client.put("load/before", "value").await;
    let is_done = Arc::new(AtomicBool::new(false));
    let stops = is_done.clone();
    let writer = tokio::spawn(async move {
        let (mut acknowledged, mut number) = (vec!["load/before".to_owned()], 0);
        while !stops.load(Ordering::Relaxed) {
            number += 1;
            let key = format!("load/{number}");
            if client.try_put(put(key.clone(), "value")).await.is_ok() {
                acknowledged.push(key);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        acknowledged
    });

    let Store::Fake { store, .. } = &cluster.store else { panic!("the cluster runs on the mock") };
    for key in &store.keys() {
        store.remove_object(key);
    }
    cluster.all_serve("without a bucket").await;
    retry(120, async || {
        let refilled = cluster.members.servers.iter().find(|server| has_logged(server, "bucket_refilled"));
        let primary = refilled.ok_or("no member has refilled the bucket")?;
        primary.command(&["status", "--check", "--endpoints", primary.address()])
    })
    .await;
    is_done.store(true, Ordering::Relaxed);
    let acknowledged = writer.await.unwrap();

    let servers = &mut cluster.members.servers;
    servers.iter_mut().for_each(Server::kill);
    start_together(servers).await;
    let live = keys(&servers[0], "load/").await;
    for key in &acknowledged {
        assert!(live.iter().any(|found| found.key == key.as_bytes()), "{key} is lost");
    }

    for server in servers.iter_mut() {
        server.stop().await;
        std::fs::remove_dir_all(server.data_dir()).unwrap();
    }
    recover_without_disks(servers).await;
    assert_eq!(keys(&servers[0], "load/").await, live);
}

#[tokio::test(flavor = "multi_thread")]
async fn members_keep_their_databases_when_the_registrations_that_they_replaced_return() {
    let mut cluster = Cluster::start(3).await;
    let Store::Fake { store, .. } = &cluster.store else { panic!("the cluster runs on the mock") };
    // What the founders reserved before each member's first start.
    let reservation = |key: String| {
        let mut reserved: Value = serde_json::from_slice(&store.object(&key).unwrap()).unwrap();
        reserved["incarnation"] = reserved.as_object_mut().unwrap().remove("replaced").unwrap()[0].take();
        (reserved["boot"], reserved["stopped"]) = (json!(1), json!(true));
        reserved["schema_version"] = json!(2);
        reserved.as_object_mut().unwrap().remove("checksum");
        (key, reserved.to_string())
    };
    let reservations: Vec<_> = store.keys().into_iter().filter(|key| key.contains("nodes/")).map(reservation).collect();
    assert_eq!(reservations.len(), 3);
    let (id, url) = rename_host(&mut cluster.members.servers[2]).await;
    await_cached(&cluster.members.servers, &url).await;

    for refuses_writes in [false, true] {
        cluster.members.servers.iter_mut().for_each(Server::kill);
        for (key, reserved) in &reservations {
            store.put_object(key, reserved.clone());
        }
        if refuses_writes {
            store.inject(Fault::new(Calls::new(Op::Put, "*"), FaultKind::Rejected(403, "QuotaExceeded")));
        }
        cluster.members.servers.iter_mut().for_each(Server::spawn);
        for (at, server) in cluster.members.servers.iter().enumerate() {
            cluster.serves(at, "key").await;
            assert!(!has_logged(server, "database_set_aside"));
        }
    }
    store.clear_faults();
    let servers = &cluster.members.servers;
    eventually("all have registered", || servers.iter().all(|server| has_logged(server, "registered_late"))).await;
    await_renamed(&servers[2], id, &url).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_update_survives_when_the_registrations_of_an_earlier_start_return() {
    let mut cluster = Cluster::start(3).await;
    let Store::Fake { store, .. } = &cluster.store else { panic!("the cluster runs on the mock") };
    let registrations = store.keys().into_iter().filter(|key| key.contains("nodes/"));
    let earlier: Vec<_> = registrations.map(|key| (store.object(&key).unwrap(), key)).collect();
    let servers = &mut cluster.members.servers;
    let (id, url) = rename_host(&mut servers[2]).await;
    await_renamed(&servers[2], id, &url).await;
    let url = url.replace("127.0.0.1", "localhost");
    let update = MemberUpdateRequest { id, peer_ur_ls: vec![url.clone()] };
    servers[2].client().await.cluster().member_update(update).await.unwrap();
    await_cached(servers, &url).await;

    servers.iter_mut().for_each(Server::kill);
    for (registration, key) in &earlier {
        store.put_object(key, registration.clone());
    }
    start_together(servers).await;
    await_renamed(&servers[2], id, &url).await;
    let is_updated = |key: &str| {
        let stored: Value = serde_json::from_slice(&store.object(key).unwrap()).unwrap();
        stored["peer_urls"] == json!([url]) && stored["member"]["peer_urls_updated"] == true
    };
    eventually("the bucket has the update", || earlier.iter().any(|(_, key)| is_updated(key))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_calls_outlive_expired_and_rolled_back_registrations() {
    let mut cluster = Cluster::start(3).await;
    let primary = cluster.primary().await;
    let gone = (primary + 1) % 3;
    let Store::Fake { store, .. } = &cluster.store else { panic!("the cluster runs on the mock") };
    let servers = &mut cluster.members.servers;
    let registrations = store.keys().into_iter().filter(|key| key.contains("nodes/"));
    let earlier: Vec<_> = registrations.map(|key| (store.object(&key).unwrap(), key)).collect();
    let expire = || {
        for (_, key) in &earlier {
            store.remove_object(key);
        }
    };
    let client = servers[primary].client().await;
    let list = async || {
        client.cluster().member_list(MemberListRequest { linearizable: true }).await.unwrap().into_inner().members
    };

    expire();
    let members = list().await;
    assert_eq!(members.len(), 3);
    expire();
    let again = MemberAddRequest { peer_ur_ls: members[0].peer_ur_ls.clone(), is_learner: true };
    assert!(client.cluster().member_add(again).await.unwrap_err().message().contains("Peer URLs already exists"));

    let id = servers[gone].client().await.status().await.unwrap().header.unwrap().member_id;
    servers[gone].kill();
    expire();
    retry(60, async || client.cluster().member_remove(MemberRemoveRequest { id }).await.map_err(|e| e.to_string()))
        .await;
    for (registration, key) in &earlier {
        store.put_object(key, registration.clone());
    }
    servers[gone].spawn();
    assert_eq!(list().await.len(), 2);
    servers[gone].wait_for_exit(Duration::from_secs(60)).await.expect("the removed member exits");
    assert!(list().await.iter().all(|member| member.id != id));
}

async fn await_cached(servers: &[Server], url: &str) {
    let knows_url = |server: &Server| {
        std::fs::read_to_string(server.data_dir().join("cluster-cache.json")).is_ok_and(|cache| cache.contains(url))
    };
    eventually("all have saved the new URL", || servers.iter().all(knows_url)).await;
}

#[tokio::test]
async fn swapped_data_directories_are_refused_until_each_member_has_its_own() {
    swap_and_return_data_directories(&mut three_voters().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn disks_alone_tell_a_swap_from_a_renamed_host() {
    let mut cluster = Cluster::start(3).await;
    cluster.serves(0, "key").await;
    cluster.store.set(Mode::Refuse).unwrap();
    swap_and_return_data_directories(&mut cluster.members).await;
    let (id, url) = rename_host(&mut cluster.members.servers[2]).await;
    cluster.serves(2, "renamed").await;
    cluster.store.heal();
    await_renamed(&cluster.members.servers[2], id, &url).await;
}

async fn swap_and_return_data_directories(members: &mut Members) {
    let servers = &mut members.servers[1..];
    let (one, other) = (servers[0].data_dir(), servers[1].data_dir());
    let swap = || {
        let aside = one.with_file_name("aside");
        for (from, to) in [(&one, &aside), (&other, &one), (&aside, &other)] {
            std::fs::rename(from, to).unwrap();
        }
    };
    servers.iter_mut().for_each(Server::kill);
    swap();
    for server in servers.iter_mut() {
        assert_refused(server, "give each member its own data directory").await;
    }

    // The quorum needs one of these two databases, so a refusal must have left it usable.
    swap();
    start_together(servers).await;
    for server in servers.iter() {
        assert_eq!(keys(server, "key").await.len(), 1);
        assert!(!has_logged(server, "database_set_aside"));
    }
}

#[tokio::test]
async fn a_member_on_a_renamed_host_keeps_its_id() {
    let mut members = three_voters().await;
    let (id, url) = rename_host(&mut members.servers[2]).await;
    await_renamed(&members.servers[2], id, &url).await;
}

/// Restarts the member with another name and peer URL. Returns its former ID and that URL.
async fn rename_host(server: &mut Server) -> (u64, String) {
    let id = server.client().await.status().await.unwrap().header.unwrap().member_id;
    server.kill();
    let url = format!("http://{}", free_address());
    let flags = ["listen-peer-urls", "initial-advertise-peer-urls"].map(|flag| format!("--{flag}={url}"));
    server.options_mut().extra_args.extend(flags);
    server.options_mut().extra_args.push("--name=Renamed".into());
    server.start_again().await;
    (id, url)
}

async fn await_renamed(server: &Server, id: u64, url: &str) {
    let client = server.client().await;
    assert_eq!(client.status().await.unwrap().header.unwrap().member_id, id);
    retry(60, async || {
        let listed = client.cluster().member_list(MemberListRequest { linearizable: true }).await;
        let listed = listed.map_err(|status| status.to_string())?.into_inner().members;
        let has_moved = listed.iter().any(|m| m.id == id && m.name == "Renamed" && m.peer_ur_ls == [url]);
        if has_moved && listed.len() == 3 { Ok(()) } else { Err(format!("{listed:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_discarded_disks_of_a_stopped_cluster_cost_one_command_and_no_write() {
    for count in 1..=3 {
        let mut members = Members::new(count, "http", &[]);
        members.start().await;
        members.await_voters(count).await;
        members.servers[0].client().await.put("key", "value").await;
        for server in &mut members.servers {
            server.stop().await;
            std::fs::remove_dir_all(server.data_dir()).unwrap();
        }

        recover_without_disks(&mut members.servers).await;
        assert_eq!(keys(&members.servers[0], "key").await.len(), 1, "{count} members");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_cluster_starts_during_an_outage() {
    let mut cluster = Cluster::start(3).await;
    cluster.serves(0, "before").await;
    for server in &mut cluster.members.servers {
        server.stop().await;
    }
    cluster.store.set(Mode::Refuse).unwrap();
    cluster.members.servers.iter_mut().for_each(Server::spawn);
    cluster.all_serve("during").await;
    assert_eq!(keys(&cluster.members.servers[0], "before").await.len(), 1);

    cluster.store.heal();
    let servers = &cluster.members.servers;
    eventually("all have registered", || servers.iter().all(|server| has_logged(server, "registered_late"))).await;
    cluster.serves(0, "after").await;
}

/// The first step of a rolling move to a copy of the bucket.
#[tokio::test]
async fn voters_that_respond_cannot_be_declared_lost() {
    let (mut members, copy) = (three_voters().await, tempfile::tempdir().unwrap());
    members.servers.iter_mut().for_each(Server::kill);
    let original = format!("{}/.", members.storage().1.trim_start_matches("file://"));
    assert!(std::process::Command::new("cp").args(["-R", &original]).arg(copy.path()).status().unwrap().success());
    start_together(&mut members.servers[..2]).await;
    set_store(&mut members.servers[2], copy.path());
    members.servers[2].spawn();

    let node_id = |server: &Server| {
        let cache = std::fs::read(server.data_dir().join("cluster-cache.json")).unwrap();
        serde_json::from_slice::<Value>(&cache).unwrap()["node_id"].as_str().unwrap().to_owned()
    };
    let lost = members.servers[..2].iter().map(node_id).collect::<Vec<_>>().join(",");
    let moved = &members.servers[2];
    retry(60, async || match moved.command(&["recover", "--lost", &lost, "--endpoints", moved.address()]) {
        Err(refusal) if refusal.contains("a recovery would split the cluster") => Ok(()),
        Ok(other) | Err(other) => Err(other),
    })
    .await;
    assert_eq!(keys(&members.servers[0], "key").await.len(), 1);
}
