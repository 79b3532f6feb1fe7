//! The harness for checks in other languages. docs/internals/testing.md describes the protocol.

use anyhow::{Context, Result, bail};
use clap::Parser;
use netsy_harness::net::Net;
use netsy_harness::proxy::Mode;
use netsy_harness::{Cluster, CommandLine, Directory, Kind, Server, Spec, Store, StoreKind, name};
use serde_json::{Value, json};
use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::signal::unix::{SignalKind, signal};

/// Starts a cluster on loopback, prints its endpoints as one line of JSON, and runs commands from standard input until
/// that closes.
#[derive(Parser)]
#[command(name = "netsy-harness")]
struct Cli {
    /// The server binary; by default the netsy beside this one.
    #[arg(long, env = "NETSY_BIN")]
    program: Option<PathBuf>,
    /// Which server that is.
    #[arg(long, value_enum, default_value = "netsy")]
    server: Kind,
    /// How netsy is started.
    #[arg(long, value_enum, default_value = "server")]
    command_line: CommandLine,
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    #[arg(long, value_enum, default_value = "file")]
    store: StoreKind,
    /// Where the fake store or SeaweedFS listens; by default a free loopback port.
    #[arg(long, default_value = "127.0.0.1:0")]
    store_address: SocketAddr,
    /// Gives the nodes this process's AWS credentials instead of the test keys, for a bucket named in --config.
    #[arg(long, requires = "config")]
    inherit_credentials: bool,
    /// Uses mutual TLS for clients and peers (not `netsy dev`).
    #[arg(long)]
    tls: bool,
    /// The netsy binary that creates the certificates of an etcd cluster; by default the netsy beside this one.
    #[arg(long)]
    certs_program: Option<PathBuf>,
    /// JSON to merge into the cluster file (`netsy server` only).
    #[arg(long, value_parser = str::parse::<Value>)]
    config: Option<Value>,
    /// Interval between watch progress notifications (`netsy dev` and etcd's flags only).
    #[arg(long)]
    progress_interval: Option<String>,
    /// Database size that raises NOSPACE (`netsy dev` and etcd's flags only).
    #[arg(long)]
    quota_bytes: Option<u64>,
    /// Keeps all files here instead of in a temporary directory.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// More arguments for every node.
    #[arg(last = true)]
    node_args: Vec<String>,
}

fn main() -> Result<()> {
    let cli = Cli::parse();
    let runtime = tokio::runtime::Runtime::new()?;
    // Nodes are started on this thread, so they die with the process even after SIGKILL.
    let result = runtime.block_on(async {
        let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        tokio::select! {
            result = serve(cli) => result,
            _ = terminate.recv() => Ok(()),
            _ = interrupt.recv() => Ok(()),
        }
    });
    // A pending read of standard input cannot be cancelled.
    runtime.shutdown_background();
    result
}

async fn serve(cli: Cli) -> Result<()> {
    let mut cluster = create(cli).await?;
    cluster.start_all().await?;
    writeln!(std::io::stdout(), "{}", describe(&cluster))?;
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let response = execute(&mut cluster, &line).await;
        writeln!(std::io::stdout(), "{}", response.unwrap_or_else(|error| json!({ "error": format!("{error:#}") })))?;
    }
    Ok(())
}

async fn create(cli: Cli) -> Result<Cluster> {
    let netsy = std::env::current_exe()?.with_file_name("netsy");
    let binary = cli.program.unwrap_or_else(|| netsy.clone());
    let mut spec = Spec { command_line: cli.command_line, tls: cli.tls, ..Spec::new(cli.server, &binary, cli.nodes) };
    spec.certs_binary = cli.certs_program.or((cli.server == Kind::Etcd).then_some(netsy));
    spec.config = cli.config.unwrap_or_default();
    spec.options.progress_interval = cli.progress_interval.map(|interval| &*interval.leak());
    spec.options.quota_bytes = cli.quota_bytes;
    spec.options.extra_args = cli.node_args;
    let directory = match &cli.dir {
        Some(path) => Directory::at(path)?,
        None => Directory::temporary_in(&std::env::temp_dir())?,
    };
    let store = Store::start(cli.store, cli.store_address, directory.path()).await?;

    let mut cluster = Cluster::new(&spec, directory, Net::loopback(), store)?;
    if cli.inherit_credentials {
        for node in &mut cluster.nodes {
            node.options_mut().env.retain(|(name, _)| !name.starts_with("AWS_"));
        }
    }
    Ok(cluster)
}

fn describe(cluster: &Cluster) -> Value {
    let nodes: Vec<Value> = cluster.nodes.iter().enumerate().map(|(index, node)| describe_node(index, node)).collect();
    let tls = cluster.certificates.as_ref().map(|certificates| {
        let [ca, cert, key] = certificates.client();
        json!({ "ca": ca, "cert": cert, "key": key })
    });
    json!({ "nodes": nodes, "tls": tls, "storage": cluster.store.config() })
}

fn describe_node(index: usize, node: &Server) -> Value {
    json!({
        "name": name(index),
        "url": node.url(),
        "client": node.address(),
        "health": node.health_address(),
        "pid": node.process.pid(),
        "log": node.process.log(),
        "data": node.data_dir(),
    })
}

async fn execute(cluster: &mut Cluster, line: &str) -> Result<Value> {
    match line.split_whitespace().collect::<Vec<_>>()[..] {
        [command @ ("start" | "ready" | "stop" | "kill"), node] => {
            let index = (0..cluster.nodes.len()).find(|index| name(*index) == node);
            let index = index.with_context(|| format!("there is no node {node:?}"))?;
            // A restart must not hide a crash.
            cluster.nodes[index].process.check()?;
            match command {
                "start" => cluster.start(index)?,
                "ready" => cluster.ready(index).await?,
                "stop" => cluster.stop(index, true).await?,
                _ => cluster.nodes[index].process.kill()?,
            }
            return Ok(describe_node(index, &cluster.nodes[index]));
        }
        ["primary"] => {
            let index = cluster.primary().await.context("no node is the Primary")?;
            return Ok(describe_node(index, &cluster.nodes[index]));
        }
        ["check"] => {
            cluster.store.check()?;
            cluster.nodes.iter_mut().try_for_each(|node| node.process.check())?;
        }
        ["pause", "store"] => cluster.store.set(Mode::Hang)?,
        ["resume", "store"] => cluster.store.heal(),
        _ => bail!("unknown command {line:?}: use start|ready|stop|kill NODE, primary, check, or pause|resume store"),
    }
    Ok(json!({}))
}
