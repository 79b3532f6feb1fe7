//! The metrics that each node exports for its role.

use netsy_api::etcdserverpb::MemberListRequest;
use netsy_e2e::Server;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::{http, netsy_only, retry};
use std::collections::{BTreeMap, BTreeSet};

pub async fn scrape(server: &Server) -> BTreeMap<String, f64> {
    scrape_at(server.address()).await
}

/// Scrapes the metrics, and returns the value of each series.
pub async fn scrape_at(address: &str) -> BTreeMap<String, f64> {
    let page = http::get(address, "/metrics").await.expect("the metrics");
    let (_, body) = page.split_once("\r\n\r\n").expect("a body");
    let samples = body.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.rsplit_once(' '));
    samples.filter_map(|(series, value)| Some((series.to_owned(), value.parse().ok()?))).collect()
}

/// Polls the metrics until they satisfy `so`.
pub async fn until(server: &Server, what: &str, so: impl Fn(&BTreeMap<String, f64>) -> bool) -> BTreeMap<String, f64> {
    retry(60, async || match scrape(server).await {
        found if so(&found) => Ok(found),
        found => Err(format!("{what}: never, but {found:#?}")),
    })
    .await
}

/// Waits until a node exports the metrics of the newest snapshot, and returns their names.
async fn await_snapshot_metrics(nodes: &mut Nodes) -> BTreeSet<String> {
    let names = ["netsy_snapshot_age_seconds", "netsy_snapshot_bytes"];
    retry(60, async || {
        for number in 1..=3 {
            let found = scrape(nodes.node(number)).await;
            if let [Some(age), Some(bytes)] = names.map(|name| found.get(name)) {
                assert!(*age < 120.0 && *bytes > 0.0, "{age} s old, {bytes} bytes");
                return Ok(names.map(str::to_owned).into());
            }
        }
        Err("no node reports a snapshot".to_owned())
    })
    .await
}

#[tokio::test]
async fn each_node_exports_the_metrics_of_its_role() {
    netsy_only!();
    let mut nodes = Nodes::new(3, "\"snapshot\": { \"threshold_records\": 10 },");
    nodes.start().await;
    nodes.await_voters(3).await;
    let first = nodes.primary().await;
    let others: Vec<usize> = (1..=3).filter(|number| *number != first).collect();
    let client = nodes.node(first).client().await;
    for number in 0..20 {
        client.put(format!("k{number}"), "v").await;
    }

    // Both replicas have caught up, and each has its own series.
    let lag = |number: &usize| format!("netsy_primary_replica_lag_entries{{node_id=\"n{number}\"}}");
    let found = until(nodes.node(first), "replicas that keep up", |found| {
        others.iter().all(|number| found.get(&lag(number)) == Some(&0.0))
            && found.get("netsy_primary_receipted_replicas") == Some(&2.0)
    })
    .await;
    for (series, value) in [
        ("netsy_state_primary{state=\"active\"}", 1.0),
        ("netsy_state_primary{state=\"replica\"}", 0.0),
        ("netsy_state_health{state=\"healthy\"}", 1.0),
        ("netsy_primary_write_path{path=\"quorum\"}", 1.0),
        ("netsy_primary_required_receipts", 1.0),
        ("netsy_primary_replication_streams", 2.0),
        ("netsy_primary_healthy_replicas", 2.0),
    ] {
        assert_eq!(found.get(series), Some(&value), "{series}");
    }
    let written = "netsy_primary_write_duration_seconds_count{path=\"quorum\",result=\"success\"}";
    assert!(found.get(written).is_some_and(|count| *count >= 20.0), "{found:#?}");
    assert!(!found.contains_key("netsy_replica_receipt_age_seconds"));
    for number in &others {
        let found = scrape(nodes.node(*number)).await;
        assert_eq!(found.get("netsy_state_primary{state=\"replica\"}"), Some(&1.0), "n{number}");
        assert!(found.get("netsy_replica_receipt_age_seconds").is_some_and(|age| *age < 30.0), "n{number}");
        let passed_on = "netsy_replica_proxy_request_duration_seconds_count{result=\"success\"}";
        let before = found.get(passed_on).copied().unwrap_or(-1.0);
        nodes.node(*number).client().await.put("through", "a replica").await;
        let after = scrape(nodes.node(*number)).await.get(passed_on).copied();
        assert_eq!(after, Some(before + 1.0), "n{number}");
        let of_primary = found.keys().find(|series| series.starts_with("netsy_primary_"));
        assert_eq!(of_primary, None, "n{number} is no Primary");
    }
    // Only the node that writes snapshots reports the newest one.
    let mut seen = await_snapshot_metrics(&mut nodes).await;
    // Exactly one node is Elector, and every documented metric has a sample on some node.
    let mut electors = 0;
    for number in 1..=3 {
        let found = scrape(nodes.node(number)).await;
        electors += usize::from(found.get("netsy_state_elector{state=\"leader\"}") == Some(&1.0));
        let is_elector = found.get("netsy_elector_registered_nodes") == Some(&3.0);
        let is_of_elector = |series: &String| series.starts_with("netsy_elector_") && !series.contains("_election");
        assert_eq!(is_elector, found.keys().any(is_of_elector), "n{number}");
        seen.extend(found.into_keys().filter_map(|series| Some(series.split('{').next()?.to_owned())));
    }
    assert_eq!(electors, 1);
    let documented = include_str!("../../../../docs/reference/metrics.md").lines().filter_map(|line| {
        let (name, rest) = line.strip_prefix("| `")?.split_once("` | ")?;
        Some(if rest.starts_with("histogram") { format!("{name}_count") } else { name.to_owned() })
    });
    // These need something that this test lacks: a lagging watch, an HTTP store, TLS, a migration, a quota by prefix.
    let rare = [
        "netsy_watch_min_revision",
        "netsy_object_storage_requests_total",
        "netsy_certificate_ttl_seconds",
        "netsy_migration_state",
        "netsy_prefix_quota_used_bytes",
        "netsy_prefix_quota_limit_bytes",
        "netsy_prefix_quota_refusals_total",
    ];
    let missing: Vec<String> =
        documented.filter(|name| !seen.contains(name) && !rare.contains(&name.as_str())).collect();
    assert!(missing.is_empty(), "no node says anything of {missing:?}");

    // Peer traffic by member ID: each replica receives the writes and responds to pings.
    let members = client.cluster().member_list(MemberListRequest::default()).await.expect("members").into_inner();
    let id = |number: usize| {
        let member = members.members.iter().find(|member| member.name == format!("n{number}")).expect("a member");
        format!("{:x}", member.id)
    };
    let of = |found: &BTreeMap<String, f64>, name: &str, label: &str, number: usize| {
        found.get(&format!("etcd_network_peer_{name}{{{label}=\"{}\"}}", id(number))).copied().unwrap_or(-1.0)
    };
    let before = scrape(nodes.node(first)).await;
    client.put("large", "v".repeat(500_000)).await;
    for number in others.iter().copied() {
        until(nodes.node(first), "bytes sent to a member that answers", |found| {
            let sent = |found| of(found, "sent_bytes_total", "To", number);
            sent(&before) > 0.0
                && sent(found) >= sent(&before) + 500_000.0
                && of(found, "round_trip_time_seconds_count", "To", number) >= 1.0
        })
        .await;
        until(nodes.node(number), "bytes received from the Primary", |found| {
            of(found, "received_bytes_total", "From", first) >= 500_000.0
        })
        .await;
    }

    // A dead replica's lag grows by what is written.
    let gone = others[0];
    nodes.node(gone).kill();
    for _ in 0..10 {
        client.put("big", "v".repeat(10_000)).await;
    }
    let found = until(nodes.node(first), "a replica that lags", |found| {
        found.get(&lag(&gone)).is_some_and(|entries| *entries >= 10.0)
            && found.get("netsy_primary_replication_streams") == Some(&1.0)
    })
    .await;
    let bytes = found.get(&format!("netsy_primary_replica_lag_bytes{{node_id=\"n{gone}\"}}"));
    assert!(bytes.is_some_and(|bytes| (100_000.0..200_000.0).contains(bytes)), "{bytes:?}");
    // A leadership transfer counts as a successful election.
    nodes.node(gone).spawn();
    nodes.node(gone).await_ready().await;
    nodes.command(first, &["member", "move-primary", &format!("n{gone}")]).expect("moved");
    until(nodes.node(gone), "the new Primary", |found| {
        found.get("netsy_state_primary{state=\"active\"}") == Some(&1.0)
    })
    .await;
    let mut won = 0.0;
    for number in 1..=3 {
        let found = scrape(nodes.node(number)).await;
        won += found.get("netsy_elector_primary_elections_total{result=\"success\"}").copied().unwrap_or_default();
    }
    assert!(won >= 1.0, "an election was held");
}

#[tokio::test]
async fn a_restore_from_a_snapshot_is_timed() {
    netsy_only!();
    let mut nodes = Nodes::new(1, r#""snapshot": { "threshold_records": 10 },"#);
    nodes.start().await;
    let server = nodes.node(1);
    let client = server.client().await;
    for number in 0..20 {
        client.put(format!("k{number}"), "v").await;
    }
    let counts = |found: &BTreeMap<String, f64>| {
        ["save_total", "fsync"].map(|part| found[&format!("etcd_snap_db_{part}_duration_seconds_count")])
    };
    assert_eq!(counts(&until(server, "a snapshot", |found| found["netsy_snapshots_total"] > 0.0).await), [0.0; 2]);
    server.stop().await;
    server.wipe_local_database();
    server.start_again().await;
    assert_eq!(counts(&scrape(server).await), [1.0; 2]);
}
