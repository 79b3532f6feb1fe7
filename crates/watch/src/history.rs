//! What replay needs from the node: committed history and old values.

use super::events::CommittedEvents;
use bytes::Bytes;
use netsy_api::ids::{Position, Revision};
use netsy_mvcc::{KeyRange, KvRef};
use std::fmt;

/// Why history could not be read. The streams that needed it are closed with this error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryError(pub String);

impl fmt::Display for HistoryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for HistoryError {}

/// A run of consecutive revisions.
#[derive(Clone, Debug, Default)]
pub struct HistoryBatch {
    /// Ascending. Every revision has at least one key change.
    pub revisions: Vec<CommittedEvents>,
    /// `revisions` is complete from the requested revision through this one. A value below the requested revision means
    /// that the database does not have it yet, and the caller should retry.
    pub through: Revision,
}

/// The watch hub's view of the node.
///
/// The hub's threads call the reads. The thread that creates a watcher calls the two revision getters, which must be
/// cheap and must not wait for anything that waits for the hub.
pub trait History: Send + Sync + 'static {
    /// The newest revision visible to reads. It may be ahead of the published revision, but never behind it.
    fn visible_revision(&self) -> Revision;

    /// The applied compact revision, which is the lowest readable one. It is set before any row is deleted.
    fn compact_revision(&self) -> Revision;

    /// Whether the rows read so far belong to the same state as the two revisions.
    ///
    /// False while a snapshot has replaced the database but is not applied yet. The snapshot may lack rows because of a
    /// compaction that `compact_revision` reports only once this is true again.
    fn is_whole(&self) -> bool;

    /// Reads whole revisions in `from..=until`, without previous key-values. It may leave out the events that are outside
    /// `ranges`.
    ///
    /// Stops at about `bytes_max` bytes of events, but covers at least one revision if there is any.
    fn read(
        &self,
        from: Revision,
        until: Revision,
        ranges: &[KeyRange],
        bytes_max: usize,
    ) -> Result<HistoryBatch, HistoryError>;

    /// Returns each key as of the given revision, with its value `Here`; `None` if it did not exist or is compacted.
    fn previous(&self, wanted: &[(Bytes, Revision)]) -> Result<Vec<Option<KvRef>>, HistoryError>;

    /// Reads values by position; `None` if a compaction has removed the row.
    fn values(&self, at: &[Position]) -> Result<Vec<Option<Bytes>>, HistoryError>;
}
