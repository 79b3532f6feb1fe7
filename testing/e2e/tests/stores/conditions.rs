//! Stores whose conditional writes differ from Amazon's.

use crate::cluster::etcd_mode::members::recover_without_disks;
use crate::stores::setup::{Setting, environment, metric, server};
use netsy_api::etcdserverpb::MemberAddRequest;
use netsy_e2e::ports::free_address;
use netsy_e2e::{Options, Server, logged, netsy_only, served};
use netsy_fakestore::{BUCKET, Calls, Conditions, Dialect, FakeStore, Fault, FaultKind, Op};
use std::time::Duration;

const SETTING: Setting = Setting { prefix: "conditions", quorum: 0, snapshot_records: 1_000_000 };

/// A `netsy etcd` member that is not started yet.
pub(super) fn member(store: &FakeStore, name: &str, peer_url: &str, initial_cluster: &str) -> Server {
    let mut env = environment();
    env.extend([
        ("NETSY_STORAGE_URL".into(), format!("s3://{BUCKET}/members")),
        ("AWS_ENDPOINT_URL".into(), store.endpoint()),
        ("AWS_ALLOW_HTTP".into(), "true".into()),
    ]);
    let mut server = Server::new(Options { template: Some(("etcd", String::new())), env, ..Options::default() });
    server.options_mut().extra_args = vec![
        format!("--name={name}"),
        format!("--data-dir={}", server.data_dir().display()),
        format!("--listen-client-urls=http://{}", server.address()),
        format!("--advertise-client-urls=http://{}", server.address()),
        format!("--listen-peer-urls={peer_url}"),
        format!("--initial-advertise-peer-urls={peer_url}"),
        format!("--initial-cluster={initial_cluster}"),
    ];
    server
}

#[tokio::test(flavor = "multi_thread")]
async fn an_added_member_joins_on_a_store_that_matches_only_unquoted_etags() {
    netsy_only!();
    let store = FakeStore::start(Dialect::S3).await.unwrap();
    store.set_conditions(Conditions::UnquotedOnly);
    let [first_url, second_url] = [(); 2].map(|()| format!("http://{}", free_address()));
    let mut first = member(&store, "first", &first_url, &format!("first={first_url}"));
    first.start_again().await;
    let client = first.client().await;
    client.put("key", "value").await;
    let add = MemberAddRequest { peer_ur_ls: vec![second_url.clone()], is_learner: false };
    client.cluster().member_add(add).await.unwrap();

    let mut second = member(&store, "second", &second_url, &format!("first={first_url},second={second_url}"));
    second.options_mut().extra_args.push("--initial-cluster-state=existing".into());
    second.start_again().await;
    assert_eq!(second.client().await.get("key").await.expect("the key").value, "value");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_on_a_store_without_conditional_writes_exits_with_the_remedy() {
    netsy_only!();
    let store = FakeStore::start(Dialect::S3).await.unwrap();
    store.inject(Fault::new(Calls::new(Op::Put, "*"), FaultKind::Rejected(501, "NotImplemented")));
    let url = format!("http://{}", free_address());
    let mut server = member(&store, "first", &url, &format!("first={url}"));
    server.spawn();
    let status = server.wait_for_exit(Duration::from_secs(60)).await.expect("it exits");
    assert!(
        !status.success() && server.log_since_start().contains("needs conditional writes"),
        "{}",
        server.log_tail()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_and_restore_write_to_a_store_that_matches_only_unquoted_etags() {
    netsy_only!();
    let store = FakeStore::start(Dialect::S3).await.unwrap();
    store.set_conditions(Conditions::UnquotedOnly);
    let mut source = server(Dialect::S3, &store.endpoint(), SETTING);
    source
        .options_mut()
        .env
        .extend([("AWS_ENDPOINT_URL".into(), store.endpoint()), ("AWS_ALLOW_HTTP".into(), "true".into())]);
    source.start_again().await;
    let files = tempfile::tempdir().unwrap();
    let mut copy = server(Dialect::S3, &store.endpoint(), Setting { prefix: "copy", ..SETTING });
    let [from, to] = [("from", &mut source), ("to", &mut copy)].map(|(name, server)| {
        let path = files.path().join(format!("{name}.jsonc"));
        std::fs::write(&path, &server.options_mut().template.as_ref().unwrap().1).unwrap();
        path.display().to_string()
    });
    let backup = format!("s3://{BUCKET}/backup");
    // The second backup replaces objects of the first.
    for value in ["1", "2"] {
        source.client().await.put("key", value).await;
        source.command(&["backup", "--config", &from, "--to", &backup]).unwrap();
    }
    source.command(&["restore", "--from", &backup, "--config", &to]).unwrap();
    copy.start_again().await;
    assert_eq!(copy.client().await.get("key").await.expect("the key").value, "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_bucket_check_reports_conditions_that_versioning_has_disabled() {
    netsy_only!();
    let store = FakeStore::start(Dialect::S3).await.unwrap();
    let mut server = server(Dialect::S3, &store.endpoint(), SETTING);
    server.process.hold("bucket-check");
    server.start_again().await;
    server.client().await.put("key", "value").await;
    assert_eq!(metric(&server, "netsy_bucket_conditions_ignored").await, 0.0);

    store.enable_versioning();
    store.set_conditions(Conditions::Ignored);
    server.process.step("bucket-check").await;
    logged(&server, 60, &["bucket_conditions_ignored", "has versioning"]).await;
    assert_eq!(metric(&server, "netsy_bucket_conditions_ignored").await, 1.0);
    served(&server, 60, "/status", "the store ignores write conditions").await;

    store.set_conditions(Conditions::Enforced);
    server.process.step("bucket-check").await;
    logged(&server, 60, &["bucket_conditions_enforced"]).await;
    assert_eq!(metric(&server, "netsy_bucket_conditions_ignored").await, 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_with_a_known_defect_keeps_only_the_members_that_run_on_it() {
    netsy_only!();
    let store = FakeStore::start(Dialect::S3).await.unwrap();
    let url = format!("http://{}", free_address());
    let mut server = member(&store, "first", &url, &format!("first={url}"));
    server.start_again().await;
    server.client().await.put("key", "value").await;
    server.stop().await;

    store.set_server_header("SeaweedFS 30GB 4.18");
    server.start_again().await;
    served(&server, 60, "/status", "store_unsafe").await;
    server.command(&["status", "--check", "--endpoints", server.address()]).unwrap_err();

    let source = format!("s3://{BUCKET}/members");
    let target = format!("s3://{BUCKET}/target");
    for command in ["backup", "restore"] {
        let refusal = server.command(&[command, "--from", &source, "--to", &target]).unwrap_err();
        assert!(refusal.contains("two competing writers"), "{refusal}");
    }
    server.stop().await;
    let elsewhere = tempfile::tempdir().unwrap();
    server.command(&["restore", "--from", &source, "--to", &format!("file://{}", elsewhere.path().display())]).unwrap();

    std::fs::remove_dir_all(server.data_dir()).unwrap();
    server.spawn();
    let status = server.wait_for_exit(Duration::from_secs(60)).await.expect("it exits");
    assert!(!status.success() && server.log_since_start().contains("two competing writers"), "{}", server.log_tail());

    store.set_server_header("SeaweedFS 30GB 4.48");
    recover_without_disks(std::slice::from_mut(&mut server)).await;
    assert_eq!(server.client().await.get("key").await.expect("the key").value, "value");
}
