//! `netsy status --check` and `--can-stop` answer for the whole cluster.

use super::etcd_mode::members::{await_log, member, set_store};
use super::metrics;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::{Kind, netsy_only, retry};
use std::path::Path;
use std::process::Command;

/// Returns once every node has the report of each voter.
async fn three_healthy_voters() -> Nodes {
    let mut nodes = Nodes::new(3, "");
    nodes.hold("bucket-check");
    nodes.start().await;
    nodes.await_voters(3).await;

    // No node may stop before the Primary has checked the bucket.
    let primary = nodes.primary().await;
    nodes.node(primary).process.step("bucket-check").await;
    nodes.release("bucket-check");

    nodes.await_output(&["status", "--can-stop", "n1"], |output| output.contains("healthy voters: 3")).await;
    nodes
}

#[tokio::test]
async fn no_healthy_voter_can_stop_while_another_is_down() {
    netsy_only!();
    let mut nodes = three_healthy_voters().await;
    let primary = nodes.primary().await;
    let (lost, other) = (primary % 3 + 1, (primary + 1) % 3 + 1);
    let can_stop = |nodes: &Nodes, asked, node| nodes.command(asked, &["status", "--can-stop", &format!("n{node}")]);
    for node in 1..=3 {
        let output = retry(60, async || can_stop(&nodes, other, node)).await;
        assert!(output.contains("healthy voters: 3; the cluster survives the loss of 1"), "{output}");
    }
    assert!(can_stop(&nodes, other, 4).unwrap_err().contains("use one of n1, n2, n3"));
    nodes.node(lost).kill();
    for asked in [primary, other] {
        retry(60, async || can_stop(&nodes, asked, other).err().ok_or_else(|| "it still passes".to_owned())).await;
        assert!(can_stop(&nodes, asked, primary).is_err());
        retry(60, async || can_stop(&nodes, asked, lost)).await;
    }
}

#[tokio::test]
async fn a_replica_judges_by_the_quorum_that_the_primary_has_just_set() {
    netsy_only!();
    let nodes = three_healthy_voters().await;
    let primary = nodes.primary().await;
    let can_stop = || nodes.command(primary % 3 + 1, &["status", "--can-stop", "n1"]);
    for (quorum, spare) in [(0, 2), (-1, 1)].repeat(3) {
        nodes.command(primary, &["cluster", "set", &format!("--quorum={quorum}")]).unwrap();
        let output = can_stop().unwrap();
        assert!(output.contains(&format!("survives the loss of {spare}")), "quorum {quorum}: {output}");
    }
}

#[tokio::test]
async fn a_store_in_the_data_directory_gets_no_all_clear() {
    netsy_only!();
    let mut server = member("solo", "http", &[]);
    server.start_again().await;
    await_log(&mut server, "losing that directory loses every key").await;
    let refusal = server.command(&["status", "--check", "--endpoints", server.address()]).unwrap_err();
    assert!(refusal.contains("inside the data directory"), "{refusal}");
    server.stop().await;
    let log = server.whole_log();
    assert!(
        log.contains("drain_disk_needed") && log.contains("the store is inside it") && !log.contains("drain_done"),
        "{log}"
    );
}

#[tokio::test]
async fn a_member_that_has_just_generated_its_certificate_gets_an_all_clear() {
    netsy_only!();
    let store = tempfile::tempdir().unwrap();
    let mut server = member("solo", "https", &["--auto-tls", "--peer-auto-tls"]);
    set_store(&mut server, store.path());
    server.spawn();
    await_log(&mut server, "ready to serve client requests").await;

    let certificate = server.data_dir().join("fixtures/client/cert.pem").display().to_string();
    let url = format!("https://{}", server.address());
    retry(60, async || server.command(&["status", "--check", "--endpoints", &url, "--cacert", &certificate])).await;
}

#[test]
fn a_check_refuses_a_feature_level_at_which_a_new_cluster_cannot_start() {
    netsy_only!();
    let directory = tempfile::tempdir().unwrap();
    let passes = |level: &str| {
        let mut command = Command::new(Kind::Netsy.binary());
        command.env_clear().env("NETSY_STORAGE_URL", format!("file://{}/store", directory.path().display()));
        command.args(["server", "--check", "--insecure-loopback-only", "--cluster-id=c", "--node-id=n"]);
        command.arg("--data-dir").arg(directory.path().join("data")).args(["--feature-level-max", level]);
        command.output().unwrap().status.success()
    };
    assert_eq!(["5", "6"].map(passes), [false, true]);
}

#[tokio::test]
async fn a_cluster_file_that_no_longer_loads_is_a_problem_whose_details_only_the_log_has() {
    netsy_only!();
    let mut nodes = Nodes::new(1, "");
    nodes.start().await;
    let path = nodes.node(1).data_dir().with_file_name("config.jsonc");
    let original = std::fs::read_to_string(&path).unwrap();
    std::fs::write(&path, original.replacen('{', r#"{ "a_secret": 1,"#, 1)).unwrap();

    // No wait: the command must not rely on a check from before the change.
    assert!(nodes.command(1, &["status", "--check"]).is_err());
    let status = nodes.await_output(&["status", "--json"], |status| status.contains("rehearsal_failed")).await;
    assert!(!status.contains("a_secret"), "{status}");
    assert!(nodes.node(1).whole_log().contains("a_secret"));
    let gauge = r#"netsy_condition{condition="rehearsal_failed",severity="problem"}"#;
    assert_eq!(metrics::scrape_at(nodes.node(1).health_address()).await.get(gauge), Some(&1.0));

    std::fs::write(&path, original).unwrap();
    retry(60, async || nodes.command(1, &["status", "--check"])).await;
}

#[tokio::test]
async fn a_check_of_the_settings_refuses_a_bucket_that_the_database_does_not_belong_to() {
    netsy_only!();
    let directory = tempfile::tempdir().unwrap();
    let [own, other, empty, missing] = ["own", "other", "empty", "missing"].map(|name| directory.path().join(name));
    std::fs::create_dir(&empty).unwrap();
    let [mut server, mut stranger] = [(); 2].map(|()| member("solo", "http", &[]));
    for (server, store) in [(&mut stranger, &other), (&mut server, &own)] {
        set_store(server, store);
        server.start_again().await;
        server.client().await.put("key", "value").await;
        server.stop().await;
    }

    let data_dir = format!("--data-dir={}", server.data_dir().display());
    let check = |store: &Path| {
        let mut command = Command::new(Kind::Netsy.binary());
        command.env_clear().env("NETSY_STORAGE_URL", format!("file://{}", store.display()));
        let output =
            command.args(["config", "check", "--etcd", "--live", "--", "--name=solo", &data_dir]).output().unwrap();
        let report = String::from_utf8(output.stdout).unwrap();
        if output.status.success() { Ok(report) } else { Err(report) }
    };
    check(&own).unwrap();
    for (store, reason) in
        [(&other, "holds another cluster"), (&empty, "is not registered"), (&missing, "does not exist")]
    {
        let refusal = check(store).unwrap_err();
        assert!(refusal.contains(reason), "{refusal}");
    }
}
