//! `netsy dev`: runs a development node or cluster in one directory.

use super::dev_log;
use super::dev_nodes::{self, Cluster};
use super::run_node::{self, Started};
use super::terminal::say;
use crate::config::{self, document};
use crate::logs::{self, LogArgs, LogFormat};
use anyhow::{Context, anyhow, ensure};
use clap::Args;
use netsy::launch::Listen;
use netsy_api::ids::NodeId;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

#[derive(Args)]
pub struct DevArgs {
    /// Directory for the object store (`store`) and the local database (`node`).
    #[arg(long, default_value = "./netsy-data", value_name = "DIR")]
    data_dir: PathBuf,
    /// Number of nodes, each in its own process.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=i64::from(dev_nodes::NODES_MAX)))]
    nodes: u16,
    /// Loopback address for clients. With --nodes, each node takes two consecutive ports from here on.
    #[arg(long, default_value = "127.0.0.1:2379", value_name = "HOST:PORT", value_parser = listen_address)]
    listen_client: SocketAddr,
    /// Additional loopback address for health checks and metrics.
    #[arg(long, value_name = "HOST:PORT", value_parser = listen_address)]
    listen_health: Option<SocketAddr>,
    /// Minimum disks that must hold a write to acknowledge it before upload; 1 behaves like a single etcd. The
    /// default is 2. Only `netsy cluster set` lowers it for an existing data directory.
    #[arg(long, value_name = "N", conflicts_with = "config")]
    copies_min: Option<usize>,
    /// Cluster file to take all settings from, except storage.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Log level (error, warn, info, debug, trace), or a filter like "info,netsy_objects=debug". By default, a single
    /// node prints only warnings, errors and its readiness, and log files and JSON use info.
    #[arg(long, env = "NETSY_LOG", value_name = "FILTER")]
    log: Option<String>,
    /// Log format.
    #[arg(long, env = "NETSY_LOG_FORMAT", value_enum, ignore_case = true, default_value = "text")]
    log_format: LogFormat,
}

impl DevArgs {
    /// The filter that the user chose, or else the default of `netsy server`.
    fn logs(&self) -> LogArgs {
        let log = self.log.clone().unwrap_or_else(|| logs::default_level().to_owned());
        LogArgs { log, log_format: self.log_format }
    }
}

fn listen_address(text: &str) -> anyhow::Result<SocketAddr> {
    let address = text.strip_prefix("http://").unwrap_or(text).trim_end_matches('/');
    let port = address.strip_prefix("localhost:").or(address.strip_prefix(':')).unwrap_or(address);
    let loopback = port.parse().map(|port: u16| SocketAddr::from(([127, 0, 0, 1], port)));
    loopback.or(address.parse()).context("write one loopback address, like 127.0.0.1:2379")
}

/// With several nodes, each logs to a file.
pub fn start_log(args: &DevArgs) -> anyhow::Result<()> {
    let mut chosen = args.logs();
    if args.nodes > 1 {
        return logs::start(&chosen);
    }
    // Only someone who writes a filter needs the modules' names.
    let names_modules = chosen.log != "info";
    if args.log.is_none() && chosen.log == "info" && chosen.log_format == LogFormat::Text {
        // Scripts wait for the event `ready`.
        chosen.log = format!("warn,{}=info", run_node::LOG_TARGET);
    }
    dev_log::start(&chosen, names_modules)
}

pub fn run(args: DevArgs) -> anyhow::Result<()> {
    let result = serve(args);
    dev_log::release();
    result
}

fn serve(args: DevArgs) -> anyhow::Result<()> {
    crate::input::refuse_comment("--data-dir", &args.data_dir.to_string_lossy())?;
    logs::config_warnings(crate::input::path_warning("--data-dir", &args.data_dir).as_slice());
    for address in std::iter::once(args.listen_client).chain(args.listen_health) {
        ensure!(
            address.ip().is_loopback(),
            "{address} is not a loopback address: netsy dev serves without TLS, so it listens on 127.0.0.1 or [::1] only"
        );
    }
    if let Some(copies_min) = args.copies_min {
        ensure!((1..=100).contains(&copies_min), "--copies-min {copies_min}: must be from 1 to 100");
    }

    std::fs::create_dir_all(&args.data_dir).with_context(|| format!("data directory {}", args.data_dir.display()))?;
    let data_dir =
        args.data_dir.canonicalize().with_context(|| format!("data directory {}", args.data_dir.display()))?;

    let settings = settings(&args, &data_dir.join("store"))?;
    let source = args.config.as_deref().unwrap_or(Path::new("(built in)"));
    let loaded = config::from_json(&settings).map_err(|problems| anyhow!(config::in_file(source, &problems)))?;
    logs::config_warnings(&loaded.warnings);
    let mut cluster = loaded.config;

    if args.nodes > 1 {
        ensure!(
            args.listen_health.is_none(),
            "--listen-health cannot be used with --nodes: each node serves health checks on its client port"
        );

        let path = data_dir.join("cluster.jsonc");
        let text = format!("// Written by `netsy dev --nodes {}` at each start.\n{settings:#}\n", args.nodes);
        std::fs::write(&path, text).with_context(|| format!("writing {}", path.display()))?;
        return dev_nodes::run(&Cluster {
            data_dir,
            display_dir: args.data_dir.clone(),
            config: path,
            nodes: args.nodes,
            listen_client: args.listen_client,
            drain_timeout: cluster.drain_timeout,
            voters_max: cluster.keys.voters_max,
            logs: args.logs(),
        });
    }

    cluster.storage.extra_latency = run_node::store_latency_from_environment()?;
    let node_id = NodeId::new("dev-1").map_err(|e| anyhow!("{e}"))?;
    let listen = Listen { client: Some(args.listen_client), health: args.listen_health, ..Listen::new(node_id) };
    let start = listen.next_start(&cluster, &data_dir.join("node"));
    let launch = listen.prepare(cluster, start)?;
    run_node::run(launch, &listen, &|started| print_welcome(started, &args.data_dir))
}

/// The cluster file's settings, with its storage replaced by the directory `store`.
fn settings(args: &DevArgs, store: &Path) -> anyhow::Result<Value> {
    let mut warnings = vec![];
    let mut settings = match &args.config {
        Some(path) => {
            let root = document::load(path).map_err(|e| anyhow!(config::in_file(path, &[e])))?;
            document::expand_dotted_keys(&root, &mut warnings)
        }
        None => built_in_settings(args.copies_min),
    };

    let store = store.to_str().with_context(|| format!("--data-dir {:?} is not valid UTF-8", args.data_dir))?;
    let mut storage = json!({ "provider": "file", "path": store });
    // These do not depend on the store, and ignoring them would leave it unencrypted.
    let encryption_settings = ["encryption_keys", "encryption_required"];
    for key in encryption_settings.into_iter().filter(|key| !settings["storage"][key].is_null()) {
        storage[key] = settings["storage"][key].clone();
    }
    if !settings["storage"].is_null() && settings["storage"] != storage {
        warnings.push(format!("the storage section has no effect on `netsy dev`, which stores objects in {store:?}; only its encryption keys apply"));
    }
    settings["storage"] = storage;

    if let Some(Value::Object(replication)) = settings.get_mut("replication")
        && replication.remove("read_lease").is_some()
    {
        warnings.push("replication.read_lease has no effect on `netsy dev`".to_owned());
    }

    logs::config_warnings(&warnings);
    Ok(settings)
}

fn built_in_settings(copies_min: Option<usize>) -> Value {
    let mut settings = json!({ "cluster_id": "dev" });
    if let Some(copies_min) = copies_min {
        settings["replication"] = json!({ "copies_min": copies_min });
    }
    settings
}

fn print_welcome(started: &Started, data_dir: &Path) {
    // The node keeps serving even if standard output is closed.
    if let Err(error) = say(&welcome(started, data_dir)) {
        tracing::warn!(event = "welcome_not_printed", "{error:#}");
    }
    dev_log::release();
}

fn welcome(started: &Started, data_dir: &Path) -> String {
    let Started { client, survives, .. } = started;
    format!(
        "netsy {version}: one node for development, serving the etcd v3 API on {client}\n\n\
         \x20 object store   {store}    the permanent copy of everything\n\
         \x20 database       {node}     delete it while netsy is stopped: it is restored from the store\n\
         \x20 durability     {survives}\n\
         \x20 status         http://{client}/    in a browser; netsy status --endpoints {client} in a terminal\n\
         \x20 health         http://{client}/health   metrics http://{client}/metrics\n\
         \x20 log            follows below; with --log info, it has more than warnings and errors\n\n\
         Try:  etcdctl --endpoints={client} put hello world\n\
         \x20     etcdctl --endpoints={client} get hello\n\
         \x20     netsy dev --nodes 3    instead of this one: a cluster, to try failover by hand\n\n\
         Ctrl-C stops it; the same command resumes with the same data.\n",
        version = netsy::version::FULL,
        store = data_dir.join("store").display(),
        node = data_dir.join("node").display(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Dev {
        #[command(flatten)]
        args: DevArgs,
    }

    #[test]
    fn copies_min_conflicts_with_a_cluster_file() {
        let copies = |line: &[&str]| Dev::try_parse_from(line).map(|dev| dev.args.copies_min);
        assert_eq!(copies(&["dev", "--config", "a.jsonc"]).expect("valid"), None);
        assert_eq!(copies(&["dev", "--copies-min", "1"]).expect("valid"), Some(1));
        let refused = copies(&["dev", "--config", "a.jsonc", "--copies-min", "1"]).expect_err("the file decides");
        assert!(refused.to_string().contains("--copies-min"), "{refused}");
    }

    #[test]
    fn commands_in_the_welcome_message_use_the_nodes_endpoint() {
        let client = SocketAddr::from(([127, 0, 0, 1], 3379));
        let text = welcome(&Started { client, survives: String::new() }, Path::new("data"));
        for command in ["netsy status", "put hello", "get hello"] {
            let line = text.lines().find(|line| line.contains(command)).expect(command);
            assert!(line.contains("--endpoints") && line.contains("127.0.0.1:3379"), "{line}");
        }
    }
}
