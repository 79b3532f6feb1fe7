//! The keys that only netsy's own crates need.

use super::{
    BOOTSTRAP, ELECTOR, IDENTITY, LOG, NODES, SEGMENTS, SNAPSHOTS, parse_chunk, parse_segment, parse_snapshot,
};
use crate::encryption::KeyId;
use crate::manifest::MemberId;

/// Wrapped data keys.
pub const DATA_KEYS: &str = "keys/";
/// What members exchange while they import etcd's data directories.
pub const IMPORT: &str = "import/";
/// The lock of the member that imports.
pub const IMPORT_LOCK: &str = "import/lock.json";
/// Earlier clusters that a restored snapshot replaced, one prefix each.
pub const REPLACED: &str = "replaced/";
/// A cluster's objects, other than [`CLUSTER`](super::CLUSTER), are these keys and those below these prefixes.
pub const OF_CLUSTER: [&str; 8] = [LOG, SEGMENTS, SNAPSHOTS, DATA_KEYS, BOOTSTRAP, ELECTOR, IDENTITY, NODES];

/// A wrapped data key.
pub fn data_key(id: KeyId) -> String {
    format!("{DATA_KEYS}{id}.json")
}

/// The data key that such an object holds.
pub fn parse_data_key(key: &str) -> Option<KeyId> {
    key.strip_prefix(DATA_KEYS)?.strip_suffix(".json")?.parse().ok()
}

/// What precedes the key of a chunk, segment or snapshot object in a path or URL.
pub fn location_of(path: &str) -> Option<&str> {
    let is_key =
        |key: &str| parse_chunk(key).is_some() || parse_segment(key).is_some() || parse_snapshot(key).is_some();
    path.match_indices('/').find(|(at, _)| is_key(&path[at + 1..])).map(|(at, _)| &path[..at])
}

/// An etcd member's report of its data directory.
pub fn import_report(member: MemberId) -> String {
    format!("{IMPORT}{:016x}.json", member.0)
}
