//! Nodes start on a restore of their own data with only the location changed, whatever the cluster's name.

use super::sources::save_snapshot;
use super::*;
use crate::cluster::etcd_mode::members::recover_without_disks;
use crate::cluster::etcd_mode::members::{Members, assert_refused, await_log, member, set_store};
use netsy_e2e::{Options, Server};

const READY: &str = "ready to serve client requests";
const SERVER: &str = "server\n--node-id=n1\n--insecure-loopback-only\n--data-dir={data}\n--bind-client={client}\n\
                      --bind-peer={peer}\n--bind-health={health}";

fn server(flags: &[&str]) -> Server {
    let extra_args = flags.iter().map(|flag| flag.to_string()).collect();
    Server::new(Options { template: Some((SERVER, String::new())), extra_args, ..Options::default() })
}

/// A member whose cluster file has these settings.
fn member_with_file(file: &Path, settings: serde_json::Value) -> Server {
    std::fs::write(file, settings.to_string()).unwrap();
    let mut member = member("a", "http", &[]);
    member.options_mut().env.push(("NETSY_CONFIG".into(), text(file)));
    member
}

async fn serve(node: &mut Server, store: &Path) -> Client {
    set_store(node, store);
    node.spawn();
    await_log(node, READY).await;
    node.client().await
}

async fn assert_has_key(node: &mut Server, store: &Path) {
    let client = serve(node, store).await;
    assert_eq!(client.get("key").await.unwrap().value, "value", "{}", store.display());
    client.put("later", "").await;
}

/// Restores each kind of source of `original`, and starts `successor` on it with an empty disk and then with its data.
async fn restore_each_source(mut original: Server, name: &str, successor: impl Fn() -> Server) {
    let directory = tempfile::tempdir().unwrap();
    let [bucket, backup, snapshot] = ["bucket", "backup", "snapshot.db"].map(|name| directory.path().join(name));
    let client = serve(&mut original, &bucket).await;
    client.put("key", "value").await;
    save_snapshot(&client, &snapshot).await;
    drop(client);

    let mut targets = vec![];
    let mut restore = |original: &Server, from: &str, expected: &str| {
        let target = directory.path().join(format!("restored-{}", targets.len()));
        let mut command = netsy(&["restore", "--from", from, "--to", &text(&target)]);
        let output = command.env("NETSY_STORAGE_URL", format!("file://{}", text(&bucket))).output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}\n{}", original.log_tail());
        assert_eq!(read_json(target.join("cluster.json"))["cluster_id"], expected, "{from}");
        targets.push(target);
    };
    restore(&original, &original.url(), "etcd-cluster");
    restore(&original, &text(&snapshot), "etcd-cluster");
    original.stop().await;
    run(&["backup", "--bucket", &text(&bucket), "--to", &text(&backup)]).unwrap();
    for from in [&bucket, &backup, &original.data_dir()] {
        restore(&original, &text(from), name);
    }

    for target in targets {
        let mut node = successor();
        assert_has_key(&mut node, &target).await;
        node.kill();
        assert_has_key(&mut node, &target).await;
    }
}

fn named_member() -> Server {
    member("a", "http", &["--initial-cluster-token=prod"])
}

#[tokio::test]
async fn a_member_with_a_token_starts_on_each_kind_of_restore() {
    restore_each_source(named_member(), "prod", named_member).await;
}

#[tokio::test]
async fn a_member_without_a_token_starts_on_each_kind_of_restore() {
    restore_each_source(named_member(), "prod", || member("a", "http", &[])).await;
}

#[tokio::test]
async fn a_member_whose_file_has_the_default_name_starts_on_each_kind_of_restore() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let successor = || member_with_file(file.path(), serde_json::json!({ "cluster_id": "etcd-cluster" }));
    restore_each_source(named_member(), "prod", successor).await;
}

#[tokio::test]
async fn a_named_server_starts_on_each_kind_of_restore() {
    restore_each_source(server(&["--cluster-id=prod"]), "prod", || server(&["--cluster-id=prod"])).await;
}

#[tokio::test]
async fn a_server_with_the_default_name_starts_on_each_kind_of_restore() {
    restore_each_source(server(&["--cluster-id=prod"]), "prod", || server(&[])).await;
}

#[tokio::test]
async fn members_without_a_token_join_a_restored_cluster_that_has_run() {
    let (source, client) = started(1, "").await;
    client.put("key", "value").await;
    let mut members = Members::new(3, "http", &[]);
    run(&["restore", "--from", &text(source.store()), "--to", &members.storage().1]).unwrap();

    for has_run in [false, true] {
        if has_run {
            recover_without_disks(&mut members.servers).await;
        } else {
            members.start().await;
        }
        members.await_voters(3).await;
        for server in &mut members.servers {
            assert_eq!(server.client().await.get("key").await.unwrap().value, "value");
            let status = || server.command(&["status", "--json", "--endpoints", server.address()]).unwrap_or_default();
            netsy_e2e::eventually("the voters to elect", || status().contains("\"elects_without_bucket\": true")).await;
        }
        for server in &mut members.servers {
            server.stop().await;
            std::fs::remove_dir_all(server.data_dir()).unwrap();
        }
    }
}

#[tokio::test]
async fn a_name_that_differs_is_refused_and_each_remedy_works() {
    let (source, client) = started(1, "").await;
    client.put("key", "value").await;
    let restore = |name: &str| {
        let target = source.directory().join(name);
        let output = run(&["restore", "--from", &text(source.store()), "--to", &text(&target), "--cluster-id", name]);
        (target, output.unwrap())
    };
    let (renamed, output) = restore("other");
    assert!(output.contains("warning: the source's cluster is named e2e, and the restored one other"), "{output}");

    let mut node = server(&["--cluster-id=e2e"]);
    set_store(&mut node, &renamed);
    assert_refused(&mut node, "restore again into an unused prefix with `--cluster-id e2e`").await;
    assert_has_key(&mut node, &restore("e2e").0).await;

    let mut node = named_member();
    set_store(&mut node, &renamed);
    assert_refused(&mut node, "pass `--initial-cluster-token=other`").await;
    node.options_mut().extra_args.push("--initial-cluster-token=other".into());
    assert_has_key(&mut node, &renamed).await;
}

#[tokio::test]
async fn the_default_name_does_not_fit_a_cluster_that_was_not_restored() {
    let (mut source, _) = started(1, "").await;
    source.node(1).stop().await;
    for (mut node, refusal) in [(server(&[]), "correct cluster_id"), (member("n1", "http", &[]), "names a new one")] {
        set_store(&mut node, &source.store());
        assert_refused(&mut node, refusal).await;
    }
}

/// kubeadm leaves every member but the first with the state `existing`.
#[tokio::test]
async fn members_that_once_joined_start_on_a_restore_after_the_first() {
    let (source, client) = started(1, "").await;
    client.put("key", "value").await;
    let mut members = Members::new(3, "http", &[]);
    run(&["restore", "--from", &text(source.store()), "--to", &members.storage().1]).unwrap();

    for (number, server) in members.servers.iter_mut().enumerate() {
        let state = if number == 0 { "new" } else { "existing" };
        server.options_mut().extra_args.push(format!("--initial-cluster-state={state}"));
        server.spawn();
        await_log(server, "node starting").await;
    }
    members.await_voters(3).await;
    for server in &mut members.servers {
        await_log(server, READY).await;
        assert_eq!(server.client().await.get("key").await.unwrap().value, "value");
    }
}

#[tokio::test]
async fn the_target_may_be_a_file_without_a_name() {
    let (source, _) = started(1, "").await;
    let file = source.directory().join("target.jsonc");
    for (flags, expected) in [(&[][..], "e2e"), (&["--cluster-id", "other"], "other")] {
        let target = source.directory().join(expected);
        let settings = serde_json::json!({ "storage": { "provider": "file", "path": target } });
        std::fs::write(&file, settings.to_string()).unwrap();
        run(&[&["restore", "--from", &text(source.store()), "--to", &text(&file)], flags].concat()).unwrap();
        assert_eq!(read_json(target.join("cluster.json"))["cluster_id"], expected);
    }
}

#[tokio::test]
async fn a_restore_beside_a_members_bucket_uses_the_wrapping_key_in_its_file() {
    let directory = tempfile::tempdir().unwrap();
    let [bucket, target, key, file] =
        ["bucket", "target", "key", "member.jsonc"].map(|name| directory.path().join(name));
    run(&["keys", "generate", &text(&key)]).unwrap();
    let settings = serde_json::json!({ "storage": { "encryption_keys": [format!("file:{}", text(&key))] } });
    let mut node = member_with_file(&file, settings);
    serve(&mut node, &bucket).await.put("key", "value").await;
    node.stop().await;

    let output = node.command(&["restore", "--from", &text(&bucket), "--to", &text(&target)]).unwrap();
    assert!(output.contains("It is encrypted"), "{output}");
    std::fs::remove_dir_all(node.data_dir()).unwrap();
    assert_has_key(&mut node, &target).await;
}

mod suite_etcdctl {
    use super::*;
    use netsy_e2e::etcdctl::Etcdctl;

    #[tokio::test]
    async fn servers_keep_their_certificates_on_a_restore_that_has_another_name() {
        let (mut source, client) = started(1, "").await;
        client.put("key", "value").await;
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str| directory.path().join(name);
        let mut nodes = Nodes::with(3, "", |name| {
            vec![
                format!("--tls-ca-cert={}", text(file("ca.crt"))),
                format!("--tls-server-cert={}", text(file(&format!("node-{name}.crt")))),
                format!("--tls-server-key={}", text(file(&format!("node-{name}.key")))),
            ]
        });
        for what in ["ca --cluster-id=e2e", "node n1", "node n2", "node n3", "client app"] {
            let words: Vec<_> = what.split(' ').collect();
            run(&[&["certs"], &words[..], &["--dir", &text(directory.path())]].concat()).unwrap();
        }
        let output = run(&["restore", "--from", &source.node(1).url(), "--to", &text(nodes.store())]).unwrap();
        assert!(output.contains("cluster etcd-cluster "), "{output}");
        run(&["config", "check", "--live", "--config", &cluster_file(&nodes)]).unwrap();

        nodes.spawn();
        let [ca, cert, key] = ["ca.crt", "client-app.crt", "client-app.key"].map(file);
        for number in 1..=3 {
            await_log(nodes.node(number), READY).await;
            let etcdctl = Etcdctl::with_tls(nodes.node(number).address(), &ca, &cert, &key);
            assert_eq!(etcdctl.run(&["get", "key", "--print-value-only"]).trim(), "value");
            assert_eq!(etcdctl.run(&["put", "later", ""]).trim(), "OK");
        }

        // The check of the next start accepts the name too.
        let (endpoints, [ca, cert, key]) = (nodes.endpoints(), [ca, cert, key].map(text));
        let status = ["status", "--check", "--endpoints", &endpoints, "--cacert", &ca, "--cert", &cert, "--key", &key];
        netsy_e2e::retry(60, async || run(&status)).await;
    }
}
