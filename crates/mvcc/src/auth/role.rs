//! A role's permissions, merged for lookup.

use bytes::Bytes;
use netsy_api::authpb::Permission;
use netsy_api::authpb::permission::Type;
use netsy_api::record;
use rpds::RedBlackTreeMapSync;
use std::sync::{Arc, OnceLock};

/// The exclusive end of a key range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum End<K> {
    Before(K),
    Open,
}

impl End<Bytes> {
    pub(super) fn as_slice(&self) -> End<&[u8]> {
        match self {
            Self::Before(key) => End::Before(key),
            Self::Open => End::Open,
        }
    }
}

/// Sorted key ranges that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Spans(pub(super) Vec<(Bytes, End<Bytes>)>);

impl Spans {
    fn merge<'a>(permissions: impl Iterator<Item = &'a Permission>) -> Self {
        let end = |permission: &Permission| match &permission.range_end[..] {
            [] => End::Before([&permission.key[..], &[0]].concat().into()),
            [0] => End::Open,
            _ => End::Before(permission.range_end.clone()),
        };
        let mut ranges: Vec<_> = permissions.map(|permission| (permission.key.clone(), end(permission))).collect();
        ranges.retain(|(start, end)| End::Before(&start[..]) < end.as_slice());
        ranges.sort();
        let mut merged: Vec<(Bytes, End<Bytes>)> = Vec::new();
        for (start, end) in ranges {
            match merged.last_mut() {
                Some((_, last)) if End::Before(&start[..]) <= last.as_slice() => *last = end.max(last.clone()),
                _ => merged.push((start, end)),
            }
        }
        Self(merged)
    }

    /// The end of the span that contains `key`.
    pub(super) fn end_around(&self, key: &[u8]) -> Option<End<&[u8]>> {
        let after = self.0.partition_point(|(start, _)| &start[..] <= key);
        let (_, end) = self.0.get(after.checked_sub(1)?)?;
        Some(end.as_slice()).filter(|end| End::Before(key) < *end)
    }
}

/// A named set of permissions. A clone shares them, so that a grant does not copy the others.
#[derive(Clone, Debug)]
pub struct Role {
    pub(super) create_revision: u64,
    /// By key, and then by the number of the grant record or the place among the inline permissions.
    permissions: RedBlackTreeMapSync<(Bytes, u64), Permission>,
    /// The key of each grant record. Empty if the permissions are inline.
    recorded_keys: RedBlackTreeMapSync<u64, Bytes>,
    /// The readable and the writable keys. Merged on first use, because loading a role changes it once for each grant.
    spans: OnceLock<Arc<[Spans; 2]>>,
}

impl PartialEq for Role {
    fn eq(&self, other: &Self) -> bool {
        self.create_revision == other.create_revision
            && self.permissions == other.permissions
            && self.recorded_keys == other.recorded_keys
    }
}

impl Role {
    pub(super) fn new(record: record::Role) -> Self {
        let inline =
            (0..).zip(record.permissions).map(|(place, permission)| ((permission.key.clone(), place), permission));
        Self {
            create_revision: record.create_revision,
            permissions: inline.collect(),
            recorded_keys: RedBlackTreeMapSync::default(),
            spans: OnceLock::new(),
        }
    }

    pub(super) fn readable(&self) -> &Spans {
        &self.spans()[0]
    }

    pub(super) fn writable(&self) -> &Spans {
        &self.spans()[1]
    }

    fn spans(&self) -> &[Spans; 2] {
        self.spans.get_or_init(|| {
            Arc::new([Type::Read, Type::Write].map(|only| {
                let types = [only as i32, Type::Readwrite as i32];
                Spans::merge(self.permissions().filter(|permission| types.contains(&permission.perm_type)))
            }))
        })
    }

    pub(super) fn has_inline_permissions(&self) -> bool {
        self.recorded_keys.size() != self.permissions.size()
    }

    /// Adds the permission of a grant record, or replaces it.
    pub(super) fn insert(&mut self, number: u64, permission: Permission) {
        self.remove(number);
        self.recorded_keys.insert_mut(number, permission.key.clone());
        self.permissions.insert_mut((permission.key.clone(), number), permission);
        self.spans.take();
    }

    /// Removes the permission of a grant record.
    pub(super) fn remove(&mut self, number: u64) {
        if let Some(key) = self.recorded_keys.get(&number).cloned() {
            self.permissions.remove_mut(&(key, number));
            self.recorded_keys.remove_mut(&number);
            self.spans.take();
        }
    }

    /// As they were granted, sorted by key.
    pub fn permissions(&self) -> impl Iterator<Item = &Permission> {
        self.permissions.values()
    }

    /// The permissions with their numbers, sorted by key.
    pub(super) fn numbered(&self) -> impl Iterator<Item = (u64, &Permission)> {
        self.permissions.iter().map(|((_, number), permission)| (*number, permission))
    }

    /// The numbers of the permissions for exactly this range, in ascending order.
    pub(super) fn numbers_of(&self, key: &Bytes, range_end: &Bytes) -> impl Iterator<Item = u64> {
        let with_key = self.permissions.range((key.clone(), 0)..=(key.clone(), u64::MAX));
        with_key.filter(move |(_, permission)| permission.range_end == *range_end).map(|((_, number), _)| *number)
    }

    /// The numbers of the grant records, in ascending order.
    pub(super) fn recorded_numbers(&self) -> impl DoubleEndedIterator<Item = u64> {
        self.recorded_keys.keys().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_range_without_keys_gives_no_span() {
        let inverted = Permission { key: "d".into(), range_end: "c".into(), ..Default::default() };
        assert_eq!(Spans::merge([inverted].iter()), Spans::default());
    }
}
