//! How long an empty node, and a cluster of empty nodes, take to serve the existing data.

use super::Bench;
use super::pulse::{Beat, Pulse, quantile};
use super::table::{Goal, Measured, Row};
use crate::connection::connect;
use crate::faults::primary;
use crate::scenario::ServerKind;
use anyhow::{Context, Result, ensure};
use netsy_api::etcdserverpb::RangeRequest;
use netsy_api::etcdserverpb::{MemberAddRequest, MemberListRequest, MemberRemoveRequest};
use netsy_harness::ops;
use netsy_harness::random::Random;
use netsy_harness::{Cluster, name};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::process::Command;

const VALUE_BYTES: u64 = 4096;
/// Concurrent writers that store the data before the measurement.
const FILLERS: usize = 100;
const PUT_WITHIN: Duration = Duration::from_secs(60);
/// 1,000 writes per second over three nodes.
const EVERY: Duration = Duration::from_millis(3);
const CALM: Duration = Duration::from_secs(5);
/// The length of the baseline before the new node starts. It roughly matches the start itself, so that a brief disk
/// stall weighs the same in both.
const BEFORE: Duration = Duration::from_secs(10);
/// Background work from earlier steps, mainly snapshots, counts as finished once all nodes together use less than a
/// tenth of a core for this long.
const IDLE_FOR: Duration = Duration::from_secs(2);
/// The timeout for becoming idle.
const IDLE_WITHIN: Duration = Duration::from_secs(120);
const SERVES_WITHIN: Duration = Duration::from_secs(300);

/// Measures the restore rows. etcd has no bucket, so it has only those for a new node.
pub async fn rows(bench: &Bench) -> Result<Vec<Row>> {
    let size = format!("{:.2} GiB", bench.gib);
    let [mut netsys, mut etcds] = [Joined::default(), Joined::default()];
    let mut first_write = Measured::default();
    let mut all_nodes = Measured::default();
    if bench.servers.contains(&ServerKind::Netsy) {
        let mut cluster = bench.cluster(ServerKind::Netsy, 3).await?;
        cluster.start_all().await?;
        fill(bench, &cluster).await?;
        for number in 0..bench.restore_rounds {
            // Must outlive the wipe of all databases below.
            let disk = bench.new_node_disk.as_ref().map(tempfile::tempdir_in).transpose()?;
            let said = netsys.round(&mut cluster, disk.as_ref().map(TempDir::path)).await?;
            println!("    new node {}: {said}", number + 1);
            let (first, all) = empty_cluster(&mut cluster).await?;
            println!(
                "    from the bucket {}: {:.1} s, all {:.1} s",
                number + 1,
                first.as_secs_f64(),
                all.as_secs_f64()
            );
            first_write.values.push(first.as_secs_f64() * 1e3);
            all_nodes.values.push(all.as_secs_f64() * 1e3);
            if bench.remove_aside {
                std::fs::remove_dir_all(cluster.directory().join(TRASH))?;
            }
        }
    }
    if bench.servers.contains(&ServerKind::Etcd) {
        let mut cluster = bench.cluster(ServerKind::Etcd, 3).await?;
        cluster.start_all().await?;
        fill(bench, &cluster).await?;
        let mut disks = Vec::new();
        for number in 0..bench.restore_rounds.div_ceil(4) {
            let disk = bench.new_node_disk.as_ref().map(tempfile::tempdir_in).transpose()?;
            let said = etcds.round(&mut cluster, disk.as_ref().map(TempDir::path)).await?;
            println!("    new node {} of etcd: {said}", number + 1);
            // Only the newest is still in use: the previous round's database was moved to the trash.
            disks.extend(disk);
            disks.drain(..disks.len().saturating_sub(1));
        }
    }
    let disks = if bench.new_node_disk.is_some() { ", the new node on a disk of its own" } else { "" };
    let row = |what: String, unit, measured: [Measured; 2], goal| {
        let [netsy, etcd] = measured.map(|one| (!one.values.is_empty()).then_some(one));
        Row { what, unit, netsy, etcd, goal }
    };
    let none = Measured::default;
    Ok(vec![
        row(
            format!("new empty node to serving, {size}, 1,000 writes/s{disks}"),
            "ms",
            [netsys.took, etcds.took],
            Goal::AtMostMs(15e3, 15e3),
        ),
        row("p99 of writes in the ten seconds before".into(), "ms", [netsys.before, etcds.before], Goal::None),
        row("p99 of the writes meanwhile".into(), "ms", [netsys.meanwhile, etcds.meanwhile], Goal::None),
        // A disk stall can hit either interval, so only the median of the rounds has a target.
        row("the same, to before".into(), "×", [netsys.slower, etcds.slower], Goal::AtMostTimes(2.0, f64::INFINITY)),
        row(
            format!("from the bucket alone, {size}: first write"),
            "ms",
            [first_write, none()],
            Goal::AtMostMs(20e3, 20e3),
        ),
        row(format!("from the bucket alone, {size}: all nodes"), "ms", [all_nodes, none()], Goal::AtMostMs(60e3, 60e3)),
    ])
}

/// How long new nodes took to serve, and their effect on write latency.
#[derive(Default)]
struct Joined {
    took: Measured,
    before: Measured,
    meanwhile: Measured,
    slower: Measured,
}

impl Joined {
    /// Measures one round and returns a summary.
    async fn round(&mut self, cluster: &mut Cluster, disk: Option<&Path>) -> Result<String> {
        let (took, [before, meanwhile], slowest) = empty_node(cluster, disk).await?;
        let ratio = meanwhile / before;
        self.took.values.push(took.as_secs_f64() * 1e3);
        self.before.values.push(before);
        self.meanwhile.values.push(meanwhile);
        self.slower.values.push(ratio);
        Ok(format!(
            "{:.1} s, p99 of writes {ratio:.2} ×: {before:.1} ms before, {meanwhile:.1} ms meanwhile; the slowest writes: {slowest}",
            took.as_secs_f64()
        ))
    }
}

/// Puts incompressible values under keys of 32 bytes, one per request.
async fn fill(bench: &Bench, cluster: &Cluster) -> Result<()> {
    let keys = (bench.gib * (1u64 << 30) as f64) as u64 / VALUE_BYTES;
    let node = primary(cluster).await?;
    let mut seeds = Random::new(bench.seed);
    let mut fillers = tokio::task::JoinSet::new();
    for first in 0..FILLERS as u64 {
        let client = connect(cluster.nodes[node].view.address).await?;
        let mut random = seeds.fork();
        fillers.spawn(async move {
            for index in (first..keys).step_by(FILLERS) {
                let value: Vec<u8> = (0..VALUE_BYTES / 8).flat_map(|_| random.number().to_le_bytes()).collect();
                let put = client.try_put(ops::put(format!("bench/{index:026}"), value));
                tokio::time::timeout(PUT_WITHIN, put).await??;
            }
            anyhow::Ok(())
        });
    }
    while let Some(filled) = fillers.join_next().await {
        filled?.context("store the data to restore")?;
    }
    Ok(())
}

/// Waits until the node serves at least this many keys, and returns the time.
async fn serves(cluster: &Cluster, node: usize, at_least: i64) -> Result<Instant> {
    let start = Instant::now();
    loop {
        let asked = async {
            let client = connect(cluster.nodes[node].view.address).await.ok()?;
            let count = client.range(RangeRequest { count_only: true, ..ops::prefix("bench/") }).await.ok()?.count;
            (count >= at_least).then(Instant::now)
        };
        if let Ok(Some(at)) = tokio::time::timeout(Duration::from_secs(10), asked).await {
            return Ok(at);
        }
        ensure!(start.elapsed() < SERVES_WITHIN, "node {} does not serve after {SERVES_WITHIN:?}", node + 1);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn count(cluster: &Cluster, node: usize) -> Result<i64> {
    let client = connect(cluster.nodes[node].view.address).await?;
    Ok(client.range(RangeRequest { count_only: true, ..ops::prefix("bench/") }).await?.count)
}

/// Drops the history of earlier rounds, so that it is not restored too. Does not wait for automatic compaction.
async fn compact(cluster: &Cluster, node: usize) -> Result<()> {
    let client = connect(cluster.nodes[node].view.address).await?;
    let header = client.range(ops::get("first")).await?.header.context("an answer without a header")?;
    client.compact(header.revision, true).await?;
    Ok(())
}

async fn idle(cluster: &Cluster) -> Result<()> {
    let used = || cluster.nodes.iter().map(|node| node.process.cpu_time()).sum::<Result<Duration>>();
    let start = Instant::now();
    loop {
        let before = used()?;
        tokio::time::sleep(IDLE_FOR).await;
        if used()?.saturating_sub(before) < IDLE_FOR / 10 {
            return Ok(());
        }
        ensure!(start.elapsed() < IDLE_WITHIN, "the nodes are still busy {IDLE_WITHIN:?} after the last request");
    }
}

/// The cluster's subdirectory for discarded databases.
const TRASH: &str = "trash";

/// Kills a node and moves its database away. Deleting gigabytes would keep the disk busy during the measurement.
fn move_to_trash(cluster: &mut Cluster, node: usize) -> Result<()> {
    let trash = cluster.directory().join(TRASH);
    let node = &mut cluster.nodes[node];
    node.process.kill()?;
    std::fs::create_dir_all(&trash)?;
    Ok(std::fs::rename(node.database_dir(), tempfile::tempdir_in(trash)?.keep().join("data"))?)
}

/// Lets a node without data rejoin. netsy does that by itself; etcd needs the member removed and added.
async fn rejoin(cluster: &mut Cluster, node: usize) -> Result<()> {
    if cluster.kind == ServerKind::Netsy {
        return Ok(());
    }
    let other = (node + 1) % cluster.nodes.len();
    let mut members = connect(cluster.nodes[other].view.address).await?.cluster();
    let found = members.member_list(MemberListRequest { linearizable: true }).await?.into_inner().members;
    let id = found.iter().find(|member| member.name == name(node)).context("the node is not a member")?.id;
    members.member_remove(MemberRemoveRequest { id }).await?;
    let peer_ur_ls = vec![format!("http://{}", cluster.nodes[node].peer_address())];
    members.member_add(MemberAddRequest { peer_ur_ls, is_learner: false }).await?;
    cluster.nodes[node].options_mut().env.push(("ETCD_INITIAL_CLUSTER_STATE".into(), "existing".into()));
    Ok(())
}

/// Returns the time until the node serves, the p99 write latency in milliseconds before and during its start, and the
/// slowest writes.
async fn empty_node(cluster: &mut Cluster, disk: Option<&Path>) -> Result<(Duration, [f64; 2], String)> {
    let primary = primary(cluster).await?;
    let node = (primary + 1) % cluster.nodes.len();
    let keys = count(cluster, primary).await?;
    compact(cluster, primary).await?;
    idle(cluster).await?;
    move_to_trash(cluster, node)?;
    rejoin(cluster, node).await?;
    if let Some(disk) = disk {
        std::os::unix::fs::symlink(disk, cluster.nodes[node].database_dir())?;
    }
    // Otherwise the dirty pages of earlier steps would be written back during the measurement.
    let synced = Command::new("sync").status().await.context("run sync")?;
    ensure!(synced.success(), "sync ended with {synced}");
    tokio::time::sleep(CALM).await;
    let mut views = cluster.views();
    views.remove(node);
    let pulse = Pulse::start(&views, EVERY * 2 / 3)?;
    let began = Instant::now();
    tokio::time::sleep(BEFORE).await;
    let started = Instant::now();
    cluster.start(node)?;
    let served = serves(cluster, node, keys).await?;
    let beats = pulse.finish().await?;
    let p99 = |from, to| quantile(&beats, from, to, 0.99).map(|p99| p99.as_secs_f64() * 1e3);
    let before = p99(began + BEFORE / 10, started).context("no writes before")?;
    let meanwhile = p99(started, served).context("no writes meanwhile")?;
    Ok((served - started, [before, meanwhile], slowest_writes(&beats, started, served)))
}

/// The slowest write in each of the five worst half seconds, with its time, to correlate with the new node's activity.
fn slowest_writes(beats: &[Beat], started: Instant, served: Instant) -> String {
    let mut worst: BTreeMap<u128, Duration> = BTreeMap::new();
    for beat in beats.iter().filter(|beat| beat.sent >= started && beat.sent <= served) {
        let Ok(took) = &beat.took else { continue };
        let slot = worst.entry((beat.sent - started).as_millis() / 500).or_default();
        *slot = (*slot).max(*took);
    }
    let mut worst: Vec<(u128, Duration)> = worst.into_iter().collect();
    worst.sort_by_key(|(_, took)| std::cmp::Reverse(*took));
    worst.truncate(5);
    let text =
        |(slot, took): &(u128, Duration)| format!("{:.0} ms at {:.1} s", took.as_secs_f64() * 1e3, *slot as f64 / 2.0);
    worst.iter().map(text).collect::<Vec<_>>().join(", ")
}

async fn empty_cluster(cluster: &mut Cluster) -> Result<(Duration, Duration)> {
    let primary = primary(cluster).await?;
    let keys = count(cluster, primary).await?;
    for node in &mut cluster.nodes {
        node.process.terminate()?;
    }
    for node in 0..cluster.nodes.len() {
        cluster.stop(node, false).await?;
        move_to_trash(cluster, node)?;
    }
    let started = Instant::now();
    for node in 0..cluster.nodes.len() {
        cluster.start(node)?;
    }
    let views = cluster.views();
    let mut writes = tokio::task::JoinSet::new();
    for view in views {
        writes.spawn(async move {
            loop {
                if let Ok(client) = connect(view.address).await
                    && client.try_put(ops::put("first", "write")).await.is_ok()
                {
                    return Instant::now();
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
    }
    let first = tokio::time::timeout(SERVES_WITHIN, writes.join_next()).await.context("no write within the limit")?;
    let first = first.context("no node")??;
    let mut all = first;
    for node in 0..cluster.nodes.len() {
        all = all.max(serves(cluster, node, keys).await?);
    }
    Ok((first - started, all - started))
}
