//! Lends stored rows to a visitor from within SQLite's own loop.
//!
//! A row's columns arrive as the arguments of an SQL function. That takes half the time of stepping a statement and fetching
//! each column.

#![allow(unsafe_code, reason = "passes a closure through SQLite as a pointer")]

use crate::checksum::{self, RowId};
use crate::damage::Damage;
use crate::row_codec::{Columns, number};
use netsy_api::ids::{LogIndex, Position, Term};
use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::{Connection, params};
use std::cell::RefCell;
use std::ffi::{CStr, c_void};
use std::ops::RangeInclusive;

/// Returns whether the scan stops at the row in these arguments.
type Visitor<'a> = RefCell<&'a mut dyn FnMut(&Context<'_>) -> bool>;

/// SQLite returns a pointer only to a function that names the type with which it was bound.
const VISITOR_TYPE: &CStr = c"netsy-visitor";
const ANY_ARGUMENT_COUNT: i32 = -1;

/// A scan that passes these columns, and then the visitor.
macro_rules! scan {
    ($($columns:literal),+) => {
        concat!("SELECT 1 FROM rows WHERE position BETWEEN ?1 AND ?2 AND stops_at(", $($columns, ", ",)+ "?3) ORDER BY position LIMIT 1")
    };
}

/// A scan that passes the columns in the order that [`Columns::verified`] expects.
macro_rules! scan_rows {
    ($length_and_value:literal) => {
        scan!(
            "position, idx, term, time_ms, revision, sub, kind, key, create_revision, version, lease",
            $length_and_value,
            "checksum, value_checksum"
        )
    };
}
/// Leaves out all values but those of system records.
const SCAN_KEYS: &str = scan_rows!("length(value), CASE version WHEN 0 THEN value END");
/// The value has its length, which SQLite would compute by another function call.
const SCAN_ROWS: &str = scan_rows!("NULL, value");
/// Has only what the value's checksum covers.
const SCAN_VALUES: &str = scan!("position, idx, term, value_checksum, value");

/// Defines the function that the scans need.
pub(crate) fn register(conn: &Connection) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DIRECTONLY;
    conn.create_scalar_function("stops_at", ANY_ARGUMENT_COUNT, flags, |arguments| {
        let last = arguments.len().checked_sub(1).ok_or(rusqlite::Error::InvalidQuery)?;
        // SAFETY: only `visit` binds a pointer of this type, to a `Visitor` that outlives the statement's execution. The
        // reference does not leave this call.
        let visitor = unsafe { arguments.get_pointer::<Visitor<'static>>(last, VISITOR_TYPE) };
        let visitor = visitor.ok_or(rusqlite::Error::InvalidQuery)?;
        Ok((visitor.borrow_mut())(arguments))
    })
}

/// Calls `each` with the rows at `positions` and their checksums, in order, until it returns false. Each row is verified
/// against its checksum, and so is its value if that is read.
pub(crate) fn visit_rows(
    conn: &Connection,
    positions: RangeInclusive<i64>,
    with_values: bool,
    mut each: impl FnMut(&Columns<'_>, u64) -> Result<bool, Damage>,
) -> rusqlite::Result<Result<(), Damage>> {
    let sql = if with_values { SCAN_ROWS } else { SCAN_KEYS };
    visit(conn, sql, positions, |arguments| {
        let (columns, checksum) = Columns::verified(|column| arguments.get_raw(column), with_values)?;
        each(&columns, checksum)
    })
}

/// Like [`visit_rows`], for the values alone.
pub(crate) fn visit_values(
    conn: &Connection,
    positions: RangeInclusive<i64>,
    mut each: impl FnMut(RowId, Option<&[u8]>) -> bool,
) -> rusqlite::Result<Result<(), Damage>> {
    visit(conn, SCAN_VALUES, positions, |arguments| {
        let word = |column| number(arguments.get_raw(column), column).map(i64::cast_unsigned);
        let id = RowId { position: Position(word(0)?), index: LogIndex(word(1)?), term: Term(word(2)?) };
        let value = arguments.get_raw(4).as_blob().ok();
        if checksum::of_value(id, value) != word(3)? {
            return Err(Damage::ValueChecksum(id.position));
        }
        Ok(each(id, value))
    })
}

/// Runs a scan until `each` returns false or finds damage.
fn visit(
    conn: &Connection,
    sql: &str,
    positions: RangeInclusive<i64>,
    mut each: impl FnMut(&Context<'_>) -> Result<bool, Damage>,
) -> rusqlite::Result<Result<(), Damage>> {
    let mut outcome = Ok(());
    let mut stops_at = |arguments: &Context<'_>| match each(arguments) {
        Ok(continues) => !continues,
        Err(damage) => {
            outcome = Err(damage);
            true
        }
    };

    let visitor: Visitor<'_> = RefCell::new(&mut stops_at);
    let pointer = (std::ptr::from_ref(&visitor).cast_mut().cast::<c_void>(), VISITOR_TYPE);
    conn.prepare_cached(sql)?.exists(params![positions.start(), positions.end(), pointer])?;
    Ok(outcome)
}

/// Splits `positions` into runs of adjacent rows, each of which one statement can read.
pub(crate) fn runs(positions: &[Position]) -> impl Iterator<Item = &[Position]> {
    positions.chunk_by(|position, next| position.next() == *next)
}
