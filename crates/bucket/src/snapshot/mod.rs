//! Snapshots: the rows that survive compaction as of one chunk of the log, split into parts that a manifest lists.
//!
//! Writers and garbage collection run concurrently, without clocks or locks, under these rules:
//!
//! - A snapshot's index is the last index of a chunk that is known to exist. Parts and manifest are create-only, and
//!   the manifest is written last.
//! - A snapshot may reuse the parts of its *base*: the newest snapshot when it was started, which must be checked.
//! - A snapshot is *checked* ([`CheckedSnapshot`]) once all its parts have been read back intact, and a LIST that
//!   started after its manifest was created has returned no manifest with a greater index, and none between its base's
//!   index and its own. Only a checked snapshot justifies a deletion.
//! - Given a checked snapshot X, garbage collection may delete, in this order: manifests below X; parts under a prefix
//!   below X's that no manifest references, according to a LIST that started after those deletes; and log objects that
//!   the oldest remaining snapshot covers. It never deletes the newest checked snapshot.
//!
//! Hence no part of a checked snapshot N is deleted while N's manifest exists:
//!
//! - Deleting a part under N's own prefix requires a checked X above N. From then on, X or a newer snapshot always
//!   exists. N's check listed neither, so it ran before X existed, and the collector's later LIST returns N.
//! - Deleting a part of N's base B requires deleting B's manifest first, and so a checked X above B. Had X existed
//!   before N's check, the check would have failed: X or a newer snapshot lies between B and N, or above N. So B was
//!   deleted after N's manifest was created, and the LIST that precedes the part's deletion returns N.
//!
//! Deletes and creates that take effect late are harmless: a snapshot that can still pass its check references no key
//! that was ever a candidate for deletion. A snapshot that fails its check, or whose writer crashed, is garbage.
//! Loaders skip it and garbage collection removes it.

pub mod bootstrap;
pub(crate) mod check;
mod cut;
pub(crate) mod load;
pub mod restore;
mod write;

pub(crate) use check::check_part_sizes;
pub use check::{CheckedSnapshot, NotChecked, check_snapshot};
pub use cut::{PART_BYTES_MAX, PART_BYTES_TARGET};
pub(crate) use load::first_readable;
pub use load::{list_snapshots, load_snapshot, load_snapshot_backwards, newest_snapshot, read_snapshot_manifest};
pub use write::{SnapshotOptions, SnapshotSpec, WriteError, write_snapshot};

use crate::control::manifest::SnapshotManifest;
use crate::format::LogPoint;

impl SnapshotManifest {
    /// The log point up to which the snapshot covers the log.
    pub fn covers(&self) -> LogPoint {
        LogPoint {
            seq: self.seq,
            term: self.term,
            last_index: self.last_index,
            last_term: self.runs.last().map_or(netsy_api::ids::Term(0), |run| run.term),
            next_position: self.next_position,
            revision: self.revision,
        }
    }
}
