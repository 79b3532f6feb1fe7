//! A watcher's key range.

use netsy_mvcc::KeyRange;

/// Interprets a watch's key and range end as etcd does; `None` if the range is empty.
///
/// An empty key means the lowest key, and the range end `\0` means no upper bound. Both are copied, because they are
/// slices of the connection's receive buffer.
pub(super) fn watched(key: &[u8], range_end: &[u8]) -> Option<KeyRange> {
    let key = if key.is_empty() { &[0] } else { key };
    let range = KeyRange::new(key, range_end);
    if range.is_empty() { None } else { Some(range) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_requests_as_etcd_does() {
        let range = |key: &[u8], end: &[u8]| watched(key, end).unwrap();
        assert!(range(b"a", b"").contains(b"a"));
        assert!(!range(b"a", b"").contains(b"a\0"));
        assert!(range(b"", b"\0").contains(b"\xff\xff"));
        assert!(range(b"b", b"\0").contains(b"b") && !range(b"b", b"\0").contains(b"a"));
        assert!(range(b"a", b"b").contains(b"a\xff") && !range(b"a", b"b").contains(b"b"));
        assert_eq!(watched(b"a", b"a"), None);
        assert_eq!(watched(b"b", b"a"), None);
        // An empty key means "\0", so without a range end it watches that single key.
        assert_eq!(watched(b"", b"").unwrap().single(), Some(&b"\0"[..]));
    }
}
