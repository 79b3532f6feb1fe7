//! Bounds the history by size.
//!
//! The history is everything that the bucket holds beside the newest snapshot: the log, and the parts that only older
//! snapshots name. The limit only expires snapshots earlier than their age would, so the rules for deleting are unchanged.

use super::{GarbageCollector, SNAPSHOTS_MIN, SnapshotInfo, Start};
use crate::log::LogListing;
use crate::read::ReadError;
use netsy_api::ids::{ChunkSeq, LogIndex};
use netsy_objects::bucket::BucketError;
use std::collections::HashMap;

/// History is shortened from one snapshot to another, so the limit needs a snapshot for each such share of itself.
pub const SNAPSHOTS_PER_LIMIT: u64 = 4;

/// Stored bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistorySize {
    /// All of the history.
    pub bytes: u64,
    /// The log after the newest snapshot.
    pub tail_bytes: u64,
}

impl GarbageCollector {
    /// Deletes the oldest history beyond `bytes`, whatever its age. The newest [`SNAPSHOTS_MIN`] snapshots and the log after
    /// them always stay.
    #[must_use]
    pub fn limit_history(self, bytes: Option<u64>) -> Self {
        Self { history_bytes_max: bytes, ..self }
    }

    /// Whether the limit made the last [`run`](Self::run) delete history that the retention would have kept.
    pub fn has_shortened_history(&self) -> bool {
        self.has_shortened
    }

    /// Measures the history. Snapshots whose manifest cannot be decoded are left out.
    pub async fn history_size(&mut self) -> Result<HistorySize, BucketError> {
        for index in self.list_snapshots().await?.indexes {
            if let Err(ReadError::Store(error)) = self.snapshot_info(index).await {
                return Err(error);
            }
        }
        let log = self.log.list(ChunkSeq(0)).await?;
        let (parts_bytes, covered) = match self.manifests.values().next_back() {
            Some(newest) => (parts_bytes(self.manifests.values(), newest), newest.seq),
            None => (0, ChunkSeq(0)),
        };
        Ok(HistorySize { bytes: parts_bytes + log_bytes(&log, ChunkSeq(0)), tail_bytes: log_bytes(&log, covered) })
    }
}

/// Changes `expired`, which age has chosen from the ascending `older`, so that the rest fits into `limit`. Returns
/// [`Start::BySize`] if the history must now start later than `start_by_age`, and otherwise `start_by_age`.
pub(super) fn apply(
    limit: u64,
    log: &LogListing,
    older: &[(LogIndex, &SnapshotInfo)],
    newest: &SnapshotInfo,
    start_by_age: Start,
    expired: &mut Vec<LogIndex>,
) -> Start {
    let mut kept: Vec<(LogIndex, &SnapshotInfo)> = Vec::new();
    for &(index, snapshot) in older {
        // Age thins snapshots out by time. Under heavy writes that would leave none to shorten the history to.
        let distance =
            kept.last().map(|(_, before)| log_bytes(log, before.seq).saturating_sub(log_bytes(log, snapshot.seq)));
        if distance.is_some_and(|bytes| bytes >= limit / SNAPSHOTS_PER_LIMIT) {
            expired.retain(|other| *other != index);
        }
        if !expired.contains(&index) {
            kept.push((index, snapshot));
        }
    }
    if kept.is_empty() {
        // The log is the only way around a damaged newest snapshot.
        return start_by_age;
    }

    let oldest = |first_kept: usize| kept.get(first_kept).map_or(newest, |(_, snapshot)| snapshot);
    let fits = |first_kept: usize, after: ChunkSeq| {
        parts_bytes(kept[first_kept..].iter().map(|(_, snapshot)| *snapshot), newest) + log_bytes(log, after) <= limit
    };
    let keeps_whole_log = start_by_age == Start::Unchanged;
    if fits(0, if keeps_whole_log { ChunkSeq(0) } else { oldest(0).seq }) {
        return start_by_age;
    }

    let expirable = kept.len().saturating_sub(SNAPSHOTS_MIN - 1);
    let first_kept = (0..expirable).find(|&first_kept| fits(first_kept, oldest(first_kept).seq)).unwrap_or(expirable);
    expired.extend(kept[..first_kept].iter().map(|(index, _)| *index));
    if first_kept > 0 || keeps_whole_log { Start::BySize } else { start_by_age }
}

/// The bytes of the parts that `snapshots` name and `newest` does not.
fn parts_bytes<'a>(snapshots: impl Iterator<Item = &'a SnapshotInfo>, newest: &SnapshotInfo) -> u64 {
    let parts = snapshots.flat_map(|snapshot| &snapshot.parts).filter(|(key, _)| !newest.parts.contains_key(*key));
    parts.collect::<HashMap<_, _>>().into_values().sum()
}

/// The bytes of the log after chunk `after`. A chunk that a segment holds is about to be deleted, and does not count.
fn log_bytes(log: &LogListing, after: ChunkSeq) -> u64 {
    let is_merged = |seq: ChunkSeq| {
        let later = log.segments.partition_point(|segment| segment.first <= seq);
        log.segments[..later].last().is_some_and(|segment| segment.last >= seq)
    };
    let segments = log.segments.iter().filter(|segment| segment.last > after).map(|segment| segment.bytes);
    let chunks = log.chunks.iter().filter(|chunk| chunk.seq > after && !is_merged(chunk.seq)).map(|chunk| chunk.bytes);
    segments.chain(chunks).sum()
}
