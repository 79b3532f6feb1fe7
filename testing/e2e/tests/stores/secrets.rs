//! Bucket credentials never appear in the logs.

use crate::stores::setup::{Setting, server};
use netsy_e2e::netsy_only;
use netsy_fakestore::{Calls, Dialect, FakeStore, Fault, FaultKind, Op};

const SETTING: Setting = Setting { prefix: "secrets", quorum: 0, snapshot_records: 1_000 };
const KEY: &str = "key-that-opens-the-bucket";
const TOKEN: &str = "token-of-a-session";

#[tokio::test(flavor = "multi_thread")]
async fn no_credential_of_the_bucket_is_logged_at_any_level() {
    netsy_only!();
    let store = FakeStore::start(Dialect::S3).await.expect("the fake starts");
    let mut server = server(Dialect::S3, &store.endpoint(), SETTING);
    // The `object_store` crate logs less than the others unless the filter names it.
    let log = ("NETSY_LOG", "trace,object_store=trace");
    let more = [("AWS_SECRET_ACCESS_KEY", KEY), ("AWS_SESSION_TOKEN", TOKEN), log];
    server.options_mut().env.extend(more.map(|(name, value)| (name.to_owned(), value.to_owned())));
    server.start_again().await;
    server.client().await.put("a", "1").await;
    assert!(store.last_authorization().ends_with(TOKEN), "the node uses other credentials");
    server.stop().await;

    let log = server.whole_log();
    assert!(log.contains(" TRACE "), "it logs less than it was told to");
    for secret in [KEY, TOKEN] {
        assert_eq!(log.lines().find(|line| line.contains(secret)), None, "{secret} is logged");
    }
}

/// A SAS token is part of every request's URL.
#[tokio::test(flavor = "multi_thread")]
async fn no_sas_token_is_logged_when_requests_fail() {
    netsy_only!();
    let store = FakeStore::start(Dialect::Azure).await.expect("the fake starts");
    for op in [Op::Get, Op::Put, Op::List, Op::Delete] {
        for kind in [FaultKind::CloseBefore, FaultKind::StatusBefore(500)] {
            store.inject(Fault::new(Calls::new(op, "*"), kind).once());
        }
    }
    let mut server = server(Dialect::Azure, &store.endpoint(), SETTING);
    let env = &mut server.options_mut().env;
    env.retain(|(name, _)| name != "AZURE_STORAGE_ACCOUNT_KEY");
    env.push(("AZURE_STORAGE_SAS_TOKEN".into(), format!("sp=rwdl&sig={TOKEN}")));
    env.push(("IDENTITY_ENDPOINT".into(), store.endpoint()));
    env.push(("NETSY_LOG".into(), "trace,object_store=trace".into()));
    server.start_again().await;
    server.client().await.put("a", "1").await;
    assert_eq!(store.last_header("authorization"), None, "the node uses other credentials");
    server.stop().await;

    let log = server.whole_log();
    assert!(log.contains("status code: 500"), "the failures are not logged");
    assert_eq!(log.lines().find(|line| line.contains(TOKEN)), None);
}
