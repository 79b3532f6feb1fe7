//! The path that every read of rows takes: checksums, the inventory, and the damage report.

use crate::Error;
use crate::checksum::{self, RowId};
use crate::damage::Damage;
use crate::readers::Readers;
use crate::row_codec::Columns;
use crate::row_visitor::visit_rows;
use crate::state::{State, words};
use bytes::Bytes;
use netsy_api::ids::{LogIndex, Position, Term};
use rusqlite::Connection;
use std::ops::RangeInclusive;

const SELECT_VALUES: &str =
    "SELECT position, idx, term, value_checksum, value FROM rows WHERE position BETWEEN ?1 AND ?2 ORDER BY position";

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

        let mut found = Vec::new();
        let visited = visit_rows(conn, first.0 as i64..=last.0 as i64, with_values, |row, checksum| {
            found.push(row.head.id());
            let continues = each(row, checksum)?;
            if !continues {
                last = last.min(row.head.position);
            }
            Ok(continues)
        });
        let damaged = |damage: Damage| self.damaged(damage);
        visited.map_err(|e| self.failed("reading rows from", e))?.map_err(damaged)?;

        self.shared().inventory.read().check(first, last, &found).map_err(damaged)?;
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
        let failed = |e| self.failed("reading values from", e);
        let mut select = conn.prepare_cached(SELECT_VALUES).map_err(failed)?;
        let mut rows = select.query([first.0 as i64, last.min(end).0 as i64]).map_err(failed)?;

        let mut found = Vec::new();
        // A row after a gap waits for its position.
        let mut ahead = None;
        let mut covered = first;
        for &position in run {
            if ahead.is_none()
                && let Some(row) = rows.next().map_err(failed)?
            {
                ahead = Some(self.verified_value(row)?);
            }

            covered = position;
            let (id, value) = ahead.take_if(|(id, _)| id.position <= position).unzip();
            found.extend(id);
            if !each(value.flatten()) {
                break;
            }
        }

        if first > end {
            return Ok(());
        }
        self.shared().inventory.read().check(first, covered.min(end), &found).map_err(|detail| self.damaged(detail))
    }

    /// Decodes a row of [`SELECT_VALUES`].
    fn verified_value(&self, row: &rusqlite::Row<'_>) -> Result<(RowId, Option<Bytes>), Error> {
        let failed = |e| self.failed("reading values from", e);
        let [position, index, term, stored] = words(row).map_err(failed)?;
        let id = RowId { position: Position(position), index: LogIndex(index), term: Term(term) };
        let value = row.get_ref(4).map_err(failed)?.as_blob().ok();
        if checksum::of_value(id, value) != stored {
            return Err(self.damaged(Damage::ValueChecksum(id.position)));
        }
        Ok((id, value.map(Bytes::copy_from_slice)))
    }
}
