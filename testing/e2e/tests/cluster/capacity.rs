//! Compares the bucket request rates in docs/reference/cost.md, which determine the cost, with the nodes' metrics.

use super::metrics::scrape;
use netsy_e2e::netsy_only;
use netsy_e2e::nodes::Nodes;
use std::time::{Duration, Instant};

const PAGE: &str = include_str!("../../../../docs/reference/cost.md");
const MONTH_SECONDS: f64 = 30.0 * 86_400.0;
/// Covers several rounds of the requests that repeat every second or two.
const WINDOW: Duration = Duration::from_secs(15);
/// Slack for rarer requests, of which several or none may fall into the window.
const SLACK: f64 = 5.0;

/// Numbers of write requests, and of read or list requests.
#[derive(Clone, Copy, Debug)]
struct Requests {
    writes: f64,
    reads: f64,
}

/// The documented requests per second. A row has millions of PUT, GET and LIST requests per month, then dollars.
fn documented(table: &str, row: &str) -> Requests {
    let (_, rows) = PAGE.split_once(table).expect("the page has the table");
    let row = rows.lines().find_map(|line| line.strip_prefix(row)).expect("the table has the row");
    let cells: Vec<f64> = row.split('|').filter_map(|cell| cell.trim().parse().ok()).collect();
    let [put, get, list, _] = cells[..] else { panic!("a row of other cells: {row}") };
    Requests { writes: put * 1e6 / MONTH_SECONDS, reads: (get + list) * 1e6 / MONTH_SECONDS }
}

/// The totals of all three nodes. A file store makes no requests, so this counts calls: on a bucket, each is one
/// request.
async fn counted(nodes: &mut Nodes) -> Requests {
    let mut all = Requests { writes: 0.0, reads: 0.0 };
    for number in 1..=3 {
        for (series, count) in scrape(nodes.node(number)).await {
            if series.starts_with("netsy_object_storage_writes_total{") {
                all.writes += count;
            } else if series.starts_with("netsy_object_storage_reads_total{") {
                all.reads += count;
            }
        }
    }
    all
}

/// The documented rates must be upper bounds, and not much too high.
fn compare(what: &str, documented: Requests, before: Requests, after: Requests, seconds: f64) {
    for (kind, documented, seen) in [
        ("writes", documented.writes * seconds, after.writes - before.writes),
        ("reads", documented.reads * seconds, after.reads - before.reads),
    ] {
        let bounds = (documented * 0.5).floor()..documented * 1.25 + SLACK;
        assert!(
            bounds.contains(&seen),
            "{what}: {seen} {kind} of objects in {seconds:.1} s, the page says {documented:.1}"
        );
    }
}

#[tokio::test]
async fn bucket_request_rates_match_the_documentation() {
    netsy_only!();
    let mut nodes = Nodes::new(3, "");
    nodes.start().await;
    nodes.await_voters(3).await;
    // The cluster becomes steady 40 s after its last change.
    tokio::time::sleep(Duration::from_secs(45)).await;

    let idle = documented("| nodes, idle |", "| 3 |");
    let (began, before) = (Instant::now(), counted(&mut nodes).await);
    tokio::time::sleep(WINDOW).await;
    let after = counted(&mut nodes).await;
    compare("an idle cluster", idle, before, after, began.elapsed().as_secs_f64());

    // Ten writes a second.
    let more = documented("| writes a second, three nodes, majority |", "| 10 |");
    let client = nodes.node(1).client().await;
    let (began, before) = (Instant::now(), counted(&mut nodes).await);
    while began.elapsed() < WINDOW {
        client.put("key", "value").await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let after = counted(&mut nodes).await;
    let busy = Requests { writes: idle.writes + more.writes, reads: idle.reads + more.reads };
    compare("ten writes a second", busy, before, after, began.elapsed().as_secs_f64());
}
