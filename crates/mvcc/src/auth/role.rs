//! A role's permissions, merged for lookup.

use bytes::Bytes;
use netsy_api::authpb::Permission;
use netsy_api::authpb::permission::Type;
use netsy_api::record;
use std::sync::OnceLock;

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

/// A named set of permissions.
#[derive(Clone, Debug)]
pub struct Role {
    /// With all permissions, whether they are inline or in grant records.
    pub(super) record: record::Role,
    /// The number of each permission's grant record. Empty if the permissions are inline.
    pub(super) numbers: Vec<u64>,
    /// The readable and the writable keys. Merged on first use, because loading a role changes it once for each grant.
    spans: OnceLock<[Spans; 2]>,
}

impl PartialEq for Role {
    fn eq(&self, other: &Self) -> bool {
        self.record == other.record && self.numbers == other.numbers
    }
}

impl Role {
    pub(super) fn new(record: record::Role) -> Self {
        Self { record, numbers: Vec::new(), spans: OnceLock::new() }
    }

    pub(super) fn readable(&self) -> &Spans {
        &self.spans()[0]
    }

    pub(super) fn writable(&self) -> &Spans {
        &self.spans()[1]
    }

    fn spans(&self) -> &[Spans; 2] {
        self.spans.get_or_init(|| {
            [Type::Read, Type::Write].map(|only| {
                let types = [only as i32, Type::Readwrite as i32];
                Spans::merge(self.permissions().iter().filter(|permission| types.contains(&permission.perm_type)))
            })
        })
    }

    pub(super) fn has_inline_permissions(&self) -> bool {
        self.numbers.len() != self.record.permissions.len()
    }

    /// Adds the permission of a grant record. Permissions with the same key are in the order of their numbers.
    pub(super) fn insert(&mut self, number: u64, permission: Permission) {
        let permissions = &mut self.record.permissions;
        let first = permissions.partition_point(|other| other.key < permission.key);
        let end = permissions.partition_point(|other| other.key <= permission.key);
        let at = first + self.numbers[first..end].partition_point(|&other| other < number);
        permissions.insert(at, permission);
        self.numbers.insert(at, number);
        self.spans.take();
    }

    /// Removes the permission of a grant record.
    pub(super) fn remove(&mut self, number: u64) {
        if let Some(at) = self.numbers.iter().position(|&other| other == number) {
            self.record.permissions.remove(at);
            self.numbers.remove(at);
            self.spans.take();
        }
    }

    /// As they were granted, sorted by key.
    pub fn permissions(&self) -> &[Permission] {
        &self.record.permissions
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
