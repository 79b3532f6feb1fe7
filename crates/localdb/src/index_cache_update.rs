//! Keeps the [index cache](crate::index_cache) close to the end of the log, and bounds its size.

use crate::index_cache::{Cursor, Frame, is_worthwhile};
use crate::{Error, Readers};
use netsy_runtime::low_priority::yield_point;
use netsy_runtime::simulation::limit;

/// Fewer new positions are left to the database.
const POSITIONS_MIN: u64 = if cfg!(test) { 1 } else { 1_024 };

enum Update {
    Create,
    Append(Cursor),
    /// More rows were deleted than remain.
    Remove,
}

impl Readers {
    /// Whether [`update_index_cache`](Self::update_index_cache) may have work. Never blocks.
    pub fn is_index_cache_due(&self) -> bool {
        self.shared().index_cache.try_lock().is_none_or(|file| self.due_update(&file).is_some())
    }

    /// Does one short step. Returns whether to call it again at once.
    pub fn update_index_cache(&self) -> Result<bool, Error> {
        // The connection also keeps a restore from replacing the database.
        let pooled = self.acquire()?;
        let shared = self.shared();

        let update = self.due_update(&shared.index_cache.lock());
        match update {
            Some(Update::Create) => {
                let _no_deletions = shared.deleting.lock();
                shared.index_cache.lock().create().map(|()| true)
            }
            Some(Update::Remove) => {
                let _closed_without_the_lock = shared.index_cache.lock().remove();
                Ok(true)
            }
            Some(Update::Append(cursor)) => {
                // Later entries can still be truncated.
                let progress = shared.inventory.read().state.progress;
                let committed = progress.visible_index.max(progress.partial_through);

                let mut is_first_attempt = true;
                // `confirming` repeats the read once if it finds damage or overlaps a truncation.
                let frame = self.confirming(|end| {
                    let mut frame = Frame::default();
                    // A second attempt holds the lock that excludes deletions.
                    let may_sleep = std::mem::take(&mut is_first_attempt);
                    self.walk(&pooled, cursor.after.next()..=end, false, |row, checksum| {
                        if row.head.index > committed {
                            return Ok(false);
                        }
                        if may_sleep {
                            yield_point();
                        }
                        frame.push(row, checksum);
                        Ok(!frame.is_full())
                    })?;
                    Ok(frame)
                })?;

                shared.index_cache.lock().append(cursor, &frame).map(|()| frame.is_full())
            }
            None => Ok(false),
        }
    }

    fn due_update(&self, file: &crate::index_cache::IndexCache) -> Option<Update> {
        let inventory = self.shared().inventory.read();
        let Some(cursor) = file.cursor() else {
            return is_worthwhile(inventory.state.footprint).then_some(Update::Create);
        };
        if file.deleted() > inventory.positions().len() {
            return Some(Update::Remove);
        }
        (inventory.state.end.position.0 >= cursor.after.0 + limit(POSITIONS_MIN, 8)).then_some(Update::Append(cursor))
    }
}
