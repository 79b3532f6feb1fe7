//! A role's permissions, merged for lookup.

use bytes::Bytes;
use netsy_api::authpb::Permission;
use netsy_api::authpb::permission::Type;
use netsy_api::record;
use rpds::RedBlackTreeMapSync;
use std::sync::{Arc, OnceLock};

/// A role with more spans is not copied for each of its users.
const COPIED_SPANS_MAX: usize = 16;

/// The exclusive end of a key range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum End<K> {
    Before(K),
    Open,
}

impl End<Bytes> {
    fn as_slice(&self) -> End<&[u8]> {
        match self {
            Self::Before(key) => End::Before(key),
            Self::Open => End::Open,
        }
    }
}

/// Sorted key ranges that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq)]
struct Spans(Vec<(Bytes, End<Bytes>)>);

impl Spans {
    fn of<'a>(permissions: impl Iterator<Item = &'a Permission>) -> Self {
        let end = |permission: &Permission| match &permission.range_end[..] {
            [] => End::Before([&permission.key[..], &[0]].concat().into()),
            [0] => End::Open,
            _ => End::Before(permission.range_end.clone()),
        };
        Self::merge(permissions.map(|permission| (permission.key.clone(), end(permission))).collect())
    }

    fn merge(mut ranges: Vec<(Bytes, End<Bytes>)>) -> Self {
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
    fn end_around(&self, key: &[u8]) -> Option<End<&[u8]>> {
        let after = self.0.partition_point(|(first, _)| &first[..] <= key);
        let (_, end) = self.0[..after].last()?;
        Some(end.as_slice()).filter(|end| End::Before(key) < *end)
    }
}

/// The union of the spans of several roles.
#[derive(Debug, Default)]
pub(super) struct Union(Vec<Arc<Spans>>);

impl Union {
    /// Merges the small sets, so that a lookup need not visit each. Shares the others, which many users may hold.
    fn of<'a>(sets: impl Iterator<Item = &'a Arc<Spans>>) -> Self {
        let (small, mut parts): (Vec<_>, Vec<_>) = sets.cloned().partition(|set| set.0.len() <= COPIED_SPANS_MAX);
        parts.push(Arc::new(Spans::merge(small.iter().flat_map(|set| &set.0).cloned().collect())));
        Self(parts)
    }

    /// Whether it contains `start` and all keys from there to `end`.
    pub(super) fn covers(&self, start: &[u8], end: End<&[u8]>) -> bool {
        let mut next = start;
        loop {
            match self.0.iter().filter_map(|part| part.end_around(next)).max() {
                Some(End::Before(reached)) if End::Before(reached) < end => next = reached,
                found => return found.is_some(),
            }
        }
    }

    /// Whether it contains every key of `other`.
    pub(super) fn includes(&self, other: &Self) -> bool {
        let changed = other.0.iter().filter(|part| !self.0.iter().any(|own| Arc::ptr_eq(own, part)));
        changed.flat_map(|part| &part.0).all(|(start, end)| self.covers(start, end.as_slice()))
    }
}

/// The keys that a role or a user may read and write.
#[derive(Clone, Debug, Default)]
pub(super) struct Access<Keys = Union> {
    pub(super) readable: Keys,
    pub(super) writable: Keys,
}

impl Access {
    pub(super) fn of(roles: &[&Role]) -> Self {
        let each = || roles.iter().map(|role| role.access());
        Self {
            readable: Union::of(each().map(|access| &access.readable)),
            writable: Union::of(each().map(|access| &access.writable)),
        }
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
    /// Merged on first use, because loading a role changes it once for each grant.
    access: OnceLock<Access<Arc<Spans>>>,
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
            access: OnceLock::new(),
        }
    }

    fn access(&self) -> &Access<Arc<Spans>> {
        let spans = |only: Type| {
            let types = [only as i32, Type::Readwrite as i32];
            Arc::new(Spans::of(self.permissions().filter(|permission| types.contains(&permission.perm_type))))
        };
        self.access.get_or_init(|| Access { readable: spans(Type::Read), writable: spans(Type::Write) })
    }

    pub(super) fn has_inline_permissions(&self) -> bool {
        self.recorded_keys.size() != self.permissions.size()
    }

    /// Adds the permission of a grant record, or replaces it.
    pub(super) fn insert(&mut self, number: u64, permission: Permission) {
        self.remove(number);
        self.recorded_keys.insert_mut(number, permission.key.clone());
        self.permissions.insert_mut((permission.key.clone(), number), permission);
        self.access.take();
    }

    /// Removes the permission of a grant record.
    pub(super) fn remove(&mut self, number: u64) {
        if let Some(key) = self.recorded_keys.get(&number).cloned() {
            self.permissions.remove_mut(&(key, number));
            self.recorded_keys.remove_mut(&number);
            self.access.take();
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
        assert_eq!(Spans::of([inverted].iter()), Spans::default());
    }

    #[test]
    fn a_range_may_span_large_roles_that_stay_shared() {
        let range = |number: u8| Permission {
            key: vec![number].into(),
            range_end: vec![number + 1].into(),
            ..Default::default()
        };
        let role = |numbers: &mut dyn Iterator<Item = u8>| {
            Role::new(record::Role { permissions: numbers.map(range).collect(), ..Default::default() })
        };
        let even = role(&mut (2..100).step_by(2));
        let odd = role(&mut (3..100).step_by(2));
        let small = role(&mut (100..101));

        let all = Access::of(&[&even, &odd, &small]).readable;
        assert_eq!(Arc::strong_count(&even.access().readable), 2);
        assert!(all.covers(&[2], End::Before(&[101])));
        assert!(!all.covers(&[2], End::Before(&[101, 0])) && !all.covers(&[1], End::Before(&[3])));

        let fewer = Access::of(&[&even, &small]).readable;
        assert!(!fewer.covers(&[2], End::Before(&[5])));
        assert!(all.includes(&fewer) && !fewer.includes(&all));
    }
}
