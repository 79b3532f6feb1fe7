//! The path that every read of rows takes: checksums, the inventory, and the damage report.

use crate::Error;
use crate::damage::Damage;
use crate::readers::Readers;
use crate::row_codec::Columns;
use crate::row_visitor::{visit_rows, visit_values};
use crate::state::State;
use bytes::Bytes;
use netsy_api::ids::Position;
use rusqlite::Connection;
use std::ops::RangeInclusive;

impl Readers {
    /// The first damage that any read or write has found. It is never cleared, and the database does not open again.
    pub fn damage(&self) -> Option<String> {
        self.shared().damage.get().cloned()
    }

    /// Resolves once there is [`damage`](Self::damage).
    pub async fn wait_for_damage(&self) {
        let found = self.shared().damage_found.notified();
        if self.shared().damage.get().is_none() {
            found.await;
        }
    }

    /// Records damage that the caller has found, such as a digest that differs from the other nodes'.
    pub fn report_damage(&self, detail: &str) {
        self.shared().record_damage(detail);
    }

    /// Verifies the tables other than `rows`. The writer serves them from memory, so nothing else reads them.
    pub fn verify_metadata(&self) -> Result<(), Error> {
        let pooled = self.acquire()?;
        self.confirming(|_| self.in_read_transaction(&pooled, |conn| State::load(conn, self.path()).map(drop)))
    }

    /// Runs `read` with the last committed position; it must ignore later rows.
    ///
    /// A read that overlaps a deletion can disagree with the inventory although nothing is wrong, and one that overlaps a
    /// truncation can stop in the middle of an entry. Both are repeated with deletions excluded.
    pub(crate) fn confirming<T>(&self, mut read: impl FnMut(Position) -> Result<T, Error>) -> Result<T, Error> {
        let shared = self.shared();
        let observe = || {
            let inventory = shared.inventory.read();
            (inventory.state.end.position, inventory.truncations)
        };
        let (end, truncations) = observe();
        let outcome = read(end);
        if outcome.as_ref().err().and_then(Error::damage).is_none() && observe().1 == truncations {
            return outcome;
        }
        let _no_deletions = shared.deleting.lock();
        read(observe().0).map_err(|error| shared.record_if_damage(error))
    }

    /// Calls `each` with the rows at `positions` and their checksums until it returns false. Returns the last position
    /// covered. The rows are known to be complete only once this has returned `Ok`.
    pub(crate) fn walk(
        &self,
        conn: &Connection,
        positions: RangeInclusive<Position>,
        with_values: bool,
        mut each: impl FnMut(&Columns<'_>, u64) -> Result<bool, Damage>,
    ) -> Result<Position, Error> {
        let (first, mut last) = positions.into_inner();
        if first > last {
            return Ok(last);
        }

        let mut row_ids = Vec::new();
        // `visit_rows` verifies each row's checksum before it calls the closure.
        let visited = visit_rows(conn, first.0 as i64..=last.0 as i64, with_values, |row, checksum| {
            row_ids.push(row.head.id());
            let continues = each(row, checksum)?;
            if !continues {
                last = last.min(row.head.position);
            }
            Ok(continues)
        });
        let damaged = |damage: Damage| self.damaged(damage);
        visited.map_err(|e| self.failed("reading rows from", e))?.map_err(damaged)?;

        // The inventory knows which positions exist, so this finds a missing row or a deleted one that has reappeared.
        self.shared().inventory.read().check(first, last, &row_ids).map_err(damaged)?;
        Ok(last)
    }

    /// Passes the value at each of the adjacent positions of `run` to `each`, until it returns false. A row that is missing, is
    /// after `end` or is no put has no value.
    pub(crate) fn read_values(
        &self,
        conn: &Connection,
        run: &[Position],
        end: Position,
        mut each: impl FnMut(Option<Bytes>) -> bool,
    ) -> Result<(), Error> {
        let (Some(&first), Some(&last)) = (run.first(), run.last()) else { return Ok(()) };
        let mut row_ids = Vec::new();
        let mut unread = run.iter().copied();
        let mut stopped_at = None;
        // Passes the next positions: nothing for those before `row`, and then its value. Returns whether to continue.
        let mut pass_through = |row: Position, mut value: Option<Bytes>| {
            for position in unread.by_ref() {
                let passed = if position == row { value.take() } else { None };
                if !each(passed) {
                    stopped_at = Some(position);
                    return false;
                }
                if position == row {
                    break;
                }
            }
            true
        };

        let mut continues = true;
        let visited = visit_values(conn, first.0 as i64..=last.min(end).0 as i64, |id, value| {
            row_ids.push(id);
            continues = pass_through(id.position, value.map(Bytes::copy_from_slice));
            continues
        });
        let damaged = |damage: Damage| self.damaged(damage);
        visited.map_err(|e| self.failed("reading values from", e))?.map_err(damaged)?;
        if continues {
            // The positions after the last stored row.
            pass_through(last, None);
        }

        if first > end {
            return Ok(());
        }
        let covered = stopped_at.unwrap_or(last).min(end);
        // A stop in a gap leaves the row after it unread.
        row_ids.pop_if(|id| id.position > covered);
        self.shared().inventory.read().check(first, covered, &row_ids).map_err(damaged)
    }
}
