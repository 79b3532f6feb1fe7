//! The model's store: every version of every key in the log.

use crate::log::Log;
use bytes::Bytes;
use netsy_api::mvccpb::KeyValue;
use netsy_api::mvccpb::event::EventType;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// A multi-version store built from a log.
#[derive(Clone, Debug, Default)]
pub struct Timeline {
    /// Each key's versions in revision order. `None` is a tombstone.
    keys: BTreeMap<Bytes, Vec<(i64, Option<KeyValue>)>>,
    /// Every key that was ever attached to each lease.
    attached: BTreeMap<i64, BTreeSet<Bytes>>,
}

/// The store at one revision.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    timeline: &'a Timeline,
    /// The revision.
    pub revision: i64,
}

impl Timeline {
    /// Replays a log.
    pub fn new(log: &Log) -> Self {
        let mut timeline = Self::default();
        for kv in &log.base {
            timeline.set(&kv.key, log.base_revision, Some(kv));
        }
        for step in &log.steps {
            for event in &step.events {
                let Some(kv) = &event.kv else { continue };
                let now = (event.r#type != EventType::Delete as i32).then_some(kv);
                timeline.set(&kv.key, step.revision, now);
            }
        }
        timeline
    }

    fn set(&mut self, key: &Bytes, revision: i64, now: Option<&KeyValue>) {
        if let Some(kv) = now.filter(|kv| kv.lease != 0) {
            self.attached.entry(kv.lease).or_default().insert(key.clone());
        }
        let versions = self.keys.entry(key.clone()).or_default();
        match versions.last_mut() {
            // A later write in the same transaction replaces the earlier one.
            Some(last) if last.0 == revision => last.1 = now.cloned(),
            _ => versions.push((revision, now.cloned())),
        }
    }

    /// The store at `revision`.
    pub fn at(&self, revision: i64) -> View<'_> {
        View { timeline: self, revision }
    }
}

/// Whether `key` is in the range, with `start` and `end` as etcd's `key` and `range_end`.
pub(crate) fn within(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    match end {
        [] => key == start,
        [0] => key >= start,
        end => key >= start && key < end,
    }
}

impl<'a> View<'a> {
    /// The key, if it exists at this revision.
    pub fn get(&self, key: &[u8]) -> Option<&'a KeyValue> {
        self.current(self.timeline.keys.get(key)?)
    }

    fn current(&self, versions: &'a [(i64, Option<KeyValue>)]) -> Option<&'a KeyValue> {
        let after = versions.partition_point(|(revision, _)| *revision <= self.revision);
        versions[..after].last()?.1.as_ref()
    }

    /// The keys in a range, in order. `start` and `end` are etcd's `key` and `range_end`.
    pub fn scan(&self, start: &[u8], end: &'a [u8]) -> Vec<&'a KeyValue> {
        if end.is_empty() {
            return self.get(start).into_iter().collect();
        }
        let open = end == [0];
        self.timeline
            .keys
            .range::<[u8], _>((Bound::Included(start), Bound::Unbounded))
            .take_while(|(key, _)| open || &key[..] < end)
            .filter_map(|(_, versions)| self.current(versions))
            .collect()
    }

    /// The keys attached to a lease, in order.
    pub fn attached(&self, lease: i64) -> Vec<&'a KeyValue> {
        let ever = self.timeline.attached.get(&lease).into_iter().flatten();
        ever.filter_map(|key| self.get(key)).filter(|kv| kv.lease == lease).collect()
    }

    /// The same store at another revision.
    pub fn at(&self, revision: i64) -> View<'a> {
        self.timeline.at(revision)
    }
}
