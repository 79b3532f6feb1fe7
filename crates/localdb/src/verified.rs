//! The path that every read of rows takes: checksums, the inventory, and the damage report.

use crate::Error;
use crate::checksum::{self, RowId};
use crate::damage::Damage;
use crate::readers::Readers;
use crate::row_codec::{Columns, SELECT_KEYS, SELECT_VALUES};
use crate::state::{State, words};
use bytes::Bytes;
use netsy_api::ids::{LogIndex, Position, Term};
use rusqlite::{CachedStatement, Connection};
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

        let failed = |e| self.failed("reading rows from", e);
        let damaged = |damage: Damage| self.damaged(damage);
        let mut select = conn.prepare_cached(if with_values { SELECT_VALUES } else { SELECT_KEYS }).map_err(failed)?;
        let mut rows = select.query([first.0 as i64, last.0 as i64]).map_err(failed)?;

        let mut found = Vec::new();
        while let Some(row) = rows.next().map_err(failed)? {
            let (columns, checksum) = Columns::verified(row, with_values).map_err(damaged)?;
            found.push(columns.head.id());
            if !each(&columns, checksum).map_err(damaged)? {
                last = last.min(columns.head.position);
                break;
            }
        }

        self.shared().inventory.read().check(first, last, &found).map_err(damaged)?;
        Ok(last)
    }

    /// Reads one value with the statement [`SELECT_VALUE`](crate::row_codec::SELECT_VALUE).
    pub(crate) fn read_value(
        &self,
        select: &mut CachedStatement<'_>,
        position: Position,
        end: Position,
    ) -> Result<Option<Bytes>, Error> {
        if position > end {
            return Ok(None);
        }

        let failed = |e| self.failed("reading a value from", e);
        let mut rows = select.query([position.0 as i64]).map_err(failed)?;

        let mut found = None;
        let mut value = None;
        if let Some(row) = rows.next().map_err(failed)? {
            let [index, term, stored] = words(row).map_err(failed)?;
            let id = RowId { position, index: LogIndex(index), term: Term(term) };
            value = row.get_ref(3).map_err(failed)?.as_blob().ok();
            if checksum::of_value(id, value) != stored {
                return Err(self.damaged(Damage::ValueChecksum(position)));
            }
            found = Some(id);
        }

        let checked = self.shared().inventory.read().check(position, position, found.as_slice());
        checked.map_err(|detail| self.damaged(detail))?;
        Ok(value.map(Bytes::copy_from_slice))
    }
}
