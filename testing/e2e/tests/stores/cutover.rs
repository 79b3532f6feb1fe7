//! `netsy migrate cutover` refuses while netsy could not take or keep what etcd takes. Another netsy stands in for etcd.

use super::conditions::member;
use netsy_e2e::ops::put;
use netsy_e2e::ports::free_address;
use netsy_e2e::{Server, netsy_only, retry};
use netsy_fakestore::{Calls, Dialect, FakeStore, Fault, FaultKind, Op};

const VALUE_BYTES: usize = 100_000;

#[tokio::test(flavor = "multi_thread")]
async fn follow_does_not_connect_to_a_url_that_the_nodes_settings_lack() {
    netsy_only!();
    let store = FakeStore::start(Dialect::S3).await.unwrap();
    let url = format!("http://{}", free_address());
    let mut netsy = member(&store, "netsy", &url, &format!("netsy={url}"));
    let password = tempfile::NamedTempFile::new().unwrap();
    netsy.options_mut().env.extend([
        ("NETSY_MIGRATE_URLS".into(), format!("http://{}", free_address())),
        ("NETSY_MIGRATE_USER".into(), "root".into()),
        ("NETSY_MIGRATE_PASSWORD_FILE".into(), password.path().display().to_string()),
    ]);
    netsy.start_again().await;

    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let from = format!("--from=http://{}", other.local_addr().unwrap());
    let refusal = netsy.command(&["migrate", "follow", &from, "--endpoints", netsy.address()]).unwrap_err();
    assert!(refusal.contains("only to the URLs in its NETSY_MIGRATE_URLS"), "{refusal}");
    other.set_nonblocking(true).unwrap();
    assert!(other.accept().is_err(), "the node has connected");
}

struct Migration {
    etcd: Server,
    netsy: Server,
    /// netsy's, then etcd's.
    stores: [FakeStore; 2],
    /// Has netsy's `cluster.jsonc`, and the `ca.crt` of its store.
    files: tempfile::TempDir,
}

impl Migration {
    /// netsy has these `limits`, and has copied one large value.
    async fn following(limits: &str) -> Self {
        let stores = [FakeStore::start(Dialect::S3).await.unwrap(), FakeStore::start(Dialect::S3).await.unwrap()];
        let [mut netsy, mut etcd] = [("netsy", &stores[0]), ("etcd", &stores[1])].map(|(name, store)| {
            let url = format!("http://{}", free_address());
            let mut server = member(store, name, &url, &format!("{name}={url}"));
            server.options_mut().extra_args.push(format!("--initial-cluster-token={name}"));
            server
        });

        let files = tempfile::tempdir().unwrap();
        let cluster_file = files.path().join("cluster.jsonc");
        let ca_bundle = files.path().join("ca.crt");
        std::fs::write(&cluster_file, format!(r#"{{ "limits": {{ {limits} }} }}"#)).unwrap();
        std::fs::write(&ca_bundle, "").unwrap();
        netsy.options_mut().env.push(("AWS_CA_BUNDLE".into(), ca_bundle.display().to_string()));
        netsy.options_mut().env.push(("NETSY_CONFIG".into(), cluster_file.display().to_string()));
        tokio::join!(etcd.start_again(), netsy.start_again());
        netsy.options_mut().env.pop();

        etcd.client().await.try_put(put("/registry/pods/large", vec![1; VALUE_BYTES])).await.unwrap();
        let migration = Self { etcd, netsy, stores, files };
        migration.migrate(&["follow", &format!("--from=http://{}", migration.etcd.address())]).unwrap();
        migration
    }

    fn migrate(&self, arguments: &[&str]) -> Result<String, String> {
        self.netsy.command(&[&["migrate"], arguments, &["--endpoints", self.netsy.address()]].concat())
    }

    fn cutover(&self, mode: &str) -> Result<String, String> {
        self.migrate(&["cutover", mode, "--skip-client-check", "--max-pause=30s"])
    }

    async fn assert_refused(&self, reason: &str) {
        for mode in ["--dry-run", "--yes"] {
            let refusal = self.cutover(mode).expect_err(mode);
            assert!(refusal.contains(reason), "{mode}: {refusal}");
        }
        self.etcd.client().await.try_put(put("other", "")).await.expect("etcd is not fenced");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cutover_refuses_a_prefix_over_its_quota() {
    netsy_only!();
    let migration = Migration::following(r#""prefix_bytes_max": { "/registry/*/": "64 KiB" }"#).await;
    migration.assert_refused("its quota is 65536: raise limits.prefix_bytes_max").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cutover_refuses_a_value_over_the_request_limit() {
    netsy_only!();
    let migration = Migration::following(r#""request_bytes_max": "64 KiB""#).await;
    migration.assert_refused("refuses writes above 65536: raise limits.request_bytes_max").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cutover_refuses_a_node_that_could_not_restart() {
    netsy_only!();
    let migration = Migration::following("").await;
    for name in ["cluster.jsonc", "ca.crt"] {
        retry(60, async || migration.cutover("--dry-run")).await;

        // No rehearsal has seen the fault yet.
        let file = migration.files.path().join(name);
        let moved = file.with_extension("moved");
        std::fs::rename(&file, &moved).unwrap();
        migration.assert_refused("rehearsal_failed").await;
        std::fs::rename(&moved, &file).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cutover_waits_for_a_bucket_that_works() {
    netsy_only!();
    let migration = Migration::following("").await;
    for calls in [Calls::new(Op::Put, "*"), Calls::all()] {
        retry(60, async || migration.cutover("--dry-run")).await;
        // The node has not met the fault yet.
        migration.stores[0].inject(Fault::new(calls, FaultKind::Rejected(403, "AccessDenied")));
        migration.assert_refused("AccessDenied").await;
        migration.stores[0].clear_faults();
    }
    retry(60, async || migration.cutover("--yes")).await;
    assert!(migration.etcd.client().await.try_put(put("other", "")).await.is_err(), "etcd is fenced");
}
