//! The engine's only source of randomness. The driver seeds it, so that a run can be replayed.

use netsy_api::ids::Nonce;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng};

/// Two 64-bit SplitMix generators. The 128-bit seed keeps the nonces of different processes distinct.
#[derive(Clone, Debug)]
pub(crate) struct Random {
    a: SplitMix64,
    b: SplitMix64,
}

impl Random {
    pub(crate) fn new(seed: u128) -> Self {
        Self { a: SplitMix64::seed_from_u64(seed as u64), b: SplitMix64::seed_from_u64((seed >> 64) as u64) }
    }

    pub(crate) fn nonce(&mut self) -> Nonce {
        Nonce((u128::from(self.a.next_u64()) << 64) | u128::from(self.b.next_u64()))
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.a.next_u64()
    }

    /// A number in `0..bound`, or 0 if `bound` is 0.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { self.next() % bound }
    }
}
