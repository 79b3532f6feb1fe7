//! `netsy-sim`: runs a range of seeds, or replays one.
//!
//! - `netsy-sim --seeds 1..1000 [--seconds N] [--mutant NAME]`
//! - `netsy-sim --fresh --seconds 300` (seeds derived from the current time)
//! - `netsy-sim --seed 7 [--mutant NAME] [--trace]`
//! - `netsy-sim --mutants --seeds 1..600`
//!
//! With `--verdicts`, the seeds are those of the oracle of the status. With `--moves`, each seed moves its cluster to other buckets.

use netsy_mutants::Mutant;
use netsy_sim::rare::{hardly_served, unreached};
use netsy_sim::run::{RunResult, run};
use netsy_sim::scenario::Scenario;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::process::ExitCode;

/// A seed is reported if its cluster takes longer than this to settle.
const SLOW_MS: u64 = 15_000;
/// A sweep stops after this many failed seeds.
const FAILED_MAX: usize = 10;

/// A flag that selects other scenarios than the usual ones, and the function that derives them.
type Family = (&'static str, fn(u64) -> Scenario);

struct Arguments {
    seeds: Range<u64>,
    mutant: Option<(Mutant, String)>,
    trace: bool,
    mutants: bool,
    family: Option<Family>,
    seconds: Option<u64>,
}

fn arguments() -> Result<Arguments, String> {
    let mut out = Arguments { seeds: 1..101, mutant: None, trace: false, mutants: false, family: None, seconds: None };
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        let mut value = || args.next().ok_or(format!("{arg} requires a value"));
        match arg.as_str() {
            "--seeds" => {
                let text = value()?;
                let (first, last) = text.split_once("..").ok_or("--seeds requires FIRST..LAST")?;
                let number = |t: &str| t.trim_start_matches('=').parse::<u64>().map_err(|e| format!("{t}: {e}"));
                out.seeds = number(first)?..number(last)? + 1;
            }
            "--seed" => {
                let seed = value()?.parse::<u64>().map_err(|e| e.to_string())?;
                out.seeds = seed..seed + 1;
            }
            "--mutant" => {
                let name = value()?;
                let known = Mutant::ALL.iter().find(|(_, n, _)| *n == name);
                out.mutant = Some(known.map(|(m, n, _)| (*m, n.to_string())).ok_or(format!("unknown mutant {name}"))?);
            }
            "--seconds" => out.seconds = Some(value()?.parse::<u64>().map_err(|e| e.to_string())?),
            "--fresh" => {
                let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
                let first = now.map_err(|e| e.to_string())?.as_secs() * 1_000;
                println!("seeds from {first} on");
                out.seeds = first..u64::MAX;
            }
            "--trace" => out.trace = true,
            "--mutants" => out.mutants = true,
            "--verdicts" => out.family = Some(("--verdicts", Scenario::of_verdicts)),
            "--moves" => out.family = Some(("--moves", Scenario::of_moves)),
            other => return Err(format!("unknown argument {other}")),
        }
    }
    Ok(out)
}

fn main() -> ExitCode {
    let args = match arguments() {
        Ok(args) => args,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::from(2);
        }
    };
    if args.mutants {
        return sweep_mutants(args.seeds);
    }
    let began = std::time::Instant::now();
    let (mutant, name) = (args.mutant.as_ref().map(|(m, _)| *m), args.mutant.as_ref().map(|(_, name)| name.as_str()));
    let (seeds, sweep) = (Mutex::new(args.seeds), Mutex::new(Sweep::default()));
    // Each run is single-threaded, so runs execute in parallel, except with `--trace`, whose output would interleave.
    let one_after_another = || {
        while args.seconds.is_none_or(|s| began.elapsed().as_secs() < s) && sweep.lock().failed.len() < FAILED_MAX {
            let Some(seed) = seeds.lock().next() else { break };
            let scenario = args.family.map_or_else(|| Scenario::of_seed(seed), |(_, of_seed)| of_seed(seed));
            let minimums = scenario.minimums;
            let finding = run(scenario, mutant, args.trace);
            let mut sweep = sweep.lock();
            if !finding.violations.is_empty() {
                print_failure(seed, &finding, name, args.family);
            }
            sweep.add(seed, finding, minimums);
        }
    };
    let threads = if args.trace { 1 } else { std::thread::available_parallelism().map_or(1, usize::from) };
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(one_after_another);
        }
    });
    sweep.into_inner().print_summary(began.elapsed().as_secs_f64(), args.mutant.is_none() && args.family.is_none())
}

fn print_failure(seed: u64, finding: &RunResult, mutant: Option<&str>, family: Option<Family>) {
    println!("seed {seed} FAILED after {} steps:", finding.steps);
    for violation in &finding.violations {
        let text: String = violation.chars().take(3_000).collect();
        println!("  {text}");
    }
    let mutant = mutant.map(|name| format!(" --mutant {name}")).unwrap_or_default();
    let family = family.map(|(flag, _)| format!(" {flag}")).unwrap_or_default();
    println!("  replay: cargo run --release -p netsy-sim -- --seed {seed}{family}{mutant} --trace");
}

/// The combined results of a sweep.
#[derive(Default)]
struct Sweep {
    runs: u64,
    failed: Vec<u64>,
    /// The first violation of each failed seed, repeated in the summary.
    violations: Vec<String>,
    steps: u64,
    simulated_ms: u64,
    settled_ms: Vec<u64>,
    ops_min: Option<u64>,
    faults_min: Option<u64>,
    /// Runs with too few operations or faults.
    short: Vec<String>,
    counters: BTreeMap<String, u64>,
}

impl Sweep {
    fn add(&mut self, seed: u64, finding: RunResult, minimums: (u64, u64)) {
        self.runs += 1;
        self.steps += finding.steps;
        self.simulated_ms += finding.simulated;
        if let Some(ms) = finding.settled_ms.filter(|ms| *ms > SLOW_MS) {
            println!("seed {seed} settled only after {ms} ms");
        }
        self.settled_ms.extend(finding.settled_ms);
        self.short.extend(finding.inconclusive(minimums).map(|why| format!("seed {seed}: {why}")));
        if finding.violations.is_empty() {
            self.ops_min = Some(self.ops_min.map_or(finding.ops, |least| least.min(finding.ops)));
            self.faults_min = Some(self.faults_min.map_or(finding.faults, |least| least.min(finding.faults)));
        } else {
            self.failed.push(seed);
            let violation: String = finding.violations[0].chars().take(300).collect();
            self.violations.push(format!("seed {seed}: {}", violation.replace('\n', " ")));
        }
        for (what, n) in finding.counters {
            *self.counters.entry(what).or_default() += n;
        }
    }

    fn print_summary(mut self, seconds: f64, all_paths: bool) -> ExitCode {
        self.settled_ms.sort_unstable();
        println!(
            "{} runs, {} failed {:?}, {} steps, {} s simulated in {seconds:.1} s; at least {:?} operations and {:?} faults \
             each; settled in {:?} ms at most, median {:?}",
            self.runs,
            self.failed.len(),
            self.failed,
            self.steps,
            self.simulated_ms / 1000,
            self.ops_min.unwrap_or(0),
            self.faults_min.unwrap_or(0),
            self.settled_ms.last(),
            self.settled_ms.get(self.settled_ms.len() / 2)
        );
        for (what, n) in &self.counters {
            println!("  {n:>10} {what}");
        }
        // Printed last, because a long log may be cut to its tail. The test script looks for this prefix.
        for violation in &self.violations {
            println!("went wrong: {violation}");
        }
        let mut whole = self.failed.is_empty();
        if all_paths {
            for short in &self.short {
                println!("went wrong: {short}");
                whole = false;
            }
            if let Some(why) = hardly_served(self.runs, &self.counters) {
                println!("went wrong: {why}");
                whole = false;
            }
            for path in unreached(self.runs, &self.counters) {
                println!("went wrong: rare path not reached: {path}");
                whole = false;
            }
        }
        if whole { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }
}

/// Prints the first seed that catches each mutant.
fn sweep_mutants(seeds: Range<u64>) -> ExitCode {
    let mut missed = 0;
    for (mutant, name, _) in Mutant::ALL {
        let caught = seeds.clone().find_map(|seed| {
            let finding = run(Scenario::of_seed(seed), Some(*mutant), false);
            finding.violations.first().map(|b| (seed, b.chars().take(160).collect::<String>()))
        });
        match caught {
            Some((seed, violation)) => println!("{name}: seed {seed}: {}", violation.replace('\n', " ")),
            None => {
                missed += 1;
                println!("{name}: NOT CAUGHT");
            }
        }
    }
    if missed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
