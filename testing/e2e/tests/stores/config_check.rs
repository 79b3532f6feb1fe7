//! `netsy config check` in the environment of a member of `netsy etcd`.

use crate::stores::setup::environment;
use netsy_e2e::{Kind, netsy_only};
use netsy_fakestore::{BUCKET, Calls, Dialect, FakeStore, Fault, FaultKind, Op};
use std::process::Command;
use std::time::Duration;

/// Whether the command succeeded, and its output.
fn check(store: &FakeStore, variables: &[(&str, &str)], arguments: &[&str]) -> (bool, String) {
    let mut command = Command::new(Kind::Netsy.binary());
    command.args(["config", "check"]).args(arguments).envs(environment()).envs(variables.iter().copied());
    command.env("NETSY_STORAGE_URL", format!("s3://{BUCKET}/members"));
    command.env("AWS_ENDPOINT_URL", store.endpoint()).env("AWS_ALLOW_HTTP", "true");
    let output = command.output().expect("it runs");
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_check_follows_the_command_that_the_environment_is_for() {
    netsy_only!();
    let store = FakeStore::start(Dialect::S3).await.unwrap();
    for ((passed, output), quota) in [
        (check(&store, &[], &[]), "8 GiB"),
        (check(&store, &[("ETCD_NAME", "a")], &[]), "2 GiB"),
        (check(&store, &[], &["--etcd"]), "2 GiB"),
        (check(&store, &[], &["--", "--quota-backend-bytes=1073741824"]), "1 GiB"),
    ] {
        let has_quota = output.lines().any(|line| line.starts_with("limits.db_bytes_max") && line.contains(quota));
        assert!(passed && has_quota, "{output}");
        assert!(!output.contains("warning: NETSY_STORAGE_URL") && !output.contains("warning: ETCD_NAME"), "{output}");
    }
    assert_eq!(store.calls(&Calls::all()), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_live_check_gives_the_cost_or_what_is_missing() {
    netsy_only!();
    let store = FakeStore::start(Dialect::S3).await.unwrap();
    let (passed, output) = check(&store, &[], &["--live"]);
    assert!(passed && output.contains(" ms  read a range") && output.contains("three idle nodes"), "{output}");
    assert!(output.contains("for each GB downloaded"), "{output}");
    assert_eq!(store.keys(), Vec::<String>::new());

    store.inject(Fault::new(Calls::new(Op::Put, "*"), FaultKind::Rejected(403, "AccessDenied")));
    let directory = tempfile::tempdir().unwrap();
    let key = format!("file:{}", directory.path().join("absent.key").display());
    let (passed, output) = check(&store, &[("NETSY_ENCRYPTION_KEYS", key.as_str())], &["--live"]);
    assert!(!passed && output.contains("missing permission: s3:PutObject"), "{output}");
    assert!(output.lines().any(|line| line.contains("FAILED") && line.ends_with(&key)), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_few_slow_writes_do_not_decide_the_cost() {
    netsy_only!();
    let store = FakeStore::start(Dialect::S3).await.unwrap();
    let delay = |key| Fault::new(Calls::new(Op::Put, key), FaultKind::Delay(Duration::from_secs(1)));
    let delayed = [store.inject(delay("*/timed-0")), store.inject(delay("*/timed-4")), store.inject(delay("*").once())];
    let (passed, output) = check(&store, &[], &["--live"]);
    assert!(passed && delayed.iter().all(|fault| fault.hits() == 1), "{output}");
    let line = output.lines().find(|line| line.contains("through the bucket")).expect(&output);
    let dollars = line.split(['$', ' ']).find_map(|word| word.parse::<u32>().ok());
    // A write of a second gives $18, and the mean of the nine gives $73.
    assert!(dollars > Some(100), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_live_check_names_the_endpoint_the_settings_and_each_mistake() {
    netsy_only!();
    let store = FakeStore::start(Dialect::S3).await.unwrap();
    store.enable_versioning();
    let (passed, output) = check(&store, &[], &["--live"]);
    assert!(passed && output.contains(&format!("reach {}", store.endpoint())), "{output}");
    assert!(output.contains("The bucket has versioning"), "{output}");

    let closed = format!("http://{}", netsy_e2e::ports::free_address());
    let with_tls = store.endpoint().replace("http:", "https:");
    for (variable, value, expected) in [
        ("AWS_ENDPOINT_URL_S3", closed.as_str(), "the store cannot be reached"),
        ("AWS_ENDPOINT_URL_S3", with_tls.as_str(), "does not speak TLS"),
        ("AWS_ACCESS_KEY_ID", "dum\nmy", "AWS_ACCESS_KEY_ID has a line break"),
        ("AWS_TOKEN", "dum\x01my", "AWS_TOKEN has a line break"),
    ] {
        let (passed, output) = check(&store, &[(variable, value)], &["--live"]);
        assert!(!passed && output.contains(expected), "{variable}: {output}");
    }
    // Reaches this machine, but does not count as loopback, for which no proxy is used.
    let unspecified = closed.replace("127.0.0.1", "0.0.0.0");
    let proxy = closed.replace("://", "://user:hidden@");
    let variables =
        [("AWS_ENDPOINT_URL_S3", unspecified.as_str()), ("HTTP_PROXY", proxy.as_str()), ("NO_PROXY", "a.test")];
    let (passed, output) = check(&store, &variables, &["--live"]);
    assert!(!passed && output.contains(" in HTTP_PROXY") && !output.contains("hidden"), "{output}");

    store.inject(Fault::new(Calls::new(Op::List, "*"), FaultKind::Rejected(404, "NoSuchKey")));
    let (passed, output) = check(&store, &[], &["--live"]);
    assert!(!passed && output.contains("remove the bucket's name from storage.endpoint"), "{output}");
}

#[tokio::test]
async fn the_live_check_fails_for_another_clusters_name() {
    netsy_only!();
    let mut nodes = netsy_e2e::nodes::Nodes::new(1, "");
    nodes.start().await;
    let url = format!("file://{}", nodes.store().display());
    let check = |flags: &[&str]| nodes.run_netsy(&[&["config", "check", "--live", "--config", &url], flags].concat());
    check(&[]).unwrap();
    check(&["--cluster-id", "e2e"]).unwrap();
    assert!(check(&["--cluster-id", "prod-1"]).unwrap_err().contains("1 of the tests failed"));
}
