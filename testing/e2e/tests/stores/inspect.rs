//! `netsy inspect` of every kind of file, by path and by object URL.

use crate::stores::everything::write;
use crate::stores::setup::{Setting, environment, server};
use netsy_e2e::{Server, netsy_only, retry, wait_for};
use netsy_fakestore::{BUCKET, Dialect, FakeStore};
use std::collections::BTreeSet;
use std::path::Path;

/// Settings under which a cluster soon has every kind of object.
const SETTING: Setting = Setting { prefix: "all", quorum: 0, snapshot_records: 300 };

fn kind(key: &str) -> Option<&'static str> {
    let name = key.strip_prefix("all/")?;
    let directories = [("log/", "chunk"), ("segments/", "segment"), ("nodes/", "registration")];
    match name {
        "cluster.json" => Some("manifest"),
        _ if name.starts_with("snapshots/") && name.ends_with("manifest.json") => Some("snapshot manifest"),
        _ if name.starts_with("snapshots/") => Some("part"),
        _ => directories.iter().find(|(directory, _)| name.starts_with(directory)).map(|(_, kind)| *kind),
    }
}

fn kinds(store: &FakeStore) -> BTreeSet<&'static str> {
    store.keys().iter().filter_map(|key| kind(key)).collect()
}

/// Writes until every kind of object exists. Returns the server and the number of rounds.
async fn filled(store: &FakeStore) -> (Server, usize) {
    let mut server = server(store.dialect(), &store.endpoint(), SETTING);
    server.start_again().await;
    let client = server.client().await;
    let mut round = 0;
    retry(60, async || {
        write(&client, round).await;
        round += 1;
        if kinds(store).len() == 6 { Ok(()) } else { Err(format!("only {:?} came up", kinds(store))) }
    })
    .await;
    (server, round)
}

/// Runs `netsy inspect`. Returns whether it succeeded, and its output.
fn inspect(server: &Server, env: &[(&str, &str)], args: &[&str]) -> (bool, String) {
    let output = std::process::Command::new(server.binary())
        .arg("inspect")
        .args(args)
        .envs(environment())
        .envs(env.iter().copied())
        .output()
        .expect("run netsy inspect");
    let text = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    (output.status.success(), text)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_object_by_its_url() {
    netsy_only!();
    for (dialect, scheme, variable) in [
        (Dialect::S3, "s3", "AWS_ENDPOINT_URL"),
        (Dialect::Gcs, "gs", "STORAGE_EMULATOR_HOST"),
        (Dialect::Azure, "az", "AZURE_STORAGE_ENDPOINT"),
    ] {
        let store = FakeStore::start(dialect).await.expect("the fake starts");
        let (server, mut round) = filled(&store).await;
        let endpoint = store.endpoint();
        let env = [(variable, endpoint.as_str()), ("AWS_ALLOW_HTTP", "true"), ("AZURE_ALLOW_HTTP", "true")];
        for wanted in kinds(&store) {
            let inspects = |key: &String| {
                let url = format!("{scheme}://{BUCKET}/{key}");
                let (text_ok, text) = inspect(&server, &env, &[&url]);
                let (json_ok, json) = inspect(&server, &env, &["--json", &url]);
                for line in json.lines().filter(|_| json_ok) {
                    serde_json::from_str::<serde_json::Value>(line).unwrap_or_else(|e| panic!("{url}: {e}: {line}"));
                }
                assert!(store.object(key).is_none() || (text_ok && json_ok), "{url}: {text}{json}");
                text_ok && json_ok && !text.is_empty()
            };
            // A listed object may be garbage-collected at any moment, leaving none of its kind until more is written.
            wait_for(&format!("a {wanted} that can be shown"), async || {
                let is_shown = store.keys().iter().rev().filter(|key| kind(key) == Some(wanted)).any(inspects);
                if !is_shown {
                    write(&server.client().await, round).await;
                    round += 1;
                }
                is_shown
            })
            .await;
        }
        let (ok, text) = inspect(&server, &env, &[&format!("{scheme}://{BUCKET}/all/none.netsy")]);
        assert!(!ok && text.contains("there is no such object"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn files_of_every_version_by_their_paths() {
    netsy_only!();
    let server = server(Dialect::S3, "http://127.0.0.1:9", SETTING);
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../crates/bucket/tests/fixtures");
    let list = |directory| std::fs::read_dir(directory).expect("fixtures").map(|item| item.expect("a fixture").path());
    let mut files: Vec<_> =
        list(fixtures).flat_map(|path| if path.is_dir() { list(path).collect() } else { vec![path] }).collect();
    files.sort();
    assert!(files.iter().any(|path| path.to_string_lossy().contains("-v0")), "files of Netsy 1.0 are among them");
    for path in files {
        let file = path.display().to_string();
        for args in [&[file.as_str()][..], &["--json", &file], &[&format!("file://{file}")]] {
            let (ok, text) = inspect(&server, &[], args);
            assert!(ok && text.len() > 20, "{args:?}: {text}");
        }
        // A single flipped bit must be detected.
        let mut bytes = std::fs::read(&path).expect("read");
        let at = bytes.len() / 2;
        bytes[at] ^= 0x40;
        let changed = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(changed.path(), bytes).expect("write");
        let (ok, text) = inspect(&server, &[], &[&changed.path().display().to_string()]);
        let is_json = file.ends_with(".json");
        assert!(!ok || is_json, "{file} with a flipped bit: {text}");
    }
    let (ok, text) = inspect(&server, &[], &["ftp://x/y"]);
    assert!(!ok && text.contains("use s3, gs, az or file"), "{text}");
}
