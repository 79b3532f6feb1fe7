//! Auth changes hold on every node, and survive a failover and a restore.

use super::user::User;
use super::{ALICE_PASSWORD, ALLOWED, BAD_TOKEN, Cluster, DENIED, NO_USER, ROOT_PASSWORD, outcome};
use crate::cluster::repair::files;
use netsy_api::authpb::permission::Type;
use netsy_api::etcdserverpb as pb;
use netsy_e2e::watch::all_short;
use netsy_e2e::{Client, Server, ops, retry};
use prost::Message;
use std::time::Duration;

/// Runs `change` while `server` is stopped, and queues `requests` in its socket before it continues.
async fn while_stopped<T>(server: &Server, change: impl Future<Output = ()>, requests: impl Future<Output = T>) -> T {
    server.signal(libc::SIGSTOP);
    change.await;
    let resume = async {
        tokio::time::sleep(Duration::from_millis(30)).await;
        server.signal(libc::SIGCONT);
    };
    tokio::join!(requests, resume).0
}

/// Retries while the node is starting or has no Primary.
async fn once_available(mut request: impl AsyncFnMut() -> String) -> String {
    retry(60, async || {
        let result = request().await;
        if result.starts_with("Unavailable") { Err(result) } else { Ok(result) }
    })
    .await
}

#[tokio::test]
async fn a_revocation_holds_on_every_node_once_it_is_acknowledged() {
    let Some(mut cluster) = Cluster::start("", &[]).await else { return };
    let (root, alice) = cluster.enable().await;
    let access = async |user: &User| {
        let (serializable, linearizable, put) =
            tokio::join!(user.get("rw/k", true), user.get("rw/k", false), user.put("rw/k"));
        [serializable, linearizable, put]
    };
    let mut watches = vec![];
    for user in &alice {
        assert_eq!(access(user).await, [ALLOWED; 3]);
        watches.push(user.watch());
        watches.last_mut().expect("a stream").add(ops::watch_key("rw/watched")).await;
    }
    // A grant leaves the watches running.
    root[0].grant(Type::Read, "more", "").await;
    assert_eq!(root[0].put("rw/watched").await, ALLOWED);
    for watch in &mut watches {
        watch.events(1).await;
    }

    let revoke = async {
        root[0].revoke("rw/", "rw0").await;
        assert_eq!(
            tokio::join!(access(&alice[0]), access(&alice[1])),
            ([DENIED; 3].map(String::from), [DENIED; 3].map(String::from))
        );
        assert_eq!(root[0].put("rw/watched").await, ALLOWED);
    };
    assert_eq!(while_stopped(cluster.nodes.node(cluster.numbers[2]), revoke, access(&alice[2])).await, [DENIED; 3]);
    for watch in &mut watches {
        let end = tokio::time::timeout(Duration::from_secs(20), watch.end()).await.expect("the stream ends");
        assert_eq!(end.code(), tonic::Code::Unavailable, "{end}");
    }

    let change =
        pb::AuthUserChangePasswordRequest { name: "alice".into(), password: "new".into(), ..Default::default() };
    root[1].change("UserChangePassword", change).await;
    for user in &alice {
        assert_eq!([user.get("r/k", true).await, user.put("w/k").await], [BAD_TOKEN; 2]);
        assert!(outcome(user.login("alice", ALICE_PASSWORD).await).contains("authentication failed"));
    }
    let alice = cluster.login("alice", "new").await;

    cluster.nodes.node(cluster.numbers[0]).kill();
    for user in &alice[1..] {
        assert_eq!(once_available(async || user.put("w/k").await).await, ALLOWED);
        assert_eq!(once_available(async || user.get("rw/k", false).await).await, DENIED);
    }
}

#[tokio::test]
async fn a_replica_that_missed_auth_enable_refuses_anonymous_reads() {
    let Some(mut cluster) = Cluster::start("", &[]).await else { return };
    let (primary, replica) = (&cluster.anonymous[0], &cluster.anonymous[2]);
    primary.add_user("root", ROOT_PASSWORD).await;
    primary.grant_role("root", "root").await;
    let enable = async {
        primary.change("AuthEnable", ()).await;
        let token = primary.login("root", ROOT_PASSWORD).await.expect("login");
        assert_eq!(primary.with_token(&token).put("secret").await, ALLOWED);
    };
    let reads = [("KV/Range", ops::get("secret").encode_to_vec()), ("Auth/UserList", vec![])];
    let requests = futures::future::join_all(
        reads.iter().cycle().take(16).map(|(method, request)| replica.raw(method, request.clone())),
    );
    for response in while_stopped(cluster.nodes.node(cluster.numbers[2]), enable, requests).await {
        assert_eq!(outcome(response), NO_USER);
    }
}

#[tokio::test]
async fn users_and_roles_survive_a_restore_but_tokens_do_not() {
    let settings = r#""replication": { "quorum": 0 }, "snapshot": { "threshold_records": 1, "retention": "0s" },"#;
    let Some(mut cluster) = Cluster::start(settings, &[]).await else { return };
    let (root, alice) = cluster.enable().await;
    assert_eq!(root[0].put("first").await, ALLOWED);
    root[0].revoke("w/", "w0").await;
    assert_eq!(root[0].put("second").await, ALLOWED);
    for user in &root {
        let mut watch = user.watch();
        watch.add(pb::WatchCreateRequest { start_revision: 1, ..ops::watch_all() }).await;
        assert_eq!(all_short(&watch.events(2).await), ["P first=v @2", "P second=v @3"]);
    }
    root[0].send("KV/Compact", pb::CompactionRequest { revision: 3, physical: true }).await.expect("compact");
    let store = cluster.nodes.store();
    let covers_third = |path: &std::path::PathBuf| {
        let manifest = serde_json::from_slice::<serde_json::Value>(&std::fs::read(path).unwrap_or_default());
        manifest.is_ok_and(|manifest| manifest["parts"].is_array() && manifest["revision"].as_i64() >= Some(4))
    };
    // A snapshot is due only when a quarter of the rows has changed, so one write may not cause it.
    retry(60, async || {
        assert_eq!(root[0].put("third").await, ALLOWED);
        files(&store, ".json").iter().any(covers_third).then_some(()).ok_or("no snapshot".to_owned())
    })
    .await;
    root[0].grant(Type::Write, "late", "").await;
    let status = async |user: &User| {
        let status: pb::AuthStatusResponse = user.call("Auth/AuthStatus", ()).await.expect("status");
        (status.enabled, status.auth_revision)
    };
    let before = status(&root[0]).await;

    cluster.nodes.kill_all();
    (1..=3).for_each(|number| cluster.nodes.node(number).wipe_local_database());
    cluster.nodes.spawn();
    for number in 1..=3 {
        let url = cluster.nodes.node(number).url();
        // A restoring node must not serve its empty state as if authentication were disabled.
        let first = once_available(async || match Client::try_connect(&url).await {
            // A start that takes seconds resets the connections that were waiting for it.
            Ok(client) => User::anonymous(client)
                .get("first", false)
                .await
                .replace("Unknown: transport", "Unavailable: transport"),
            Err(error) => format!("Unavailable: {error}"),
        });
        assert_eq!(first.await, NO_USER);
        let anonymous = User::anonymous(Client::connect(&url).await);
        let earlier = anonymous.with_token(alice[0].token.as_ref().expect("a token"));
        assert_eq!(earlier.get("r/k", true).await, BAD_TOKEN);
        let root = anonymous.with_token(&anonymous.login("root", ROOT_PASSWORD).await.expect("login"));
        let alice = anonymous.with_token(&anonymous.login("alice", ALICE_PASSWORD).await.expect("login"));
        let all: pb::RangeResponse = root.call("KV/Range", ops::range("\0", "\0")).await.expect("range");
        assert_eq!(all.kvs.iter().map(|kv| &kv.key).collect::<Vec<_>>(), ["first", "second", "third"]);
        assert_eq!([alice.get("r/k", true).await, alice.put("w/k").await], [ALLOWED, DENIED]);
        assert_eq!(outcome(alice.send("KV/DeleteRange", ops::delete("late")).await), ALLOWED);
        assert_eq!(status(&anonymous).await, before);
    }
}

#[tokio::test]
async fn an_unused_token_survives_a_rolling_restart() {
    let Some(mut cluster) = Cluster::start("", &[]).await else { return };
    let (_, alice) = cluster.enable().await;
    let token = alice[0].token.as_ref().expect("a token");
    let mut last = None;
    for number in cluster.numbers {
        cluster.nodes.node(number).kill();
        cluster.nodes.node(number).spawn();
        let url = cluster.nodes.node(number).url();
        let anonymous =
            User::anonymous(retry(60, async || Client::try_connect(&url).await.map_err(|e| e.to_string())).await);
        assert_eq!(once_available(async || anonymous.get("r/k", false).await).await, NO_USER);
        last = Some(anonymous.with_token(token));
    }
    assert_eq!(once_available(async || last.as_ref().expect("a client").put("w/k").await).await, ALLOWED);
}

#[tokio::test]
async fn a_node_with_an_empty_database_lets_only_root_recover() {
    let Some(mut cluster) = Cluster::start("", &[]).await else { return };
    cluster.nodes.command(1, &["cluster", "set", "--quorum", "0"]).unwrap();
    cluster.enable().await;
    let nodes = &mut cluster.nodes;
    nodes.command(1, &["cluster", "set", "--quorum", "-1", &format!("--user=root:{ROOT_PASSWORD}")]).unwrap();
    nodes.kill_all();
    nodes.node(1).wipe_local_database();
    nodes.node(1).spawn();
    let plan = |login: &[&str]| {
        let planned = nodes.command(1, &[&["recover", "--lost", "n1,n2,n3"], login].concat());
        planned.unwrap_or_else(|error| error)
    };
    retry(60, async || {
        let output = plan(&[&format!("--user=root:{ROOT_PASSWORD}")]);
        if output.contains("Nothing was done.") { Ok(()) } else { Err(output) }
    })
    .await;
    assert!(plan(&[]).contains("user name is empty"));
    assert!(plan(&[&format!("--user=alice:{ALICE_PASSWORD}")]).contains("permission denied"));
}

#[tokio::test]
async fn top_reads_every_node_with_one_login() {
    let Some(cluster) = Cluster::start("", &[]).await else { return };
    let (_, alice) = cluster.enable().await;
    for (at, user) in alice.iter().enumerate() {
        assert_eq!(user.put(&format!("rw/{at}/k")).await, ALLOWED);
    }
    let top = |name: &str, password: &str| {
        cluster.nodes.command(1, &["top", "--limit=100", "--user", name, "--password", password])
    };
    let output = top("root", ROOT_PASSWORD).expect("the load");
    for prefix in ["rw/0/", "rw/1/", "rw/2/"] {
        assert!(output.lines().any(|line| line.contains("  alice  ") && line.ends_with(prefix)), "{output}");
    }
    let usage = cluster.nodes.command(1, &["usage", "--user", "alice", "--password", ALICE_PASSWORD]);
    for output in [top("alice", ALICE_PASSWORD), usage] {
        let refused = output.expect_err("alice may not read every key");
        assert!(refused.contains("permission"), "{refused}");
    }
}
