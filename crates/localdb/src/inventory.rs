//! An in-memory record of which rows the database must contain.
//!
//! A checksum proves that a row was once written. It cannot reveal a row that is missing, or a deleted row that a stale
//! page has brought back. Every read is therefore also compared with the inventory.

use crate::Error;
use crate::checksum::RowId;
use crate::damage::Damage;
use crate::progress::{TermRun, term_at};
use crate::row_codec::Columns;
use crate::row_visitor::visit_rows;
use crate::state::State;
use netsy_api::ids::Position;
use roaring::RoaringTreemap;
use rusqlite::Connection;
use std::path::Path;

/// The database as of the writer's last completed transaction.
#[derive(Clone)]
pub(crate) struct Inventory {
    positions: RoaringTreemap,
    pub state: State,
    /// How often the end of the log has moved back.
    pub truncations: u64,
}

/// The rows that a start has found, or a restore has added, so far.
#[derive(Default)]
pub(crate) struct Tally {
    pub positions: RoaringTreemap,
    pub digest: u64,
    pub footprint: u64,
}

impl Tally {
    pub(crate) fn add(&mut self, row: &Columns<'_>, checksum: u64) {
        self.positions.insert(row.head.position.0);
        self.digest = self.digest.wrapping_add(checksum);
        self.footprint += row.footprint();
    }
}

impl Inventory {
    pub(crate) fn new(positions: RoaringTreemap, state: State) -> Self {
        Self { positions, state, truncations: 0 }
    }

    /// Adds the rows from position `first` on to `tally`, and verifies them except for their values. All rows together
    /// must add up to the digest in `state`.
    pub(crate) fn load(
        conn: &Connection,
        path: &Path,
        state: &State,
        mut tally: Tally,
        first: i64,
    ) -> Result<Self, Error> {
        let visited = visit_rows(conn, first..=i64::MAX, false, |row, checksum| {
            tally.add(row, checksum);
            Ok(true)
        });
        visited.map_err(|e| Error::sqlite(path, "verifying", e))?.map_err(|detail| Error::damaged(path, detail))?;

        let Tally { positions, digest, footprint } = tally;
        let expected = state.row_digest;
        if digest != expected {
            let detail = format!("rows are missing or stale: their digest is {digest:016x}, expected {expected:016x}");
            return Err(Error::damaged(path, detail));
        }
        let mut state = state.clone();
        state.footprint = footprint;
        Ok(Self::new(positions, state))
    }

    pub(crate) fn positions(&self) -> &RoaringTreemap {
        &self.positions
    }

    /// The first and last position after `after`, if there is any.
    pub(crate) fn bounds_after(&self, after: Position) -> Option<(u64, u64)> {
        self.positions.select(self.positions.rank(after.0)).zip(self.positions.max())
    }

    /// Applies a committed transaction.
    pub(crate) fn advance(&mut self, state: State, deleted: &[Position]) {
        state.assert_follows(&self.state);

        let before = self.state.end.position.0;
        let after = state.end.position.0;
        self.positions.extend(before + 1..=after);
        for position in deleted.iter().map(|position| position.0).chain(after + 1..=before) {
            self.positions.remove(position);
        }
        self.truncations += u64::from(after < before);
        self.state = state;
    }

    /// Checks that `found` is exactly the rows from `first` through `last`, in order.
    pub(crate) fn check(&self, first: Position, last: Position, found: &[RowId]) -> Result<(), Damage> {
        let mut next = first;
        for id in found {
            if id.position < next || id.position > last {
                return Err(Damage::OutOfOrder(id.position));
            }
            if !self.positions.contains(id.position.0) || !is_current(&self.state.ledger.runs, id) {
                return Err(Damage::Reappeared { row: id.position, term: id.term });
            }
            next = id.position.next();
        }
        let count = found.len() as u64;
        if count > last.0 - first.0 {
            return Ok(());
        }
        let expected = self.positions.rank(last.0) - self.positions.rank(first.0.saturating_sub(1));
        if count == expected {
            return Ok(());
        }
        Err(Damage::MissingRows { first, last, count, expected })
    }
}

fn is_current(runs: &[TermRun], id: &RowId) -> bool {
    term_at(runs, id.index).unwrap_or_default() == id.term
}
