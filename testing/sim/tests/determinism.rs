//! A seed determines a run.

use netsy_sim::run::run;
use netsy_sim::scenario::Scenario;
use std::path::Path;

#[test]
fn a_seed_replays_exactly() {
    let digests = [12, 13].map(|seed| {
        let [first, second] = [(); 2].map(|()| run(Scenario::of_seed(seed), None, false));
        assert_eq!((first.steps, first.digest, first.counters), (second.steps, second.digest, second.counters));
        first.digest
    });
    assert_ne!(digests[0], digests[1]);
}

/// Tokio's own randomness cannot be seeded, and clippy does not see inside the macro.
#[test]
fn simulated_crates_have_no_unbiased_select() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../crates");
    let mut pending: Vec<_> = ["node", "objects", "peer", "service"].map(|name| crates.join(name).join("src")).into();
    let mut selects = 0;
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if !path.ends_with("tests.rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            for body in text.split("mod tests {").next().unwrap().split("select! {").skip(1) {
                assert!(body.trim_start().starts_with("biased;"), "{} has a select! without `biased;`", path.display());
                selects += 1;
            }
        }
    }
    assert!(selects > 0);
}
