//! `netsy restore`, `backup`, `verify`, `history`, `diff` and `revert`.

mod abandoned;
mod backups;
mod copies;
mod declarations;
mod deletions;
mod identity;
mod incomplete;
mod inverses;
mod kubernetes;
mod moved;
mod naming;
mod plaintext;
mod plans;
mod recovery;
mod replication;
mod restored_names;
mod retention;
mod revert;
mod secrets;
mod sources;
mod stale;
mod time_travel;
mod ui;
mod ui_page;
mod undelete;

use netsy_api::etcdserverpb::{RangeRequest, WatchCreateRequest};
use netsy_api::mvccpb::KeyValue;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::ops::{range, watch_all};
use netsy_e2e::{Client, Kind, wait_for};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// A single node uploads each write before it responds.
const FREQUENT_SNAPSHOTS: &str = r#""snapshot": { "threshold_records": 40 },"#;
const NO_RETENTION: &str = r#""snapshot": { "threshold_records": 40, "retention": "0s" },"#;

async fn started(count: usize, settings: &str) -> (Nodes, Client) {
    let mut nodes = Nodes::new(count, settings);
    nodes.start().await;
    let client = nodes.node(1).client().await;
    (nodes, client)
}

/// A lone node that writes snapshots, merges chunks and collects garbage only when the test steps `snapshots`.
async fn started_with_snapshots_held(settings: &str) -> (Nodes, Client) {
    let mut nodes = Nodes::new(1, settings);
    nodes.hold("snapshots");
    nodes.start().await;
    let client = nodes.node(1).client().await;
    (nodes, client)
}

/// The key of a chunk of the object log.
pub fn chunk(seq: u64) -> String {
    format!("log/{seq:020}.netsy")
}

fn text(path: impl AsRef<Path>) -> String {
    path.as_ref().display().to_string()
}

fn netsy(args: &[&str]) -> Command {
    let mut command = Command::new(Kind::Netsy.binary());
    command.args(args);
    command
}

fn run(args: &[&str]) -> Result<String, String> {
    output_of(netsy(args))
}

/// Standard output and error.
fn output_of(mut command: Command) -> Result<String, String> {
    let output = command.output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    if output.status.success() { Ok(printed) } else { Err(printed) }
}

/// The node names its bucket.
fn on(nodes: &Nodes, args: &[&str]) -> Result<String, String> {
    run(&[args, &["--endpoints", &nodes.endpoints()]].concat())
}

/// Runs a command that netsy has printed in a shell, and confirms its plan. The command must name the lone node.
fn paste(nodes: &Nodes, command: &serde_json::Value) -> String {
    let command = command.as_str().expect("a command");
    assert!(command.contains(nodes.endpoints().trim_start_matches("http://")), "{command}");

    let script = format!("netsy() {{ \"$0\" \"$@\"; }}; echo y | {command}");
    let output = Command::new("bash").arg("-c").arg(script).arg(Kind::Netsy.binary()).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn backup(source: &Nodes, to: &Path) -> Result<String, String> {
    backup_with(source, to, &[])
}

fn backup_with(source: &Nodes, to: &Path, flags: &[&str]) -> Result<String, String> {
    run(&[&["backup", "--bucket", &text(source.store()), "--to", &text(to)], flags].concat())
}

/// Reverts every key of `cluster` without asking.
fn revert(cluster: &Nodes, from: impl AsRef<Path>, to: &str, flags: &[&str]) -> Result<String, String> {
    let (from, endpoints) = (text(from), cluster.endpoints());
    run(&[&["revert", "--prefix=", "--yes", "--to", to, "--bucket", &from, "--endpoints", &endpoints], flags].concat())
}

fn read_json(path: impl AsRef<Path>) -> serde_json::Value {
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

fn cluster_file(nodes: &Nodes) -> String {
    let path = nodes.directory().join("cluster.jsonc");
    let config = serde_json::json!({ "cluster_id": "e2e", "storage": { "provider": "file", "path": nodes.store() } });
    std::fs::write(&path, config.to_string()).unwrap();
    text(path)
}

fn restore_into(nodes: &Nodes, from: impl AsRef<Path>, flags: &[&str]) -> Result<String, String> {
    run(&[&["restore", "--from", &text(from), "--config", &cluster_file(nodes)], flags].concat())
}

async fn restored(from: impl AsRef<Path>, flags: &[&str]) -> (Nodes, Client) {
    let mut nodes = Nodes::new(1, "");
    restore_into(&nodes, from, flags).unwrap();
    nodes.start().await;
    let client = nodes.node(1).client().await;
    (nodes, client)
}

/// Revision 0 is the current one.
async fn keys_at(client: &Client, revision: i64) -> Vec<KeyValue> {
    client.range(RangeRequest { revision, ..range([0], [0]) }).await.unwrap().kvs
}

async fn assert_watch_is_compacted(client: &Client, start_revision: i64) {
    let mut watch = client.watch().await;
    watch.add(WatchCreateRequest { start_revision, ..watch_all() }).await;
    let response = watch.next().await;
    assert!(response.canceled && response.compact_revision > start_revision, "{response:?}");
}

/// Sorted, without the file store's own files.
fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = directory.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    let entries = entries.filter(|path| !path.ends_with(".netsy"));
    let mut files: Vec<_> = entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect();
    files.sort();
    files
}

fn manifests(store: &Path) -> Vec<PathBuf> {
    files(&store.join("snapshots")).into_iter().filter(|path| path.ends_with("manifest.json")).collect()
}

/// Alternates rounds of the held snapshots with writes, until `is_done`. Some writes follow the last round.
async fn write_until(nodes: &Nodes, client: &Client, is_done: impl Fn() -> bool) {
    let mut written = 0;
    wait_for("the expected objects", async || {
        nodes.step("snapshots").await;
        for _ in 0..5 {
            client.put(format!("filler/{}", written % 20), written.to_string()).await;
            written += 1;
            // Gives each write a timestamp of its own.
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        is_done()
    })
    .await;
}

fn flip_a_bit(path: &Path) {
    let mut bytes = std::fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

pub(super) fn copy_directory(from: &Path, to: &Path) {
    for file in files(from) {
        let target = to.join(file.strip_prefix(from).unwrap());
        std::fs::create_dir_all(target.parent().unwrap()).unwrap();
        // A running node may have deleted it since.
        let _ = std::fs::copy(&file, target);
    }
}
