//! Values never appear in the logs, and keys only in the slow request log.

use netsy_api::etcdserverpb::PutRequest;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::ops;
use netsy_e2e::{netsy_only, wait_for};

const KEY: &str = "name-of-a-patient";
const VALUE: &str = "what-ails-the-patient";

#[tokio::test]
async fn no_key_and_no_value_is_logged_at_any_level() {
    netsy_only!();
    let arguments = |_: &str| vec!["--insecure-loopback-only".to_owned(), "--log=trace".to_owned()];
    let mut nodes = Nodes::with(3, r#""slow_request_threshold": "0s","#, arguments);
    nodes.start().await;
    nodes.await_voters(3).await;
    for number in 1..=3 {
        let client = nodes.node(number).client().await;
        let mut watch = client.watch().await;
        watch.create(ops::watch_key(KEY)).await;
        client.put(KEY, VALUE).await;
        watch.events(1).await;
        assert!(client.get(KEY).await.is_some_and(|found| found.value == VALUE.as_bytes()));
        let put = || vec![ops::op(ops::put(KEY, VALUE))];
        client.txn(ops::txn(vec![ops::value_is(KEY, VALUE)], put(), vec![])).await.expect("a transaction");
        // Rejected requests are more likely to be logged.
        client.try_put(PutRequest { lease: 7, ..ops::put(KEY, VALUE) }).await.expect_err("there is no such lease");
        client.txn(ops::txn(vec![], [put(), put()].concat(), vec![])).await.expect_err("one key twice");
        client.delete(KEY).await;
        client.put(KEY, VALUE).await;
    }
    // Covers a restart, in which a node reads its database and the log and catches up.
    let primary = nodes.primary().await;
    let other = primary % 3 + 1;
    nodes.node(other).kill();
    nodes.node(primary).client().await.put(KEY, VALUE).await;
    nodes.node(other).start_again().await;

    for number in 1..=3 {
        let log = nodes.node(number).whole_log();
        assert!(log.contains(" TRACE "), "n{number} logs less than it was told to");
        for secret in [KEY, VALUE] {
            // As text, and as a list of bytes.
            let bytes = format!("{:?}", secret.as_bytes());
            let found = log.lines().find(|line| line.contains(secret) || line.contains(bytes.trim_matches(['[', ']'])));
            assert_eq!(found, None, "n{number} logs {secret}");
        }
    }
}

#[tokio::test]
async fn a_slow_request_is_logged_with_its_key_and_client_but_not_its_value() {
    netsy_only!();
    let mut nodes = Nodes::new(1, r#""slow_request_threshold": "1ms","#);
    nodes.start().await;
    let client = nodes.node(1).client().await;
    let value = VALUE.repeat(40_000);
    wait_for("a slow put", async || {
        client.put(KEY, value.as_str()).await;
        let log = nodes.node(1).whole_log();
        assert!(!log.contains(VALUE));
        log.lines().any(|line| ["request_slow", "Put", KEY, "127.0.0."].iter().all(|part| line.contains(part)))
    })
    .await;
}
