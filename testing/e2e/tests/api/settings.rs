//! Flags, variables and cluster files as people write them, through the real binary.

use netsy_e2e::{Kind, Options, Server, netsy_only};
use serde_json::{Value, json};
use std::process::Command;
use std::time::Duration;

const ARGS: &str = "server\n--config={config}\n--bind-client=http://{client}\n--bind-peer={peer}\n\
                    --bind-health={health}\n--insecure-loopback-only";

fn cluster_file(path: &str) -> Value {
    json!({ "cluster_id": "c", "storage": { "provider": "file", "path": path } })
}

/// Paths are relative to the server's own temporary directory.
fn options(config: &Value, variables: &[(&str, &str)]) -> Options {
    let defaults = [("NETSY_NODE_ID", "n1"), ("NETSY_DATA_DIR", "node"), ("NETSY_LOG", "warning\r")];
    Options {
        template: Some((ARGS, config.to_string())),
        env: defaults.iter().chain(variables).map(|&(name, value)| (name.into(), value.into())).collect(),
        ..Options::default()
    }
}

/// Runs a command with only these variables set. Returns whether it succeeded, and everything it printed.
fn netsy(arguments: &[&str], variables: &[(&str, &str)]) -> (bool, String) {
    let mut command = Command::new(Kind::Netsy.binary());
    let output = command.args(arguments).env_clear().envs(variables.iter().copied()).output().unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

async fn stopped_server_with_a_key() -> Server {
    let mut server = Server::start_with(options(&cluster_file("store"), &[])).await;
    server.client().await.put("key", "kept").await;
    server.stop().await;
    server
}

#[tokio::test]
async fn a_dotted_prefix_applies_to_new_clusters_and_never_moves_an_existing_one() {
    netsy_only!();
    let mut server = stopped_server_with_a_key().await;
    let store = server.data_dir().with_file_name("store");
    let mut config = cluster_file("store");
    config["storage.key_prefix"] = "team".into();
    *server.options_mut() = options(&config, &[("NETSY_DATA_DIR", "new-disk")]);
    server.start_again().await;
    assert_eq!(server.client().await.get("key").await.unwrap().value, "kept");
    assert!(server.log_since_start().contains("already has data in \"store/\""), "{}", server.log_tail());
    assert!(!store.join("team").exists());
    server.stop().await;

    config["cluster_id"] = "other".into();
    *server.options_mut() = options(&config, &[("NETSY_DATA_DIR", "other-disk")]);
    server.start_again().await;
    assert_eq!(server.client().await.get("key").await, None);
    server.stop().await;

    // Two different clusters of one name: the node must not pick one.
    netsy_e2e::nodes::edit_object(&store.join("team/cluster.json"), |manifest| manifest["cluster_id"] = "c".into());
    config["cluster_id"] = "c".into();
    *server.options_mut() = options(&config, &[]);
    server.spawn();
    server.try_await_ready(Duration::from_secs(60)).await.unwrap_err();
    assert!(server.log_since_start().contains("exists both in"));
}

#[tokio::test]
async fn directories_with_stray_whitespace_stay_in_use() {
    netsy_only!();
    let mut server = stopped_server_with_a_key().await;
    let home = server.data_dir().with_file_name("");
    std::fs::rename(home.join("store"), home.join("store ")).unwrap();
    std::fs::rename(home.join("node"), home.join("node\r")).unwrap();
    *server.options_mut() = options(&cluster_file("store "), &[("NETSY_DATA_DIR", "node\r")]);
    server.start_again().await;
    assert_eq!(server.client().await.get("key").await.unwrap().value, "kept");
    assert!(!home.join("store").exists() && !home.join("node").exists());
    let log = server.log_since_start();
    assert!(log.contains("NETSY_DATA_DIR \"node\\r\"") && log.contains("storage.path"), "{log}");
}

#[tokio::test]
async fn a_node_named_after_its_host_starts_from_a_crlf_environment_file() {
    netsy_only!();
    let variables = [
        ("NETSY_NODE_ID", "IP-10-0--1_a.eu-central-1.compute.example.\r"),
        ("NETSY_DATA_DIR", " node\r"),
        ("NETSY_TLS_CA_CERT", "\r"),
        ("NETSY_LOG_FORMAT", "JSON\r"),
        ("NETSY_ADVERTISE_CLIENT", "http://a.example:1, http://b.example:2\r"),
    ];
    let mut server = Server::start_with(options(&cluster_file("store "), &variables)).await;
    server.client().await.put("key", "kept").await;
    server.stop().await;
    assert!(server.data_dir().with_file_name("store").exists());
    std::fs::remove_dir_all(server.data_dir().with_file_name("node")).unwrap();
    server.start_again().await;
    let client = server.client().await;
    assert_eq!(client.get("key").await.unwrap().value, "kept");
    let members = client.cluster().member_list(netsy_api::etcdserverpb::MemberListRequest::default()).await;
    let member = members.unwrap().into_inner().members.remove(0);
    assert_eq!(member.name, "ip-10-0--1_a.eu-central-1.compute.example");
    assert_eq!(member.client_ur_ls, ["http://a.example:1", "http://b.example:2"]);
}

#[test]
fn variables_apply_or_are_reported_by_name() {
    netsy_only!();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("cluster.jsonc");
    std::fs::write(&path, cluster_file("store").to_string()).unwrap();
    let check = |name, value| {
        let data_dir = ("NETSY_DATA_DIR", directory.path().to_str().unwrap());
        let variables = [("NETSY_CONFIG", path.to_str().unwrap()), ("NETSY_NODE_ID", "n1"), data_dir, (name, value)];
        netsy(&["server", "--check", "--quorum= 0", "--insecure-loopback-only\r"], &variables)
    };
    for (name, value) in [("NETSY_BIND_PEER", ""), ("NETSY_BIND_PEER", "2380"), ("NETSY_PORT", "tcp://10.0.0.1:2379")] {
        assert_eq!(check(name, value), (true, "the configuration of node n1 is valid\n".to_owned()));
    }
    for (name, value, valid) in [
        ("NETSY_DATADIR", "data", false),
        ("NETSY_DATA_DIR", "~/data", true),
        ("NETSY_BIND_ELECTION", ":8443", true),
        ("NETSY_DEBUG", "maybe", true),
        ("NETSY_LOG", "inof", true),
        ("NETSY_ADVERTISE_PEER", "a.example:1,b.example:1", true),
        ("NETSY_ADVERTISE_CLIENT", "http://0.0.0.0:2379", true),
        ("ETCD_DATA_DIR", "data", true),
        ("NETSY_DATA_DIR", "a\u{1b}[2Jb", false),
        ("NETSY_BIND_CLIENT", ":1,:2", false),
        ("NETSY_BIND_CLIENT", "https://127.0.0.1:1", false),
        ("NETSY_NODE_ID", "../n1", false),
        ("NETSY_NODE_ID", "a..b", false),
    ] {
        let (succeeded, output) = check(name, value);
        assert!(
            succeeded == valid && output.contains(name) && !output.contains('\u{1b}'),
            "{name}={value:?}: {output}"
        );
    }
    assert!(netsy(&["server", "--help"], &[("NETSY_DEBUG", "true")]).1.contains("[default: debug]"));
}

#[test]
fn an_unknown_variable_stops_whatever_configures_a_cluster() {
    netsy_only!();
    // Each line has another mistake too, so that no node could start.
    let commands: [&[&str]; 5] =
        [&["server"], &["dev", "--nodes=many"], &["etcd", "--force-new-cluster"], &["config", "check"], &["restore"]];
    for name in ["NETSY_CONFIG_FILE", "ETCD_NETSY_CONFIG_FILE"] {
        let variables = [(name, "secret")];
        for command in commands {
            let (succeeded, output) = netsy(command, &variables);
            let advice = format!("{name} is unknown (the nearest known variable is {})", name.replace("_FILE", ""));
            assert!(!succeeded && output.contains(&advice) && !output.contains("secret"), "{command:?}: {output}");
            assert!(netsy(&[command[0], "--help"], &variables).0, "{command:?}");
        }
        assert!(netsy(&["etcd", "--version"], &variables).0);
    }
}

#[tokio::test]
async fn commands_fall_back_to_the_variables_of_etcds_client() {
    netsy_only!();
    let server = Server::start().await;
    let list = format!(" ,{},\r", server.address());
    let endpoints = ("ETCDCTL_ENDPOINTS", list.as_str());
    assert!(netsy(&["member", "list"], &[endpoints, ("NETSY_ENDPOINTS", "")]).0);
    let tls = [endpoints, ("ETCDCTL_CACERT", "no.pem"), ("ETCDCTL_CERT", "no.pem"), ("ETCDCTL_KEY", "no.pem")];
    assert!(netsy(&["member", "list"], &tls).1.contains("no.pem"));
    assert!(netsy(&["member", "list"], &tls[..3]).1.contains("ETCDCTL_KEY"));
    assert!(netsy(&["member", "list", "--endpoints", server.address()], &tls).0);
    let ca_flag = netsy(&["member", "list", "--cacert=other.pem"], &tls[..3]);
    assert!(ca_flag.1.contains("ETCDCTL_KEY"), "a CA flag leaves the key pair to the variables: {ca_flag:?}");
}

#[tokio::test]
async fn status_on_the_health_port_does_not_log_in() {
    netsy_only!();
    let server = Server::start_with(options(&cluster_file("store"), &[])).await;
    for user in ["root:secret", "root"] {
        let (succeeded, output) = netsy(&["status", "--endpoints", server.health_address()], &[("ETCDCTL_USER", user)]);
        assert!(succeeded && output.contains("reported by n1") && !output.contains("secret"), "{output}");
    }
}

#[test]
fn completions_cover_subcommands_and_flags() {
    netsy_only!();
    for shell in ["bash", "zsh", "fish"] {
        let (succeeded, script) = netsy(&["completions", shell], &[]);
        assert!(succeeded && script.contains("move-primary") && script.contains("advertise-peer"), "{shell}");
    }
}

#[test]
fn a_location_that_ends_in_a_comment_is_refused_with_the_remedy() {
    netsy_only!();
    let directory = tempfile::tempdir().unwrap();
    let meant = directory.path().join("store").display().to_string();
    let path = format!("{meant} # production");
    let url = format!("file://{path}");
    let data_dir = format!("--data-dir={}/data", directory.path().display());
    let refusals = || {
        [
            netsy(&["config", "check", "--etcd", "--", &data_dir], &[("NETSY_STORAGE_URL", &url)]),
            netsy(&["config", "check", "--etcd"], &[("ETCD_DATA_DIR", &path)]),
            netsy(&["config", "check", "--config", &url], &[]),
            netsy(&["get", "key", "--at", "latest"], &[("ETCD_NETSY_STORAGE_URL", &url)]),
            netsy(&["backup", "--bucket", &directory.path().display().to_string(), "--to", &path], &[]),
        ]
    };

    for (succeeded, printed) in refusals() {
        assert!(!succeeded && printed.contains("put the comment on a line of its own"), "{printed}");
    }
    assert_eq!(directory.path().read_dir().unwrap().count(), 0);

    std::fs::create_dir_all(format!("{path}/log")).unwrap();
    for (succeeded, printed) in refusals() {
        assert!(!succeeded && printed.contains(&format!("rename it to {meant:?}")), "{printed}");
    }

    let (_, printed) = netsy(&["config", "check", "--config", "s3://user:SECRET@bucket # production"], &[]);
    assert!(printed.contains("# comment") && !printed.contains("SECRET"), "{printed}");
}
