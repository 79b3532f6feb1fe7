//! The key prefixes with the most keys.
//!
//! A prefix ends at the first or second `/` after a key's first byte: `/registry/pods/default/web` counts towards
//! `/registry/` and `/registry/pods/`. Keys with the same prefix are adjacent in the index, so one pass needs only the
//! prefixes of the current key and the largest so far.

use crate::key_range::KeyRange;
use crate::store::Store;
use std::cmp::Reverse;
use std::ops::ControlFlow;

const PREFIXES_MAX: usize = 10;
const DEPTH_MAX: usize = 2;
/// A longer prefix is not counted.
const PREFIX_BYTES_MAX: usize = 256;

/// What the index holds under a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrefixUsage {
    /// Ends with `/`.
    pub prefix: Vec<u8>,
    /// Keys that exist.
    pub keys: u64,
    /// Versions and tombstones that compaction has not removed.
    pub versions: u64,
}

/// A prefix of the key that was counted last.
#[derive(Debug)]
struct Open {
    usage: PrefixUsage,
    /// The most versions under one longer prefix.
    child_versions_max: u64,
}

/// A pass over the index in bounded steps. It pins no revision, so it does not delay compaction, and each step counts the
/// keys at the revision applied by then.
#[derive(Debug, Default)]
pub struct PrefixScan {
    after: Option<Vec<u8>>,
    /// Shortest first.
    open: Vec<Open>,
    largest: Vec<PrefixUsage>,
}

impl PrefixScan {
    /// Counts the next `keys_budget` keys, at least one. Returns true at the end of the index.
    pub fn step(&mut self, store: &Store, keys_budget: usize) -> bool {
        let after = self.after.take();
        let revision = store.visible_revision();
        let mut head = Vec::with_capacity(PREFIX_BYTES_MAX);
        let mut counted = 0;
        self.after = store.index.for_each(&KeyRange::new(&[], &[0]), after.as_deref(), |key, versions| {
            head.clear();
            for part in key.parts() {
                head.extend(part.iter().take(PREFIX_BYTES_MAX - head.len()));
            }
            self.count(&head, versions.at(revision).is_some(), versions.count());
            counted += 1;
            if counted >= keys_budget { ControlFlow::Break(key.to_vec()) } else { ControlFlow::Continue(()) }
        });
        self.after.is_none()
    }

    /// At most ten prefixes, most keys first. One that holds nothing but a longer prefix is omitted.
    pub fn finish(mut self) -> Vec<PrefixUsage> {
        self.close_from(0);
        self.largest
    }

    fn count(&mut self, key: &[u8], exists: bool, versions: usize) {
        let shared = self.open.iter().take_while(|open| key.starts_with(&open.usage.prefix)).count();
        self.close_from(shared);
        let ends = (1..key.len()).filter(|&at| key[at] == b'/');
        for end in ends.take(DEPTH_MAX).skip(shared) {
            let usage = PrefixUsage { prefix: key[..=end].to_vec(), keys: 0, versions: 0 };
            self.open.push(Open { usage, child_versions_max: 0 });
        }
        for open in &mut self.open {
            open.usage.keys += u64::from(exists);
            open.usage.versions += versions as u64;
        }
    }

    fn close_from(&mut self, depth: usize) {
        while self.open.len() > depth
            && let Some(Open { usage, child_versions_max }) = self.open.pop()
        {
            if let Some(parent) = self.open.last_mut() {
                parent.child_versions_max = parent.child_versions_max.max(usage.versions);
            }
            if usage.versions > child_versions_max {
                let rank = |usage: &PrefixUsage| Reverse((usage.keys, usage.versions));
                let at = self.largest.partition_point(|other| rank(other) <= rank(&usage));
                self.largest.insert(at, usage);
                self.largest.truncate(PREFIXES_MAX);
            }
        }
    }
}
