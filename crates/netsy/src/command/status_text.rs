//! A status as text for a terminal.

use super::terminal::format_time;
use super::usage;
use bytesize::ByteSize;
use comfy_table::Table;
use comfy_table::presets::NOTHING;
use netsy_api::printable;
use netsy_node::report::{Bucket, Cluster, ClusterStatus, Database, Election, Node, Snapshot, Writes};

const UNKNOWN: &str = "unknown";

/// Formats a status, with rates since the previous sample.
pub(super) fn format_status(before: &ClusterStatus, now: &ClusterStatus) -> String {
    let mut out = summary(now);

    let attention = problems(now) + &warnings(now);
    if !attention.is_empty() {
        out.push_str(&format!("\n{attention}"));
    }
    out.push_str(&slow_nodes(now));
    out.push_str(&format!("\n{}", node_table(now)));

    let facts = [
        ("database", size(&now.database)),
        ("contents", contents(&now.database)),
        ("writes", writes(before, now)),
        ("bucket", bucket(&now.bucket)),
        ("restorable", restorable(&now.bucket)),
    ];
    out.push_str(&format!("\n{}", aligned(facts.map(|(name, fact)| vec![name.to_owned(), fact]).into())));
    out.push_str(&usage::quota_table(now));

    out.push_str(&format!("\nrecent elections\n{}", election_table(&now.elections)));
    out.push_str(&format!("\nrecent snapshots\n{}", snapshot_table(&now.bucket)));
    out
}

/// What `--check` and `--can-stop` print before their verdict.
pub(super) fn problems_and_tolerance(status: &ClusterStatus) -> String {
    [problems(status), warnings(status), tolerance(&status.cluster)].concat()
}

fn summary(status: &ClusterStatus) -> String {
    let cluster = &status.cluster;
    let mut out = format!(
        "cluster {}, term {}, revision {}, reported by {}: Primary {}, Elector {}\n",
        cluster.id,
        cluster.term,
        cluster.revision,
        status.seen_by,
        cluster.primary.as_deref().unwrap_or("none"),
        cluster.elector.as_deref().unwrap_or(UNKNOWN),
    );
    if let Some(survives) = &cluster.survives {
        out.push_str(&format!("{survives}\n"));
    }
    out.push_str(&tolerance(cluster));

    if cluster.elections == "voters" {
        let needs = if cluster.elects_without_bucket { "without the bucket" } else { "but need the bucket at present" };
        out.push_str(&format!("the voters elect the Primary, {needs}\n"));
    }
    if let Some(why) = &cluster.electorate.why {
        let who = if cluster.electorate.who == "elector" { "only the Elector" } else { "nobody" };
        out.push_str(&format!("{who} may elect now: {why}\n"));
    }

    if let Some(encryption) = &cluster.encryption {
        let key = encryption.key.escape_debug();
        let plaintext = if encryption.plaintext_remains { "older plaintext remains" } else { "no plaintext remains" };
        out.push_str(&format!("the bucket is encrypted with data key {key}, and {plaintext}\n"));
    }
    if let Some(migration) = &cluster.migration {
        out.push_str(&format!("migration from etcd: {}\n", migration.state.escape_debug()));
    }
    out
}

/// What the cluster can still survive, as a line.
fn tolerance(cluster: &Cluster) -> String {
    let healthy = cluster.healthy_voters;
    let spare = match cluster.spare_voters {
        0 => "the cluster can spare none".to_owned(),
        spare => format!("the cluster survives the loss of {spare}"),
    };
    format!("healthy voters: {healthy}; {spare}\n")
}

/// A problem can quote the response of a store or a key service.
fn problems(status: &ClusterStatus) -> String {
    let mut out = String::new();
    for problem in &status.trouble {
        out.push_str(&format!("PROBLEM: {}\n", printable::line(problem)));
    }
    out
}

/// The conditions that are no problems, and so are not in the status's list of problems.
fn warnings(status: &ClusterStatus) -> String {
    let mut out = String::new();
    for condition in status.conditions.iter().filter(|condition| !condition.is_problem()) {
        let line = format!("WARNING: node {} reports: {}", condition.node, condition.sentence());
        out.push_str(&format!("{}\n", printable::line(&line)));
    }
    out
}

fn slow_nodes(status: &ClusterStatus) -> String {
    let mut out = String::new();
    for slow in &status.slow {
        let line = format!("SLOW: node {}: {}", slow.node, slow.why);
        out.push_str(&format!("\n{}\n", printable::line(&line)));
    }
    out
}

fn node_table(status: &ClusterStatus) -> String {
    let head = ["NODE", "ROLE", "CONNECTED", "LAG", "UPLOAD LAG", "VERSION", "CLIENT URLS"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    rows.extend(status.nodes.iter().map(|node| node_row(node, &status.seen_by)));
    aligned(rows)
}

fn node_row(node: &Node, seen_by: &str) -> Vec<String> {
    let connected = if node.name == seen_by {
        "this node"
    } else if node.connected {
        "yes"
    } else {
        "no"
    };

    // A report is slightly stale, so the lag is an upper bound.
    let is_from_report = node.known_by.as_deref() == Some("report");
    let lag = match node.lag_entries {
        Some(entries @ 1..) if is_from_report => format!("at most {entries} entries"),
        Some(entries) => format!("{entries} entries"),
        None => unknown(),
    };
    let upload_lag = match node.unarchived_entries {
        Some(0) => "none".to_owned(),
        _ => node.unarchived_seconds.map_or_else(unknown, seconds),
    };

    let release = node.version.as_deref().unwrap_or("?").to_owned();
    vec![node.name.clone(), role(node), connected.to_owned(), lag, upload_lag, release, node.client_urls.join(",")]
}

fn role(node: &Node) -> String {
    let roles = [
        (node.primary, "Primary"),
        (node.voter, "voter"),
        (node.voter_lost, "voter, database lost"),
        (node.stopped, "stopped"),
    ];
    let role = roles.into_iter().find(|(applies, _)| *applies).map_or("learner", |(_, role)| role);
    format!("{role}{}", if node.elector { ", Elector" } else { "" })
}

/// The write rate and latency between two samples.
fn writes(before: &ClusterStatus, now: &ClusterStatus) -> String {
    let is_same_process = before.seen_by == now.seen_by && before.up_ms < now.up_ms;
    if !is_same_process {
        return "unknown: the node restarted or another one responded; try again".to_owned();
    }

    let took = (now.up_ms - before.up_ms) as f64 / 1000.0;
    let entries = now.writes.entries_total.saturating_sub(before.writes.entries_total);
    let rate = format!("{:.0}/s", entries as f64 / took);

    let node = &now.seen_by;
    match latency(&before.writes, &now.writes) {
        Some(latency) => format!("{rate}; latency on {node}: {latency}"),
        None => format!("{rate}; none sent to {node}"),
    }
}

/// `None` if no write completed between the samples.
fn latency(before: &Writes, now: &Writes) -> Option<String> {
    if now.answered_total <= before.answered_total {
        return None;
    }
    let answered = (now.answered_total - before.answered_total) as f64;
    let mean = seconds((now.answered_seconds_total - before.answered_seconds_total) / answered);

    for (&(bound, count), &(_, count_before)) in now.answered_within.iter().zip(&before.answered_within) {
        let within = count.saturating_sub(count_before) as f64;
        if within >= answered * 0.99 {
            return Some(format!("mean {mean}, p99 at most {}", seconds(bound)));
        }
    }
    Some(format!("mean {mean}, p99 above 8 s"))
}

fn size(database: &Database) -> String {
    let percent = (100.0 * database.in_use_bytes as f64 / database.quota_bytes as f64).floor();
    let in_use = binary_size(database.in_use_bytes);
    let quota = binary_size(database.quota_bytes);
    let on_disk = binary_size(database.size_bytes);
    format!("{in_use} in use, {percent} % of the {quota} quota; {on_disk} on disk")
}

fn contents(database: &Database) -> String {
    let Database { keys, leases, watches, .. } = database;
    let compaction = match database.compact_revision {
        0 => "never compacted".to_owned(),
        revision => format!("compacted at revision {revision}"),
    };
    format!("keys {keys}, leases {leases}, watches on this node {watches}; {compaction}")
}

fn bucket(bucket: &Bucket) -> String {
    let Bucket { place, last_entry, revision, .. } = bucket;
    let answered = match bucket.answered_seconds_ago {
        Some(ago) => format!("last response {} ago", seconds(ago)),
        None => "no response yet".to_owned(),
    };
    format!("{place}: {answered}; uploaded through index {last_entry}, revision {revision}")
}

pub(super) fn restorable(bucket: &Bucket) -> String {
    if bucket.is_unrestorable() {
        return "no: see the problems above".to_owned();
    }
    let Some(range) = &bucket.restorable else {
        return "unknown: needs a successful bucket check by the Primary".to_owned();
    };

    // An imported cluster's log starts at a later revision than 1.
    let from = match range.from_ms {
        Some(time) => format!("revision {} ({})", range.from_revision, format_time(time)),
        None => "the start of the log".to_owned(),
    };
    let age = bucket.verdict.checked_seconds_ago;
    let checked = age.map(|ago| format!(", checked {} ago", seconds(ago))).unwrap_or_default();
    format!("from {from} to revision {}{checked}", range.to_revision)
}

fn election_table(elections: &[Election]) -> String {
    if elections.is_empty() {
        return "  none since this node started\n".to_owned();
    }
    aligned(elections.iter().map(election_row).collect())
}

fn election_row(election: &Election) -> Vec<String> {
    let time = format!("  {}", format_time(election.at_ms));
    let term = format!("term {}", election.term);
    let gap = match election.without_primary_seconds {
        Some(0.0) => "no time without a Primary".to_owned(),
        Some(without) => format!("{} without a Primary", seconds(without)),
        None => String::new(),
    };
    vec![time, term, election.primary.clone(), gap, election.why.clone().unwrap_or_default()]
}

fn snapshot_table(bucket: &Bucket) -> String {
    match bucket.snapshots.as_deref() {
        None => "  unknown: the bucket has not been listed yet\n".to_owned(),
        Some([]) => "  none yet\n".to_owned(),
        Some(snapshots) => aligned(snapshots.iter().map(snapshot_row).collect()),
    }
}

fn snapshot_row(snapshot: &Snapshot) -> Vec<String> {
    vec![
        format!("  {}", format_time(snapshot.at_ms)),
        format!("index {}", snapshot.last_entry),
        format!("{} rows", snapshot.rows),
        format!("by {}", snapshot.node),
    ]
}

fn unknown() -> String {
    UNKNOWN.to_owned()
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

pub(super) fn binary_size(bytes: u64) -> String {
    ByteSize(bytes).to_string()
}

/// Aligns rows in columns, two spaces apart.
pub(super) fn aligned(rows: Vec<Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(NOTHING).add_rows(rows);
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.lines().map(|line| format!("{}\n", line.trim_end())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_node::report::{SlowNode, Verdict};
    use serde_json::{Value, json};

    fn status(up_ms: u64, entries: u64, answered: u64) -> ClusterStatus {
        let nodes = json!([
            { "name": "n1", "primary": true, "elector": false, "voter": true, "voter_lost": false, "connected": true,
              "stopped": false, "version": "0.1.0", "client_urls": ["http://n1"], "log_end": 12, "known_by": "commits",
              "lag_entries": 0, "unarchived_entries": 3, "unarchived_seconds": 0.25 },
            { "name": "n2", "primary": false, "elector": true, "voter": true, "voter_lost": false, "connected": true,
              "stopped": false, "version": "0.1.0", "client_urls": [], "log_end": 10, "known_by": "itself",
              "lag_entries": 2, "unarchived_entries": 0, "unarchived_seconds": 0.0 },
            { "name": "n3", "primary": false, "elector": false, "voter": true, "voter_lost": false, "connected": false,
              "stopped": false, "version": null, "client_urls": [], "log_end": null, "known_by": null,
              "lag_entries": null, "unarchived_entries": null, "unarchived_seconds": null },
        ]);
        let received = json!({
            "time_ms": 0,
            "up_ms": up_ms,
            "seen_by": "n2",
            "cluster": { "id": "c", "term": 3, "primary": "n1", "elector": null, "quorum": -1, "copies_min": 2,
                         "survives": null, "quorum_lost": null, "quorum_late": null, "committed": 12, "revision": 7 },
            "trouble": ["voter n3 is not connected to this node"],
            "nodes": nodes,
            "writes": {
                "entries_total": entries,
                "answered_total": answered,
                "answered_seconds_total": answered as f64 * 0.002,
                "answered_within": [[0.001, 0], [0.004, answered]],
            },
            "elections": [{ "term": 3, "primary": "n1", "at_ms": 0, "why": null, "without_primary_seconds": 0.3 }],
            "bucket": { "place": "s3://b", "answered_seconds_ago": 1.5, "trouble": null, "last_entry": 9, "revision": 6,
                        "restorable": { "from_revision": 2, "from_ms": 0, "to_revision": 6 },
                        "chunks_total": 0, "chunk_retries_total": 0, "snapshots": [] },
            "database": { "size_bytes": 3 << 20, "in_use_bytes": 2 << 20, "quota_bytes": 8 << 20, "compact_revision": 4,
                          "keys": 5, "leases": 1, "watches": 2 },
        });
        let mut status = json!(ClusterStatus::default());
        status["nodes"] = json!([Node::default(), Node::default(), Node::default()]);
        fill(&mut status, &received);
        ClusterStatus::from_json(&status).unwrap()
    }

    /// Sets the fields of `status` that are `given`.
    fn fill(status: &mut Value, given: &Value) {
        match (status, given) {
            (Value::Object(fields), Value::Object(given)) => {
                given.iter().for_each(|(name, value)| fill(&mut fields[name], value));
            }
            (Value::Array(items), Value::Array(given)) if !items.is_empty() => {
                items.iter_mut().zip(given).for_each(|(item, value)| fill(item, value));
            }
            (status, given) => status.clone_from(given),
        }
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
        slow.writes.answered_within[1].1 = 190;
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
            status.cluster.electorate = serde_json::from_value(electorate).unwrap();
            format_status(&status, &status).lines().find(|line| line.contains("may elect")).map(str::to_owned)
        };
        assert_eq!(line(json!({ "who": "elector", "why": "a" })).as_deref(), Some("only the Elector may elect now: a"));
        assert_eq!(line(json!({ "who": "nobody", "why": "b" })).as_deref(), Some("nobody may elect now: b"));
        assert_eq!(line(json!({ "who": "voters", "why": null })), None);
    }

    #[test]
    fn the_restorable_range_follows_the_verdict() {
        let mut bucket = status(1_000, 100, 50).bucket;
        let verdict =
            |state: &str| Verdict { state: state.to_owned(), checked_seconds_ago: Some(12.0), primary_too_old: false };
        bucket.verdict = verdict("restorable");
        assert!(restorable(&bucket).ends_with("to revision 6, checked 12.0 s ago"));
        bucket.verdict = verdict("unrestorable");
        assert!(restorable(&bucket).starts_with("no: "));
    }

    #[test]
    fn a_problem_cannot_control_the_terminal() {
        let status = ClusterStatus { trouble: vec!["it's \u{1b}[2J".to_owned()], ..ClusterStatus::default() };
        assert_eq!(problems(&status), "PROBLEM: it's \\u{1b}[2J\n");
    }

    #[test]
    fn a_slow_node_is_named_with_its_reason() {
        let mut status = status(1_000, 100, 50);
        assert_eq!(slow_nodes(&status), "");

        status.slow.push(SlowNode { node: "n2".to_owned(), why: "its disk\u{1b}".to_owned() });
        assert_eq!(slow_nodes(&status), "\nSLOW: node n2: its disk\\u{1b}\n");
    }
}
