//! The crash test's driver: starts the server, applies load, kills it, restarts it and runs the checkers.
//!
//! A *life* is one process of the server, from its start to its exit.

use super::load::{Holdings, Shared, Writer};
use super::observe::{Watching, observe};
use super::recovery::Verified;
use super::watch_checker::WatchChecker;
use crate::client::Client;
use crate::ops;
use crate::random::Random;
use crate::server::{Kind, Options, READY_TIMEOUT, Server};
use netsy_api::etcdserverpb as pb;
use netsy_api::mvccpb::Event;
use netsy_history::{Op, Outcome, Request, Step, revision_of};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

const WRITERS: usize = 8;
/// A failpoint that is not hit within this time under load counts as unreachable.
const FAILPOINT_WITHIN: Duration = Duration::from_secs(15);
/// The timeout for a later hit of the same failpoint, which not every run reaches.
const FAILPOINT_AGAIN_WITHIN: Duration = Duration::from_secs(2);
const CATCH_UP_WITHIN: Duration = Duration::from_secs(20);

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// How many times the server is killed at a random instant.
    pub kills: u32,
    /// The seed of all random choices.
    pub seed: u64,
    /// The server's `copies_min`: the fewest disk copies that commit a write without the bucket.
    pub copies_min: u8,
    /// The percentage of restarts before which the local database is wiped.
    pub wipe_percent: u64,
    /// Selects the failpoints to test. With `None`, the server may be a build without failpoints.
    pub failpoints: Option<fn(&str) -> bool>,
    /// The number of changed records that triggers a snapshot.
    pub snapshot_records: u32,
    /// How long objects covered by a snapshot are kept. A short time exercises garbage collection.
    pub snapshot_retention: &'static str,
    /// A binary built with `crashfs`, which loses unsynced writes when it is killed.
    pub crashfs: Option<PathBuf>,
    /// After at least this many lives, rolls the data directory back past an acknowledged put. The run must then fail.
    pub roll_back_after: Option<u32>,
}

/// The statistics of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Kills at random instants.
    pub kills: u32,
    /// How many of the kills came during startup.
    pub kills_at_start: u32,
    /// Graceful stops with SIGTERM.
    pub stops: u32,
    /// Restarts without the local database.
    pub wipes: u32,
    /// The failpoints at which the process killed itself.
    pub failpoints: Vec<String>,
    /// Writes that were acknowledged.
    pub acked: usize,
    /// Writes of unknown outcome.
    pub unknown: usize,
    /// Events delivered to watches.
    pub events: usize,
    /// The store's revision at the end.
    pub revision: i64,
    /// Failures that did not end the run.
    pub problems: Vec<String>,
}

/// How a life ends.
enum End {
    Kill,
    KillAtStart,
    Stop,
}

struct Watcher {
    checker: WatchChecker,
    prev_kv: bool,
    now: Option<Watching>,
    /// Responses not checked yet. They are compared with the log that is read after the next restart.
    responses: Vec<Vec<Event>>,
}

struct Run {
    plan: Plan,
    random: Random,
    server: Server,
    verified: Verified,
    shared: Arc<Shared>,
    life: u32,
    ops: Vec<Op>,
    watchers: Vec<Watcher>,
    /// The log from the oldest revision that some watch has not received.
    log: Vec<Step>,
    /// The highest revision of any compaction sent, whatever its outcome. Later compactions are above it.
    compacted: i64,
    wipe_next: bool,
    report: Report,
}

/// Runs a plan. An error describes the failure and includes the seed.
pub async fn run(plan: Plan) -> Result<Report, String> {
    let seed = plan.seed;
    let mut options = Options {
        copies_min: Some(plan.copies_min),
        snapshot_records: Some(plan.snapshot_records),
        snapshot_retention: Some(plan.snapshot_retention),
        ..Options::default()
    };
    if let Some(binary) = &plan.crashfs {
        options.binary = Some(binary.clone());
        options.env.push(("NETSY_CRASHFS".to_owned(), "1".to_owned()));
    }
    let watch = |name: &str, prefix: &str, prev_kv| Watcher {
        checker: WatchChecker::new(name.to_owned(), prefix.to_owned(), 1),
        prev_kv,
        now: None,
        responses: Vec::new(),
    };
    let mut run = Run {
        random: Random::new(seed),
        server: Server::new(options),
        verified: Verified::default(),
        shared: Arc::default(),
        life: 0,
        ops: Vec::new(),
        watchers: vec![
            watch("all", "", false),
            watch("all with prev_kv", "", true),
            watch("shared", "s/", true),
            watch("own", "o/", false),
        ],
        log: Vec::new(),
        compacted: 0,
        wipe_next: false,
        report: Report::default(),
        plan,
    };
    match run.all_lives().await {
        Ok(()) if run.report.problems.is_empty() => Ok(run.report),
        Ok(()) => Err(format!("NETSY_SEED={seed}: {:#?}", run.report)),
        Err(wrong) => {
            let directory = run.server.keep_directory().display().to_string();
            Err(format!("NETSY_SEED={seed}, life {}, folder {directory}, so far {:?}\n{wrong}", run.life, run.report))
        }
    }
}

impl Run {
    async fn all_lives(&mut self) -> Result<(), String> {
        while self.report.kills < self.plan.kills || self.plan.roll_back_after.is_some() {
            let end = match self.random.below(100) {
                0..10 if self.life > 0 => End::KillAtStart,
                10..15 => End::Stop,
                _ => End::Kill,
            };
            self.life(end).await?;
        }
        let Some(wanted) = self.plan.failpoints.filter(|_| is_netsy()) else { return self.last_life().await };
        let names = self.server.command(&["failpoints"])?;
        for name in names.lines().map(str::trim).filter(|name| !name.is_empty() && wanted(name)) {
            for nth in [1, 2 + self.random.below(20)] {
                self.failpoint(name, nth).await?;
            }
        }
        self.last_life().await
    }

    /// Starts the server, checks its state, applies load and ends it.
    async fn life(&mut self, end: End) -> Result<(), String> {
        self.life += 1;
        self.prepare_data();
        self.server.spawn();
        if let End::KillAtStart = end {
            tokio::time::sleep(Duration::from_micros(self.random.below(60_000))).await;
            self.server.kill();
            self.report.kills += 1;
            self.report.kills_at_start += 1;
            self.after_kill()?;
            return Ok(());
        }
        self.await_ready().await?;
        let client = self.server.client().await;
        self.verify(&client).await?;
        let work = self.start_work(&client);
        match end {
            End::Stop => {
                tokio::time::sleep(Duration::from_millis(self.random.below(100))).await;
                self.shared.stop.store(true, Ordering::SeqCst);
                if let Err(why) = self.server.try_stop().await {
                    // Continue, because the data must be intact even after a failed stop.
                    let line = self.server.log_since_start().lines().last().unwrap_or_default().to_owned();
                    self.report.problems.push(format!("life {}: {why}: {line}", self.life));
                }
                self.report.stops += 1;
            }
            _ => {
                tokio::time::sleep(Duration::from_micros(1000 + self.random.below(120_000))).await;
                self.server.kill();
                self.report.kills += 1;
            }
        }
        self.end_work(work).await;
        self.after_kill()?;
        self.roll_back_when_due()
    }

    /// Makes the server kill itself at a failpoint, under load or during startup. Restore failpoints need a wipe.
    async fn failpoint(&mut self, name: &str, nth: u64) -> Result<(), String> {
        let can_wipe = self.plan.copies_min > 1 && self.plan.wipe_percent > 0 && self.server.has_local_database();
        let (wipe, within) = match name.split_once('.').map_or(name, |(group, _)| group) {
            // These are hit during startup or shutdown, so waiting under load is pointless.
            "start" | "stop" => (false, Duration::from_millis(300)),
            "restore" => (can_wipe, Duration::from_millis(300)),
            _ if nth > 1 => (false, FAILPOINT_AGAIN_WITHIN),
            _ => (false, FAILPOINT_WITHIN),
        };
        self.wipe_next = wipe;
        self.server.options_mut().env.push(("NETSY_FAILPOINT".to_owned(), format!("{name}:{nth}")));
        let ended = self.failpoint_life(within).await;
        self.server.options_mut().env.pop();
        if ended? {
            self.report.failpoints.push(format!("{name}:{nth}"));
            // Checks that the data survived.
            self.life(End::Kill).await?;
            return Ok(());
        }
        // A short run may hit a failpoint only once, so only a missed first hit is a failure.
        if nth == 1 {
            self.report.problems.push(format!("failpoint {name} was not reached within {within:?}"));
        }
        Ok(())
    }

    /// Returns whether the process exited at the failpoint.
    async fn failpoint_life(&mut self, within: Duration) -> Result<bool, String> {
        self.life += 1;
        self.prepare_data();
        self.server.spawn();
        let ready = self.await_ready().await;
        if self.server.process.exit_status().is_some() {
            self.server.kill();
            self.after_kill()?;
            return Ok(true);
        }
        ready?;
        let client = match Client::try_connect(&self.server.url()).await {
            Ok(client) => client,
            Err(_) => return self.finish_failpoint(Vec::new(), within).await,
        };
        // It may exit during the check, which the next life then repeats.
        let outcome = self.verify(&client).await;
        if let Err(wrong) = outcome {
            if self.server.wait_for_exit(Duration::from_millis(500)).await.is_none() {
                return Err(wrong);
            }
            self.drop_watches().await;
            self.after_kill()?;
            return Ok(true);
        }
        let work = self.start_work(&client);
        self.finish_failpoint(work, within).await
    }

    async fn finish_failpoint(
        &mut self,
        work: Vec<tokio::task::JoinHandle<Vec<Op>>>,
        within: Duration,
    ) -> Result<bool, String> {
        let start = Instant::now();
        let mut ended = false;
        while start.elapsed() < within && !ended {
            tokio::time::sleep(Duration::from_millis(5)).await;
            ended = self.server.process.exit_status().is_some();
        }
        if !ended {
            // Some failpoints are in the graceful shutdown.
            self.shared.stop.store(true, Ordering::SeqCst);
            self.server.signal(libc::SIGTERM);
            let status = self.server.wait_for_exit(Duration::from_secs(20)).await;
            ended = status.is_some_and(|status| !status.success());
        }
        self.server.kill();
        self.end_work(work).await;
        self.after_kill()?;
        Ok(ended)
    }

    async fn last_life(&mut self) -> Result<(), String> {
        self.life += 1;
        self.prepare_data();
        self.server.start_again().await;
        let client = self.server.client().await;
        self.verify(&client).await?;
        // The short leases must expire and their keys must be deleted.
        let start = Instant::now();
        while !client.range(ops::prefix("x/")).await.map_err(|status| status.to_string())?.kvs.is_empty() {
            if start.elapsed() > Duration::from_secs(30) {
                return Err("keys of expired leases are still there after 30 s".to_owned());
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        self.end_work(Vec::new()).await;
        self.verify(&client).await?;
        self.drop_watches().await;
        self.report.revision = self.verified.revision();
        self.server.kill();
        Ok(())
    }

    async fn await_ready(&mut self) -> Result<(), String> {
        self.server.try_await_ready(READY_TIMEOUT).await.map_err(|error| error.to_string())
    }

    fn prepare_data(&mut self) {
        if std::mem::take(&mut self.wipe_next) {
            self.server.wipe_local_database();
            self.report.wipes += 1;
        }
    }

    fn after_kill(&mut self) -> Result<(), String> {
        let data = self.server.data_dir();
        if self.plan.crashfs.is_some() {
            // Loses either all unsynced writes or a random subset, since a disk may reorder them.
            let loss = if self.random.chance(50) { String::new() } else { self.random.number().to_string() };
            self.server.options_mut().env.push(("NETSY_CRASHFS_SEED".to_owned(), loss));
            let recovered = self.server.command(&["crashfs-recover", &data.display().to_string()]);
            self.server.options_mut().env.pop();
            recovered?;
        }
        self.wipe_next = self.random.chance(self.plan.wipe_percent) && self.server.has_local_database();
        Ok(())
    }

    /// Runs after a life with load. A short life may acknowledge nothing, and a rollback would then lose nothing.
    fn roll_back_when_due(&mut self) -> Result<(), String> {
        let Some(after) = self.plan.roll_back_after.filter(|after| self.life >= after / 2) else { return Ok(()) };
        let data = self.server.data_dir();
        let kept = data.with_extension("kept");
        if !kept.exists() {
            return copy_directory(&data, &kept);
        }
        let is_acknowledged_put = |op: &Op| matches!(op.request, Request::Put(_)) && op.done().is_some();
        if self.life < after || !self.ops.iter().any(is_acknowledged_put) {
            return Ok(());
        }
        self.plan.roll_back_after = None;
        std::fs::remove_dir_all(&data).map_err(|error| error.to_string())?;
        copy_directory(&kept, &data)
    }

    /// Checks the server's state against the recorded operations, then lets the watches catch up.
    async fn verify(&mut self, client: &Client) -> Result<(), String> {
        let seen = observe(client, self.verified.revision() + 1, self.verified.expected_leases(&self.ops)).await?;
        for op in self.ops.iter().filter(|op| op.request.may_write()) {
            match op.outcome {
                Outcome::Done(_) => self.report.acked += 1,
                Outcome::Unknown => self.report.unknown += 1,
                Outcome::Refused(_) => {}
            }
        }
        let report = self.verified.check(std::mem::take(&mut self.ops), &seen);
        let mut wrong: Vec<String> = report.violations().iter().map(ToString::to_string).collect();
        self.log.extend(seen.log);
        for watcher in &mut self.watchers {
            let responses = std::mem::take(&mut watcher.responses);
            self.report.events += responses.iter().map(Vec::len).sum::<usize>();
            wrong.extend(watcher.checker.check(&responses, &self.log, seen.head, false));
        }
        wrong.extend(self.check_compacted(client).await);
        if wrong.is_empty() {
            wrong.extend(self.catch_up(client, seen.head).await);
        }
        let delivered = self.watchers.iter().map(|watcher| watcher.checker.resume_at()).min().unwrap_or(0);
        self.log.retain(|step| step.revision >= delivered);
        if wrong.is_empty() { Ok(()) } else { Err(wrong.iter().take(20).cloned().collect::<Vec<_>>().join("\n")) }
    }

    async fn check_compacted(&self, client: &Client) -> Option<String> {
        let surely = self.shared.compacted.load(Ordering::SeqCst);
        if surely < 2 {
            return None;
        }
        let at = |revision| client.range(pb::RangeRequest { revision, ..ops::get("no such key") });
        match (at(surely - 1).await, at(self.compacted).await) {
            (Err(below), Ok(_)) if below.code() == tonic::Code::OutOfRange => None,
            (Err(_), Err(above)) if above.code() != tonic::Code::OutOfRange => None,
            (below, above) => Some(format!(
                "revision {surely} was compacted, {} perhaps: a read below the one gave {below:?}, a read at the other {above:?}",
                self.compacted
            )),
        }
    }

    /// Resumes every watch after its last revision, and waits until each has reached `head`.
    async fn catch_up(&mut self, client: &Client, head: i64) -> Vec<String> {
        let log = &self.log;
        for watcher in &mut self.watchers {
            let request = pb::WatchCreateRequest { prev_kv: watcher.prev_kv, ..watcher.checker.request() };
            if watcher.now.is_none() {
                watcher.now = Some(Watching::start(client.clone(), watcher.checker.name.clone(), request));
            }
        }
        let start = Instant::now();
        let reached = |watcher: &Watcher| {
            watcher
                .now
                .as_ref()
                .is_none_or(|now| now.inspect(|responses| watcher.checker.reached(responses, log, head)))
        };
        // If the server exits meanwhile, the remaining events are due after its restart.
        while !self.watchers.iter().all(reached) && start.elapsed() < CATCH_UP_WITHIN && self.server.is_running() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let all = self.watchers.iter().all(reached);
        let whole = all || start.elapsed() >= CATCH_UP_WITHIN;
        let mut wrong = Vec::new();
        for watcher in &mut self.watchers {
            let Some(now) = &watcher.now else { continue };
            let (responses, errors) = now.take();
            wrong.extend(errors);
            // A lease may have expired since the observation. Its events belong to the next one.
            let (mut due, mut later) = (Vec::new(), Vec::new());
            for events in responses {
                let (old, new): (Vec<Event>, Vec<Event>) =
                    events.into_iter().partition(|event| revision_of(event) <= head);
                due.extend((!old.is_empty()).then_some(old));
                later.extend((!new.is_empty()).then_some(new));
            }
            self.report.events += due.iter().map(Vec::len).sum::<usize>();
            wrong.extend(watcher.checker.check(&due, log, head, whole));
            watcher.responses = later;
        }
        wrong
    }

    fn start_work(&mut self, client: &Client) -> Vec<tokio::task::JoinHandle<Vec<Op>>> {
        self.shared.stop.store(false, Ordering::SeqCst);
        let mut holdings = self.holdings();
        let armed = self.server.options_mut().env.last().map(|(_, value)| value.clone()).unwrap_or_default();
        let compacting = armed.starts_with("compaction.");
        let mut work: Vec<_> = (0..WRITERS)
            .map(|number| {
                let own = holdings.pop().unwrap_or_default();
                let writer =
                    Writer::new(client.clone(), self.shared.clone(), self.random.fork(), self.life, number, own);
                tokio::spawn(writer.run())
            })
            .collect();
        if (compacting || self.random.chance(40)) && self.verified.revision() > self.compacted + 1 {
            let span = (self.verified.revision() - self.compacted) as u64;
            let revision = self.compacted + 1 + self.random.below(span) as i64;
            self.compacted = revision;
            work.push(tokio::spawn(maintain(client.clone(), self.shared.clone(), revision, self.random.fork())));
        }
        work
    }

    /// Distributes the keys and leases of earlier lives among the writers, so that each has one owner.
    fn holdings(&mut self) -> Vec<Holdings> {
        let mut holdings = vec![Holdings::default(); WRITERS];
        for (at, id) in self.verified.long_leases().enumerate() {
            holdings[at % WRITERS].leases.insert(id);
        }
        for kv in self.verified.keys().iter().filter(|kv| kv.key.starts_with(b"o/")) {
            let key = String::from_utf8_lossy(&kv.key);
            // By life and writer, so that a range delete of one group meets one owner.
            let group = key.rsplit_once('/').map_or(&*key, |(group, _)| group);
            let hash = group.bytes().fold(0usize, |sum, byte| sum.wrapping_mul(31).wrapping_add(usize::from(byte)));
            holdings[hash % WRITERS].keys.insert(key.into_owned());
        }
        holdings
    }

    /// Collects the writers' operations and, if the server has exited, the watches' responses.
    async fn end_work(&mut self, work: Vec<tokio::task::JoinHandle<Vec<Op>>>) {
        for task in work {
            self.ops.extend(task.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic())));
        }
        if !self.server.is_running() {
            self.drop_watches().await;
        }
    }

    async fn drop_watches(&mut self) {
        for watcher in &mut self.watchers {
            if let Some(now) = watcher.now.take() {
                let (responses, _) = now.end().await;
                watcher.responses.extend(responses);
            }
        }
    }
}

/// Compacts, and sometimes defragments, during the load.
async fn maintain(client: Client, shared: Arc<Shared>, revision: i64, mut random: Random) -> Vec<Op> {
    tokio::time::sleep(Duration::from_micros(random.below(60_000))).await;
    let compacted = client.compact(revision, random.chance(50)).await;
    if compacted.is_ok() {
        shared.compacted.fetch_max(revision, Ordering::SeqCst);
    }
    if random.chance(25) {
        // The server may be killed during the call.
        let _ = client.maintenance().defragment(pb::DefragmentRequest {}).await;
    }
    Vec::new()
}

fn copy_directory(from: &Path, to: &Path) -> Result<(), String> {
    let status =
        std::process::Command::new("cp").arg("-a").args([from, to]).status().map_err(|error| error.to_string())?;
    if status.success() { Ok(()) } else { Err(format!("cp {} {} ended with {status}", from.display(), to.display())) }
}

/// Whether the server under test is netsy, which unlike etcd has a bucket and failpoints.
pub fn is_netsy() -> bool {
    Kind::under_test() == Kind::Netsy
}
