//! Every machine is lost, and the new machines have other names and addresses. Each printed remedy runs as printed.

use super::members::{Members, assert_refused, await_log, member, printed_command, set_store};
use netsy_e2e::nodes::Nodes;
use netsy_e2e::{Server, eventually, retry, served};

const READY: &str = "ready to serve client requests";

/// Returns once the bucket has the key.
async fn write_key(server: &Server, bucket: &str) {
    server.client().await.put("key", "value").await;
    let get = ["get", "key", "--at", "latest", "--bucket", bucket];
    eventually("the upload", || server.command(&get).is_ok()).await;
}

async fn lost_members() -> Members {
    let mut members = Members::new(3, "http", &["--initial-cluster-token=prod".into()]);
    members.start().await;
    members.await_voters(3).await;
    write_key(&members.servers[0], &members.storage().1).await;
    members.servers.iter_mut().for_each(Server::kill);
    members
}

fn new_member(name: &str, lost: &Members, flags: &[&str]) -> Server {
    let mut new = member(name, "http", &[&["--initial-cluster-token=prod"], flags].concat());
    new.options_mut().env.push(lost.storage());
    new
}

/// Runs the command in the node's `/health`, and then the one in that command's plan.
async fn recover(node: &Server) {
    let health = served(node, 60, "/health", "netsy recover").await;
    let endpoints = format!("--endpoints={}", node.address());
    let command = [printed_command(&health, "recover"), vec![&endpoints]].concat();
    let plan = retry(60, async || node.command(&command)).await;
    assert!(!plan.contains("feature level"), "{plan}");

    let confirmation: Vec<_> = plan.lines().last().unwrap().split_whitespace().skip(1).collect();
    node.command(&confirmation).unwrap();
}

async fn assert_serves(node: &mut Server) {
    await_log(node, READY).await;
    let client = node.client().await;
    assert_eq!(client.get("key").await.unwrap().value, "value");
    client.put("later", "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_new_name_is_told_to_restore() {
    let lost = lost_members().await;
    for state in ["new", "existing"] {
        let mut new = new_member("new", &lost, &[&format!("--initial-cluster-state={state}")]);
        assert_refused(&mut new, "If every member is lost").await;

        let target = tempfile::tempdir().unwrap();
        let refusal = new.log_since_start().replace("NEW_URL", &format!("file://{}", target.path().display()));
        new.command(&printed_command(&refusal, "restore")).unwrap();
        set_store(&mut new, target.path());
        new.spawn();
        assert_serves(&mut new).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_under_a_lost_members_name_is_told_to_recover() {
    let lost = lost_members().await;
    let mut new = new_member("Member-1", &lost, &[]);
    new.spawn();
    recover(&new).await;
    assert_serves(&mut new).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_with_a_new_name_is_told_to_recover() {
    let mut nodes = Nodes::new(4, "");
    (1..=3).for_each(|number| nodes.node(number).spawn());
    for number in 1..=3 {
        nodes.node(number).await_ready().await;
    }
    nodes.await_voters(3).await;
    let bucket = nodes.store().display().to_string();
    write_key(nodes.node(1), &bucket).await;
    (1..=3).for_each(|number| nodes.node(number).kill());

    nodes.node(4).spawn();
    recover(nodes.node(4)).await;
    assert_serves(nodes.node(4)).await;
}
