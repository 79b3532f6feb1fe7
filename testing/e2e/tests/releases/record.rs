//! Records a release's archives with that release's binary.

use super::ALL;
use super::archive::{Archive, KEY_FILE, LAST_STATE, MEMBERS, RELEASES, Setup, UPLOADED_STATE, released_binary, tar};
use super::state::{COMPACTED, ROOT_PASSWORD, State, members, root};
use crate::cluster::auth::user::User;
use crate::cluster::repair::files;
use netsy_api::authpb::permission::Type;
use netsy_api::etcdserverpb as pb;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::{eventually, ops, served};
use std::path::Path;
use std::process::Command;

const LEASE: i64 = 7;

/// Records the archives that are missing, from the binaries in `NETSY_RELEASED_BIN`.
#[tokio::test]
async fn every_archive_is_recorded() {
    for archive in RELEASES.lines().flat_map(Archive::all_of) {
        if !archive.path().exists() {
            record(&archive, &released_binary(archive.release)).await;
        }
    }
}

async fn record(archive: &Archive, binary: &Path) {
    let mut nodes = archive.nodes(binary);
    let directory = nodes.directory().to_owned();
    if archive.is_encrypted() {
        nodes.run_netsy(&["keys", "generate", &directory.join(KEY_FILE).display().to_string()]).expect("a key");
    }
    start(&mut nodes).await;

    write_keys(&mut nodes, archive.setup).await;
    if archive.has_users() {
        write_users(&root(nodes.node(1)).await, archive.setup).await;
    }
    save(&directory, MEMBERS, &members(nodes.node(1)).await);
    let mut state = State::read(nodes.node(1)).await;
    save(&directory, UPLOADED_STATE, &state);

    // A graceful stop uploads everything.
    for number in ALL {
        nodes.node(number).stop().await;
    }
    if archive.has_backup() {
        let bucket = format!("--bucket=file://{}", nodes.store().display());
        let backup = format!("--to=file://{}", directory.join("backup").display());
        nodes.run_netsy(&["backup", &bucket, &backup]).expect("a backup");
        archive.restore(&nodes, &directory.join("restored"));
    }

    if archive.setup == Setup::Killed {
        state = write_and_kill(&mut nodes).await;
    }
    save(&directory, LAST_STATE, &state);

    let mut pack = Command::new("tar");
    pack.args(["--exclude=server.log", "--exclude=config.jsonc", "--exclude=restore.json", "--numeric-owner"]);
    tar(pack.arg("-czf").arg(archive.path()).arg(".").current_dir(directory));
}

/// Starts the nodes, and waits until all are voters.
async fn start(nodes: &mut Nodes) {
    nodes.start().await;
    nodes.await_voters(3).await;
}

/// Writes a history with a compaction, a deletion, leases and binary data, partly in a snapshot and partly after it.
async fn write_keys(nodes: &mut Nodes, setup: Setup) {
    let client = nodes.node(1).client().await;
    for round in 0..30 {
        client.put(format!("rw/{}", round % 8), format!("value {round}")).await;
    }
    client.compact(COMPACTED, false).await.expect("a compaction");

    // Switching to `quorum` 0 uploads the log, so that the snapshot is due. etcd mode has the default threshold.
    if setup != Setup::EtcdMode {
        for quorum in ["0", "-1"] {
            nodes.command(1, &["cluster", "set", "--quorum", quorum]).expect("set");
        }
        eventually("a snapshot", || !files(&nodes.store().join("snapshots"), ".json").is_empty()).await;
    }

    client.grant(100_000, LEASE).await;
    client.try_put(pb::PutRequest { lease: LEASE, ..ops::put("leased", "value") }).await.expect("a put");
    client.grant(100_000, LEASE + 1).await;
    client.revoke(LEASE + 1).await.expect("a revocation");

    let writes =
        vec![ops::op(ops::put([0xff, 0], [0, 1, 0xfe])), ops::op(ops::put("empty", "")), ops::op(ops::delete("rw/0"))];
    client.txn(ops::txn(vec![], writes, vec![])).await.expect("a transaction");
}

async fn write_users(admin: &User, setup: Setup) {
    admin.add_user("root", ROOT_PASSWORD).await;
    admin.add_user("alice", "password-of-alice").await;
    admin.change("RoleAdd", pb::AuthRoleAddRequest { name: "app".into() }).await;
    admin.grant_role("root", "root").await;
    admin.grant_role("alice", "app").await;

    admin.grant(Type::Readwrite, "rw/", "rw0").await;
    admin.grant(Type::Write, "w/", "w0").await;
    admin.grant(Type::Read, "z", "\0").await;
    admin.revoke("w/", "w0").await;

    if setup == Setup::Stopped {
        admin.change("AuthEnable", ()).await;
    }
}

/// Restarts the cluster, and kills it after a write that it has not uploaded. Returns its last state.
async fn write_and_kill(nodes: &mut Nodes) -> State {
    start(nodes).await;
    let client = nodes.node(1).client().await;

    // A Primary uploads at once until the voters have caught up.
    let primary = nodes.primary().await;
    served(nodes.node(primary), 60, "/metrics", "netsy_primary_write_path{path=\"quorum\"} 1").await;
    let chunks = files(&nodes.store().join("log"), "").len();
    client.put("on-disks-only", "value").await;

    let state = State::read(nodes.node(1)).await;
    nodes.node(primary).kill();
    nodes.kill_all();
    assert_eq!(files(&nodes.store().join("log"), "").len(), chunks, "the last write was uploaded");
    state
}

fn save(directory: &Path, name: &str, value: &impl serde::Serialize) {
    std::fs::write(directory.join(name), serde_json::to_vec_pretty(value).expect("JSON")).expect("write");
}
