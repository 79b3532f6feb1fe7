//! The keys of all objects. No other code in netsy constructs one.
//!
//! Numbers have 20 digits, so that keys sort in numeric order and every `u64` fits. Keys are relative to
//! `storage.key_prefix`, which the bucket adds.

mod ids;

pub use ids::{InvalidKeyId, KeyId, MemberId};

use netsy_api::ids::{ChunkSeq, LogIndex, NodeId, Position};

/// The manifest (R1).
pub const CLUSTER: &str = "cluster.json";
/// The cluster's identity.
pub const IDENTITY: &str = "identity.json";
/// The elector's lock.
pub const ELECTOR: &str = "elector.json";
/// Initial data for a new cluster, uploaded by an operator.
pub const BOOTSTRAP: &str = "bootstrap.netsy";
/// Registrations.
pub const NODES: &str = "nodes/";
/// The object log.
pub const LOG: &str = "log/";
/// Merged runs of chunks.
pub const SEGMENTS: &str = "segments/";
/// Snapshots, each under its own prefix.
pub const SNAPSHOTS: &str = "snapshots/";
/// The prefix of the probe's temporary objects.
pub const PROBE_PREFIX: &str = "probe/";
/// Wrapped data keys.
pub const DATA_KEYS: &str = "keys/";
/// What members exchange while they import etcd's data directories.
pub const IMPORT: &str = "import/";
/// The lock of the member that imports.
pub const IMPORT_LOCK: &str = "import/lock.json";
/// Earlier clusters that a restored snapshot replaced, one prefix each.
pub const REPLACED: &str = "replaced/";
/// A cluster's objects, other than [`CLUSTER`], are these keys and those below these prefixes.
pub const OF_CLUSTER: [&str; 8] = [LOG, SEGMENTS, SNAPSHOTS, DATA_KEYS, BOOTSTRAP, ELECTOR, IDENTITY, NODES];

/// No object that is read in one piece is larger, in bytes.
pub const OBJECT_BYTES_MAX: u64 = (4 << 30) + (128 << 10);

const SUFFIX: &str = ".netsy";
const MANIFEST: &str = "manifest.json";
const DIGITS: usize = 20;

/// A node's registration.
pub fn node(id: &NodeId) -> String {
    format!("{NODES}{}.json", id.as_str())
}

/// The node a registration's key names.
pub fn parse_node(key: &str) -> Option<NodeId> {
    NodeId::new(key.strip_prefix(NODES)?.strip_suffix(".json")?).ok()
}

/// A chunk of the object log.
pub fn chunk(seq: ChunkSeq) -> String {
    format!("{LOG}{:020}{SUFFIX}", seq.0)
}

/// The number in a chunk's key.
pub fn parse_chunk(key: &str) -> Option<ChunkSeq> {
    number(key.strip_prefix(LOG)?.strip_suffix(SUFFIX)?).map(ChunkSeq)
}

/// A segment, by the first and last chunk in it.
pub fn segment(first: ChunkSeq, last: ChunkSeq) -> String {
    format!("{SEGMENTS}{:020}-{:020}{SUFFIX}", first.0, last.0)
}

/// The numbers in a segment's key.
pub fn parse_segment(key: &str) -> Option<(ChunkSeq, ChunkSeq)> {
    let (first, last) = key.strip_prefix(SEGMENTS)?.strip_suffix(SUFFIX)?.split_once('-')?;
    let first = number(first)?;
    let last = number(last)?;
    (first <= last).then_some((ChunkSeq(first), ChunkSeq(last)))
}

/// The key prefix of a snapshot, with its trailing slash.
pub fn snapshot_prefix(index: LogIndex) -> String {
    format!("{SNAPSHOTS}{:020}/", index.0)
}

/// A snapshot's manifest, written last.
pub fn snapshot_manifest(index: LogIndex) -> String {
    format!("{}{MANIFEST}", snapshot_prefix(index))
}

/// A snapshot part, named by the position of its first row and the SHA-256 of its content.
pub fn snapshot_part(index: LogIndex, first: Position, sha256: &str) -> String {
    format!("{}{:020}-{sha256}{SUFFIX}", snapshot_prefix(index), first.0)
}

/// What a key below [`SNAPSHOTS`] names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotKey {
    /// The manifest of the snapshot at this index.
    Manifest(LogIndex),
    /// A part under a snapshot's prefix.
    Part {
        /// The snapshot it was first written for.
        index: LogIndex,
        /// Position of its first row.
        first: Position,
        /// SHA-256 of its content, as 64 hexadecimal digits.
        sha256: String,
    },
}

/// Parses a key under [`SNAPSHOTS`]. Returns `None` for keys that netsy did not create.
pub fn parse_snapshot(key: &str) -> Option<SnapshotKey> {
    let (index, name) = key.strip_prefix(SNAPSHOTS)?.split_once('/')?;
    let index = LogIndex(number(index)?);
    if name == MANIFEST {
        return Some(SnapshotKey::Manifest(index));
    }
    let (first, sha256) = name.strip_suffix(SUFFIX)?.split_once('-')?;
    let hex = sha256.len() == 64 && sha256.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
    hex.then_some(SnapshotKey::Part { index, first: Position(number(first)?), sha256: sha256.to_string() })
}

/// Go Netsy 1.x keeps its chunks here, and its snapshots directly below [`SNAPSHOTS`].
pub const LEGACY_CHUNKS: &str = "chunks/";

/// The last revision in a chunk or snapshot of Go Netsy 1.x.
pub fn parse_legacy(key: &str) -> Option<i64> {
    let name = key.strip_prefix(SNAPSHOTS).or_else(|| Some(key.strip_prefix(LEGACY_CHUNKS)?.split_once('/')?.1))?;
    name.strip_suffix(SUFFIX).filter(|digits| digits.len() == DIGITS - 1)?.parse().ok()
}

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

fn number(digits: &str) -> Option<u64> {
    let all_digits = digits.len() == DIGITS && digits.bytes().all(|b| b.is_ascii_digit());
    if all_digits { digits.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip_and_sort_numerically() {
        for seq in [1, 9, 10, u64::MAX] {
            assert_eq!(parse_chunk(&chunk(ChunkSeq(seq))), Some(ChunkSeq(seq)));
        }
        assert!(chunk(ChunkSeq(9)) < chunk(ChunkSeq(10)));
        assert_eq!(parse_segment(&segment(ChunkSeq(3), ChunkSeq(70))), Some((ChunkSeq(3), ChunkSeq(70))));
        assert_eq!(parse_snapshot(&snapshot_manifest(LogIndex(7))), Some(SnapshotKey::Manifest(LogIndex(7))));
        let sha256 = "0123456789abcdef".repeat(4);
        assert_eq!(
            parse_snapshot(&snapshot_part(LogIndex(7), Position(9), &sha256)),
            Some(SnapshotKey::Part { index: LogIndex(7), first: Position(9), sha256 })
        );
        let id = NodeId::new("a-1").unwrap();
        assert_eq!(parse_node(&node(&id)), Some(id));
    }

    #[test]
    fn foreign_keys_do_not_parse() {
        for key in ["log/1.netsy", "log/00000000000000000001.json", "log/+0000000000000000001.netsy", "log/", "x"] {
            assert_eq!(parse_chunk(key), None, "{key}");
        }
        assert_eq!(parse_segment(&format!("{SEGMENTS}{:020}-{:020}{SUFFIX}", 2, 1)), None);
        assert_eq!(parse_chunk("log/99999999999999999999.netsy"), None);
        assert_eq!(parse_snapshot("snapshots/00000000000000000007/notes.txt"), None);
        assert_eq!(parse_node("nodes/UPPER.json"), None);
    }
}
