//! `netsy top`: what loads the cluster. Each node counts the requests that it receives, and this command merges the tables.

use super::member_names::MemberNames;
use super::node_client::NodeArgs;
use super::node_connection::Connected;
use super::output::base64;
use super::status_text::{aligned, binary_size, seconds};
use super::terminal::say;
use super::undo::identity::running_identity;
use super::usage::explain_unknown_call;
use anyhow::{Context, ensure};
use clap::Args;
use netsy_api::operator::{ClusterRequest, ClusterView, NodeView, RequestLoad, TopRequest, TopResponse};
use netsy_api::printable::escaped;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::BTreeMap;

#[derive(Args)]
pub struct TopArgs {
    /// What to rank by.
    #[arg(long, value_name = "WHAT", default_value = "time", value_parser = ["time", "requests", "bytes"])]
    sort: String,
    /// The most rows to list; the others are added up.
    #[arg(long, value_name = "N", default_value_t = 20)]
    limit: usize,
    /// Print JSON, with prefixes in base64.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    node: NodeArgs,
}

/// The tables of the nodes that responded, and the errors of the others.
struct Collected {
    tables: Vec<TopResponse>,
    missing: Vec<(String, String)>,
}

pub fn run(args: &TopArgs) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    let collected = runtime.block_on(collect(&args.node))?;
    let rows = merge(&collected.tables, &args.sort, args.limit);
    let names = MemberNames::fetch(&args.node);
    if args.json {
        return say(&format!("{:#}\n", to_json(&collected, &rows, &names)));
    }
    say(&format_top(&collected, &rows, &names))
}

async fn collect(args: &NodeArgs) -> anyhow::Result<Collected> {
    let first = args.connect().await?;
    let table = fetch(&first).await.with_context(|| format!("node at {}", first.endpoint))?;
    let view: ClusterView = first.call("/netsy.operator.Operator/Cluster", &ClusterRequest {}).await?;
    let others: Vec<&NodeView> =
        view.nodes.iter().filter(|node| !node.stopped && node.node_id != table.node_id).collect();
    let fetches = others.iter().map(|node| fetch_member(args, &first, &table.cluster_id, node));
    let responses = futures::future::join_all(fetches).await;
    let mut collected = Collected { tables: vec![table], missing: vec![] };
    for (node, response) in others.iter().zip(responses) {
        match response {
            Ok(table) => collected.tables.push(table),
            Err(error) => collected.missing.push((node.node_id.clone(), format!("{error:#}"))),
        }
    }
    Ok(collected)
}

async fn fetch(node: &Connected) -> anyhow::Result<TopResponse> {
    let response = node.call::<TopResponse>("/netsy.operator.Operator/Top", &TopRequest {}).await;
    response.map_err(|error| explain_unknown_call(error, "top"))
}

async fn fetch_member(
    args: &NodeArgs,
    first: &Connected,
    cluster_id: &str,
    member: &NodeView,
) -> anyhow::Result<TopResponse> {
    ensure!(!member.client_urls.is_empty(), "it advertises no client URL");
    let mut node = args.for_member(&member.client_urls).connect().await?;

    // Every node accepts the token, so one login is enough. The user did not name this URL, so check it first.
    if first.token.is_some() {
        let url = &node.endpoint;
        ensure!(!(args.has_tls() && url.starts_with("http://")), "its client URL {url} would expose the login token");
        let is_member = running_identity(&node).await? == running_identity(first).await?;
        ensure!(is_member, "its client URL {url} does not lead to this cluster");
        node.token.clone_from(&first.token);
    }

    let table = fetch(&node).await?;
    // The URL may be that of a load balancer, or a loopback address.
    ensure!(
        table.cluster_id == cluster_id && table.node_id == member.node_id,
        "its client URL {} leads to node {} of cluster {}",
        node.endpoint,
        table.node_id,
        table.cluster_id
    );
    Ok(table)
}

/// At most `limit` rows, heaviest first, and then one without a method for the rest.
fn merge(tables: &[TopResponse], sort: &str, limit: usize) -> Vec<RequestLoad> {
    let mut merged: BTreeMap<(String, String, Vec<u8>), RequestLoad> = BTreeMap::new();
    let mut rest = RequestLoad::default();
    for row in tables.iter().flat_map(|table| &table.rows) {
        if row.method.is_empty() {
            rest.add_load(row);
        } else {
            let key = (row.method.clone(), row.caller.clone(), row.prefix.to_vec());
            merged.entry(key).and_modify(|sum| sum.add_load(row)).or_insert_with(|| row.clone());
        }
    }

    let mut rows: Vec<RequestLoad> = merged.into_values().collect();
    rows.sort_by_key(|row| {
        Reverse(match sort {
            "requests" => row.requests,
            "bytes" => row.request_bytes + row.response_bytes,
            _ => row.micros,
        })
    });

    for row in rows.iter().skip(limit) {
        rest.add_load(row);
    }
    rows.truncate(limit);
    if rest.requests > 0 {
        rows.push(rest);
    }
    rows
}

fn format_top(collected: &Collected, rows: &[RequestLoad], names: &MemberNames) -> String {
    let nodes: Vec<&str> = collected.tables.iter().map(|table| names.name(&table.node_id)).collect();
    let window_ms = collected.tables.iter().map(|table| table.window_ms).max().unwrap_or(0);
    let mut out = format!("requests to {} in the last {} s\n", nodes.join(", "), window_ms.div_ceil(1_000));
    for (node, error) in &collected.missing {
        out.push_str(&format!("not included: {}: {error}\n", names.name(node)));
    }

    if rows.is_empty() {
        out.push_str("  none\n");
        return out;
    }

    let head = ["  TIME", "REQUESTS", "FAILED", "RECEIVED", "SENT", "METHOD", "CALLER", "PREFIX"];
    let mut lines = vec![head.map(str::to_owned).to_vec()];
    for row in rows {
        lines.push(vec![
            format!("  {}", seconds(row.micros as f64 / 1e6)),
            row.requests.to_string(),
            row.failures.to_string(),
            binary_size(row.request_bytes),
            binary_size(row.response_bytes),
            if row.method.is_empty() { "(others)".to_owned() } else { escaped(row.method.as_bytes()) },
            escaped(row.caller.as_bytes()),
            escaped(&row.prefix),
        ]);
    }
    out.push_str(&aligned(lines));
    out
}

fn to_json(collected: &Collected, rows: &[RequestLoad], names: &MemberNames) -> Value {
    let nodes: Vec<Value> = collected
        .tables
        .iter()
        .map(|table| json!({ "node": table.node_id, "name": names.name(&table.node_id), "window_ms": table.window_ms }))
        .collect();
    let missing: Vec<Value> = collected
        .missing
        .iter()
        .map(|(node, error)| json!({ "node": node, "name": names.name(node), "error": error }))
        .collect();
    let row = |row: &RequestLoad| {
        json!({
            "method": row.method,
            "caller": row.caller,
            "prefix": base64(&row.prefix),
            "requests": row.requests,
            "failures": row.failures,
            "request_bytes": row.request_bytes,
            "response_bytes": row.response_bytes,
            "micros": row.micros,
        })
    };
    let rows: Vec<Value> = rows.iter().map(row).collect();
    json!({ "nodes": nodes, "missing": missing, "rows": rows })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(method: &str, requests: u64, micros: u64) -> RequestLoad {
        RequestLoad {
            method: method.to_owned(),
            caller: "a\u{1b}".to_owned(),
            requests,
            micros,
            ..RequestLoad::default()
        }
    }

    #[test]
    fn the_tables_of_all_nodes_are_merged_without_losing_a_request() {
        let table = |rows: Vec<RequestLoad>| TopResponse { rows, ..TopResponse::default() };
        let tables = vec![
            table(vec![load("Put", 10, 1), load("Range", 1, 50), load("", 5, 0)]),
            table(vec![load("Put", 20, 1), load("Txn", 2, 9)]),
        ];
        let ranked = |sort: &str, limit: usize| -> Vec<String> {
            merge(&tables, sort, limit).iter().map(|row| format!("{} {}", row.method, row.requests)).collect()
        };
        assert_eq!(ranked("time", 9), ["Range 1", "Txn 2", "Put 30", " 5"]);
        assert_eq!(ranked("requests", 1), ["Put 30", " 8"]);
        let rows = merge(&tables, "time", 9);
        let text = format_top(
            &Collected { tables, missing: vec![("n3".to_owned(), "down".to_owned())] },
            &rows,
            &MemberNames::default(),
        );
        assert!(text.contains("not included: n3: down\n") && !text.contains('\u{1b}'), "{text}");
    }
}
