//! Runs many seeds, several at once, and counts their results.

use super::trial::Trial;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Instant;

#[derive(Default)]
struct Counts {
    all_clear: usize,
    refused: usize,
    disagreements: usize,
}

impl Counts {
    fn add(&mut self, trial: &Trial) {
        self.all_clear += usize::from(trial.verdict.is_all_clear);
        self.refused += usize::from(!trial.verdict.is_all_clear);
        self.disagreements += usize::from(!trial.agrees());
    }

    fn print(&self, name: &str) {
        println!("{:>9}  {:>7}  {:>8}  {name}", self.all_clear, self.refused, self.disagreements);
    }
}

/// Returns the seeds that disagreed or panicked.
pub fn run(seeds: &[u64], jobs: u64) -> Vec<u64> {
    assert!(jobs > 0, "NETSY_ORACLE_JOBS is 0: set it to at least 1");
    let queue = Mutex::new(seeds.iter().copied());
    let next = || queue.lock().unwrap().next();
    let work = || std::iter::from_fn(next).filter_map(run_seed).collect::<Vec<_>>();
    let trials: Vec<Trial> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    });

    print_counts(&trials);
    let agreed = |seed: &u64| trials.iter().any(|trial| trial.seed == *seed && trial.agrees());
    seeds.iter().copied().filter(|seed| !agreed(seed)).collect()
}

fn run_seed(seed: u64) -> Option<Trial> {
    // Commands block this thread, so the fake store needs another.
    let runtime = || tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let began = Instant::now();
    let Ok(trial) = std::panic::catch_unwind(|| runtime().block_on(Trial::run(seed))) else {
        println!("PANIC: NETSY_SEED={seed}");
        return None;
    };

    if trial.agrees() {
        println!("seed {seed} agrees after {:.0?}: {}", began.elapsed(), trial.summary());
    } else {
        println!("DISAGREEMENT after {:.0?}: {}", began.elapsed(), trial.report());
    }
    Some(trial)
}

/// A seed counts once for each kind of event that it drew.
fn print_counts(trials: &[Trial]) {
    let mut by_kind: BTreeMap<String, Counts> = BTreeMap::new();
    let mut total = Counts::default();
    for trial in trials {
        total.add(trial);
        for kind in trial.events.iter().map(|event| event.label()).collect::<BTreeSet<_>>() {
            by_kind.entry(kind).or_default().add(trial);
        }
    }

    println!("all-clear  refused  disagree  event");
    for (kind, counts) in &by_kind {
        counts.print(kind);
    }
    total.print("all seeds");
    println!("{} all-clears needed a second command", trials.iter().filter(|trial| trial.withdrawn.is_some()).count());
}
