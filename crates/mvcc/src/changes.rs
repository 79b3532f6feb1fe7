//! Finds the changes of a few keys in the index, so that their watchers need not read the changes of all other keys.

use crate::block::KeyParts;
use crate::key_index::Version;
use crate::key_range::KeyRange;
use crate::store::Store;
use crate::types::{Event, EventKind, KvRef, ValueRef};
use netsy_api::ids::Revision;
use std::ops::{ControlFlow, RangeInclusive};

/// The changes of some key ranges.
#[derive(Debug)]
pub struct Changes {
    /// In log order, without previous key-values.
    pub events: Vec<Event>,
    /// No change up to this revision is missing, unless a compaction has removed it.
    pub through: Revision,
}

/// The earliest changes among those that were offered.
struct Earliest<'a> {
    changes: Vec<(KeyParts<'a>, &'a Version)>,
    through: Revision,
    count: usize,
    /// The length at which `changes` is trimmed again.
    trim_at: usize,
    /// Keys and versions.
    visited: usize,
}

impl<'a> Earliest<'a> {
    fn offer(&mut self, key: KeyParts<'a>, versions: impl Iterator<Item = &'a Version>) {
        self.visited += 1;
        for version in versions {
            if version.main > self.through {
                return;
            }

            self.visited += 1;
            self.changes.push((key, version));
            if self.changes.len() >= self.trim_at {
                self.trim();
            }
        }
    }

    /// Keeps `count` changes, and the rest of the last one's revision.
    fn trim(&mut self) {
        if self.changes.len() > self.count {
            let (_, (_, last), _) =
                self.changes.select_nth_unstable_by_key(self.count - 1, |(_, version)| version.main);
            self.through = last.main;
            self.changes.retain(|(_, version)| version.main <= self.through);
        }
        self.trim_at = 2 * self.changes.len().max(self.count);
    }
}

impl Store {
    /// The first changes of `ranges` within `revisions`: about `events_max`, and always whole revisions. `None` if that means
    /// visiting more than `visits_max` keys and versions, deleted ones included.
    pub fn changes(
        &self,
        ranges: &[KeyRange],
        revisions: RangeInclusive<Revision>,
        events_max: usize,
        visits_max: usize,
    ) -> Option<Changes> {
        let (from, until) = revisions.into_inner();
        let count = events_max.max(1);
        let mut earliest = Earliest {
            changes: Vec::new(),
            through: until.min(self.visible.revision),
            count,
            trim_at: 2 * count,
            visited: 0,
        };

        for range in ranges {
            self.index.for_each(range, None, |key, versions| {
                earliest.offer(key, versions.since(from));
                if earliest.visited > visits_max { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
            if earliest.visited > visits_max {
                return None;
            }
        }
        earliest.trim();

        // Ranges may overlap.
        let Earliest { mut changes, through, .. } = earliest;
        changes.sort_unstable_by_key(|(_, version)| version.position);
        changes.dedup_by_key(|(_, version)| version.position);
        let events = changes.into_iter().map(|(key, version)| self.event(key, version)).collect();
        Some(Changes { events, through })
    }

    fn event(&self, key: KeyParts<'_>, version: &Version) -> Event {
        let kv = self.kv(key.to_vec().into(), version);
        if version.is_live() {
            Event { kind: EventKind::Put, kv, prev: None }
        } else {
            Event { kind: EventKind::Delete, kv: KvRef { value: ValueRef::Omitted, ..kv }, prev: None }
        }
    }
}
