//! `netsy etcd` on data directories that real etcd and etcdutl wrote.

mod restored;
mod stopped;

use crate::cluster::etcd_mode::members::{Members, assert_refused};
use crate::cluster::etcd_snapshot::{etcdctl, run, tool};
use netsy_e2e::{Server, eventually};
use std::path::Path;
use std::process::Command;

fn use_etcd(server: &mut Server) {
    // An election on a busy machine would fail a write.
    let (options, flags) =
        (server.options_mut(), "--log-level=warn\n--election-timeout=3000\n--heartbeat-interval=300");
    (options.template, options.binary) = (Some((flags, String::new())), Some(tool("etcd")));
}

fn use_netsy(server: &mut Server) {
    let options = server.options_mut();
    (options.template, options.binary) = (Some(("etcd", String::new())), None);
}

/// Starts the servers together, and waits until each serves.
async fn start(servers: &mut [Server], configure: fn(&mut Server)) {
    for server in &mut *servers {
        configure(server);
        server.spawn();
    }
    for server in servers {
        await_serving(server).await;
    }
}

async fn await_serving(server: &mut Server) {
    eventually("it serves", || {
        assert!(server.is_running(), "it exited: {}", server.log_tail());
        let mut get = Command::new(tool("etcdctl"));
        get.args(["--endpoints", server.address(), "--command-timeout=3s", "get", "key"]);
        get.output().unwrap().status.success()
    })
    .await;
}

/// etcd ends by raising SIGTERM again, so the exit status says nothing.
async fn stop(servers: &mut [Server]) {
    for server in servers {
        server.process.stop(std::time::Duration::from_secs(60)).await.unwrap();
    }
}

fn value(server: &Server) -> String {
    etcdctl(server, "get key --print-value-only").trim().to_owned()
}

/// Every key with its revisions, version and lease.
fn contents(server: &Server) -> serde_json::Value {
    let found: serde_json::Value = serde_json::from_str(&etcdctl(server, "get --prefix k -w json")).unwrap();
    serde_json::json!([found["header"]["revision"], found["kvs"]])
}

fn checksums(directory: &Path) -> Vec<u8> {
    let mut find = Command::new("find");
    find.arg(directory).args(["-type", "f", "-exec", "cksum", "{}", "+"]).output().unwrap().stdout
}

fn flag(server: &mut Server, name: &str) -> String {
    server.options_mut().extra_args.iter().find(|flag| flag.starts_with(&format!("--{name}="))).unwrap().clone()
}

/// Replaces the server's data directory by a restored snapshot.
fn restore(server: &mut Server, snapshot: &Path) {
    if server.data_dir().exists() {
        std::fs::remove_dir_all(server.data_dir()).unwrap();
    }
    restore_to(server, snapshot, &server.data_dir());
}

fn restore_to(server: &mut Server, snapshot: &Path, directory: &Path) {
    let flags = ["name", "initial-cluster", "initial-advertise-peer-urls"].map(|name| flag(server, name));
    let (snapshot, directory) = (snapshot.display().to_string(), format!("--data-dir={}", directory.display()));
    run("etcdutl", &["snapshot", "restore", &snapshot, &directory, &flags[0], &flags[1], &flags[2]]);
}

fn bucket(members: &Members) -> std::path::PathBuf {
    members.storage().1.strip_prefix("file://").unwrap().into()
}
