//! How far back the bucket can be restored, derived from the listings of the bucket check.

use crate::control::manifest::SnapshotManifest;
use crate::format::LogPoint;
use crate::log::{LogListing, ObjectLog};
use crate::read::ReadError;
use crate::snapshot::check::check_part_sizes;
use crate::snapshot::load::read_snapshot_manifest;
use netsy_api::ids::{ChunkSeq, LogIndex, Revision, UnixMillis};
use netsy_objects::layout::{self, SnapshotKey};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

/// Keys that one LIST request returns.
const LIST_PAGE_KEYS: usize = 1000;
/// The whole log is listed at least once in this many checks.
const SKIPPED_CHECKS_MAX: usize = 60;

/// The oldest state from which the log is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryStart {
    /// Its revision.
    pub revision: Revision,
    /// When its snapshot was begun. `None` for the start of the log.
    pub time: Option<UnixMillis>,
}

/// Tracks the start of the history from one check to the next.
#[derive(Debug, Default)]
pub(super) struct History {
    start: Option<HistoryStart>,
    /// The index of the snapshot at `start`, if it has one.
    start_snapshot: Option<LogIndex>,
    /// Manifests never change.
    manifests: BTreeMap<LogIndex, Arc<SnapshotManifest>>,
    /// One for each full page of the last complete listing, so that a long log costs about one more request per check.
    checks_to_skip: usize,
}

impl History {
    pub(super) fn start(&self) -> Option<HistoryStart> {
        self.start
    }

    /// Discards the result, so that the next check lists the whole log.
    pub(super) fn invalidate(&mut self) {
        self.start = None;
        self.start_snapshot = None;
        self.checks_to_skip = 0;
    }

    /// Whether this check is to list the whole log and call [`update`](Self::update). `snapshots` has the size of every
    /// snapshot object.
    pub(super) fn is_due(&mut self, snapshots: &HashMap<&str, u64>) -> bool {
        let is_deleted = |index| !snapshots.contains_key(layout::snapshot_manifest(index).as_str());
        if self.start_snapshot.is_some_and(is_deleted) {
            self.invalidate();
        }
        let due = self.checks_to_skip == 0;
        self.checks_to_skip = self.checks_to_skip.saturating_sub(1);
        due
    }

    /// Finds the start in a listing of the whole log. A storage error leaves the previous result.
    pub(super) async fn update(
        &mut self,
        log: &ObjectLog,
        listing: &LogListing,
        snapshots: &HashMap<&str, u64>,
        newest: Option<&Arc<SnapshotManifest>>,
    ) {
        let mut indexes: Vec<_> = snapshots.keys().filter_map(|key| manifest_index(key)).collect();
        indexes.sort();
        self.manifests.retain(|index, _| indexes.contains(index));

        let is_complete_after = |seq| listing.plan(seq, &HashSet::new()).is_ok();
        let log_start = HistoryStart { revision: LogPoint::START.revision, time: None };
        let mut start = is_complete_after(ChunkSeq(0)).then_some(log_start);
        let mut start_snapshot = None;
        for index in indexes {
            if start.is_some() {
                break;
            }

            let cached = newest.filter(|newest| newest.last_index == index).or(self.manifests.get(&index));
            let manifest = match cached {
                Some(manifest) => manifest.clone(),
                None => match read_snapshot_manifest(log.bucket(), log.cluster_id(), index).await {
                    Ok(manifest) => Arc::new(manifest),
                    Err(ReadError::Store(error)) if !crate::encryption::lacks_key(&error) => return,
                    // Deleted since the listing, or damaged: a restore skips it too.
                    Err(_) => continue,
                },
            };

            if is_complete_after(manifest.seq) && check_part_sizes(&manifest, snapshots).is_ok() {
                start = Some(HistoryStart { revision: manifest.revision, time: Some(manifest.created_at) });
                start_snapshot = Some(index);
            }
            self.manifests.insert(index, manifest);
        }

        self.start = start;
        self.start_snapshot = start_snapshot;
        self.checks_to_skip = (listing.chunks.len() / LIST_PAGE_KEYS).min(SKIPPED_CHECKS_MAX - 1);
    }
}

pub(super) fn manifest_index(key: &str) -> Option<LogIndex> {
    match layout::parse_snapshot(key) {
        Some(SnapshotKey::Manifest(index)) => Some(index),
        _ => None,
    }
}
