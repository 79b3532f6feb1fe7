//! A row of the log to and from the columns of table `rows`.
//!
//! | kind | key | create_revision | version | lease | value |
//! |---|---|---|---|---|---|
//! | 1 put | key | create revision | version | lease | value |
//! | 1 system record | name | 0 | 0 | 0 | value |
//! | 2 delete | key | | | | |
//! | 3 lease grant | | | ttl seconds | lease | |
//! | 4 lease revoke | | | | lease | |
//! | 5 lease checkpoint | | | remaining seconds | lease | |
//! | 6 compact | | revision | | | |
//! | 7 alarm | | 1 raised, 0 cleared | which alarm | member id | |

use crate::checksum::{self, RowId};
use crate::damage::Damage;
use bytes::Bytes;
use netsy_api::ids::{LeaseId, LogIndex, Position, Revision, Term, UnixMillis};
use netsy_api::log::{AlarmKind, Entry, Mutation, Record, Row, RowMeta, RowMutation};
use rusqlite::types::{Assign, ValueRef};
use rusqlite::{CachedStatement, ToSql, ffi, params};

pub(crate) const PUT: i64 = 1;
pub(crate) const DELETE: i64 = 2;
pub(crate) const LEASE_GRANT: i64 = 3;
pub(crate) const LEASE_REVOKE: i64 = 4;
pub(crate) const LEASE_CHECKPOINT: i64 = 5;
pub(crate) const COMPACT: i64 = 6;
pub(crate) const ALARM: i64 = 7;

/// The statement that [`insert_row`] expects.
pub(crate) const INSERT: &str = "INSERT INTO rows (position, idx, term, time_ms, revision, sub, kind, key, \
     create_revision, version, lease, checksum, value_checksum, value) \
     VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)";

/// The columns are in the order that [`Columns::read`] expects.
pub(crate) const SELECT_SCHEMA_1: &str = "SELECT position, idx, term, time_ms, revision, sub, kind, key, create_revision, \
     version, lease, length(value), value FROM rows ORDER BY position";

/// The columns that every kind of row has.
#[derive(Clone, Copy)]
pub(crate) struct RowHead {
    pub position: Position,
    pub index: LogIndex,
    pub term: Term,
    pub time: UnixMillis,
    pub revision: Revision,
    pub sub: u32,
}

impl RowHead {
    pub(crate) fn of(row: &Row) -> Self {
        let Row { position, index, term, time, revision, sub, .. } = *row;
        Self { position, index, term, time, revision, sub }
    }

    pub(crate) fn id(&self) -> RowId {
        RowId { position: self.position, index: self.index, term: self.term }
    }
}

/// A row as the table stores it.
pub(crate) struct Columns<'a> {
    pub head: RowHead,
    pub kind: i64,
    pub key: Option<&'a [u8]>,
    pub create_revision: Option<i64>,
    pub version: Option<i64>,
    pub lease: Option<i64>,
    pub value_bytes: u64,
    /// Also `None` if it was not selected.
    pub value: Option<&'a [u8]>,
}

impl<'a> Columns<'a> {
    pub(crate) fn of(head: RowHead, mutation: &'a Mutation) -> Self {
        let empty = |kind| Self {
            head,
            kind,
            key: None,
            create_revision: None,
            version: None,
            lease: None,
            value_bytes: 0,
            value: None,
        };
        match mutation {
            Mutation::Put { key, value, create_revision, version, lease } => Self {
                key: Some(key),
                create_revision: Some(create_revision.0),
                version: Some(*version),
                lease: Some(lease.0),
                value_bytes: value.len() as u64,
                value: Some(value),
                ..empty(PUT)
            },
            Mutation::Delete { key } => Self { key: Some(key), ..empty(DELETE) },
            Mutation::LeaseGrant { id, ttl_seconds } => {
                Self { version: Some(*ttl_seconds), lease: Some(id.0), ..empty(LEASE_GRANT) }
            }
            Mutation::LeaseRevoke { id } => Self { lease: Some(id.0), ..empty(LEASE_REVOKE) },
            Mutation::LeaseCheckpoint { id, remaining_seconds } => {
                Self { version: Some(*remaining_seconds), lease: Some(id.0), ..empty(LEASE_CHECKPOINT) }
            }
            Mutation::Compact { revision } => Self { create_revision: Some(revision.0), ..empty(COMPACT) },
            Mutation::Alarm { member_id, alarm, active } => Self {
                create_revision: Some(i64::from(*active)),
                version: Some(i64::from(*alarm as i32)),
                lease: Some(*member_id as i64),
                ..empty(ALARM)
            },
        }
    }

    /// Computes the row's checksum and its value's checksum. Needs the value.
    pub(crate) fn checksums(&self) -> (u64, u64) {
        let of_value = checksum::of_value(self.head.id(), self.value);
        (self.checksum(of_value), of_value)
    }

    fn checksum(&self, value_checksum: u64) -> u64 {
        let head = &self.head;
        let columns = [
            head.position.0,
            head.index.0,
            head.term.0,
            head.time.0 as u64,
            head.revision.0 as u64,
            u64::from(head.sub),
            self.kind as u64,
            self.create_revision.unwrap_or(0) as u64,
            self.version.unwrap_or(0) as u64,
            self.lease.unwrap_or(0) as u64,
            self.value_bytes,
            value_checksum,
        ];
        checksum::of_row(self.key, columns)
    }

    /// Decodes a row without verifying it. `cell` returns the column of that number.
    pub(crate) fn read(cell: impl Fn(usize) -> ValueRef<'a>, with_value: bool) -> Result<Self, Damage> {
        let required = |column| number(cell(column), column);
        let optional = |column| cell(column).as_i64().ok();
        let blob = |column| match cell(column) {
            ValueRef::Blob(bytes) => Some(bytes),
            _ => None,
        };

        let head = RowHead {
            position: Position(required(0)? as u64),
            index: LogIndex(required(1)? as u64),
            term: Term(required(2)? as u64),
            time: UnixMillis(required(3)?),
            revision: Revision(required(4)?),
            sub: required(5)? as u32,
        };
        let version = optional(9);
        // A system record's value is always read.
        let value = if with_value || version == Some(Record::VERSION) { blob(12) } else { None };
        Ok(Self {
            head,
            kind: required(6)?,
            key: blob(7),
            create_revision: optional(8),
            version,
            lease: optional(10),
            value_bytes: value.map_or_else(|| optional(11).unwrap_or(0) as u64, |value| value.len() as u64),
            value,
        })
    }

    /// Decodes and verifies a row whose last two columns are its checksums. Also returns the row's checksum.
    pub(crate) fn verified(cell: impl Fn(usize) -> ValueRef<'a>, with_value: bool) -> Result<(Self, u64), Damage> {
        let columns = Self::read(&cell, with_value)?;
        let of_row = number(cell(13), 13)? as u64;
        let of_value = number(cell(14), 14)? as u64;
        if columns.checksum(of_value) != of_row {
            return Err(Damage::RowChecksum(columns.head.position));
        }
        if (with_value || columns.is_record()) && checksum::of_value(columns.head.id(), columns.value) != of_value {
            return Err(Damage::ValueChecksum(columns.head.position));
        }
        Ok((columns, of_row))
    }

    pub(crate) fn is_record(&self) -> bool {
        self.kind == PUT && self.version == Some(Record::VERSION)
    }

    pub(crate) fn is_key_change(&self) -> bool {
        matches!(self.kind, PUT | DELETE) && !self.is_record()
    }

    /// A column that this kind of row must have.
    pub(crate) fn required<T>(&self, column: Option<T>) -> Result<T, Damage> {
        column.ok_or(Damage::MissingColumn { row: self.head.position, kind: self.kind })
    }

    /// Needs the value if the row is a put.
    pub(crate) fn mutation(&self) -> Result<Mutation, Damage> {
        let bytes = |column| self.required(column).map(Bytes::copy_from_slice);
        let create = || self.required(self.create_revision);
        let version = || self.required(self.version);
        let lease = || self.required(self.lease).map(LeaseId);

        Ok(match self.kind {
            PUT => Mutation::Put {
                key: bytes(self.key)?,
                value: bytes(self.value)?,
                create_revision: Revision(create()?),
                version: version()?,
                lease: lease()?,
            },
            DELETE => Mutation::Delete { key: bytes(self.key)? },
            LEASE_GRANT => Mutation::LeaseGrant { id: lease()?, ttl_seconds: version()? },
            LEASE_REVOKE => Mutation::LeaseRevoke { id: lease()? },
            LEASE_CHECKPOINT => Mutation::LeaseCheckpoint { id: lease()?, remaining_seconds: version()? },
            COMPACT => Mutation::Compact { revision: Revision(create()?) },
            ALARM => {
                let which = version()?;
                let alarm = i32::try_from(which)
                    .ok()
                    .and_then(AlarmKind::from_wire)
                    .ok_or(Damage::UnknownAlarm { row: self.head.position, alarm: which })?;
                Mutation::Alarm { member_id: lease()?.0 as u64, alarm, active: create()? != 0 }
            }
            kind => return Err(Damage::UnknownKind { row: self.head.position, kind }),
        })
    }

    /// Passes the row to `visit` without copying its key or its value.
    pub(crate) fn lend<T>(&self, visit: impl FnOnce(RowMeta<RowMutation<'_>>) -> T) -> Result<T, Damage> {
        let other;
        let what = match self.kind {
            PUT if !self.is_record() => RowMutation::Put {
                key: self.required(self.key)?,
                create_revision: Revision(self.required(self.create_revision)?),
                version: self.required(self.version)?,
                lease: LeaseId(self.required(self.lease)?),
                value_bytes: self.value_bytes as u32,
                value: self.value,
            },
            DELETE => RowMutation::Delete { key: self.required(self.key)? },
            _ => {
                other = self.mutation()?;
                RowMutation::Other(&other)
            }
        };

        let RowHead { position, index, term, time, revision, sub } = self.head;
        Ok(visit(RowMeta { position, index, term, time, revision, sub, what }))
    }

    pub(crate) fn to_row(&self) -> Result<Row, Damage> {
        let RowHead { position, index, term, time, revision, sub } = self.head;
        Ok(Row { position, index, term, time, revision, sub, mutation: self.mutation()? })
    }
}

/// A blob that SQLite reads in place. Only [`insert_row`] may bind one.
struct Uncopied<'a>(&'a [u8]);

impl ToSql for Uncopied<'_> {
    #[allow(unsafe_code, reason = "binds a blob without a copy")]
    fn to_sql(&self, parameter: Assign<'_>) -> rusqlite::Result<()> {
        // SAFETY: the bytes outlive the statement's execution, and the next execution binds every parameter again.
        unsafe { parameter.assign_blob(self.0, ffi::SQLITE_STATIC()) }
    }
}

/// Inserts one row, and returns its checksum.
pub(crate) fn insert_row(insert: &mut CachedStatement<'_>, columns: &Columns<'_>) -> rusqlite::Result<u64> {
    let head = columns.head;
    let (of_row, of_value) = columns.checksums();
    insert.execute(params![
        head.position.0 as i64,
        head.index.0 as i64,
        head.term.0 as i64,
        head.time.0,
        head.revision.0,
        head.sub,
        columns.kind,
        columns.key.map(Uncopied),
        columns.create_revision,
        columns.version,
        columns.lease,
        of_row as i64,
        of_value as i64,
        columns.value.map(Uncopied)
    ])?;
    Ok(of_row)
}

/// Inserts all rows of an entry and adds their checksums to `digest`. Returns their footprint.
pub(crate) fn insert_entry(
    insert: &mut CachedStatement<'_>,
    first: Position,
    entry: &Entry,
    digest: &mut u64,
) -> rusqlite::Result<u64> {
    let mut head = RowHead {
        position: first,
        index: entry.index,
        term: entry.term,
        time: entry.time,
        revision: entry.revision,
        sub: 0,
    };

    let mut footprint = 0;
    for (offset, (revision, sub, mutation)) in entry.numbered().enumerate() {
        head.position = Position(first.0 + offset as u64);
        head.revision = revision;
        head.sub = sub;
        let columns = Columns::of(head, mutation);
        *digest = digest.wrapping_add(insert_row(insert, &columns)?);
        footprint += columns.footprint();
    }
    Ok(footprint)
}

pub(crate) fn number(value: ValueRef<'_>, column: usize) -> Result<i64, Damage> {
    match value {
        ValueRef::Integer(n) => Ok(n),
        other => Err(Damage::NotInteger { column, found: other.data_type() }),
    }
}
