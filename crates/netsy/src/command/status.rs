//! `netsy status`: the status page in a terminal. Any node serves the data, on its client or health port.

use super::all_clear::{self, is_primary_too_old, judge, tolerance};
use super::backup::output::escaped;
use super::member_names::MemberNames;
use super::node_client::NodeArgs;
use super::node_connection::CallError;
use super::terminal::{format_time, say};
use super::usage;
use anyhow::{Context, bail};
use clap::Args;
use netsy_api::operator::{PrefixesRequest, PrefixesResponse, UsageRequest, UsageResponse};
use netsy_api::printable;
use serde_json::Value;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between the two samples from which rates are computed.
const PAUSE: Duration = Duration::from_secs(1);
/// With authentication enabled, the request for prefixes waits for a Primary. The rest of the status must not.
const PREFIXES_TIMEOUT: Duration = Duration::from_secs(5);
/// How long `--check` and `--can-stop` wait for their evidence. A new Primary begins its first bucket check after five
/// seconds, a restart check may dial for five seconds, and a replica reads the voters every two seconds.
const VERDICT_WAIT_MAX: Duration = Duration::from_secs(15);
const UNKNOWN: &str = "unknown";

#[derive(Args)]
pub struct StatusArgs {
    /// Print the raw status as JSON, without sampling rates for a second.
    #[arg(long)]
    json: bool,
    /// Fail on any problem, or unless a recent check found the bucket restorable.
    #[arg(long)]
    check: bool,
    /// Fail unless the cluster keeps serving without this node.
    #[arg(long, value_name = "NODE", conflicts_with = "check")]
    can_stop: Option<String>,
    #[command(flatten)]
    node: NodeArgs,
}

pub fn run(args: &StatusArgs) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    runtime.block_on(async {
        if args.check {
            return check(args).await;
        }
        if let Some(name) = &args.can_stop {
            return can_stop(args, name).await;
        }
        let first = fetch(&args.node).await?;
        if args.json {
            return say(&format!("{first:#}\n"));
        }
        tokio::time::sleep(PAUSE).await;
        let mut second = fetch(&args.node).await?;
        MemberNames::of(&second).apply(&mut second);
        say(&format_status(&first, &second))?;
        // After the samples, so that the scan does not distort the latency.
        let largest = tokio::time::timeout(PREFIXES_TIMEOUT, largest_prefixes(&args.node)).await;
        let late = format!("  unavailable: no response within {PREFIXES_TIMEOUT:?}; `netsy usage` waits longer\n");
        say(&format!("\nlargest prefixes\n{}", largest.unwrap_or(late)))
    })
}

async fn largest_prefixes(node: &NodeArgs) -> String {
    let fetch = async {
        let node = node.connect().await?;
        let listed = match node.call::<UsageResponse>(usage::PATH, &UsageRequest::default()).await {
            Ok(response) => usage::prefix_table(&response),
            Err(error) if CallError::is_unimplemented(&error) => {
                let path = "/netsy.operator.Operator/Prefixes";
                prefixes_by_keys(&node.call::<PrefixesResponse>(path, &PrefixesRequest {}).await?)
            }
            Err(error) => return Err(error),
        };
        anyhow::Ok(listed)
    };
    fetch.await.unwrap_or_else(|error| {
        format!("  unavailable (needs the client port and permission to read every key): {error:#}\n")
    })
}

/// Returns the status, and the nodes that have made no restart check since the command `began`. Each request for the
/// status makes the nodes check again.
async fn fetch_with_unchecked(node: &NodeArgs, began: Instant) -> anyhow::Result<(Value, Vec<String>)> {
    let age_max = began.elapsed();
    let status = fetch(node).await?;
    let unchecked = all_clear::without_recent_restart_check(&status, age_max);
    Ok((status, unchecked))
}

async fn check(args: &StatusArgs) -> anyhow::Result<()> {
    let began = Instant::now();
    let (mut status, unchecked) = loop {
        let (status, unchecked) = fetch_with_unchecked(&args.node, began).await?;
        let lacks_only_verdict = list(&status["trouble"]).is_empty()
            && status["bucket"]["verdict"]["state"] == UNKNOWN
            && !is_primary_too_old(&status);
        let is_complete = unchecked.is_empty() && !lacks_only_verdict;
        if is_complete || began.elapsed() >= VERDICT_WAIT_MAX {
            break (status, unchecked);
        }
        tokio::time::sleep(PAUSE).await;
    };

    if args.json {
        say(&format!("{status:#}\n"))?;
    } else {
        MemberNames::of(&status).apply(&mut status);
        say(&(problems(&status) + &warnings(&status) + &tolerance(&status)))?;
    }
    judge(&status)?;
    all_clear::require_restart_checks(&unchecked)?;
    if args.json { Ok(()) } else { say(&format!("no problems; restorable {}\n", restorable(&status["bucket"]))) }
}

async fn can_stop(args: &StatusArgs, name: &str) -> anyhow::Result<()> {
    let began = Instant::now();
    // A node keeps the reports of the others for a second, so those in the first status may predate this command.
    fetch(&args.node).await?;
    let (status, mut unchecked) = loop {
        tokio::time::sleep(PAUSE).await;
        let (mut status, unchecked) = fetch_with_unchecked(&args.node, began).await?;
        for (id, client_urls) in all_clear::unreported(&status) {
            all_clear::add_own_status(&mut status, &id, fetch(&args.node.for_member(&client_urls)).await);
        }

        let is_complete = unchecked.is_empty() && !all_clear::is_unconfirmed(&status);
        if is_complete || began.elapsed() >= VERDICT_WAIT_MAX {
            break (status, unchecked);
        }
    };

    if args.json {
        say(&format!("{status:#}\n"))?;
    } else {
        say(&(problems(&status) + &warnings(&status) + &tolerance(&status)))?;
    }

    let id = MemberNames::of(&status).id(name);
    all_clear::can_stop(&status, &id)?;
    unchecked.retain(|node| all_clear::stop_rests_on(&status, &id, node));
    all_clear::require_restart_checks(&unchecked)?;
    if args.json { Ok(()) } else { say(&format!("{name} can be stopped\n")) }
}

/// A problem can quote the response of a store or a key service.
fn problems(status: &Value) -> String {
    let mut out = String::new();
    for problem in list(&status["trouble"]) {
        out.push_str(&format!("PROBLEM: {}\n", printable::line(text(problem))));
    }
    out
}

/// The conditions that are no problems, and so are not in the status's list of problems.
fn warnings(status: &Value) -> String {
    let mut out = String::new();
    for condition in all_clear::conditions(status).unwrap_or_default() {
        if !condition.is_problem() {
            let line = format!("WARNING: node {} reports: {}", condition.node, condition.sentence());
            out.push_str(&format!("{}\n", printable::line(&line)));
        }
    }
    out
}

fn slow_nodes(status: &Value) -> String {
    let line = |slow: &Value| {
        printable::line(&format!("SLOW: node {}: {}", text(&slow["node"]), text(&slow["why"]))).to_string()
    };
    list(&status["slow"]).iter().map(|slow| format!("\n{}\n", line(slow))).collect()
}

pub(super) async fn fetch(node: &NodeArgs) -> anyhow::Result<Value> {
    let (endpoint, code, body) = node.get("/status").await?;
    let response: Option<Value> = serde_json::from_slice(&body).ok();
    if let Some(why) = response.as_ref().and_then(|response| response["starting"].as_str()) {
        bail!("node at {endpoint} has not started yet: {why}");
    }

    if code.is_success()
        && let Some(status) = response
    {
        return Ok(status);
    }
    bail!("node at {endpoint} returned {code} instead of its status: is it netsy, and not of an older release?")
}

/// Formats a status, with rates since the previous sample.
fn format_status(before: &Value, now: &Value) -> String {
    let cluster = &now["cluster"];
    let mut out = format!(
        "cluster {}, term {}, revision {}, reported by {}: Primary {}, Elector {}\n",
        text(&cluster["id"]),
        number(&cluster["term"]),
        number(&cluster["revision"]),
        text(&now["seen_by"]),
        cluster["primary"].as_str().unwrap_or("none"),
        text(&cluster["elector"]),
    );
    if let Some(survives) = cluster["survives"].as_str() {
        out.push_str(&format!("{survives}\n"));
    }
    out.push_str(&tolerance(now));
    if cluster["elections"] == "voters" {
        let needs = if cluster["elects_without_bucket"] == true {
            "without the bucket"
        } else {
            "but need the bucket at present"
        };
        out.push_str(&format!("the voters elect the Primary, {needs}\n"));
    }
    if cluster["electorate"]["why"].is_string() {
        let who = if cluster["electorate"]["who"] == "elector" { "only the Elector" } else { "nobody" };
        out.push_str(&format!("{who} may elect now: {}\n", text(&cluster["electorate"]["why"])));
    }
    if let Some(key) = cluster["encryption"]["key"].as_str() {
        let plaintext = if cluster["encryption"]["plaintext_remains"] == true {
            "older plaintext remains"
        } else {
            "no plaintext remains"
        };
        out.push_str(&format!("the bucket is encrypted with data key {}, and {plaintext}\n", key.escape_debug()));
    }
    if let Some(state) = cluster["migration"]["state"].as_str() {
        out.push_str(&format!("migration from etcd: {}\n", state.escape_debug()));
    }
    let findings = problems(now) + &warnings(now);
    if !findings.is_empty() {
        out.push_str(&format!("\n{findings}"));
    }
    out.push_str(&slow_nodes(now));
    let head = ["NODE", "ROLE", "CONNECTED", "LAG", "UPLOAD LAG", "VERSION", "CLIENT URLS"];
    let nodes = list(&now["nodes"]).iter().map(|node| node_row(node, &now["seen_by"]));
    out.push_str(&format!("\n{}", aligned(std::iter::once(head.map(str::to_owned).to_vec()).chain(nodes).collect())));
    let facts = [
        ("database", size(&now["database"])),
        ("contents", contents(&now["database"])),
        ("writes", writes(before, now)),
        ("bucket", bucket(&now["bucket"])),
        ("restorable", restorable(&now["bucket"])),
    ];
    out.push_str(&format!("\n{}", aligned(facts.map(|(name, fact)| vec![name.to_owned(), fact]).into())));
    out.push_str(&usage::quota_table(&now["database"]["prefix_quotas"]));
    out.push_str("\nrecent elections\n");
    let elections: Vec<_> = list(&now["elections"]).iter().map(election).collect();
    out.push_str(&if elections.is_empty() { "  none since this node started\n".into() } else { aligned(elections) });
    out.push_str("\nrecent snapshots\n");
    let snapshots: Vec<_> = list(&now["bucket"]["snapshots"]).iter().map(snapshot).collect();
    out.push_str(&match (snapshots.is_empty(), now["bucket"]["snapshots"].is_null()) {
        (false, _) => aligned(snapshots),
        (true, true) => "  unknown: the bucket has not been listed yet\n".into(),
        (true, false) => "  none yet\n".into(),
    });
    out
}

pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or(UNKNOWN)
}

fn number(value: &Value) -> String {
    value.as_i64().map_or_else(|| UNKNOWN.to_owned(), |n| n.to_string())
}

fn span(value: &Value) -> String {
    value.as_f64().map_or_else(|| UNKNOWN.to_owned(), seconds)
}

pub(super) fn seconds(seconds: f64) -> String {
    if seconds < 0.01 {
        format!("{:.1} ms", seconds * 1000.0)
    } else if seconds < 1.0 {
        format!("{:.0} ms", seconds * 1000.0)
    } else if seconds < 120.0 {
        format!("{seconds:.1} s")
    } else {
        format!("{:.0} min", seconds / 60.0)
    }
}

/// Aligns rows in columns, two spaces apart.
pub(super) fn aligned(rows: Vec<Vec<String>>) -> String {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column| rows.iter().filter_map(|row| row.get(column)).map(|text: &String| text.chars().count()).max();
    let widths: Vec<usize> = (0..columns).map(|column| width(column).unwrap_or(0)).collect();
    let mut out = String::new();
    for row in &rows {
        let line: String = row.iter().zip(&widths).map(|(text, width)| format!("{text:width$}  ")).collect();
        out.push_str(line.trim_end());
        out.push('\n');
    }
    out
}

fn role(node: &Value) -> String {
    let roles =
        [("primary", "Primary"), ("voter", "voter"), ("voter_lost", "voter, database lost"), ("stopped", "stopped")];
    let role = roles.iter().find(|(field, _)| node[*field] == true).map_or("learner", |(_, role)| *role);
    format!("{role}{}", if node["elector"] == true { ", Elector" } else { "" })
}

fn node_row(node: &Value, seen_by: &Value) -> Vec<String> {
    let connected = if node["name"] == *seen_by {
        "this node"
    } else if node["connected"] == true {
        "yes"
    } else {
        "no"
    };
    // A report is slightly stale, so the lag is an upper bound.
    let at_most = node["known_by"] == "report" && node["lag_entries"] != 0;
    let behind = match node["lag_entries"].as_u64() {
        Some(entries) => format!("{}{entries} entries", if at_most { "at most " } else { "" }),
        None => UNKNOWN.to_owned(),
    };
    let oldest = match node["unarchived_entries"].as_u64() {
        Some(0) => "none".to_owned(),
        _ => span(&node["unarchived_seconds"]),
    };
    let clients: Vec<&str> = list(&node["client_urls"]).iter().map(text).collect();
    let release = node["version"].as_str().unwrap_or("?").to_owned();
    vec![text(&node["name"]).to_owned(), role(node), connected.to_owned(), behind, oldest, release, clients.join(",")]
}

/// The write rate and latency between two samples.
fn writes(before: &Value, now: &Value) -> String {
    let then = &before["writes"];
    let counted = &now["writes"];
    let since = |name: &str| Some(counted[name].as_f64()? - then[name].as_f64()?);
    let took = now["up_ms"].as_f64().zip(before["up_ms"].as_f64()).map(|(now, then)| (now - then) / 1000.0);
    let same = before["seen_by"] == now["seen_by"];
    let (Some(took), Some(entries)) = (took.filter(|took| same && *took > 0.0), since("entries_total")) else {
        return "unknown: the node restarted or another one responded; try again".to_owned();
    };
    let rate = format!("{:.0}/s", entries / took);
    let of = text(&now["seen_by"]);
    match since("answered_total").zip(since("answered_seconds_total")) {
        Some((answered, all)) if answered > 0.0 => {
            let within = list(&counted["answered_within"]).iter().zip(list(&then["answered_within"]));
            let most = within
                .filter_map(|(now, then)| Some((now[0].as_f64()?, now[1].as_f64()? - then[1].as_f64()?)))
                .find(|(_, count)| *count >= answered * 0.99)
                .map_or("p99 above 8 s".to_owned(), |(bound, _)| format!("p99 at most {}", seconds(bound)));
            format!("{rate}; latency on {of}: mean {}, {most}", seconds(all / answered))
        }
        _ => format!("{rate}; none sent to {of}"),
    }
}

fn bucket(bucket: &Value) -> String {
    let answered = match bucket["answered_seconds_ago"].as_f64() {
        Some(ago) => format!("last response {} ago", seconds(ago)),
        None => "no response yet".to_owned(),
    };
    let entry = number(&bucket["last_entry"]);
    let revision = number(&bucket["revision"]);
    format!("{}: {answered}; uploaded through index {entry}, revision {revision}", text(&bucket["place"]))
}

fn bytes(value: &Value) -> String {
    value.as_f64().map_or_else(|| UNKNOWN.to_owned(), |bytes| binary_size(bytes as u64))
}

pub(super) fn binary_size(bytes: u64) -> String {
    let bytes = bytes as f64;
    let units = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)].map(|(unit, bits)| (unit, 2_f64.powi(bits)));
    match units.into_iter().find(|(_, size)| bytes >= *size) {
        Some((unit, size)) => format!("{:.1} {unit}", bytes / size),
        None => format!("{bytes} B"),
    }
}

fn size(database: &Value) -> String {
    let in_use = &database["in_use_bytes"];
    let quota = &database["quota_bytes"];
    let Some((used, limit)) = in_use.as_f64().zip(quota.as_f64()) else { return UNKNOWN.to_owned() };
    let percent = (100.0 * used / limit).floor();
    let on_disk = bytes(&database["size_bytes"]);
    format!("{} in use, {percent} % of the {} quota; {on_disk} on disk", bytes(in_use), bytes(quota))
}

fn contents(database: &Value) -> String {
    let compaction = match database["compact_revision"].as_i64() {
        None => return UNKNOWN.to_owned(),
        Some(0) => "never compacted".to_owned(),
        Some(revision) => format!("compacted at revision {revision}"),
    };
    let [keys, leases, watches] = ["keys", "leases", "watches"].map(|name| number(&database[name]));
    format!("keys {keys}, leases {leases}, watches on this node {watches}; {compaction}")
}

fn restorable(bucket: &Value) -> String {
    let range = &bucket["restorable"];
    let verdict = &bucket["verdict"];
    if verdict["state"] == "unrestorable" {
        return "no: see the problems above".to_owned();
    }
    if range.is_null() {
        return "unknown: needs a successful bucket check by the Primary".to_owned();
    }
    // An imported cluster's log starts at a later revision than 1.
    let from = match range["from_ms"].as_i64() {
        Some(time) => format!("revision {} ({})", number(&range["from_revision"]), format_time(time)),
        None => "the start of the log".to_owned(),
    };
    let checked = verdict["checked_seconds_ago"].as_f64().map(|ago| format!(", checked {} ago", seconds(ago)));
    let checked = checked.unwrap_or_default();
    format!("from {from} to revision {}{checked}", number(&range["to_revision"]))
}

/// What a node of an earlier release reports. Keys are arbitrary bytes, so they are escaped for the terminal.
fn prefixes_by_keys(response: &PrefixesResponse) -> String {
    let mut rows = vec![["  KEYS", "VERSIONS", "PREFIX"].map(str::to_owned).to_vec()];
    for size in &response.prefixes {
        rows.push(vec![format!("  {}", size.keys), size.versions.to_string(), escaped(&size.prefix)]);
    }
    format!("  by keys, because this node's release does not measure bytes\n{}", aligned(rows))
}

fn election(seen: &Value) -> Vec<String> {
    let before = match seen["without_primary_seconds"].as_f64() {
        Some(0.0) => "no time without a Primary".to_owned(),
        Some(without) => format!("{} without a Primary", seconds(without)),
        None => String::new(),
    };
    let term = format!("term {}", number(&seen["term"]));
    let why = seen["why"].as_str().unwrap_or_default().to_owned();
    vec![format!("  {}", at(seen)), term, text(&seen["primary"]).to_owned(), before, why]
}

fn snapshot(made: &Value) -> Vec<String> {
    let entry = format!("index {}", number(&made["last_entry"]));
    let rows = format!("{} rows", number(&made["rows"]));
    vec![format!("  {}", at(made)), entry, rows, format!("by {}", text(&made["node"]))]
}

fn at(event: &Value) -> String {
    event["at_ms"].as_i64().map_or_else(|| UNKNOWN.to_owned(), format_time)
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::operator::PrefixUsage;
    use serde_json::json;

    fn status(up_ms: u64, entries: u64, answered: u64) -> Value {
        json!({
            "up_ms": up_ms,
            "seen_by": "n2",
            "cluster": { "id": "c", "term": 3, "primary": "n1", "elector": null, "survives": null, "revision": 7 },
            "trouble": ["voter n3 is not connected to this node"],
            "nodes": [
                { "name": "n1", "primary": true, "elector": false, "voter": true, "connected": true, "version": "0.1.0",
                  "client_urls": ["http://n1"], "known_by": "commits", "lag_entries": 0, "unarchived_entries": 3,
                  "unarchived_seconds": 0.25 },
                { "name": "n2", "elector": true, "voter": true, "connected": true, "version": "0.1.0",
                  "client_urls": [], "known_by": "itself", "lag_entries": 2, "unarchived_entries": 0,
                  "unarchived_seconds": 0.0 },
                { "name": "n3", "voter": true, "connected": false, "version": null, "client_urls": [],
                  "lag_entries": null, "unarchived_entries": null, "unarchived_seconds": null },
            ],
            "writes": {
                "entries_total": entries,
                "answered_total": answered,
                "answered_seconds_total": answered as f64 * 0.002,
                "answered_within": [[0.001, 0], [0.004, answered]],
            },
            "elections": [{ "term": 3, "primary": "n1", "at_ms": 0, "why": null, "without_primary_seconds": 0.3 }],
            "bucket": { "place": "s3://b", "answered_seconds_ago": 1.5, "last_entry": 9, "revision": 6, "snapshots": [],
                        "restorable": { "from_revision": 2, "from_ms": 0, "to_revision": 6 } },
            "database": { "size_bytes": 3 << 20, "in_use_bytes": 2 << 20, "quota_bytes": 8 << 20, "compact_revision": 4,
                          "keys": 5, "leases": 1, "watches": 2 },
        })
    }

    #[test]
    fn a_status_is_formatted_as_text() {
        let shown = format_status(&status(1_000, 100, 50), &status(3_000, 300, 60));
        for line in [
            "cluster c, term 3, revision 7, reported by n2: Primary n1, Elector unknown",
            "PROBLEM: voter n3 is not connected to this node",
            "n1    Primary         yes        0 entries  250 ms      0.1.0    http://n1",
            "n2    voter, Elector  this node  2 entries  none        0.1.0",
            "n3    voter           no         unknown    unknown     ?",
            "database    2.0 MiB in use, 25 % of the 8.0 MiB quota; 3.0 MiB on disk",
            "contents    keys 5, leases 1, watches on this node 2; compacted at revision 4",
            "writes      100/s; latency on n2: mean 2.0 ms, p99 at most 4.0 ms",
            "bucket      s3://b: last response 1.5 s ago; uploaded through index 9, revision 6",
            "restorable  from revision 2 (1970-01-01 00:00:00.000 UTC) to revision 6",
            "  1970-01-01 00:00:00.000 UTC  term 3  n1  300 ms without a Primary",
            "  none yet",
        ] {
            assert!(shown.lines().any(|found| found == line), "no line {line:?} in\n{shown}");
        }
        let quiet = format_status(&status(1_000, 100, 50), &status(2_000, 100, 50));
        assert!(quiet.contains("writes      0/s; none sent to n2"), "{quiet}");
        // Only 140 of 150 writes fall within the histogram's highest bound.
        let mut slow = status(3_000, 300, 200);
        slow["writes"]["answered_within"][1][1] = json!(190);
        let slow = format_status(&status(1_000, 100, 50), &slow);
        assert!(slow.contains("mean 2.0 ms, p99 above 8 s"), "{slow}");
        // The node restarted between the samples.
        let again = format_status(&status(3_000, 100, 50), &status(500, 3, 1));
        assert!(again.contains("writes      unknown: the node restarted"), "{again}");
    }

    #[test]
    fn the_reason_is_printed_unless_the_voters_elect() {
        let line = |electorate: Value| {
            let mut status = status(1_000, 100, 50);
            status["cluster"]["electorate"] = electorate;
            format_status(&status, &status).lines().find(|line| line.contains("may elect")).map(str::to_owned)
        };
        assert_eq!(line(json!({ "who": "elector", "why": "a" })).as_deref(), Some("only the Elector may elect now: a"));
        assert_eq!(line(json!({ "who": "nobody", "why": "b" })).as_deref(), Some("nobody may elect now: b"));
        assert_eq!(line(json!({ "who": "voters", "why": null })), None);
        assert_eq!(line(Value::Null), None, "a node of an earlier release");
    }

    #[test]
    fn a_node_of_the_first_release_reports_no_database() {
        let mut old = status(1_000, 100, 50);
        old["database"] = Value::Null;
        old["bucket"]["restorable"] = Value::Null;
        let shown = format_status(&old, &old);
        assert!(shown.contains("database    unknown\ncontents    unknown\n") && shown.contains("restorable  unknown"));
    }

    #[test]
    fn the_restorable_range_follows_the_verdict() {
        let mut bucket = status(1_000, 100, 50)["bucket"].take();
        bucket["verdict"] = json!({ "state": "restorable", "checked_seconds_ago": 12.0 });
        assert!(restorable(&bucket).ends_with("to revision 6, checked 12.0 s ago"));
        bucket["verdict"]["state"] = json!("unrestorable");
        assert!(restorable(&bucket).starts_with("no: "));
    }

    #[test]
    fn a_problem_cannot_control_the_terminal() {
        assert_eq!(problems(&json!({ "trouble": ["it's \u{1b}[2J"] })), "PROBLEM: it's \\u{1b}[2J\n");
    }

    #[test]
    fn a_slow_node_is_named_with_its_reason() {
        let status = json!({ "slow": [{ "node": "n2", "why": "its disk\u{1b}" }] });
        assert_eq!(slow_nodes(&status), "\nSLOW: node n2: its disk\\u{1b}\n");
        assert_eq!(slow_nodes(&json!({})), "", "an earlier release reports none");
    }

    #[test]
    fn prefixes_cannot_control_the_terminal() {
        let usage = PrefixUsage { prefix: b"\x1b[2J\n\xff/"[..].into(), keys: 3, versions: 12 };
        let shown = prefixes_by_keys(&PrefixesResponse { prefixes: vec![usage] });
        assert!(shown.ends_with("\n  KEYS  VERSIONS  PREFIX\n  3     12        \\u{1b}[2J\\n\\xff/\n"), "{shown}");
    }

    #[test]
    fn prefixes_in_utf8_stay_readable() {
        let usage = PrefixUsage { prefix: "/données/".as_bytes().into(), keys: 1, versions: 1 };
        assert!(prefixes_by_keys(&PrefixesResponse { prefixes: vec![usage] }).ends_with("  /données/\n"));
    }
}
