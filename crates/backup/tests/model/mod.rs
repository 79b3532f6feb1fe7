//! A model of the way back. A seed generates a cluster's life, and every kind of source is then restored with default
//! flags. Either the restore is refused with a remedy that works, or every rule holds against the acknowledged states.

mod cluster;
mod life;
mod restore;
mod rules;
mod state;

use life::Life;
use netsy_fuzz::Random;
use restore::Attempt;
use rules::{Rule, Violation};

const SEEDS_BY_DEFAULT: u64 = 3;

async fn run(seed: u64, weakened: Option<Rule>) -> Result<(), Violation> {
    let mut random = Random::new(seed);
    let life = Life::generate(&mut random).await;
    for source in &life.sources {
        for attempt in Attempt::generate(source, &life, &mut random) {
            let outcome = attempt.follow_remedies(source, &life, weakened).await?;
            rules::check(&outcome, source, &life).await?;
        }
    }
    Ok(())
}

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap_or_else(|_| panic!("{name} is no number")))
}

#[tokio::test]
async fn every_restore_meets_the_rules_or_is_refused_with_a_remedy() {
    let first = variable("NETSY_SEED").unwrap_or(1);
    for seed in first..first + variable("NETSY_SEEDS").unwrap_or(SEEDS_BY_DEFAULT) {
        if let Err(violation) = run(seed, None).await {
            panic!("NETSY_SEED={seed}: {violation:?}");
        }
    }
}

/// In these lives, two snapshots fall into the minutes in which the clock is behind.
#[tokio::test]
async fn a_clock_that_is_wrong_across_several_snapshots_selects_no_wrong_point() {
    for seed in [63, 1015] {
        run(seed, None).await.unwrap();
    }
}

/// In this life, a backup loses its only object under the data key that replaced a leaked one.
#[tokio::test]
async fn damage_to_a_backup_does_not_bring_back_a_withdrawn_key() {
    run(1120, None).await.unwrap();
}

#[tokio::test]
async fn a_weakened_variant_of_each_rule_is_caught() {
    for (rule, seed) in [
        (Rule::Current, 1),
        (Rule::AtRequestedPoint, 2),
        (Rule::AheadOfClients, 1),
        (Rule::ClosedToSamePeople, 1),
        (Rule::OpenToSameKeys, 1),
        (Rule::AsDurable, 1),
    ] {
        let violation = run(seed, Some(rule)).await.expect_err("a weakened rule");
        assert_eq!(violation.rule, Some(rule), "{violation:?}");
    }
}
