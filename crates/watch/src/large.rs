//! Lets the streams that replay a large revision in different rounds share one copy of it.

use super::events::{CommittedEvents, RevisionEvents};
use netsy_api::ids::Revision;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// A smaller revision fits a stream's queue many times.
const LARGE_BYTES: usize = 1 << 20;

/// The large revisions that some stream may still hold.
#[derive(Default)]
pub(super) struct LargeRevisions(Mutex<Held>);

#[derive(Default)]
struct Held {
    /// Rounds with other ranges read other events of the same revision.
    copies: BTreeMap<Revision, Vec<Weak<RevisionEvents>>>,
    /// The copies that may be added before the dropped ones are removed.
    until_pruning: usize,
}

impl LargeRevisions {
    /// Prepares the events for streams, unless a stream holds the same ones already.
    pub(super) fn prepare(&self, committed: Arc<CommittedEvents>) -> Arc<RevisionEvents> {
        let new = Arc::new(RevisionEvents::new(committed));

        // The size of an evicted value is not known.
        if new.bytes() < LARGE_BYTES && new.ready(true) {
            return new;
        }

        let mut held = self.0.lock();
        let copies = held.copies.entry(new.revision()).or_default();
        let is_same =
            |copy: &Arc<RevisionEvents>| std::ptr::eq(copy.events(), new.events()) || copy.events() == new.events();
        if let Some(copy) = copies.iter().filter_map(Weak::upgrade).find(is_same) {
            copy.forget_charge();
            return copy;
        }

        copies.push(Arc::downgrade(&new));
        held.count_copy();
        new
    }
}

impl Held {
    fn count_copy(&mut self) {
        if self.until_pruning > 0 {
            self.until_pruning -= 1;
            return;
        }

        self.copies.retain(|_, copies| {
            copies.retain(|copy| copy.strong_count() > 0);
            !copies.is_empty()
        });
        self.until_pruning = self.copies.len();
    }
}
