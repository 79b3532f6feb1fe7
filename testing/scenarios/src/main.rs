//! Runs fault scenarios on clusters of real processes.
//!
//! Clients write, read and watch through all nodes during the faults, and `netsy-history` checks the whole history.
//!
//! A scenario is a file in `scenarios/`. Scenarios also run against real etcd (`--server etcd`), which validates the
//! harness and the checks.
//!
//! Start reading at [`run::run`]; [`net`] explains how the network is partitioned.

mod bench;
mod checks;
mod clients;
mod connection;
mod delete_run;
mod faults;
mod kept;
mod logs;
mod migration;
mod operator;
mod record;
mod run;
mod scenario;
mod setup;
mod steady;
mod upgrade;
mod watcher;
mod workload;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Parser, Subcommand};
use netsy_harness::net;
use run::{Plan, Verdict};
use scenario::{Scenario, ServerKind, StoreKind};
use setup::Programs;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Clusters of real processes under faults.
#[derive(Parser)]
#[command(name = "netsy-scenarios", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs scenarios by name, or `all`, or `ci` (the short set).
    Run(RunArgs),
    /// Lists the scenarios.
    List(Common),
    /// Measures failover and restoring of clusters, and prints a table.
    Bench(BenchRun),
    /// Deletes the objects of one run of scripts/test-bucket.
    DeleteRun(delete_run::Location),
}

#[derive(Args, Clone)]
struct Common {
    /// Where the scenarios are.
    #[arg(long, default_value = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios"))]
    scenarios: PathBuf,
}

/// The programs, and where they work.
#[derive(Args, Clone)]
struct Machine {
    /// The netsy program.
    #[arg(long, env = "NETSY_BIN")]
    netsy: Option<PathBuf>,
    /// The releases of netsy for upgrade scenarios, named netsy-COMMIT and separated by colons (scripts/build-released).
    #[arg(long, env = "NETSY_RELEASED_BIN", value_delimiter = ':')]
    released: Vec<PathBuf>,
    /// The etcd program.
    #[arg(long, env = "ETCD_BIN", default_value = ".tools/etcd37/bin/etcd")]
    etcd: PathBuf,
    /// Where clusters keep their data.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    data_root: PathBuf,
    /// Use loopback addresses of the machine even where namespaces could be had.
    #[arg(long)]
    no_namespaces: bool,
}

#[derive(Args, Clone)]
struct BenchRun {
    #[command(flatten)]
    args: bench::BenchArgs,
    #[command(flatten)]
    machine: Machine,
}

#[derive(Args, Clone)]
struct RunArgs {
    #[arg(required = true)]
    names: Vec<String>,
    #[command(flatten)]
    common: Common,
    /// What is tested.
    #[arg(long, value_enum, default_value = "netsy")]
    server: ServerKind,
    /// The seed of all chance; by default one that differs from run to run.
    #[arg(long)]
    seed: Option<u64>,
    /// Runs of each scenario, each with a seed of its own.
    #[arg(long, default_value_t = 1)]
    times: u32,
    /// Other numbers of nodes than the scenarios say.
    #[arg(long)]
    nodes: Option<usize>,
    /// Another object store than the scenarios say.
    #[arg(long, value_enum)]
    store: Option<StoreKind>,
    #[command(flatten)]
    machine: Machine,
    /// Keep all files of every run.
    #[arg(long)]
    keep: bool,
    /// One run of several: a skipped one ends with a status of its own.
    #[arg(long, hide = true)]
    apart: bool,
    /// Longest that one run may take, seconds.
    #[arg(long, default_value_t = 600)]
    limit: u64,
}

/// The exit code of a child process whose run was skipped.
const SKIPPED: u8 = 77;

/// The outcome of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RunOutcome {
    Passed,
    Skipped,
    Failed,
}

fn main() -> ExitCode {
    let done = match Cli::parse().command {
        Command::List(common) => list(&common).map(|()| RunOutcome::Passed),
        Command::Run(args) => run_all(&args),
        Command::Bench(run) => measure(&run).map(|()| RunOutcome::Passed),
        Command::DeleteRun(location) => delete_run(&location).map(|()| RunOutcome::Passed),
    };
    match done {
        Ok(RunOutcome::Passed) => ExitCode::SUCCESS,
        Ok(RunOutcome::Skipped) => ExitCode::from(SKIPPED),
        Ok(RunOutcome::Failed) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("netsy-scenarios: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn runtime() -> Result<tokio::runtime::Runtime> {
    Ok(tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?)
}

fn delete_run(location: &delete_run::Location) -> Result<()> {
    runtime()?.block_on(delete_run::delete(location))
}

fn names(directory: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(directory).with_context(|| format!("read {}", directory.display()))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "json") {
            names.extend(path.file_stem().map(|name| name.to_string_lossy().into_owned()));
        }
    }
    names.sort();
    Ok(names)
}

fn list(common: &Common) -> Result<()> {
    let mut lines = String::new();
    for name in names(&common.scenarios)? {
        let scenario = Scenario::read(&common.scenarios.join(format!("{name}.json")))?;
        lines += &format!("{name}{}\n    {}\n", if scenario.ci { " (ci)" } else { "" }, scenario.about);
    }
    match std::io::stdout().write_all(lines.as_bytes()) {
        // A closed pipe is not an error.
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        written => written.context("write the list"),
    }
}

/// The line that precedes a run's failures.
const BAD: &str = "    BAD:";
/// How many lines of each failure the final summary repeats.
const BAD_LINES: usize = 4;

/// A single run executes in this process. Several each get a child process, with its own network and time limit.
fn run_all(args: &RunArgs) -> Result<RunOutcome> {
    let known = names(&args.common.scenarios)?;
    let mut wanted = Vec::new();
    for name in &args.names {
        match name.as_str() {
            "all" => wanted.extend(known.clone()),
            "ci" => {
                for name in &known {
                    if Scenario::read(&args.common.scenarios.join(format!("{name}.json")))?.ci {
                        wanted.push(name.clone());
                    }
                }
            }
            name if known.iter().any(|known| known == name) => wanted.push(name.to_owned()),
            other => bail!("there is no scenario {other:?}; there are: {}", known.join(", ")),
        }
    }
    ensure!(!wanted.is_empty() && args.times > 0, "nothing to run");
    if let ([name], 1) = (&wanted[..], args.times) {
        let ran = run_one(name, args, args.machine.isolation())?;
        return Ok(if ran == RunOutcome::Skipped && !args.apart { RunOutcome::Passed } else { ran });
    }
    let (mut bad, mut good, mut skipped) = (Vec::new(), 0, 0);
    for (name, number) in wanted.iter().flat_map(|name| (0..args.times).map(move |number| (name, number))) {
        let seed = args.seed.unwrap_or_else(netsy_harness::random::Random::seed_of_run) + u64::from(number);
        let (ran, why) = run_in_child(name, seed, args)?;
        match ran {
            RunOutcome::Passed => good += 1,
            RunOutcome::Skipped => skipped += 1,
            RunOutcome::Failed => bad.push(format!("{name} --seed {seed}{why}")),
        }
    }
    // Uses the format of cargo's test runner, so that the test script counts each run.
    let word = if bad.is_empty() { "ok" } else { "FAILED" };
    println!("test result: {word}. {good} passed; {} failed; {skipped} skipped", bad.len());
    if bad.is_empty() {
        return Ok(RunOutcome::Passed);
    }
    // Repeats the failures at the end, where readers look first.
    for what in bad {
        println!("went wrong: {what}");
    }
    Ok(RunOutcome::Failed)
}

/// Executes one run in a child process, and returns its outcome and failure. Kills it 30 s after its own time limit.
fn run_in_child(name: &str, seed: u64, args: &RunArgs) -> Result<(RunOutcome, String)> {
    let mut command = std::process::Command::new(std::env::current_exe()?);
    command.args(["run", name, "--apart", "--seed", &seed.to_string(), "--limit", &args.limit.to_string()]);
    command.arg("--scenarios").arg(&args.common.scenarios);
    command.arg("--etcd").arg(&args.machine.etcd).arg("--data-root").arg(&args.machine.data_root);
    command.args(["--server", if args.server == ServerKind::Etcd { "etcd" } else { "netsy" }]);
    if let Some(netsy) = &args.machine.netsy {
        command.arg("--netsy").arg(netsy);
    }
    for released in &args.machine.released {
        command.arg("--released").arg(released);
    }
    if let Some(nodes) = args.nodes {
        command.args(["--nodes", &nodes.to_string()]);
    }
    if let Some(store) = args.store {
        command.args(["--store", store_name(store)]);
    }
    command.args(args.keep.then_some("--keep"));
    command.args(args.machine.no_namespaces.then_some("--no-namespaces"));
    let mut child = command.stdout(std::process::Stdio::piped()).spawn()?;
    let output = child.stdout.take().context("the run has no output")?;
    let output = std::thread::spawn(move || echo_output(BufReader::new(output)));
    let start = Instant::now();
    let ran = loop {
        if let Some(status) = child.try_wait()? {
            break match status.code() {
                Some(0) => RunOutcome::Passed,
                Some(code) if code == i32::from(SKIPPED) => RunOutcome::Skipped,
                _ => RunOutcome::Failed,
            };
        }
        if start.elapsed() > Duration::from_secs(args.limit + 30) {
            child.kill()?;
            child.wait()?;
            break RunOutcome::Failed;
        }
        std::thread::sleep(Duration::from_millis(50));
    };
    let why = output.join().map_err(|_| anyhow::anyhow!("reading the run's output panicked"))??;
    Ok((ran, why))
}

/// Echoes a run's output, and returns the first lines of its failure.
fn echo_output(output: impl BufRead) -> std::io::Result<String> {
    let (mut why, mut lines) = (String::new(), 0);
    for line in output.lines() {
        let line = line?;
        println!("{line}");
        if line == BAD {
            lines = BAD_LINES;
        } else if lines > 0 {
            why.push_str("\n    ");
            why.push_str(&line);
            lines -= 1;
        }
    }
    Ok(why)
}

fn store_name(store: StoreKind) -> &'static str {
    match store {
        StoreKind::File => "file",
        StoreKind::Fake => "fake",
        StoreKind::Seaweedfs => "seaweedfs",
    }
}

fn run_one(name: &str, args: &RunArgs, isolation: net::Isolation) -> Result<RunOutcome> {
    let mut scenario = Scenario::read(&args.common.scenarios.join(format!("{name}.json")))?;
    scenario.store = args.store.unwrap_or(scenario.store);
    let seed = args.seed.unwrap_or_else(netsy_harness::random::Random::seed_of_run);
    let server = if args.server == ServerKind::Etcd { " --server etcd" } else { "" };
    let nodes = args.nodes.map(|nodes| format!(" --nodes {nodes}")).unwrap_or_default();
    let store = args.store.map(|store| format!(" --store {}", store_name(store))).unwrap_or_default();
    let replay = format!("cargo run -p netsy-scenarios -- run {name} --seed {seed}{server}{nodes}{store}");
    println!("{name}: {}\n    {replay}", scenario.about);
    let plan = Plan {
        kind: args.server,
        programs: args.machine.programs()?,
        isolation,
        data_root: args.machine.data_root.clone(),
        seed,
        nodes: args.nodes,
        keep: args.keep,
    };
    let runtime = runtime()?;
    let limit = Duration::from_secs(args.limit);
    let verdict = runtime.block_on(async {
        tokio::time::timeout(limit, run::run(&scenario, &plan))
            .await
            .with_context(|| format!("not over after {limit:?}"))?
    });
    match verdict? {
        Verdict::Passed(summary) => {
            println!("    good: {summary}");
            Ok(RunOutcome::Passed)
        }
        Verdict::Skipped(why) => {
            println!("    skipped: {why}");
            Ok(RunOutcome::Skipped)
        }
        Verdict::Failed(text, directory) => {
            println!("{BAD}\n{text}");
            println!("{name} went wrong; its files are in {}; again with: {replay}", directory.display());
            Ok(RunOutcome::Failed)
        }
    }
}

impl Machine {
    fn isolation(&self) -> net::Isolation {
        if self.no_namespaces { net::Isolation::None("--no-namespaces".into()) } else { net::isolate() }
    }

    /// By default netsy is next to this binary, where cargo puts both.
    fn programs(&self) -> Result<Programs> {
        let netsy = match &self.netsy {
            Some(path) => path.clone(),
            None => std::env::current_exe()?.with_file_name("netsy"),
        };
        Ok(Programs { netsy, etcd: self.etcd.clone(), released: self.released.clone() })
    }
}

fn measure(run: &BenchRun) -> Result<()> {
    let isolation = run.machine.isolation();
    let runtime = runtime()?;
    runtime.block_on(bench::run(&run.args, run.machine.programs()?, isolation, run.machine.data_root.clone()))
}
