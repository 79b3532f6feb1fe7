//! `load`: runs a scenario's clients and checks against a cluster that another process manages.
//!
//! The manager (`scripts/day-in-operations`) writes one command per line to standard input. `look` and `end` each print
//! one line of JSON.
//!
//! - `put KEY VALUE`: another client is about to write this.
//! - `started NODE`: this node, numbered from 1, is about to restart.
//! - `look`: reports what the clients saw since the last `look`.
//! - `end NODE...`: these nodes are running and all faults have ended. Stops the clients, reads the nodes and checks
//!   the history.

use crate::clients::Clients;
use crate::record::{Recorder, Shared, UNITS_PER_SECOND};
use crate::run::{assemble, last_client, last_look, longest_pause};
use crate::scenario::Workload;
use crate::{connection, kept};
use anyhow::{Context, Result, bail, ensure};
use netsy_harness::NodeView;
use netsy_harness::ops;
use netsy_harness::random::Random;
use netsy_history::{Op, Outcome, Refusal, Report, Request};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::ToSocketAddrs;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::io::{AsyncBufReadExt, BufReader};

/// The client number for writes that `put` announces.
const OTHER_CLIENT: u32 = 2_000;

/// The cluster, and who asks it.
#[derive(clap::Args, Clone, Debug)]
pub struct LoadArgs {
    /// Client addresses of all nodes there will ever be, https://HOST:PORT; the first one runs.
    #[arg(long, required = true, value_delimiter = ',')]
    endpoints: Vec<String>,
    #[command(flatten)]
    files: connection::Files,
}

/// Processes commands until standard input closes.
pub async fn run(args: LoadArgs) -> Result<()> {
    args.files.install()?;
    let mut nodes = Vec::new();
    for endpoint in &args.endpoints {
        let host = endpoint.strip_prefix("https://").unwrap_or(endpoint);
        let address = host.to_socket_addrs().with_context(|| format!("--endpoints: {endpoint}"))?.next();
        let address = address.with_context(|| format!("--endpoints: {endpoint} has no address"))?;
        nodes.push(NodeView { address, starts: Arc::default() });
    }
    // The cluster's automatic compaction is the only one.
    let workload = Workload { clients: 12, compactions: false, ..Workload::default() };
    let shared = Shared::new(nodes);
    let mut reader = last_client(&shared);
    kept::grant(&mut reader, 0).await?;
    let mut clients = Some(Clients::start(&shared, &workload, 0, &mut Random::new(Random::seed_of_run())));
    let mut looked = shared.now();
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let words: Vec<&str> = line.split(' ').collect();
        match words[..] {
            ["put", key, value] => shared.add(of_another(key, value)),
            ["started", node] => {
                shared.nodes[number(node, &shared)?].starts.fetch_add(1, Ordering::SeqCst);
            }
            ["look"] => {
                let now = shared.now();
                println!("{}", seen(&shared, looked, now));
                looked = now;
            }
            ["end", ref nodes @ ..] => {
                let nodes = nodes.iter().map(|node| number(node, &shared)).collect::<Result<Vec<_>>>()?;
                let clients = clients.take().context("end: they have ended")?;
                println!("{}", end(clients, &mut reader, &nodes).await?);
            }
            _ => bail!("{line:?} is no command: put KEY VALUE, started NODE, look, or end NODE..."),
        }
    }
    Ok(())
}

/// Converts a node number, counted from 1, to an index.
fn number(node: &str, shared: &Shared) -> Result<usize> {
    let number: usize = node.parse().with_context(|| format!("{node:?} is no node's number"))?;
    ensure!((1..=shared.nodes.len()).contains(&number), "there is no node {number}");
    Ok(number - 1)
}

/// Another client's put. That client checks its outcome; here it only explains a revision.
fn of_another(key: &str, value: &str) -> Op {
    let request = Request::Put(ops::put(key, value));
    Op { client: OTHER_CLIENT, node: 1, session: 0, invoked: 0, returned: 0, request, outcome: Outcome::Unknown }
}

fn seen(shared: &Shared, from: u64, to: u64) -> Value {
    let ops = shared.returned_since(from);
    let mut acknowledged: Vec<u64> = ops.iter().filter(|op| op.wrote()).map(|op| op.returned).collect();
    let writes = acknowledged.len();
    acknowledged.extend([from, to]);
    let pause = longest_pause(acknowledged).map_or(0, |(pause, _)| pause);
    let mut failed: BTreeMap<String, u64> = shared.told_unknown().into_iter().collect();
    for op in &ops {
        if let Outcome::Refused(Refusal::Other(why)) = &op.outcome {
            *failed.entry(why.clone()).or_default() += 1;
        }
    }
    json!({ "writes": writes, "pause_s": pause as f64 / UNITS_PER_SECOND as f64, "failed": failed })
}

async fn end(mut clients: Clients, reader: &mut Recorder, nodes: &[usize]) -> Result<Value> {
    clients.stop().await?;
    let (head, states) = last_look(reader, nodes).await?;
    let mut report = Report::default();
    let records = clients.watched(Some(head), &mut report).await?;
    let history = assemble(&reader.shared, records, states, head, true, &mut report);
    report.extend(history.check());
    let wrong = if report.is_empty() { String::new() } else { report.to_string() };
    Ok(json!({ "operations": history.ops.len(), "revisions": history.log.steps.len(), "wrong": wrong }))
}
