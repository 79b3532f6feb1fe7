//! Nodes embedded in the test's process, through the public API alone.

#[path = "../../../testing/timing.rs"]
mod timing;

use netsy::pb::{
    AuthEnableResponse, AuthUserAddRequest, AuthUserAddResponse, AuthUserGrantRoleRequest, AuthUserGrantRoleResponse,
    PutRequest, RangeRequest, WatchCreateRequest,
};
use netsy::{Builder, Code, Embedded, Error, Request};

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use timing::wait_for;

fn builder(directory: &Path, name: &str) -> Builder {
    let bucket = directory.join("bucket");
    let config = format!(r#"{{ "cluster_id": "app", "storage": {{ "provider": "file", "path": {bucket:?} }} }}"#);
    Builder::new(&config, name, directory.join(name)).unwrap()
}

async fn member(directory: &Path, name: &str) -> Embedded {
    builder(directory, name).peers("127.0.0.1:0".parse().unwrap(), None).start().await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_role_serves_writes_reads_watches_and_leases() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = vec![];
    for name in ["a", "b", "c"] {
        nodes.push(member(directory.path(), name).await);
    }
    for (index, node) in nodes.iter().enumerate() {
        let client = node.client();
        let other = nodes[(index + 1) % 3].client();
        let key = format!("key{index}");
        let mut watch =
            other.watch(WatchCreateRequest { key: key.clone().into(), ..Default::default() }).await.unwrap();
        let lease = client.lease_grant(60).await.unwrap().id;
        client
            .put_with(PutRequest { key: key.clone().into(), value: "v".into(), lease, ..Default::default() })
            .await
            .unwrap();
        assert_eq!(other.get(key.clone()).await.unwrap().unwrap(), "v");
        assert_eq!(other.lease_keep_alive(lease).await.unwrap().ttl, 60);
        assert!(watch.next().await.unwrap().created);
        assert_eq!(watch.next().await.unwrap().events[0].kv.as_ref().unwrap().lease, lease);
        other.lease_revoke(lease).await.unwrap();
        assert_eq!(client.get(key).await.unwrap(), None);
    }
    // The first node created the cluster, so this stop transfers leadership.
    let first = nodes.remove(0);
    let mut watch = first.client().watch(WatchCreateRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    first.stop().await.unwrap();
    assert!(watch.next().await.unwrap().created);
    assert_eq!(watch.next().await.unwrap_err().code, Code::Unavailable);
    nodes[0].client().put("after", "transfer").await.unwrap();
    for node in nodes {
        node.stop().await.unwrap();
    }
}

#[tokio::test]
async fn a_stopped_node_frees_its_directory_and_leaves_everything_in_the_bucket() {
    let directory = tempfile::tempdir().unwrap();
    let node = builder(directory.path(), "a").start().await.unwrap();
    let kept_client = node.client();
    kept_client.put("k", "v").await.unwrap();
    let in_use = builder(directory.path(), "a").start().await.err().unwrap();
    assert!(matches!(in_use, Error::Start(_)), "{in_use}");
    node.stop().await.unwrap();
    assert_eq!(kept_client.put("k", "late").await.unwrap_err().code, Code::Unavailable);
    let local_read = RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    assert_eq!(kept_client.range(local_read).await.unwrap_err().code, Code::Unavailable);
    assert_eq!(directory.path().join("a").metadata().unwrap().permissions().mode() & 0o077, 0);

    for name in ["a", "new"] {
        let node = builder(directory.path(), name).start().await.unwrap();
        assert_eq!(node.client().get("k").await.unwrap().unwrap(), "v");
        node.stop().await.unwrap();
    }
}

#[test]
fn dropping_the_runtime_frees_the_directory() {
    let directory = tempfile::tempdir().unwrap();
    let runtime = || tokio::runtime::Runtime::new().unwrap();
    let _never_stopped = runtime().block_on(async {
        let node = builder(directory.path(), "a").start().await.unwrap();
        node.client().put("k", "v").await.unwrap();
        node
    });
    runtime().block_on(wait_for("the directory to be unlocked", async || {
        let Ok(node) = builder(directory.path(), "a").start().await else { return false };
        assert_eq!(node.client().get("k").await.unwrap().unwrap(), "v");
        node.stop().await.unwrap();
        true
    }));
}

#[tokio::test]
async fn embedded_callers_are_authorized_like_any_other() {
    let directory = tempfile::tempdir().unwrap();
    let node = builder(directory.path(), "a").start().await.unwrap();
    let client = node.client();
    let user = AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..Default::default() };
    client.call::<AuthUserAddResponse>(Request::UserAdd(user)).await.unwrap();
    let role = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    client.call::<AuthUserGrantRoleResponse>(Request::UserGrantRole(role)).await.unwrap();
    client.call::<AuthEnableResponse>(Request::AuthEnable(Default::default())).await.unwrap();
    assert_eq!(client.put("k", "v").await.unwrap_err().message, "etcdserver: user name is empty");
    client.login("root", "secret").await.unwrap().put("k", "v").await.unwrap();
    node.stop().await.unwrap();
}

#[tokio::test]
async fn bad_settings_are_errors_that_name_the_value() {
    let directory = tempfile::tempdir().unwrap();
    assert!(Builder::new("{}", "a", "data").err().unwrap().to_string().contains("cluster_id"));
    for level in [0, 99] {
        let error = builder(directory.path(), "a").feature_level_max(level).err().unwrap();
        assert!(matches!(&error, Error::Config(why) if why.contains(&format!("level {level} "))), "{error}");
    }
    let held = builder(directory.path(), "a").feature_level_max(5).unwrap().start().await.err().unwrap();
    assert!(held.to_string().contains("cannot run at feature level 5"), "{held}");
    let peers = async |bind: &str, advertise| {
        builder(directory.path(), "a").peers(bind.parse().unwrap(), advertise).start().await.err().unwrap().to_string()
    };
    assert!(peers("0.0.0.0:0", None).await.contains("0.0.0.0:0 is not a loopback address"));
    assert!(peers("127.0.0.1:0", Some("http://host")).await.contains("\"http://host\" is invalid"));
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    assert!(peers(&address, None).await.contains(&address));
}

#[tokio::test]
async fn a_node_neither_evicts_a_running_namesake_nor_brings_another_clusters_database() {
    let production = tempfile::tempdir().unwrap();
    let staging = tempfile::tempdir().unwrap();
    let running = builder(production.path(), "a").start().await.unwrap();
    let other = builder(staging.path(), "a").start().await.unwrap();
    other.client().put("staging", "1").await.unwrap();
    other.stop().await.unwrap();

    let bucket = production.path().join("bucket");
    let config = format!(r#"{{ "cluster_id": "app", "storage": {{ "provider": "file", "path": {bucket:?} }} }}"#);
    for (directory, refusal) in [("a", "holds another cluster"), ("empty", "will not replace it")] {
        let started = Builder::new(&config, "a", staging.path().join(directory)).unwrap().start().await;
        let error = started.err().expect("refused").to_string();
        assert!(error.contains(refusal), "{error}");
    }
    running.client().put("production", "1").await.unwrap();
    running.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn history_on_the_nodes_disk_follows_the_quota() {
    let directory = tempfile::tempdir().unwrap();
    let bucket = directory.path().join("bucket");
    let storage = format!(r#"{{ "provider": "file", "path": {bucket:?} }}"#);
    let config = format!(r#"{{ "cluster_id": "app", "storage": {storage}, "limits": {{ "db_bytes_max": "1 MiB" }} }}"#);
    let node = Builder::new(&config, "a", directory.path().join("a")).unwrap().start().await.unwrap();
    let word = |at: u64| std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), at).to_le_bytes();
    // 64 KiB that do not compress.
    let value: Vec<u8> = (0..8 << 10).flat_map(word).collect();
    let first_chunk = bucket.join(format!("log/{:020}.netsy", 2));
    // Snapshots run at idle priority, so a busy machine takes any number of writes for the two that are needed.
    let began = std::time::Instant::now();
    for written in 0.. {
        assert!(began.elapsed().as_secs() < 180, "the oldest chunk is still there after {written} writes");
        let put = PutRequest { key: "key".into(), value: value.clone().into(), ..Default::default() };
        let revision = node.client().put_with(put).await.unwrap().header.unwrap().revision;
        let compaction = Request::Compact(netsy::pb::CompactionRequest { revision, physical: true });
        node.client().call::<netsy::pb::CompactionResponse>(compaction).await.unwrap();
        if !first_chunk.exists() {
            assert!(written >= 12, "history was deleted after {written} writes");
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    node.stop().await.unwrap();
}
