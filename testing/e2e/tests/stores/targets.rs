//! `backup`, `restore` and `cluster move` between two stores that each accept only their own key.

use crate::cluster::etcd_mode::members::Members;
use crate::stores::setup::{Setting, server};
use netsy_e2e::{Kind, Server, netsy_only, retry};
use netsy_fakestore::real::KEY_ID;
use netsy_fakestore::{BUCKET, Dialect, FakeStore};
use std::process::Command;

const SETTING: Setting = Setting { prefix: "cluster", quorum: 0, snapshot_records: 1_000_000 };
const OTHER_KEY_ID: &str = "OTHERKEY";
const SOURCE_TOKEN: &str = "token-of-the-source";
const TO: &str = "NETSY_TO_";

type Variables = Vec<(String, String)>;

/// A node with one key in the store `first`, and the empty store `second`.
struct TwoStores {
    first: FakeStore,
    second: FakeStore,
    _node: Server,
    directory: tempfile::TempDir,
}

impl TwoStores {
    async fn start() -> Self {
        let first = FakeStore::start(Dialect::S3).await.unwrap();
        let second = FakeStore::start(Dialect::S3).await.unwrap();
        first.accept_only(KEY_ID);
        second.accept_only(OTHER_KEY_ID);
        let mut node = server(Dialect::S3, &first.endpoint(), SETTING);
        node.start_again().await;
        node.client().await.put("key", "value").await;
        Self { first, second, _node: node, directory: tempfile::tempdir().unwrap() }
    }

    fn run(&self, variables: &[&Variables], args: &[&str]) -> Result<String, String> {
        let mut command = Command::new(Kind::Netsy.binary());
        command.env_clear().env("HOME", self.directory.path()).env("AWS_EC2_METADATA_DISABLED", "true");
        let output = command.envs(variables.iter().copied().flatten().cloned()).args(args).output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        if output.status.success() { Ok(printed) } else { Err(printed) }
    }

    fn assert_no_key_went_astray(&self) {
        assert_eq!((self.first.calls_with_other_keys(), self.second.calls_with_other_keys()), (0, 0));
    }
}

fn named(prefix: &str, variables: &[(&str, &str)]) -> Variables {
    variables.iter().map(|(name, value)| (format!("{prefix}{name}"), (*value).to_owned())).collect()
}

fn endpoint(prefix: &str, store: &FakeStore) -> Variables {
    named(prefix, &[("AWS_ENDPOINT_URL", &store.endpoint()), ("AWS_ALLOW_HTTP", "true"), ("AWS_REGION", "us-east-1")])
}

fn access(prefix: &str, store: &FakeStore, key_id: &str) -> Variables {
    let key = named(prefix, &[("AWS_ACCESS_KEY_ID", key_id), ("AWS_SECRET_ACCESS_KEY", "secret")]);
    [endpoint(prefix, store), key].concat()
}

fn url(prefix: &str) -> String {
    format!("s3://{BUCKET}/{prefix}")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_and_its_restore_use_each_stores_own_key() {
    netsy_only!();
    let stores = TwoStores::start().await;
    let source = [access("", &stores.first, KEY_ID), named("", &[("AWS_SESSION_TOKEN", SOURCE_TOKEN)])].concat();
    let back_up = ["backup", "--bucket", &url("cluster"), "--to", &url("backup")];
    stores.run(&[&source, &access(TO, &stores.second, OTHER_KEY_ID)], &back_up).unwrap();
    assert!(stores.second.object("backup/cluster.json").is_some());
    assert!(!stores.second.last_authorization().contains(SOURCE_TOKEN));

    let back = [&access("", &stores.second, OTHER_KEY_ID), &access(TO, &stores.first, KEY_ID)];
    stores.run(&back, &["restore", "--from", &url("backup"), "--to", &url("restored")]).unwrap();
    let mut restored = server(Dialect::S3, &stores.first.endpoint(), Setting { prefix: "restored", ..SETTING });
    restored.start_again().await;
    assert_eq!(restored.client().await.get("key").await.expect("the key").value, "value");
    stores.assert_no_key_went_astray();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_claims_its_target_with_the_targets_key() {
    netsy_only!();
    let stores = TwoStores::start().await;
    let variables = [&access("", &stores.first, KEY_ID), &access(TO, &stores.second, OTHER_KEY_ID)];
    // A lone member of etcd mode, whose voter elects and can therefore move.
    let mut members = Members::new(1, "http", &[]);
    members.start().await;
    let command = ["cluster", "move", "--to", &url("new"), "--yes", "--endpoints", members.servers[0].address()];
    retry(60, async || stores.run(&variables, &command)).await;
    assert!(stores.second.object("new/cluster.json").is_some());
    stores.assert_no_key_went_astray();
}

/// The build of the core suite cannot read AWS profiles.
mod suite_stores {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_sources_key_in_the_variables_does_not_outrank_the_targets_profile() {
        netsy_only!();
        let stores = TwoStores::start().await;
        let file = stores.directory.path().join("credentials");
        std::fs::write(&file, format!("[other]\naws_access_key_id = {OTHER_KEY_ID}\naws_secret_access_key = secret\n"))
            .unwrap();
        let profile = named(TO, &[("AWS_SHARED_CREDENTIALS_FILE", file.to_str().unwrap()), ("AWS_PROFILE", "other")]);

        let variables = [&access("", &stores.first, KEY_ID), &endpoint(TO, &stores.second), &profile];
        stores.run(&variables, &["backup", "--bucket", &url("cluster"), "--to", &url("backup")]).unwrap();
        assert!(stores.second.object("backup/cluster.json").is_some());
        stores.assert_no_key_went_astray();
    }
}
