//! The key or key range of a request.

/// Where a range ends.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum End {
    /// The range is only the start key.
    Single,
    /// An exclusive end key.
    Before(Box<[u8]>),
    /// Unbounded.
    Open,
}

/// A key or a half-open range of keys, with etcd's conventions.
///
/// An empty `range_end` selects one key, and `\0` selects all keys from `key` on. Any other `range_end` that is not
/// greater than `key` selects nothing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyRange {
    start: Box<[u8]>,
    end: End,
}

impl KeyRange {
    /// Builds the range from a request's `key` and `range_end`.
    pub fn new(key: &[u8], range_end: &[u8]) -> Self {
        let end = match range_end {
            [] => End::Single,
            [0] => End::Open,
            end => End::Before(end.into()),
        };
        Self { start: key.into(), end }
    }

    /// The key, if the range is a single key.
    pub fn single(&self) -> Option<&[u8]> {
        match self.end {
            End::Single => Some(&self.start),
            _ => None,
        }
    }

    /// The inclusive start key.
    pub fn start(&self) -> &[u8] {
        &self.start
    }

    /// The exclusive end key; `None` for a single key or an unbounded range.
    pub(crate) fn end(&self) -> Option<&[u8]> {
        match &self.end {
            End::Before(end) => Some(end),
            End::Single | End::Open => None,
        }
    }

    /// Whether the range can contain no key.
    pub fn is_empty(&self) -> bool {
        match &self.end {
            End::Before(end) => **end <= *self.start,
            End::Single | End::Open => false,
        }
    }

    /// Whether the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && self.ends_after(key)
    }

    /// Whether the range contains `key`, given that it is not below the start.
    pub(crate) fn ends_after(&self, key: &[u8]) -> bool {
        match &self.end {
            End::Single => *key == *self.start,
            End::Before(end) => *key < **end,
            End::Open => true,
        }
    }

    /// The key at which a scan stops: the exclusive end, or a single key itself. `None` for an unbounded range.
    pub(crate) fn stop(&self) -> Option<&[u8]> {
        match &self.end {
            End::Single => Some(&self.start),
            End::Before(end) => Some(end),
            End::Open => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forms_of_a_range() {
        let single = KeyRange::new(b"a", b"");
        assert!(single.contains(b"a") && !single.contains(b"a\0") && !single.contains(b"A"));
        let open = KeyRange::new(b"b", b"\0");
        assert!(open.contains(b"b") && open.contains(b"\xff\xff") && !open.contains(b"a"));
        let half = KeyRange::new(b"b", b"d");
        assert!(half.contains(b"c") && !half.contains(b"d") && !half.is_empty());
        for empty in [KeyRange::new(b"b", b"b"), KeyRange::new(b"b", b"a")] {
            assert!(empty.is_empty() && !empty.contains(b"b"));
        }
    }
}
