//! The verdict of `netsy status --check` agrees with what restarts and a failover then do.
//!
//! A seed chooses a [setup](setup) and [events](events). The [drill](drill) observes the outcome, and knows neither the
//! events nor the verdict. `NETSY_SEED` repeats one seed. `NETSY_ORACLE_SEEDS` runs that many from there on, and
//! `NETSY_ORACLE_JOBS` sets how many run at once.

mod cases;
mod cluster;
mod drill;
mod events;
mod setup;
mod step;
mod sweep;
mod trial;

use netsy_e2e::netsy_only;
use netsy_e2e::random::Random;

/// Both modes and both stores, with both verdicts.
const FIXED_SEEDS: [u64; 6] = [2, 14, 20, 67, 126, 293];
const JOBS_DEFAULT: u64 = 3;

fn number_in(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} is {text:?}: set it to a number")))
}

#[test]
fn the_verdict_agrees_with_what_then_happens() {
    netsy_only!();
    let seeds = match (number_in("NETSY_SEED"), number_in("NETSY_ORACLE_SEEDS")) {
        (None, None) => FIXED_SEEDS.to_vec(),
        (_, count) => {
            let first = Random::seed_of_run();
            (0..count.unwrap_or(1)).map(|offset| first.wrapping_add(offset)).collect()
        }
    };

    let failed = sweep::run(&seeds, number_in("NETSY_ORACLE_JOBS").unwrap_or(JOBS_DEFAULT));
    assert!(failed.is_empty(), "repeat each of these with NETSY_SEED: {failed:?}");
}
