//! `netsy etcd`: members started with etcd's flags and certificates.

mod addresses;
mod disks_first;
mod guards;
mod listeners;
mod member_list;
pub mod members;
mod membership;
mod mistakes;
mod monitoring;
mod new_machines;
mod outages;
pub mod pki;
mod restart_check;
mod supervisors;

use crate::cluster::metrics;
use members::{Members, await_log, member};
use netsy_e2e::etcdctl::Etcdctl;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::ports::free_address;
use netsy_e2e::{Kind, Server, eventually};
use netsy_fakestore::real::{KEY_ID, SECRET};
use netsy_harness::proxy::Mode;
use netsy_harness::{Store, StoreKind};
use pki::Ca;
use std::process::Command;
use std::time::{Duration, Instant};

async fn conflicts(server: &Server) -> f64 {
    let is_conflict =
        |series: &str| series.starts_with("netsy_object_storage_writes_total") && series.contains("conflict");
    metrics::scrape(server).await.iter().filter(|(series, _)| is_conflict(series)).map(|(_, count)| count).sum()
}

#[test]
fn the_binary_named_etcd_reports_etcds_version_first() {
    let directory = tempfile::tempdir().unwrap();
    let link = directory.path().join("etcd");
    std::os::unix::fs::symlink(Kind::Netsy.binary().canonicalize().unwrap(), &link).unwrap();
    let output = Command::new(link).arg("-version").output().unwrap();
    assert!(output.status.success() && output.stdout.starts_with(b"etcd Version: 3."), "{output:?}");
}

#[tokio::test]
async fn a_single_member_needs_no_bucket_and_keeps_its_data() {
    let mut server = member("Solo", "http", &["--log-level=error", "--snapshot-count=5"]);
    server.start_again().await;
    await_log(&mut server, "ready to serve client requests").await;
    assert!(server.log_since_start().contains("durability: "));
    server.client().await.put("key", "value").await;
    server.kill();
    server.options_mut().extra_args.push("--log-level=info".into());
    server.start_again().await;
    assert!(server.client().await.get("key").await.is_some());
    await_log(&mut server, "\"flags\":\"--snapshot-count\"").await;
    assert!(Etcdctl::new(&server).run(&["member", "list"]).contains(", started, Solo, "));
    server.stop().await;
}

#[tokio::test]
async fn three_members_with_separate_cas_stay_listed_and_stop_together() {
    let (clients, peers) = (Ca::new(), Ca::new());
    let flags = [clients.flags(""), peers.flags("peer-")].concat();
    let mut members = Members::new(3, "https", &flags);
    members.start().await;
    let endpoints = members.endpoints();
    let etcdctl = clients.etcdctl(&endpoints, "app");
    etcdctl.run(&["put", "key", "value"]);
    let (cert, key) = peers.issue("app");
    let stranger = Etcdctl::with_tls(members.servers[0].address(), &clients.cert(), &cert, &key);
    stranger.fails(&["--command-timeout=1s", "get", "key"]);

    let command =
        |words: &[&str]| members.servers[0].command(&[words, &strs(&clients.options(&endpoints, "app"))].concat());
    command(&["status"]).unwrap();
    eventually("a plain certificate may transfer leadership", || command(&["member", "move-primary"]).is_ok()).await;

    members.servers[2].stop().await;
    let listed = clients.etcdctl(members.servers[0].address(), "app").run(&["member", "list"]);
    assert_eq!(listed.lines().count(), 3, "{listed}");
    members.servers[2].spawn();
    members.await_serving(|address| clients.etcdctl(address, "app")).await;

    let began = Instant::now();
    futures::future::join_all(members.servers.iter_mut().map(Server::stop)).await;
    assert!(began.elapsed() < Duration::from_secs(15), "{:?}", began.elapsed());
    members.servers.iter_mut().for_each(Server::spawn);
    members.await_serving(|address| clients.etcdctl(address, "app")).await;
    assert_eq!(etcdctl.run(&["get", "key", "--print-value-only"]).trim(), "value");
}

#[tokio::test(flavor = "multi_thread")]
async fn with_elections_by_the_bucket_a_member_restarts_during_an_outage_and_waits() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::start(StoreKind::Fake, free_address().parse().unwrap(), directory.path()).await.unwrap();
    let config = directory.path().join("cluster.json");
    let settings = serde_json::json!({ "storage": store.config(), "replication": { "elections": "bucket" } });
    std::fs::write(&config, settings.to_string()).unwrap();
    let mut server = member("Solo", "http", &["--initial-cluster-token=own"]);
    let env =
        [("NETSY_CONFIG", config.to_str().unwrap()), ("AWS_ACCESS_KEY_ID", KEY_ID), ("AWS_SECRET_ACCESS_KEY", SECRET)];
    server.options_mut().env.extend(env.map(|(name, value)| (name.to_owned(), value.to_owned())));
    server.start_again().await;
    let etcdctl = Etcdctl::new(&server);
    etcdctl.run(&["put", "key", "value"]);
    // The next commit records that the first one is applied.
    etcdctl.run(&["put", "other", "value"]);
    let cache = server.data_dir().join("cluster-cache.json");
    eventually("the cluster is cached", || cache.exists()).await;
    // The probe's 32 races have a loser each, and only the first start runs them.
    assert!(conflicts(&server).await >= 32.0);
    server.kill();
    server.start_again().await;
    assert!(conflicts(&server).await < 32.0);
    etcdctl.run(&["put", "other", "again"]);

    server.kill();
    store.set(Mode::Refuse).unwrap();
    // As with etcd, a restart needs no token.
    server.options_mut().extra_args.pop();
    server.spawn();
    await_log(&mut server, "start_without_bucket").await;
    let read = || etcdctl.try_run(&["get", "key", "--consistency=s", "--print-value-only"]).ok;
    eventually("it serves local reads", read).await;
    assert_eq!(etcdctl.run(&["get", "key", "--consistency=s", "--print-value-only"]).trim(), "value");
    etcdctl.fails(&["--command-timeout=1s", "get", "key"]);

    store.heal();
    await_log(&mut server, "registered_late").await;
    eventually("it accepts writes", || etcdctl.try_run(&["put", "key", "new"]).ok).await;
}

#[tokio::test]
async fn members_with_self_signed_certificates_form_a_cluster() {
    let mut members = Members::new(2, "https", &["--auto-tls".into(), "--peer-auto-tls".into()]);
    members.start().await;
    let server = &members.servers[1];
    let endpoint = format!("--endpoints=https://{}", server.address());
    let ca = format!("--cacert={}", server.data_dir().join("fixtures/client/cert.pem").display());
    for trust in [&ca, "--insecure-skip-tls-verify"] {
        eventually("both are listed", || {
            let listed = server.command(&["member", "list", &endpoint, trust]).unwrap();
            listed.contains("Member-0") && listed.contains("Member-1")
        })
        .await;
    }
}

#[tokio::test]
async fn a_member_joins_and_exits_when_it_is_removed() {
    let mut members = Members::new(1, "http", &["--initial-cluster-token=Own_Token".into()]);
    members.start().await;
    let etcdctl = Etcdctl::new(&members.servers[0]);
    etcdctl.run(&["put", "key", "value"]);
    let peer_url = format!("http://{}", free_address());
    let added = etcdctl.run(&["member", "add", "Second", &format!("--peer-urls={peer_url}")]);
    let mut second = members::member_at("Second", "http", &peer_url, &[]);
    let variables = added.lines().filter_map(|line| line.split_once('=')).filter(|(name, _)| name.starts_with("ETCD_"));
    second.options_mut().env.extend(variables.map(|(name, value)| (name.into(), value.trim_matches('"').into())));
    second.options_mut().env.push(members.storage());
    second.start_again().await;
    assert!(second.client().await.get("key").await.is_some());

    etcdctl.run(&["member", "remove", added.split_whitespace().nth(1).unwrap()]);
    assert!(second.wait_for_exit(Duration::from_secs(30)).await.expect("it exits").success());
    assert!(second.log_since_start().contains("the member has been permanently removed from the cluster"));
}

#[tokio::test]
async fn operator_commands_authenticate_with_a_password() {
    let mut server = member("a", "http", &["--bcrypt-cost=4"]);
    server.start_again().await;
    let endpoint = format!("--endpoints={}", server.address());
    server.command(&["cluster", "show", &endpoint, "--user=root:ignored"]).expect("auth is off");
    let etcdctl = Etcdctl::new(&server);
    etcdctl.run(&["put", "key", "value"]);
    etcdctl.run(&["user", "add", "root:secret"]);
    etcdctl.run(&["auth", "enable"]);
    let run = |login: &[&str]| server.command(&[&["cluster", "set", "--copies-min=1", &endpoint], login].concat());
    assert!(run(&[]).is_err());
    assert!(run(&["--user=root:wrong"]).unwrap_err().contains("authentication failed"));
    run(&["--user=root", "--password=secret"]).unwrap();
    server.command(&["status", &endpoint, "--user=root:secret"]).unwrap();
    etcdctl.fails(&["--user=nobody:x", "get", "key"]);
    for texts in [
        ["UserGrantRole", "\"role\":\"root\""],
        ["login_failed", "\"user\":\"root\""],
        ["login_unknown_user", "nobody"],
    ] {
        netsy_e2e::logged(&server, 60, &texts).await;
    }

    server.options_mut().env.push(("ETCDCTL_PASSWORD".into(), "stale".into()));
    let set = |login: &[&str]| server.command(&[&["cluster", "set", "--copies-min=1", &endpoint][..], login].concat());
    set(&["--user=root:secret"]).expect("the flag overrides the variable");
    assert!(set(&["--user=root"]).unwrap_err().contains("authentication failed"));
    let refused = set(&["--user=root:secret", "--password=other"]).unwrap_err();
    assert!(refused.contains("--user \"root:…\""), "{refused}");
}

#[tokio::test]
async fn netsy_server_accepts_plain_certificates_on_request_as_clients_only() {
    let (clients, directory) = (Ca::new(), tempfile::tempdir().unwrap());
    let file = |name: &str| directory.path().join(name).display().to_string();
    let mut nodes = Nodes::with(1, "", |_| {
        vec![
            format!("--tls-ca-cert={}", file("ca.crt")),
            format!("--tls-server-cert={}", file("node-n1.crt")),
            format!("--tls-server-key={}", file("node-n1.key")),
            format!("--tls-plain-certs-ca={}", clients.cert().display()),
        ]
    });
    nodes.run_netsy(&["certs", "ca", "--cluster-id", "e2e", "--dir", &file("")]).unwrap();
    nodes.run_netsy(&["certs", "node", "n1", "--dir", &file("")]).unwrap();
    let node = nodes.node(1);
    node.options_mut().env.push(("NETSY_TLS_PLAIN_CERTS".into(), "true".into()));
    node.spawn();
    await_log(node, "ready to serve client requests").await;
    let (cert, key) = clients.issue("app");
    Etcdctl::with_tls(node.address(), file("ca.crt").as_ref(), &cert, &key).run(&["put", "key", "value"]);
    let mut options = clients.options(node.address(), "app");
    options[1] = format!("--cacert={}", file("ca.crt"));
    node.command(&[&["cluster", "show"], &strs(&options)[..]].concat()).unwrap();
    assert!(node.command(&[&["cluster", "set", "--copies-min=1"], &strs(&options)[..]].concat()).is_err());
}

fn strs(words: &[String]) -> Vec<&str> {
    words.iter().map(String::as_str).collect()
}
