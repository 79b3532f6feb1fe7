//! `load`: the clients of a scenario, and its check, on a cluster that somebody else runs. Who runs it says on standard
//! input what happens, a line each, and is answered on standard output with a line of JSON (`scripts/day-in-operations`):
//!
//! - `put KEY VALUE`: another client is about to write this. Nobody is answered.
//! - `started NODE`: the process of this node, a number from 1, is about to begin another life. Nobody is answered.
//! - `look`: what the clients saw since the last look.
//! - `end NODE...`: these nodes run, and nothing is wrong any more. The clients end, the nodes are read, and all that was
//!   done and seen is judged.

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

/// Number of the client that others speak for.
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

/// Until told to end, or nobody is left to tell.
pub async fn run(args: LoadArgs) -> Result<()> {
    args.files.install()?;
    let mut nodes = Vec::new();
    for endpoint in &args.endpoints {
        let host = endpoint.strip_prefix("https://").unwrap_or(endpoint);
        let address = host.to_socket_addrs().with_context(|| format!("--endpoints: {endpoint}"))?.next();
        let address = address.with_context(|| format!("--endpoints: {endpoint} has no address"))?;
        nodes.push(NodeView { address, starts: Arc::default() });
    }
    // Compactions by the age of what was written are the cluster's own.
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

/// From 0.
fn number(node: &str, shared: &Shared) -> Result<usize> {
    let number: usize = node.parse().with_context(|| format!("{node:?} is no node's number"))?;
    ensure!((1..=shared.nodes.len()).contains(&number), "there is no node {number}");
    Ok(number - 1)
}

/// Its outcome is for that client to judge; here it explains a revision.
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
