//! A small seeded random source. A failing run prints its seed, so that it can be reproduced.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng};

/// SplitMix64, which is good enough for picking keys and timings.
#[derive(Clone, Debug)]
pub struct Random(SplitMix64);

impl Random {
    /// The same seed gives the same numbers.
    pub fn new(seed: u64) -> Self {
        Self(SplitMix64::seed_from_u64(seed))
    }

    /// A seed that differs from run to run, unless `NETSY_SEED` names one.
    pub fn seed_of_run() -> u64 {
        if let Ok(text) = std::env::var("NETSY_SEED") {
            return text.parse().unwrap_or_else(|_| panic!("NETSY_SEED is {text:?}: set it to a number"));
        }
        let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        (since.as_nanos() as u64) ^ u64::from(std::process::id())
    }

    /// A uniformly random number.
    pub fn number(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.number() % bound
    }

    /// True with a probability of `percent` %.
    pub fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// An independent source, such as for another task.
    pub fn fork(&mut self) -> Self {
        Self::new(self.number())
    }
}
