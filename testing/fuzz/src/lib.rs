//! Mutation fuzzing on the stable toolchain.
//!
//! Valid inputs are mutated at random and passed to a decoder, which may reject them but must not panic. An accepted
//! input joins the corpus.
//!
//! All code that reads external bytes has a test named `fuzz_…` that calls [`run`]: the bucket's files and JSON objects
//! (`crates/objects`), the local database (`crates/localdb`), entries and rows entering the state machine
//! (`crates/mvcc`), requests and connections (`crates/server`), auth tokens (`crates/service`), certificates
//! (`crates/net`), imported files (`crates/backup`) and the configuration (`crates/netsy`). With the other tests they
//! run a fixed number of inputs; `NETSY_FUZZ_SECONDS=60 cargo test --workspace fuzz_` runs them for longer.
//!
//! - `NETSY_FUZZ_SECONDS`: runs each test for this long instead.
//! - `NETSY_SEED`: repeats a run.

mod mutate;
mod random;

pub use mutate::mutate;
pub use random::Random;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{Duration, Instant};

/// Maximum number of inputs in the corpus.
const CORPUS_MAX: usize = 512;
/// Maximum size of a generated input.
const INPUT_BYTES_MAX: usize = 1 << 20;
/// Maximum number of mutations per input.
const MUTATIONS_MAX: u64 = 6;

/// A decoder's result for one input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The input is valid, and so worth mutating further.
    Accepted,
    /// The input is invalid.
    Refused,
}

impl<T, E> From<&Result<T, E>> for Verdict {
    fn from(result: &Result<T, E>) -> Self {
        if result.is_ok() { Self::Accepted } else { Self::Refused }
    }
}

/// The statistics of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Report {
    /// Inputs tried.
    pub inputs: u64,
    /// Inputs accepted.
    pub accepted: u64,
}

/// Passes mutations of `corpus` to `decode`: `iterations` of them, unless `NETSY_FUZZ_SECONDS` is set.
///
/// # Panics
/// Panics if `decode` does, after printing the seed and the input, or if an environment variable is not a number.
pub fn run(name: &str, corpus: &[Vec<u8>], iterations: u64, mut decode: impl FnMut(&[u8]) -> Verdict) -> Report {
    assert!(!corpus.is_empty(), "{name}: there is nothing to change");
    let seed = number("NETSY_SEED").unwrap_or_else(random::seed);
    let limit = number("NETSY_FUZZ_SECONDS").map(Duration::from_secs);
    let mut random = Random::new(seed);
    let mut corpus = corpus.to_vec();
    let initial_len = corpus.len();
    let mut report = Report::default();
    let start = Instant::now();
    while limit.map_or(report.inputs < iterations, |limit| start.elapsed() < limit) {
        let mut input = corpus[random.below(corpus.len() as u64) as usize].clone();
        for _ in 0..=random.below(MUTATIONS_MAX) {
            let other = &corpus[random.below(corpus.len() as u64) as usize];
            mutate(&mut input, other, &mut random);
        }
        input.truncate(INPUT_BYTES_MAX);
        let verdict = catch_unwind(AssertUnwindSafe(|| decode(&input))).unwrap_or_else(|panic| {
            eprintln!("{name}: NETSY_SEED={seed}, input {} panicked: {}", report.inputs, hex(&input));
            resume_unwind(panic)
        });
        report.inputs += 1;
        if verdict == Verdict::Accepted {
            report.accepted += 1;
            if corpus.len() < CORPUS_MAX {
                corpus.push(input);
            } else {
                // Never evict the initial corpus.
                let at = initial_len + random.below((CORPUS_MAX - initial_len).max(1) as u64) as usize;
                if let Some(old) = corpus.get_mut(at) {
                    *old = input;
                }
            }
        }
    }
    println!("{name}: {report:?} in {:?}, NETSY_SEED={seed}", start.elapsed());
    report
}

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} is {text:?}: set it to a number")))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A decoder with a bug behind a prefix check, which only accumulated mutations of accepted inputs can reach.
    #[test]
    fn finds_a_bug_behind_a_prefix_check() {
        let found = catch_unwind(|| {
            run("mistaken", &[b"header 12 rest".to_vec()], 2_000_000, |input| {
                if !input.starts_with(b"head") {
                    return Verdict::Refused;
                }
                assert!(input.len() < 60, "too long for it");
                Verdict::Accepted
            })
        });
        assert!(found.is_err());
    }

    #[test]
    fn the_same_seed_gives_the_same_inputs() {
        let inputs = |seed| {
            let mut random = Random::new(seed);
            let mut input = b"some 123 input {\"a\":[1,2]}".to_vec();
            let mut all = Vec::new();
            for _ in 0..1000 {
                mutate(&mut input, b"another", &mut random);
                all.push(input.clone());
            }
            all
        };
        assert_eq!(inputs(1), inputs(1));
        assert_ne!(inputs(1), inputs(2));
    }
}
