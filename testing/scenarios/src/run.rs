//! One run of a scenario: start, load, faults, repair, final reads and checks.

use crate::clients::Clients;
use crate::connection::connect;
use crate::faults::Faults;
use crate::kept;
use crate::logs;
use crate::migration::Source;
use crate::record::{Recorder, Shared, UNITS_PER_SECOND};
use crate::scenario::{Fault, Scenario, ServerKind};
use crate::setup::{self, Programs};
use crate::watcher::{Watcher, covers_all_keys};
use crate::workload::read_all;
use anyhow::{Context, Result, anyhow, bail, ensure};
use netsy_api::etcdserverpb::{HashKvRequest, LeaseLeasesRequest};
use netsy_harness::net::Isolation;
use netsy_harness::ops;
use netsy_harness::random::Random;
use netsy_harness::{Cluster, name};
use netsy_history::{History, Log, NodeState, Outcome, Report, Request, Rules, Step, WatchContent, WatchRecord, steps};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How long the final reads may take after the faults end.
const SETTLE_WITHIN: Duration = Duration::from_secs(60);
/// Covers the workload's longest lease and the extension that a new Primary may add.
const LEASES_END_WITHIN: Duration = Duration::from_secs(30);
/// The timeout of each of the last client's calls.
const CALL_WITHIN: Duration = Duration::from_secs(10);
/// The number of the client that makes the first writes and the final reads.
const LAST_CLIENT: u32 = 1_000;

/// How to run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The server under test.
    pub kind: ServerKind,
    /// The paths of the binaries.
    pub programs: Programs,
    /// The network isolation that this process obtained.
    pub isolation: Isolation,
    /// The directory for the cluster's data.
    pub data_root: PathBuf,
    /// The seed of all random choices.
    pub seed: u64,
    /// Overrides the scenario's number of nodes.
    pub nodes: Option<usize>,
    /// Keeps all files even if the run passes.
    pub keep: bool,
}

/// The outcome of a run.
pub enum Verdict {
    /// Passed, with a line of statistics.
    Passed(String),
    /// Not applicable here, with the reason.
    Skipped(String),
    /// Failed, with the report and the directory of the kept files.
    Failed(String, PathBuf),
}

/// Runs a scenario and checks its history.
pub async fn run(scenario: &Scenario, plan: &Plan) -> Result<Verdict> {
    let mut scenario = scenario.clone();
    if scenario.nodes_fixed && plan.nodes.is_some_and(|nodes| nodes != scenario.nodes) {
        return Ok(Verdict::Skipped(format!("it is about {} nodes", scenario.nodes)));
    }
    scenario.nodes = plan.nodes.unwrap_or(scenario.nodes);
    if let Some(why) = skipped(&scenario, plan) {
        return Ok(Verdict::Skipped(why));
    }
    let mut cluster = setup::cluster(plan.kind, &plan.programs, &scenario, &plan.isolation, &plan.data_root).await?;
    let done = attempt(&scenario, plan, &mut cluster).await;
    if plan.keep {
        eprintln!("    files are kept in {}", cluster.keep().display());
    }
    let (wrong, summary) = match done {
        Ok((report, summary)) if report.is_empty() => return Ok(Verdict::Passed(summary)),
        Ok((report, summary)) => (report.to_string(), summary),
        Err(error) => (format!("{error:#}"), String::new()),
    };
    let mut text = format!("{wrong}\n{summary}\n");
    for node in &cluster.nodes {
        text += &format!("--- the end of {}:\n{}\n", node.process.log().display(), node.process.log_tail());
    }
    let directory = cluster.keep();
    std::fs::write(directory.join("report.txt"), &text)?;
    Ok(Verdict::Failed(text, directory))
}

fn skipped(scenario: &Scenario, plan: &Plan) -> Option<String> {
    if !scenario.only.is_empty() && !scenario.only.contains(&plan.kind) {
        return Some(format!("it is about {:?}", scenario.only));
    }
    if let Err(missing) = plan.programs.of(scenario.build) {
        return Some(missing.to_string());
    }
    if scenario.from_etcd && !plan.programs.etcd.exists() {
        return Some("it needs etcd: run `scripts/tools.sh etcd37`, or set ETCD_BIN".into());
    }
    let own_disk = scenario.disk_mib.is_some();
    if let Isolation::None(why) = &plan.isolation
        && (own_disk || scenario.all_faults().any(Fault::cuts))
    {
        return Some(why.clone());
    }
    if plan.kind == ServerKind::Etcd {
        if scenario.all_faults().any(Fault::needs_shim) {
            return Some("etcd is linked statically: nothing can be preloaded into it".into());
        }
        if scenario.all_faults().any(|fault| fault.needs_store() || matches!(fault, Fault::Wipe { .. })) {
            return Some("etcd has no object store".into());
        }
    }
    None
}

async fn attempt(scenario: &Scenario, plan: &Plan, cluster: &mut Cluster) -> Result<(Report, String)> {
    let mut random = Random::new(plan.seed);
    let mut faults = Faults::new(random.fork(), &plan.programs);
    let first = faults.nodes(cluster, &scenario.starts, &[]).await?;
    if scenario.from_etcd {
        faults.source = Some(Source::start(cluster, &plan.programs).await?);
        faults.interruptions.clone_from(&scenario.interruptions);
    }
    cluster.start_some(&first).await?;
    let shared =
        Shared::with_source(cluster.views(), faults.source.iter().flat_map(|source| source.etcd.views()).collect());
    let mut reader = last_client(&shared);
    if let Some(node) = first.first() {
        kept::grant(&mut reader, if scenario.from_etcd { scenario.nodes } else { *node }).await?;
    }
    let mut clients = Clients::start(&shared, &scenario.workload, scenario.nodes, &mut random);
    let watch_headers_run_ahead = plan.kind == ServerKind::Etcd || scenario.runs_a_release();
    if !watch_headers_run_ahead {
        clients.add_watcher(Watcher::following_headers(shared.clone(), "k/", random.fork()));
    }

    let began = Instant::now();
    let broken = inject_faults(scenario, cluster, &mut faults, &mut random, &shared).await;
    let left = Duration::from_secs_f64(scenario.seconds).saturating_sub(began.elapsed());
    if broken.is_ok() {
        tokio::time::sleep(left).await;
    }
    let count = broken?;
    let mut recovery = Duration::ZERO;
    if !scenario.expect.halts {
        faults.cure(cluster)?;
        let cured = Instant::now();
        serve_again(cluster, &shared, Duration::from_secs_f64(scenario.expect.serves_within)).await?;
        recovery = cured.elapsed();
    }
    let waits = clients.stop().await?;

    let mut report = Report::default();
    let (head, states, records) = if scenario.expect.halts {
        // A halted cluster cannot be read, so the log is whatever the watchers received.
        (0, Vec::new(), clients.finish_watchers(None, &mut report).await?)
    } else {
        let all: Vec<usize> = (0..cluster.nodes.len()).collect();
        let (head, states) = final_reads(&mut reader, &all).await?;
        (head, states, clients.finish_watchers(Some(head), &mut report).await?)
    };

    // The start from the bucket alone may bump the revision again, after the history has ended.
    let bump = logs::revision_bump(cluster);
    ensure!(bump.is_some() || faults.recovered_at.is_none(), "the recovery did not bump the revision");
    if plan.kind == ServerKind::Netsy && scenario.expect.restore && !scenario.expect.halts {
        restored_from_the_bucket(cluster, &mut reader, head).await?;
    }

    let mut history = assemble(&shared, records, states, head, scenario.auto_compacts(), &mut report);
    history.rules.compactions_wait_for_watches = scenario.expect.watches_whole;
    history.rules.watch_headers_run_ahead = watch_headers_run_ahead;
    if let Some(bump) = bump {
        let disks_lost_at = faults.recovered_at.or(faults.wiped_at);
        history.remove_bump(bump, disks_lost_at.context("the revision was bumped although the cluster had its disks")?);
    }
    logs::no_panic(cluster)?;
    let unknown = history.ops.iter().filter(|op| op.outcome == Outcome::Unknown).count();
    let refused = history.ops.iter().filter(|op| matches!(op.outcome, Outcome::Refused(_))).count();
    let written = shared.acknowledged.load(Ordering::SeqCst);
    let sessions: usize = history.watches.iter().map(|watch| watch.sessions.len()).sum();
    let summary = format!(
        "{} operations ({written} acknowledged writes, {unknown} unknown, {refused} refused), {} revisions, {sessions} \
         watch streams, {count} faults, served again after {recovery:.1?}, longest wait of a client with all endpoints \
         {:.2?} (at {:.2} s), {} of its requests failed, {}",
        history.ops.len(),
        history.log.steps.len(),
        waits.longest,
        waits.longest_at as f64 / UNITS_PER_SECOND as f64,
        waits.failed,
        pause_of_writes(&history.ops),
    );
    let summary = format!("{summary}{}{}", unknown_texts(&shared), logs::summarize(cluster));
    report.extend(history.check());
    if plan.keep || !report.is_empty() {
        dump(&history, &cluster.directory().join("history.txt"))?;
    }
    ensure!(
        !scenario.expect.no_failures || waits.failed == 0,
        "{} requests of clients that know all endpoints failed: {summary}",
        waits.failed
    );
    ensure!(
        scenario.expect.waits_ms_max.is_none_or(|most| waits.longest <= Duration::from_millis(most)),
        "a client that knows all endpoints waited for {:.2?}: {summary}",
        waits.longest
    );
    ensure!(
        written >= scenario.expect.acknowledged as u64,
        "only {written} writes were acknowledged, the run says nothing: {summary}"
    );
    Ok((report, summary))
}

/// The errors of requests with an unknown outcome, one per line.
fn unknown_texts(shared: &Shared) -> String {
    shared.take_unknown_errors().iter().map(|(error, count)| format!("\n        {count} unknown: {error}")).collect()
}

/// The longest gap between two of these times, and when it began.
pub fn longest_pause(mut times: Vec<u64>) -> Option<(u64, u64)> {
    times.sort_unstable();
    times.windows(2).map(|two| (two[1] - two[0], two[0])).max()
}

/// The longest time in which no write was acknowledged.
fn pause_of_writes(ops: &[netsy_history::Op]) -> String {
    let acknowledged = ops.iter().filter(|op| op.wrote() && op.client < LAST_CLIENT).map(|op| op.returned).collect();
    let seconds = |units: u64| units as f64 / UNITS_PER_SECOND as f64;
    match longest_pause(acknowledged) {
        Some((pause, from)) => {
            format!("writes paused for {:.2} s at most, from {:.1} s on", seconds(pause), seconds(from))
        }
        None => "no writes to speak of".into(),
    }
}

/// Injects the scripted faults, then the random ones.
async fn inject_faults(
    scenario: &Scenario,
    cluster: &mut Cluster,
    faults: &mut Faults,
    random: &mut Random,
    shared: &Shared,
) -> Result<usize> {
    let mut count = 0;
    for round in 0..scenario.rounds {
        let round_starts = f64::from(round) * scenario.round_seconds * UNITS_PER_SECOND as f64;
        for step in &scenario.faults {
            let at = (round_starts + step.at * UNITS_PER_SECOND as f64) as u64;
            tokio::time::sleep(Duration::from_micros(at.saturating_sub(shared.now()))).await;
            apply(cluster, faults, &step.fault, shared).await?;
            count += 1;
        }
    }
    let Some(by_chance) = &scenario.random else { return Ok(count) };
    let mut between = |of: [f64; 2]| {
        let share = random.below(1_000) as f64 / 1_000.0;
        Duration::from_secs_f64(of[0] + (of[1] - of[0]) * share)
    };
    for number in 0..by_chance.count {
        tokio::time::sleep(between(by_chance.gap)).await;
        let drawn = (between([0.0, 1.0]).as_secs_f64() * by_chance.of.len() as f64) as usize;
        let fault = by_chance.of.get(drawn).with_context(|| format!("fault {number}: random.of is empty"))?;
        apply(cluster, faults, fault, shared).await?;
        tokio::time::sleep(between(by_chance.lasts)).await;
        apply(cluster, faults, &Fault::Cure, shared).await?;
        count += 1;
    }
    Ok(count)
}

async fn apply(cluster: &mut Cluster, faults: &mut Faults, fault: &Fault, shared: &Shared) -> Result<()> {
    let at = shared.now() as f64 / UNITS_PER_SECOND as f64;
    let what = faults.apply(cluster, fault, shared).await.with_context(|| format!("{fault:?} at {at:.1} s"))?;
    println!("    {at:7.2} s: {what}");
    Ok(())
}

/// Waits until every node accepts a write.
async fn serve_again(cluster: &Cluster, shared: &Arc<Shared>, limit: Duration) -> Result<()> {
    let mut recorder = Recorder::new(Arc::clone(shared), LAST_CLIENT + 1, Duration::from_secs(5));
    let start = Instant::now();
    for node in 0..cluster.nodes.len() {
        loop {
            let put = Request::Put(ops::put(format!("cured/{}", name(node)), format!("cured {}", shared.next())));
            if let Some(Outcome::Done(_)) = recorder.request(node, put).await {
                break;
            }
            ensure!(start.elapsed() < limit, "{limit:?} after everything was put right {} takes no writes", name(node));
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    Ok(())
}

/// The client that makes the first writes and the final reads.
pub fn last_client(shared: &Arc<Shared>) -> Recorder {
    Recorder::new(Arc::clone(shared), LAST_CLIENT, CALL_WITHIN)
}

/// After all other clients have stopped, returns the final revision and these nodes' state digests at it.
pub async fn final_reads(reader: &mut Recorder, nodes: &[usize]) -> Result<(i64, Vec<NodeState>)> {
    let (first, last) = nodes.first().zip(nodes.last()).context("no node runs")?;
    leases_end(reader.shared.nodes[*first].address).await?;
    let head = final_write(reader, *first).await?;
    let states = last_reads(reader, nodes, head).await?;
    kept::check(reader, *last).await?;
    Ok((head, states))
}

/// Waits for the workload's leases to expire, now that no client renews them.
async fn leases_end(address: SocketAddr) -> Result<()> {
    let client = connect(address).await?;
    let start = Instant::now();
    loop {
        let mut left = client.lease().lease_leases(LeaseLeasesRequest {}).await?.into_inner().leases;
        left.retain(|lease| lease.id != kept::LEASE);
        if left.is_empty() {
            return Ok(());
        }
        ensure!(start.elapsed() < LEASES_END_WITHIN, "{} leases are left after {LEASES_END_WITHIN:?}", left.len());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Writes the last revision of the run and returns it.
async fn final_write(reader: &mut Recorder, node: usize) -> Result<i64> {
    let put = Request::Put(ops::put("end", "end"));
    match reader.request(node, put).await {
        Some(Outcome::Done(done)) => Ok(done.revision),
        other => bail!("the last write: {other:?}"),
    }
}

/// Reads all keys from each node, linearizably and serializably. Returns their digests at the same compaction.
async fn last_reads(reader: &mut Recorder, nodes: &[usize], head: i64) -> Result<Vec<NodeState>> {
    for node in nodes.iter().copied() {
        for serializable in [false, true] {
            match reader.request(node, read_all(serializable)).await {
                Some(Outcome::Done(_)) => {}
                other => bail!("the last read at {}: {other:?}", name(node)),
            }
        }
    }
    let start = Instant::now();
    loop {
        let states = digests(reader, nodes, head).await?;
        if comparable(&states) {
            return Ok(states);
        }
        ensure!(start.elapsed() < SETTLE_WITHIN, "after {SETTLE_WITHIN:?} nodes are not compacted alike: {states:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Whether all digests can be compared. A compaction may not have reached every node yet.
fn comparable(states: &[NodeState]) -> bool {
    states.windows(2).all(|two| two[0].at == two[1].at)
}

async fn digests(reader: &Recorder, nodes: &[usize], head: i64) -> Result<Vec<NodeState>> {
    let mut states = Vec::new();
    for node in nodes.iter().copied() {
        let client = connect(reader.shared.nodes[node].address).await?;
        let start = Instant::now();
        // Retries during compactions, and until a lagging node has the revision.
        let hash = loop {
            let asked = client.maintenance().hash_kv(HashKvRequest { revision: head }).await;
            match asked {
                Ok(response) => break response.into_inner(),
                Err(status) if start.elapsed() > SETTLE_WITHIN => {
                    return Err(anyhow!("the digest of {}: {status}", name(node)));
                }
                Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        };
        states.push(NodeState {
            name: name(node),
            at: format!("revision {} compacted at {}", hash.hash_revision, hash.compact_revision),
            digest: hash.hash.to_be_bytes().to_vec(),
        });
    }
    Ok(states)
}

/// Stops and wipes all nodes, then checks that one node restores everything from the bucket.
async fn restored_from_the_bucket(cluster: &mut Cluster, reader: &mut Recorder, head: i64) -> Result<()> {
    for node in &mut cluster.nodes {
        node.process.terminate()?;
    }
    for node in 0..cluster.nodes.len() {
        cluster.stop(node, false).await?;
        cluster.wipe(node)?;
    }
    cluster.start(0)?;
    cluster.ready(0).await.context("a node started from the bucket alone")?;
    match reader.request(0, read_all(false)).await {
        Some(Outcome::Done(done)) if done.revision >= head => kept::check(reader, 0).await,
        other => bail!("from the bucket alone, revision {head} and more was to be read: {other:?}"),
    }
}

/// Builds the history. Watchers that contradict each other are reported.
pub fn assemble(
    shared: &Shared,
    mut records: Vec<WatchRecord>,
    states: Vec<NodeState>,
    head: i64,
    auto_compaction: bool,
    report: &mut Report,
) -> History {
    let mut parts: Vec<(String, Vec<Step>)> = Vec::new();
    for record in &mut records {
        // A record that ended with a compaction need not reach the head.
        let ended = record.sessions.last().and_then(|session| session.messages.last());
        if head > 0 && !matches!(ended.map(|message| &message.told), Some(WatchContent::Cancelled { .. })) {
            record.complete_through = Some(head);
        }
        for session in record.sessions.iter().filter(|session| covers_all_keys(&session.request)) {
            let events = session.messages.iter().filter_map(|message| match &message.told {
                WatchContent::Events { events, .. } => Some(events.iter().cloned()),
                _ => None,
            });
            parts.push((format!("{} (node {})", record.name, session.node), steps(events.flatten())));
        }
    }
    let mut log = Log::merge(parts.iter().map(|(name, steps)| (name.as_str(), &steps[..])), report);
    // A grant of unknown outcome may take effect late, and watchers may miss what its expiry deletes after the last
    // write. The last write itself is checked like any other.
    let known = log.head().max(head);
    let mut ops = shared.take();
    let after = |op: &netsy_history::Op| op.done().is_some_and(|done| done.revision > known);
    ops.retain(|op| !(op.client == LAST_CLIENT && after(op)));
    let seen: BTreeSet<i64> = log.steps.iter().map(|step| step.revision).collect();
    log.steps.retain(|step| {
        head == 0 || step.revision <= head || (head..step.revision).all(|revision| seen.contains(&revision))
    });
    let rules = Rules {
        units_per_second: Some(UNITS_PER_SECOND),
        auto_compaction,
        catch_up_max: Some(4 * UNITS_PER_SECOND),
        ..Rules::default()
    };
    History { ops, watches: records, log, states, rules }
}

/// Writes the whole history to a file, for debugging.
fn dump(history: &History, to: &Path) -> Result<()> {
    use std::io::Write;
    let mut file = std::io::BufWriter::new(std::fs::File::create(to)?);
    let mut ops: Vec<_> = history.ops.iter().collect();
    ops.sort_by_key(|op| op.invoked);
    for op in ops {
        writeln!(file, "{op}")?;
    }
    writeln!(file, "--- the log")?;
    for step in &history.log.steps {
        writeln!(file, "{step:?}")?;
    }
    for watch in &history.watches {
        writeln!(file, "--- {} up to {:?}", watch.name, watch.complete_through)?;
        for session in &watch.sessions {
            writeln!(file, "stream at node {}: {:?}", session.node, session.request)?;
            for message in &session.messages {
                writeln!(file, "    {message:?}")?;
            }
        }
    }
    file.flush().with_context(|| format!("write {}", to.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_history::{Done, Kind, Op, Response};

    #[test]
    fn nodes_that_are_compacted_differently_are_not_compared() {
        let state = |at: &str| NodeState { name: "n1".to_owned(), at: at.to_owned(), digest: vec![1] };
        assert!(comparable(&[state("revision 9 compacted at 5"), state("revision 9 compacted at 5")]));
        assert!(!comparable(&[state("revision 9 compacted at 5"), state("revision 9 compacted at -1")]));
    }

    #[test]
    fn a_last_write_that_no_watcher_received_is_lost() {
        let shared = Shared::new(Vec::new());
        let outcome = Outcome::Done(Done { revision: 2, response: Response::Put { prev: None } });
        let request = Request::Put(ops::put("end", "end"));
        shared.add(Op { client: LAST_CLIENT, node: 1, session: 1, invoked: 1, returned: 2, request, outcome });
        let mut report = Report::default();
        let history = assemble(&shared, Vec::new(), Vec::new(), 2, false, &mut report);
        assert_eq!(history.check().count(Kind::LostWrite), 1);
    }
}
