//! MemberAdd, MemberPromote, MemberUpdate and MemberRemove.

use super::members::{Members, assert_refused, member, member_at, recover_without_disks, voters};
use super::outages::cached_voters;
use crate::cluster::metrics;
use futures::FutureExt;
use netsy_api::etcdserverpb::{
    self as pb, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
};
use netsy_clients::auth_client::AuthClient;
use netsy_clients::watch_client::WatchClient;
use netsy_e2e::ports::free_address;
use netsy_e2e::{Server, eventually, ops, retry};
use std::time::Duration;

fn joiner(members: &Members, peer_url: &str) -> Server {
    let initial = format!("--initial-cluster=second={peer_url}");
    let mut server = member_at("second", "http", peer_url, &["--initial-cluster-state=existing", &initial]);
    server.options_mut().env.push(members.storage());
    server
}

#[tokio::test]
async fn a_learner_keeps_its_id_and_votes_only_after_its_promotion() {
    let mut members = Members::new(1, "http", &["--strict-reconfig-check=false".into()]);
    members.start().await;
    let peer_url = format!("http://{}", free_address());
    let mut second = joiner(&members, &peer_url);
    assert_refused(&mut second, "etcdctl member add").await;

    let mut cluster = members.servers[0].client().await.cluster();
    let add = |url: &str| MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner: true };
    let id = cluster.member_add(add(&peer_url)).await.unwrap().into_inner().member.unwrap().id;
    for (url, refusal) in [(&*peer_url, "Peer URLs already exists"), ("nowhere", "given member URLs are invalid")] {
        assert_eq!(cluster.member_add(add(url)).await.unwrap_err().message(), format!("etcdserver: {refusal}"));
    }
    let early = cluster.member_promote(MemberPromoteRequest { id }).await.unwrap_err();
    assert!(early.message().ends_with("in sync with leader"), "{early}");

    second.start_again().await;
    // A new Primary must hold the learner back too.
    members.servers[0].kill();
    members.servers[0].start_again().await;
    let client = second.client().await;
    client.put("key", "value").await;
    metrics::until(&members.servers[0], "the learner and the bucket to catch up", |found| {
        let lag = found.iter().find(|(series, _)| series.starts_with("netsy_primary_replica_lag_entries"));
        lag.is_some_and(|(_, entries)| *entries == 0.0) && found["netsy_primary_chunk_buffer_records"] == 0.0
    })
    .await;
    // A wrong promotion would begin at the engine's next tick, which no hold steps.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let status = client.status().await.unwrap();
    assert_eq!((status.header.unwrap().member_id, status.is_learner, voters(&members.servers[0])), (id, true, 1));

    let mut cluster = client.cluster();
    // The learner applies a write before its disk has it, and only its disk counts.
    let promoted = retry(60, async || match cluster.member_promote(MemberPromoteRequest { id }).await {
        Err(status) if status.message().ends_with("in sync with leader") => Err(status.to_string()),
        other => Ok(other),
    });
    promoted.await.unwrap();
    eventually("it votes", || voters(&members.servers[0]) == 2 && voters(&second) == 2).await;
    assert_eq!(metrics::scrape(&members.servers[0]).await["etcd_server_learner_promote_successes"], 1.0);
    let settings = second.command(&["cluster", "show", "--endpoints", members.servers[0].address()]).unwrap();
    assert!(settings.contains("copies_min 2:"), "{settings}");
    for command in [&["member", "list"][..], &["status"]] {
        let output = second.command(&[command, &["--endpoints", second.address()]].concat()).unwrap();
        assert!(output.lines().any(|line| line.trim_start().starts_with("second ")), "{output}");
    }
    let top = second.command(&["top", "--endpoints", second.address()]).unwrap();
    assert!(top.starts_with("requests to second, Member-0 "), "{top}");
    let found = metrics::scrape(&members.servers[0]).await;
    assert!(found.keys().any(|series| series.contains("node_id=\"second\"")), "{found:?}");
    let again = cluster.member_promote(MemberPromoteRequest { id }).await.unwrap_err();
    assert_eq!(again.message(), "etcdserver: can only promote a learner member");

    let renamed = vec![peer_url.replace("127.0.0.1", "localhost")];
    cluster.member_update(MemberUpdateRequest { id, peer_ur_ls: renamed.clone() }).await.unwrap();
    second.stop().await;
    second.start_again().await;
    let mut cluster = second.client().await.cluster();
    let listed = cluster.member_list(MemberListRequest { linearizable: true }).await.unwrap().into_inner().members;
    let own = listed.iter().find(|member| member.id == id).unwrap();
    assert_eq!((&*own.name, own.is_learner, &own.peer_ur_ls), ("second", false, &renamed));

    // The Primary's removal goes through a replica, as in `kubeadm reset`.
    eventually("it votes again", || voters(&members.servers[0]) == 2 && voters(&second) == 2).await;
    let first = listed.iter().find(|member| member.id != id).unwrap().id;
    cluster.member_remove(MemberRemoveRequest { id: first }).await.unwrap();
    assert!(members.servers[0].wait_for_exit(Duration::from_secs(30)).await.expect("it exits").success());
    assert_refused(&mut members.servers[0], "permanently removed").await;
    eventually("no command lists it", || {
        let listed = second.command(&["member", "list", "--endpoints", second.address()]).unwrap();
        !listed.lines().any(|line| line.trim_start().starts_with("Member-0 "))
    })
    .await;
    let top = second.command(&["top", "--endpoints", second.address()]).unwrap();
    assert!(!top.contains("not included"), "{top}");
    let peer = format!("\"{first:x}\"");
    metrics::until(&second, "an end of the dialing", |found| !found.keys().any(|series| series.contains(&peer))).await;
    assert!(second.client().await.get("key").await.is_some());
    let last = cluster.member_remove(MemberRemoveRequest { id }).await.unwrap_err();
    assert!(last.message().contains("not enough started members"), "{last}");
    eventually("one member needs one copy again", || copies_min_is(&second, 1)).await;
}

fn copies_min_is(server: &Server, copies: usize) -> bool {
    let settings = server.command(&["cluster", "show", "--endpoints", server.address()]).unwrap();
    settings.contains(&format!("copies_min {copies}:"))
}

#[tokio::test]
async fn a_member_that_has_lost_its_disk_reveals_no_empty_state() {
    let mut members = Members::new(1, "http", &[]);
    members.start().await;
    let server = &mut members.servers[0];
    server.client().await.put("key", "value").await;
    server.stop().await;
    std::fs::remove_dir_all(server.data_dir()).unwrap();
    server.spawn();
    let list = ["member", "list", "--endpoints", server.address()];
    eventually("it can be examined", || server.command(&list).is_ok()).await;

    let client = server.client().await;
    let read = pb::RangeRequest { serializable: true, ..ops::get("key") };
    let operation = pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(read.clone())) };
    let txn = pb::TxnRequest { success: vec![operation], ..Default::default() };
    let no_requests = futures::stream::pending::<pb::WatchRequest>();
    let refusals = tokio::join!(
        async { client.range(read.clone()).await.err() },
        async { client.kv().txn(txn).await.err() },
        async { client.kv().range_stream(read.clone()).await?.into_inner().message().await }.map(Result::err),
        async { client.maintenance().hash(pb::HashRequest {}).await.err() },
        async { client.maintenance().hash_kv(pb::HashKvRequest::default()).await.err() },
        async { client.lease().lease_leases(pb::LeaseLeasesRequest {}).await.err() },
        async { AuthClient::new(client.channel()).auth_status(pb::AuthStatusRequest {}).await.err() },
        async { WatchClient::new(client.channel()).watch(no_requests).await?.into_inner().message().await }
            .map(Result::err),
    );
    for refusal in <[_; 8]>::from(refusals) {
        let refusal = refusal.expect("a refusal");
        assert!(refusal.code() == tonic::Code::Unavailable && refusal.message().contains("without data"), "{refusal}");
    }
}

#[tokio::test]
async fn copies_min_follows_the_members_until_an_operator_sets_it() {
    let mut members = Members::new(1, "http", &["--strict-reconfig-check=false".into()]);
    members.start().await;
    let server = &members.servers[0];
    let mut cluster = server.client().await.cluster();
    let manifest = format!("{}/cluster.json", members.storage().1.trim_start_matches("file://"));

    for is_set_by_operator in [false, true] {
        let request = MemberAddRequest { peer_ur_ls: vec![format!("http://{}", free_address())], is_learner: false };
        let id = cluster.member_add(request).await.unwrap().into_inner().member.unwrap().id;
        assert!(copies_min_is(server, 2));
        if is_set_by_operator {
            server.command(&["cluster", "set", "--copies-min=2", "--endpoints", server.address()]).unwrap();
        }

        let is_automatic = std::fs::read_to_string(&manifest).unwrap().contains("copies_min_automatic");
        assert_eq!(is_automatic, !is_set_by_operator);
        cluster.member_remove(MemberRemoveRequest { id }).await.unwrap();
        eventually("the setting", || copies_min_is(server, if is_set_by_operator { 2 } else { 1 })).await;
    }
}

#[tokio::test]
async fn the_reservations_of_a_failed_first_start_are_refused_until_they_are_deleted() {
    let mut members = Members::new(1, "http", &[]);
    let nodes = format!("{}/nodes", members.storage().1.trim_start_matches("file://"));
    let stale = std::path::Path::new(&nodes).join("mistyped.json");
    let server = &mut members.servers[0];

    let flags = &mut server.options_mut().extra_args;
    let correct = flags.iter().find(|flag| flag.starts_with("--initial-cluster=")).unwrap();
    flags.push(format!("{correct},mistyped=http://{}", free_address()));
    server.spawn();
    eventually("the reservation", || stale.exists()).await;
    server.kill();
    std::fs::remove_dir_all(server.data_dir()).unwrap();

    server.options_mut().extra_args.pop();
    assert_refused(server, "nodes/mistyped.json").await;
    std::fs::remove_file(&stale).unwrap();
    server.start_again().await;
    server.client().await.put("key", "value").await;
}

#[tokio::test]
async fn a_process_that_was_not_added_cannot_join_or_take_a_running_members_name() {
    let mut members = Members::new(1, "http", &[]);
    members.start().await;
    for (name, refusal) in [("stranger", "etcdctl member add"), ("Member-0", "belongs to the member that runs at")] {
        let mut server = member(name, "http", &[]);
        server.options_mut().env.push(members.storage());
        assert_refused(&mut server, refusal).await;
    }
    members.servers[0].client().await.put("key", "value").await;
    members.servers[0].stop().await;
    let mut replacement = member("Member-0", "http", &[]);
    replacement.options_mut().env.push(members.storage());
    recover_without_disks(std::slice::from_mut(&mut replacement)).await;
    assert!(replacement.client().await.get("key").await.is_some());
}

#[tokio::test]
async fn a_member_that_is_removed_while_it_hangs_loses_its_vote() {
    let mut members = Members::new(3, "http", &["--strict-reconfig-check=false".into()]);
    members.start().await;
    members.await_voters(3).await;
    let mut ids = vec![];
    for server in &members.servers {
        let status = server.client().await.status().await.unwrap();
        ids.push((status.header.unwrap().member_id, status.leader));
    }
    let primary = ids.iter().position(|(own, leader)| own == leader).unwrap();
    let hung = (primary + 1) % 3;
    members.servers[hung].signal(libc::SIGSTOP);
    let mut cluster = members.servers[primary].client().await.cluster();
    cluster.member_remove(MemberRemoveRequest { id: ids[hung].0 }).await.unwrap();
    members.servers[hung].kill();
    members.await_voters(2).await;
}

/// `kubeadm reset` empties the directory of a running member, and `kubeadm join` requires an empty one.
#[tokio::test]
async fn a_data_directory_that_is_emptied_during_a_membership_change_stays_empty() {
    let mut members = Members::new(1, "http", &[]);
    members.start().await;
    let server = &mut members.servers[0];
    let data_dir = server.data_dir();
    let files = || std::fs::read_dir(&data_dir).unwrap().map(|file| file.unwrap().path()).collect::<Vec<_>>();
    eventually("the cluster is cached", || data_dir.join("cluster-cache.json").exists()).await;
    let removed = tempfile::tempdir_in(data_dir.parent().unwrap()).unwrap();
    std::fs::rename(&data_dir, removed.path().join("data")).unwrap();
    std::fs::create_dir(&data_dir).unwrap();
    let learner = MemberAddRequest { peer_ur_ls: vec![format!("http://{}", free_address())], is_learner: true };
    server.client().await.cluster().member_add(learner).await.unwrap();
    eventually("the cache is due", || {
        !files().is_empty() || server.log_since_start().contains("cluster_cache_not_saved")
    })
    .await;
    server.stop().await;
    assert!(files().is_empty(), "{:?}", files());
}

#[tokio::test]
async fn removed_members_do_not_accumulate_in_the_bucket() {
    let mut members = Members::new(1, "http", &[]);
    // A change whose copy to the bucket times out leaves its deletions to the next change.
    members.servers[0].process.hold("member-copy-timeout");
    members.servers[0].process.hold("refill");
    members.start().await;
    let (mut cluster, url) = (members.servers[0].client().await.cluster(), format!("http://{}", free_address()));
    for _ in 0..25 {
        let added = cluster.member_add(MemberAddRequest { peer_ur_ls: vec![url.clone()], is_learner: true }).await;
        cluster
            .member_remove(MemberRemoveRequest { id: added.unwrap().into_inner().member.unwrap().id })
            .await
            .unwrap();
    }
    let nodes = format!("{}/nodes", members.storage().1.trim_start_matches("file://"));
    let is_registration = |file: &std::fs::DirEntry| file.path().extension().is_some_and(|ending| ending == "json");
    assert_eq!(std::fs::read_dir(nodes).unwrap().flatten().filter(is_registration).count(), 1 + 16);
}

#[tokio::test]
async fn members_that_are_declared_lost_leave_the_list_until_they_return() {
    let mut members = Members::new(3, "http", &[]);
    members.start().await;
    members.await_voters(3).await;
    let listed = members.servers[0].data_dir().join("cluster-cache.json");
    let registrations = || {
        let cache: serde_json::Value = serde_json::from_slice(&std::fs::read(&listed).unwrap()).unwrap();
        cache["registrations"].as_array().unwrap().clone()
    };
    let is_cached = || cached_voters(&members.servers[0]) == Some(3) && registrations().len() == 3;
    eventually("the cluster is cached", is_cached).await;
    members.servers.iter_mut().for_each(Server::kill);
    members.servers[0].spawn();
    let cached = registrations();
    let ids = cached.iter().map(|r| r["node_id"].as_str().unwrap());
    let lost = ids.filter(|id| !id.starts_with("member-0")).collect::<Vec<_>>().join(",");
    let survivor = &members.servers[0];
    let recover = |more: &[&str]| {
        survivor.command(&[&["recover", "--lost", &lost, "--endpoints", survivor.address()], more].concat())
    };
    retry(60, async || {
        let plan = recover(&[])?;
        let (_, word) = plan.rsplit_once("--confirm ").ok_or(plan.as_str())?;
        recover(&["--confirm", word.split_whitespace().next().unwrap()])
    })
    .await;

    let mut cluster = survivor.client().await.cluster();
    let mut listed = async || {
        cluster.member_list(MemberListRequest { linearizable: true }).await.unwrap().into_inner().members.len()
    };
    assert_eq!(listed().await, 1);
    members.servers[1].start_again().await;
    assert_eq!(listed().await, 2);
}
