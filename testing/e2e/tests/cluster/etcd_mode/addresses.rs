//! Members find each other at every URL that they know, with or without the bucket.

use super::members::{Members, await_log, member, set_store};
use super::outages::Cluster;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::ports::free_address;
use netsy_e2e::{Server, eventually, netsy_only};
use netsy_harness::Store;

#[tokio::test]
async fn members_connect_at_their_second_peer_url() {
    let live: Vec<_> = (0..3).map(|_| format!("http://{}", free_address())).collect();
    // Nobody listens on these ports, and their URLs sort first.
    let both = |at: usize| [format!("http://127.0.0.1:{}", 10_usize.pow(at as u32)), live[at].clone()];
    let initial: Vec<_> = (0..3).flat_map(|at| both(at).map(|url| format!("Member-{at}={url}"))).collect();
    let mut members = Members::at(&live, "http", &[format!("--initial-cluster={}", initial.join(","))]);
    for (at, server) in members.servers.iter_mut().enumerate() {
        server.options_mut().extra_args.push(format!("--initial-advertise-peer-urls={}", both(at).join(",")));
    }
    members.start().await;
    for server in &members.servers {
        server.client().await.put("key", "value").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_have_all_moved_refill_an_emptied_bucket() {
    let mut cluster = Cluster::start(3).await;
    cluster.serves(0, "before").await;
    cluster.members.servers.iter_mut().for_each(Server::kill);
    let Store::Fake { store, .. } = &cluster.store else { panic!("the cluster runs on the mock") };
    for key in &store.keys() {
        store.remove_object(key);
    }

    let addresses: Vec<_> = (0..3).map(|_| free_address()).collect();
    for (server, address) in cluster.members.servers.iter_mut().zip(&addresses) {
        let flags =
            ["listen-peer-urls", "initial-advertise-peer-urls"].map(|flag| format!("--{flag}=http://{address}"));
        server.options_mut().extra_args.extend(flags);
        server.options_mut().env.push(("NETSY_PEERS".into(), addresses.join(",")));
        server.spawn();
    }
    cluster.all_serve("after").await;
    assert!(cluster.members.servers[0].client().await.get("before").await.is_some());
    let has_registered = |server: &Server| server.log_since_start().contains("registered_late");
    eventually("the refill", || cluster.members.servers.iter().all(has_registered)).await;
}

#[tokio::test]
async fn empty_disks_need_a_majority_of_the_named_peers() {
    netsy_only!();
    let mut nodes = Nodes::new(3, "");
    let peers: Vec<_> = (1..=3).map(|number| nodes.node(number).peer_address().to_owned()).collect();
    (1..=3).for_each(|number| nodes.node(number).options_mut().env.push(("NETSY_PEERS".into(), peers.join(","))));
    // The first round founds the cluster, and the second resumes it.
    for round in 0..2 {
        let manifest = nodes.store().join("cluster.json");
        let before = std::fs::read(&manifest).ok();
        nodes.node(1).spawn();
        let first = nodes.node(1);
        eventually("the warning", || first.log_since_start().contains("cluster_waits_for_peers")).await;
        assert!(std::fs::read(&manifest).ok() == before, "round {round}");

        nodes.node(2).start_again().await;
        let client = nodes.node(2).client().await;
        assert_eq!(client.get("key").await.is_some(), round == 1);
        client.put("key", "value").await;
        for number in 1..=2 {
            nodes.node(number).stop().await;
            nodes.node(number).wipe_local_database();
        }
    }
}

#[tokio::test]
async fn the_first_member_of_a_restored_cluster_may_say_that_it_exists() {
    let [old, new] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut server = member("a", "http", &[]);
    set_store(&mut server, old.path());
    server.start_again().await;
    server.client().await.put("key", "value").await;
    server.stop().await;
    let [from, to] = [&old, &new].map(|store| format!("file://{}", store.path().display()));
    let mut restored = member("a", "http", &["--initial-cluster-state=existing"]);
    set_store(&mut restored, new.path());
    restored.command(&["restore", "--from", &from, "--config", &to]).unwrap();
    restored.spawn();
    await_log(&mut restored, "ready to serve client requests").await;
    assert!(restored.client().await.get("key").await.is_some());
}
