//! R12: permanent quorum loss and `netsy recover`.

use netsy_api::etcdserverpb::WatchCreateRequest;
use netsy_api::etcdserverpb::watch_request::RequestUnion;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::ops::watch_all;
use netsy_e2e::{Client, Server, logged, netsy_only, retry};

/// Delays uploads, so that acknowledged writes exist only on disks.
const LATE_UPLOADS: &str =
    "\"replication\": { \"chunk_buffer\": { \"threshold_age\": \"60s\" }, \"copies_min\": {copies} },";

fn late_uploads(copies: u8) -> String {
    LATE_UPLOADS.replace("{copies}", &copies.to_string())
}

/// Extracts the confirmation token from the plan that `netsy recover` prints.
pub fn confirmation_token(plan: &str) -> String {
    let (_, rest) = plan.rsplit_once("--confirm ").unwrap_or_else(|| panic!("no word to confirm with in:\n{plan}"));
    rest.split_whitespace().next().expect("a word").to_owned()
}

/// Waits until the node logs that quorum is lost, and returns that line.
async fn halted(server: &Server) -> String {
    logged(server, 60, &["quorum lost"]).await
}

/// Retries until the node returns a plan that can be confirmed, since nodes may still be starting.
pub async fn plan(nodes: &Nodes, asked: usize, lost: &str) -> String {
    retry(60, async || match nodes.command(asked, &["recover", "--lost", lost]) {
        Ok(plan) if plan.contains("--confirm ") => Ok(plan),
        Ok(other) | Err(other) => Err(format!("no plan: {other}")),
    })
    .await
}

fn kept(output: &str) -> u64 {
    let (_, rest) = output.split_once("Kept: everything up to entry ").unwrap_or_else(|| panic!("{output}"));
    rest.split(|c: char| !c.is_ascii_digit()).next().and_then(|digits| digits.parse().ok()).expect("an entry's number")
}

#[tokio::test]
async fn a_cluster_that_lost_all_disks_resumes_only_after_a_recovery() {
    netsy_only!();
    let mut nodes = Nodes::new(3, &late_uploads(2));
    nodes.start().await;
    nodes.await_voters(3).await;
    let client = nodes.node(1).client().await;
    client.put("uploaded", "yes").await;
    // Switching to `quorum` 0 forces everything to be uploaded.
    for quorum in ["0", "-1"] {
        nodes.command(1, &["cluster", "set", "--quorum", quorum]).expect("set");
    }
    let before = client.put("uploaded", "again").await;
    nodes.command(1, &["cluster", "set", "--quorum", "0"]).expect("set");
    nodes.command(1, &["cluster", "set", "--quorum", "-1"]).expect("set");
    for number in 0..5 {
        client.put(format!("on-disks-only-{number}"), "x").await;
    }
    nodes.kill_all();
    for number in 1..=3 {
        nodes.node(number).wipe_local_database();
    }
    nodes.spawn();
    let text = halted(nodes.node(2)).await;
    assert!(text.contains("netsy recover --lost"), "{text}");
    let mut too_early = Client::connect(&nodes.node(2).url()).await.watch().await;
    assert_eq!(too_early.end().await.code(), tonic::Code::Unavailable);
    assert!(text.contains("a different database"), "{text}");
    // The cluster stays down until an operator acts.
    let refused = Client::try_connect(&nodes.node(2).url()).await.expect("connect").try_get("uploaded").await;
    assert!(refused.is_err(), "{refused:?}");

    let plan = plan(&nodes, 2, "n1,n2,n3").await;
    assert!(plan.contains("Nothing was done."), "{plan}");
    let token = confirmation_token(&plan);
    // Nothing happens with too few nodes, a token of another cluster or term, or an unknown node.
    let half = nodes.command(2, &["recover", "--lost", "n1"]).expect_err("a script must not go on");
    assert!(half.contains("that is not enough: n2"), "{half}");
    for wrong in ["other/1/00000000", "e2e/77/00000000"] {
        let refused = nodes.command(2, &["recover", "--lost", "n1,n2,n3", "--confirm", wrong]).expect_err("refused");
        assert!(refused.contains("does not match"), "{refused}");
    }
    let stranger = nodes.command(2, &["recover", "--lost", "n9", "--confirm", &token]).expect_err("refused");
    assert!(stranger.contains("n9 is not a voter"), "{stranger}");

    let output = nodes.command(3, &["recover", "--lost", "n1,n2,n3", "--confirm", &token]).expect("recovered");
    assert!(output.contains("The cluster serves again"), "{output}");
    let kept = kept(&output);
    let manifest = std::fs::read_to_string(nodes.store().join("cluster.json")).expect("cluster.json");
    assert!(manifest.contains("\"recovered\""), "{manifest}");
    // A repeated recovery is rejected.
    let twice = nodes.command(3, &["recover", "--lost", "n1,n2,n3", "--confirm", &token]).expect_err("refused");
    assert!(twice.contains("does not match"), "{twice}");
    let nothing = nodes.command(3, &["recover", "--lost", "n1"]).expect_err("nothing to recover");
    assert!(nothing.contains("there is nothing to recover"), "{nothing}");
    // Uploaded writes survive, the others are lost, and all nodes agree and vote again.
    for number in 1..=3 {
        nodes.node(number).await_ready().await;
        let client = nodes.node(number).client().await;
        assert_eq!(client.get("uploaded").await.expect("kept").value, b"again"[..], "n{number}");
        assert!(client.get("on-disks-only-4").await.is_none(), "n{number}");
    }
    assert!(plan.contains(&format!("up to entry {kept}, revision {before},")), "{plan}\n{output}");
    nodes.await_voters(3).await;
    let after = nodes.node(2).client().await.put("after", "x").await;
    assert!(after > before + 1_000_000_000);
    // A watcher that saw the lost writes resumes.
    let mut resumed = nodes.node(2).client().await.watch().await;
    let after_lost = WatchCreateRequest { start_revision: before + 6, ..watch_all() };
    resumed.send(RequestUnion::CreateRequest(after_lost)).await;
    assert!(resumed.next().await.created);
    assert_eq!(resumed.next().await.compact_revision, after - 1);

    // The bump is not repeated, and nodes read it back from the bucket.
    nodes.command(1, &["cluster", "set", "--quorum", "0"]).expect("set");
    for number in 1..=3 {
        nodes.node(number).stop().await;
        nodes.node(number).wipe_local_database();
    }
    let verified = nodes.run_netsy(&["verify", &nodes.store().display().to_string()]).expect("intact");
    assert!(verified.contains(&format!("to revision {after} ")), "{verified}");
    nodes.start().await;
    assert_eq!(nodes.node(1).client().await.put("after", "y").await, after + 1);
}

#[tokio::test]
async fn a_single_node_that_lost_its_only_copy_resumes_after_a_recovery() {
    netsy_only!();
    let mut nodes = Nodes::new(1, &late_uploads(1));
    nodes.start().await;
    let client = nodes.node(1).client().await;
    client.put("k", "on its disk only").await;
    nodes.kill_all();
    nodes.node(1).wipe_local_database();
    nodes.spawn();
    let text = halted(nodes.node(1)).await;
    assert!(text.contains("netsy recover --lost n1") && text.contains("a different database"), "{text}");
    let plan = plan(&nodes, 1, "n1").await;
    let output =
        nodes.command(1, &["recover", "--lost", "n1", "--confirm", &confirmation_token(&plan)]).expect("recovered");
    assert_eq!(kept(&output), 0, "{output}");
    nodes.node(1).await_ready().await;
    let client = nodes.node(1).client().await;
    assert!(client.get("k").await.is_none());
    client.put("k", "anew").await;
}

#[tokio::test]
async fn a_node_declared_lost_rejoins_with_the_new_history() {
    netsy_only!();
    let mut nodes = Nodes::new(3, &late_uploads(2));
    nodes.start().await;
    nodes.await_voters(3).await;
    let client = nodes.node(1).client().await;
    client.put("kept", "x").await;
    // n1 is killed first, so it lacks what n2 and n3 commit next.
    if nodes.primary().await == 1 {
        nodes.command(1, &["member", "move-primary", "n2"]).expect("moved");
    }
    nodes.node(1).kill();
    let client = nodes.node(2).client().await;
    for number in 0..20 {
        client.put(format!("given-up-{number}"), "x").await;
    }
    nodes.kill_all();
    nodes.node(1).spawn();
    let text = halted(nodes.node(1)).await;
    assert!(text.contains("does not respond"), "{text}");
    let plan = plan(&nodes, 1, "n2,n3").await;
    let token = confirmation_token(&plan);
    // A token for two lost nodes is not valid for one of them.
    let fewer = nodes.command(1, &["recover", "--lost", "n2", "--confirm", &token]).expect_err("refused");
    assert!(fewer.contains("does not match the lost databases n2 ("), "{fewer}");
    // A voter that comes back cannot be declared lost.
    nodes.node(2).spawn();
    nodes.node(1).await_ready().await;
    let refused = nodes.command(1, &["recover", "--lost", "n2,n3", "--confirm", &token]).expect_err("n2 is back");
    assert!(refused.contains("does not match") || refused.contains("nothing to recover"), "{refused}");
    assert!(nodes.node(1).client().await.get("given-up-19").await.is_some());
    // This time n2 and n3 stay down.
    nodes.kill_all();
    nodes.node(1).spawn();
    // n1 has caught up meanwhile, so it is wiped to leave only what the bucket has.
    nodes.node(1).kill();
    nodes.node(1).wipe_local_database();
    nodes.node(1).spawn();
    halted(nodes.node(1)).await;
    let plan = self::plan(&nodes, 1, "n1,n2,n3").await;
    nodes
        .command(1, &["recover", "--lost", "n1,n2,n3", "--confirm", &self::confirmation_token(&plan)])
        .expect("recovered");
    nodes.node(1).await_ready().await;
    let client = nodes.node(1).client().await;
    let lost = client.get("given-up-19").await.is_none();
    client.put("new history", "x").await;
    // n2 returns with its old data directory, and quarantines it if it has discarded entries.
    nodes.node(2).spawn();
    nodes.node(2).await_ready().await;
    let client = nodes.node(2).client().await;
    assert!(client.get("new history").await.is_some());
    assert_eq!(client.get("given-up-19").await.is_none(), lost);
    nodes.await_voters(2).await;
}

#[tokio::test]
async fn the_node_with_the_kept_log_is_required_until_it_is_declared_lost() {
    netsy_only!();
    let mut nodes = Nodes::new(3, r#""replication": { "elections": "bucket" },"#);
    nodes.start().await;
    nodes.await_voters(3).await;
    nodes.node(1).client().await.put("k", "v").await;
    nodes.kill_all();
    // The state after a recovery whose Primary, not a voter, exited before it served
    // (docs/decisions/0009-recovery-log.md).
    netsy_e2e::nodes::edit_object(&nodes.store().join("cluster.json"), |manifest| {
        manifest["kept"] = manifest["voters"][0].clone();
        manifest["kept"]["node_id"] = "n4".into();
        manifest["kept"]["incarnation"] = "4".repeat(32).into();
    });
    nodes.spawn();
    let text = halted(nodes.node(1)).await;
    assert!(text.contains("n4 (does not respond, and has the log that a recovery kept)"), "{text}");
    assert!(text.contains("netsy recover --lost n4"), "{text}");
    let stranger = nodes.command(1, &["recover", "--lost", "n9"]).expect_err("refused");
    assert!(stranger.contains("the cluster needs the log of n4"), "{stranger}");
    let plan = plan(&nodes, 1, "n4").await;
    assert!(plan.contains("or a recovery kept its log"), "{plan}");
    assert!(plan.lines().any(|line| line.starts_with("  n4  ") && line.ends_with("lost; does not respond")), "{plan}");
    let output =
        nodes.command(2, &["recover", "--lost", "n4", "--confirm", &confirmation_token(&plan)]).expect("recovered");
    assert!(output.contains("The cluster serves again"), "{output}");
    nodes.node(3).await_ready().await;
    assert_eq!(nodes.node(3).client().await.get("k").await.expect("kept").value, b"v"[..]);
}
