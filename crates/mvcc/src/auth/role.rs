//! A role's permissions, merged for lookup.

use bytes::Bytes;
use netsy_api::authpb::Permission;
use netsy_api::authpb::permission::Type;
use netsy_api::record;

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
#[derive(Clone, Debug, PartialEq)]
pub struct Role {
    pub(super) record: record::Role,
    pub(super) readable: Spans,
    pub(super) writable: Spans,
}

impl Role {
    pub(super) fn new(record: record::Role) -> Self {
        let spans = |only: Type| {
            let types = [only as i32, Type::Readwrite as i32];
            Spans::merge(record.permissions.iter().filter(|permission| types.contains(&permission.perm_type)))
        };
        Self { readable: spans(Type::Read), writable: spans(Type::Write), record }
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
