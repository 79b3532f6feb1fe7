//! What service managers, load balancers and start-up scripts expect of etcd.

use super::members::{Members, assert_refused, await_log, member, recover_without_disks};
use netsy_api::etcdserverpb::{MemberAddRequest, MemberRemoveRequest};
use netsy_e2e::nodes::Nodes;
use netsy_e2e::ports::free_address;
use netsy_e2e::{Server, eventually};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// The notifications that have arrived.
fn received(inbox: &UnixDatagram) -> Vec<String> {
    let mut buffer = [0; 256];
    inbox.set_nonblocking(true).unwrap();
    std::iter::from_fn(|| inbox.recv(&mut buffer).ok().map(|n| String::from_utf8_lossy(&buffer[..n]).into_owned()))
        .collect()
}

fn notifies(server: &mut Server, socket: String) {
    server.options_mut().env.push(("NOTIFY_SOCKET".into(), socket));
}

#[tokio::test]
async fn a_member_reports_readiness_only_once_its_cluster_serves() {
    let (mut members, directory) = (Members::new(2, "http", &[]), tempfile::tempdir().unwrap());
    let path = directory.path().join("notify");
    let inbox = UnixDatagram::bind(&path).unwrap();
    notifies(&mut members.servers[0], path.display().to_string());
    members.servers[0].spawn();
    await_log(&mut members.servers[0], "cluster_waits_for_members").await;
    assert!(!received(&inbox).contains(&"READY=1".to_owned()));
    members.servers[1].spawn();
    eventually("READY=1", || received(&inbox).contains(&"READY=1".to_owned())).await;
    members.servers[0].client().await.put("key", "value").await;
    // The entry point of Bitnami's image waits for this line.
    let line = "established TCP streaming connection";
    eventually(line, || members.servers[1].whole_log().contains(line)).await;
    members.servers[0].stop().await;
    assert_eq!(received(&inbox), ["STOPPING=1"]);
}

#[tokio::test]
async fn a_slow_start_of_netsy_server_extends_the_timeout_on_an_abstract_socket() {
    let (mut nodes, name) = (Nodes::new(1, ""), format!("netsy-test-{}", std::process::id()));
    let inbox = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    notifies(nodes.node(1), format!("@{name}"));
    nodes.node(1).options_mut().env.push(("NETSY_TEST_STORE_LATENCY".into(), "500ms".into()));
    nodes.spawn();
    let mut all = vec![];
    eventually("READY=1", || {
        all.extend(received(&inbox));
        all.contains(&"READY=1".to_owned())
    })
    .await;
    assert!(all.iter().filter(|state| *state == "EXTEND_TIMEOUT_USEC=30000000").count() >= 2, "{all:?}");
}

#[tokio::test]
async fn a_snapshot_claims_a_version_that_etcd_3_6_starts_on() {
    let mut server = member("a", "http", &[]);
    server.start_again().await;
    let file = server.data_dir().join("saved.db");
    netsy_e2e::etcdctl::Etcdctl::new(&server).run(&["snapshot", "save", file.to_str().unwrap()]);
    let claim = b"storageVersion3.6.0";
    assert!(std::fs::read(file).unwrap().windows(claim.len()).any(|bytes| bytes == claim));
}

#[tokio::test]
async fn health_checks_get_etcds_statuses() {
    let mut server = member("a", "http", &[]);
    server.start_again().await;
    let requests = [
        ("OPTIONS /", 200),
        ("OPTIONS /health", 200),
        ("OPTIONS /any", 200),
        ("HEAD /metrics", 200),
        ("HEAD /health", 405),
        ("POST /metrics", 200),
        ("POST /readyz", 405),
        ("HEAD /livez", 405),
        ("HEAD /version", 405),
    ];
    for (request, status) in requests {
        use std::io::{Read, Write};
        let (mut socket, mut line) = (std::net::TcpStream::connect(server.address()).unwrap(), [0; 12]);
        write!(socket, "{request} HTTP/1.0\r\n\r\n").unwrap();
        socket.read_exact(&mut line).unwrap();
        assert_eq!(String::from_utf8_lossy(&line[9..]), status.to_string(), "{request}");
    }
}

#[tokio::test]
async fn the_bucket_may_be_named_by_an_etcd_variable() {
    let bucket = tempfile::tempdir().unwrap();
    let variable = |name: &str, prefix| (name.to_owned(), format!("file://{}{prefix}", bucket.path().display()));
    let mut first = member("a", "http", &[]);
    first.options_mut().env.push(variable("ETCD_NETSY_STORAGE_URL", ""));
    first.start_again().await;
    first.client().await.put("key", "value").await;
    assert!(!first.whole_log().contains("ETCD_NETSY_STORAGE_URL is unknown"));
    first.stop().await;

    let mut replacement = member("a", "http", &[]);
    let both = [variable("NETSY_STORAGE_URL", ""), variable("ETCD_NETSY_STORAGE_URL", "/other")];
    replacement.options_mut().env.extend(both);
    assert_refused(&mut replacement, "have different values").await;
    replacement.options_mut().env.pop();
    recover_without_disks(std::slice::from_mut(&mut replacement)).await;
    assert!(replacement.client().await.get("key").await.is_some());
}

#[tokio::test]
async fn the_cluster_file_may_be_named_by_an_etcd_variable() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, r#"{"cluster_id": "Not Valid"}"#).unwrap();
    let mut server = member("a", "http", &[]);
    server.options_mut().env.push(("ETCD_NETSY_CONFIG".into(), file.path().display().to_string()));
    assert_refused(&mut server, "Not Valid").await;
}

/// Supervisors rely on the limit to add one machine at a time.
#[tokio::test]
async fn a_learner_beyond_max_learners_is_refused() {
    let mut members = Members::new(1, "http", &["--max-learners=1".into()]);
    members.start().await;
    let mut cluster = members.servers[0].client().await.cluster();
    let learner = || MemberAddRequest { peer_ur_ls: vec![format!("http://{}", free_address())], is_learner: true };
    let id = cluster.member_add(learner()).await.unwrap().into_inner().member.unwrap().id;
    let refusal = cluster.member_add(learner()).await.unwrap_err();
    assert_eq!(
        (refusal.code(), refusal.message()),
        (tonic::Code::FailedPrecondition, "etcdserver: too many learner members in cluster")
    );
    cluster.member_remove(MemberRemoveRequest { id }).await.unwrap();
    cluster.member_add(learner()).await.unwrap();
}
