//! The newest events, cached so that a watcher can finish catching up without the database.

use super::events::CommittedEvents;
use netsy_api::ids::Revision;
use std::collections::VecDeque;
use std::sync::Arc;

/// A window of consecutive revisions that ends with the published one, bounded by size and count.
pub(super) struct Recent {
    revisions: VecDeque<(Arc<CommittedEvents>, usize)>,
    bytes: usize,
    bytes_max: usize,
    revisions_max: usize,
}

impl Recent {
    pub(super) fn new(bytes_max: usize, revisions_max: usize) -> Self {
        Self { revisions: VecDeque::new(), bytes: 0, bytes_max, revisions_max }
    }

    /// Appends the next consecutive revision.
    pub(super) fn push(&mut self, committed: Arc<CommittedEvents>) {
        let bytes = committed.bytes();
        self.bytes += bytes;
        self.revisions.push_back((committed, bytes));
        while self.bytes > self.bytes_max || self.revisions.len() > self.revisions_max {
            let Some((_, bytes)) = self.revisions.pop_front() else { break };
            self.bytes -= bytes;
        }
    }

    /// Removes the revisions through `last` and returns them, so that the caller can free them without the hub's lock.
    pub(super) fn take_through(&mut self, last: Revision) -> Vec<Arc<CommittedEvents>> {
        let mut taken = Vec::new();
        while let Some((committed, bytes)) = self.revisions.pop_front_if(|(first, _)| first.revision <= last) {
            self.bytes -= bytes;
            taken.push(committed);
        }
        taken
    }

    pub(super) fn clear(&mut self) {
        self.revisions.clear();
        self.bytes = 0;
    }

    /// Whether the window contains every revision from `from` through the published one.
    pub(super) fn covers(&self, from: Revision) -> bool {
        self.revisions.front().is_some_and(|(first, _)| first.revision <= from)
    }

    /// The revisions starting at `from`. Check [`covers`](Self::covers) first.
    pub(super) fn from(&self, from: Revision) -> impl ExactSizeIterator<Item = &Arc<CommittedEvents>> {
        // Revisions are consecutive.
        let first = self.revisions.front().map_or(0, |(first, _)| first.revision.0);
        let skip = usize::try_from(from.0 - first).unwrap_or(0).min(self.revisions.len());
        self.revisions.range(skip..).map(|(committed, _)| committed)
    }
}
