//! The all-clears of `netsy status` and `netsy config check` agree with what a restart then does.

use super::members::{Members, assert_refused, await_log, member};
use super::pki::Ca;
use netsy_api::etcdserverpb::MoveLeaderRequest;
use netsy_e2e::ports::free_address;
use netsy_e2e::{Server, eventually, netsy_only, retry, wait_for};
use serde_json::Value;

const READY: &str = "ready to serve client requests";

fn status(server: &Server, flags: &[&str]) -> Result<String, String> {
    server.command(&[&["status", "--endpoints", server.address()], flags].concat())
}

async fn await_all_clear(server: &Server, flags: &[&str]) -> String {
    retry(120, async || status(server, flags)).await
}

/// The names of the conditions of all nodes.
fn conditions(server: &Server) -> Vec<String> {
    let status: Value = serde_json::from_str(&status(server, &["--json"]).unwrap()).unwrap();
    let conditions = status["conditions"].as_array().unwrap().iter();
    conditions.map(|condition| condition["name"].as_str().unwrap().to_owned()).collect()
}

/// Waits for the condition, and expects it to fail `--check`.
async fn await_problem(server: &Server, name: &str) {
    eventually(name, || conditions(server).iter().any(|found| found == name)).await;
    let refusal = status(server, &["--check"]).unwrap_err();
    assert!(refusal.contains("problem"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn recover_warns_that_members_with_expired_certificates_may_be_running() {
    netsy_only!();
    let ca = Ca::new();
    let peer_urls: Vec<_> = (0..3).map(|_| format!("https://{}", free_address())).collect();
    let mut members = Members::at(&peer_urls, "http", &ca.flags("peer-"));
    members.start().await;
    members.await_voters(3).await;

    // This replaces the files that the flags name.
    members.servers.iter_mut().for_each(Server::kill);
    ca.issue_expired("member");
    members.servers.iter_mut().for_each(Server::spawn);

    let asked = &members.servers[0];
    let plan = retry(60, async || {
        let plan = asked.command(&["recover", "--lost", "Member-1,Member-2", "--endpoints", asked.address()])?;
        if plan.contains("WARNING: This node cannot use") { Ok(plan) } else { Err(plan) }
    })
    .await;

    let (_, after_losses) = plan.split_once("Lost: ").unwrap();
    let (_, after_warning) = after_losses.split_once("WARNING: the voters in --lost may still be running").unwrap();
    assert!(after_warning.contains("--confirm "), "{plan}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_its_peers_cannot_dial_is_a_warning_and_keeps_a_majority_serving() {
    netsy_only!();
    let mut members = Members::new(3, "http", &[]);
    let [first, second, hidden] = &mut members.servers[..] else { unreachable!() };
    hidden.options_mut().extra_args.push(format!("--listen-peer-urls=http://{}", free_address()));

    // The others elect a Primary first.
    first.spawn();
    second.spawn();
    await_log(first, READY).await;
    await_problem(first, "member_absent").await;

    hidden.spawn();
    eventually("the warning", || conditions(first).contains(&"peer_not_dialable".into())).await;
    let output = await_all_clear(first, &["--check"]).await;
    assert!(output.lines().any(|line| line.starts_with("WARNING: ") && line.contains("peer_not_dialable")), "{output}");

    // Only the hidden member can open the connection over which the other one follows and forwards.
    await_all_clear(first, &["--can-stop", "Member-1"]).await;
    second.kill();
    let hidden_id = hidden.client().await.status().await.unwrap().header.unwrap().member_id;
    wait_for("the hidden member leads", async || {
        for server in [&*first, &*hidden] {
            let request = MoveLeaderRequest { target_id: hidden_id };
            drop(server.client().await.maintenance().move_leader(request).await);
        }
        first.client().await.status().await.is_ok_and(|status| status.leader == hidden_id)
    })
    .await;

    let client = first.client().await;
    wait_for("a write", async || client.try_put(netsy_e2e::ops::put("k", "v")).await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_entry_of_the_peer_list_is_a_warning_and_a_dead_list_is_a_problem() {
    netsy_only!();
    let peer_urls: Vec<_> = (0..2).map(|_| format!("http://{}", free_address())).collect();
    let dead = format!("http://{}", free_address());
    let mut members = Members::at(&peer_urls, "http", &[]);
    members.servers[0].options_mut().env.push(("NETSY_PEERS".into(), format!("{},{dead}", peer_urls.join(","))));
    members.start().await;
    let output = await_all_clear(&members.servers[0], &["--check"]).await;
    assert!(output.lines().any(|line| line.starts_with("WARNING: ") && line.contains(&dead)), "{output}");

    let server = &mut members.servers[0];
    server.kill();
    server.options_mut().env.push(("NETSY_PEERS".into(), format!("{},{dead}", peer_urls[0])));
    server.start_again().await;
    await_problem(server, "peer_list_dead").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn either_of_two_members_can_stop_and_the_other_keeps_serving() {
    netsy_only!();
    let mut members = Members::new(2, "http", &[]);
    members.start().await;

    for (stopped, other) in [(0, 1), (1, 0)] {
        members.await_voters(2).await;
        await_all_clear(&members.servers[other], &["--can-stop", &format!("Member-{stopped}")]).await;

        members.servers[stopped].kill();
        let client = members.servers[other].client().await;
        wait_for("a write", async || client.try_put(netsy_e2e::ops::put("k", "v")).await.is_ok()).await;
        assert!(status(&members.servers[other], &["--can-stop", &format!("Member-{other}")]).is_err());
        members.servers[stopped].start_again().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_check_of_the_settings_refuses_what_a_member_exits_with() {
    netsy_only!();
    let https = ["--listen-client-urls=https://127.0.0.1:1", "--cert-file=/absent/crt", "--key-file=/absent/key"];
    type Variable = Option<(&'static str, &'static str)>;
    let mistakes: [(&[&str], Variable, &str); 10] = [
        (&["--log-level=loud"], None, "--log-level"),
        (&["--log-format=xml"], None, "--log-format"),
        (&["--log-outputs=/absent/log"], None, "--log-outputs: the directory of /absent/log"),
        (&["--max-concurrent-streams=99999999999"], None, "max-concurrent-streams"),
        (&["--initial-cluster=other=http://127.0.0.1:1"], None, "does not list --name"),
        (&["--initial-cluster=solo=http://127.0.0.1:1"], None, "give both the same URLs"),
        (&https, None, "/absent/crt"),
        (&[], Some(("NETSY_PEERS", "no-port")), "NETSY_PEERS"),
        (&[], Some(("NETSY_RESUME_CLUSTER", "yes")), "NETSY_RESUME_CLUSTER"),
        (&[], Some(("NETSY_LOG_FORMAT", "xml")), "xml"),
    ];

    for (flags, variable, expected) in mistakes {
        let mut server = member("solo", "http", flags);
        server.options_mut().env.extend(variable.map(|(name, value)| (name.to_owned(), value.to_owned())));

        let arguments = server.options_mut().extra_args.clone();
        let arguments: Vec<_> =
            ["config", "check", "--"].into_iter().chain(arguments.iter().map(String::as_str)).collect();
        let refusal = server.command(&arguments).expect_err(expected);
        let (_, error) = refusal.split_once(" ended with ").unwrap();
        assert!(error.contains(expected), "{refusal}");

        assert_refused(&mut server, expected).await;
    }
}
