//! Compares the state digests of nodes and of stores restored from the bucket.

use crate::violation::{Kind, Report};
use std::collections::BTreeMap;

/// The digest of one copy of the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeState {
    /// A label for reports: a node's name, or "restored from the bucket".
    pub name: String,
    /// Everything that the digest depends on, such as revision, index and compaction. Digests are compared only where
    /// this is equal.
    pub at: String,
    /// The digest of the whole state.
    pub digest: Vec<u8>,
}

/// Checks that all states with the same `at` have the same digest.
pub fn check_states(states: &[NodeState], report: &mut Report) {
    let mut first: BTreeMap<&str, &NodeState> = BTreeMap::new();
    for state in states {
        let known = first.entry(&state.at).or_insert(state);
        if known.digest != state.digest {
            let text = format!(
                "at {} {} holds {:02x?}, {} holds {:02x?}",
                state.at, known.name, known.digest, state.name, state.digest
            );
            report.add(Kind::NodesDiffer, text);
        }
    }
}
