//! The replicated log. Entries hold the effects of requests, as the Primary evaluated them (`docs/internals/protocol.md`).

use crate::ids::{LeaseId, LogIndex, Position, Revision, Term, UnixMillis};
use bytes::Bytes;

/// The maximum encoded size of an entry, in bytes. A request with larger effects is rejected.
///
/// An entry is never split, so it must fit in one peer message, whose length has 32 bits, and in one object, which S3
/// limits to 5 GB.
pub const ENTRY_BYTES_MAX: usize = 15 << 28;

/// An atomic step of the state machine, identified by (index, term).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Dense from 1.
    pub index: LogIndex,
    /// The term in which it was created.
    pub term: Term,
    /// The Primary's wall-clock time when it was created.
    pub time: UnixMillis,
    /// The store's revision after this entry, which is the main revision of all its key changes. Only in the plan of an
    /// undelete or a revert does each take a revision of its own, up to this one.
    pub revision: Revision,
    /// Never empty. The key changes get sub revisions in this order, from 0.
    pub mutations: Vec<Mutation>,
}

/// One effect of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// A key has a new value. With version 0 it is a [`Record`] instead, and no key changes.
    Put {
        /// Not empty.
        key: Bytes,
        /// May be empty.
        value: Bytes,
        /// The revision at which the key was last created.
        create_revision: Revision,
        /// The number of puts since the key was last created, including this one.
        version: i64,
        /// The lease that the key is attached to, or 0 for none.
        lease: LeaseId,
    },
    /// Deletes an existing key.
    Delete {
        /// Not empty.
        key: Bytes,
    },
    /// Grants a lease.
    LeaseGrant {
        /// Not 0.
        id: LeaseId,
        /// The granted TTL, in seconds.
        ttl_seconds: i64,
    },
    /// Revokes a lease. The deletes of its keys precede this in the same entry.
    LeaseRevoke {
        /// Not 0.
        id: LeaseId,
    },
    /// Records a lease's remaining TTL, so that a restart does not reset it to the full TTL.
    LeaseCheckpoint {
        /// Not 0.
        id: LeaseId,
        /// The remaining TTL in seconds. 0 resets it to the granted TTL.
        remaining_seconds: i64,
    },
    /// Compacts the history below a revision.
    Compact {
        /// The lowest revision that stays readable.
        revision: Revision,
    },
    /// Raises or clears an alarm.
    Alarm {
        /// The affected member.
        member_id: u64,
        /// The kind of alarm.
        alarm: AlarmKind,
        /// True to raise the alarm, false to clear it.
        active: bool,
    },
}

/// etcd's alarm types, with their wire values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(i32)]
pub enum AlarmKind {
    /// The database has reached its quota, so writes that add data are rejected.
    NoSpace = 1,
    /// Corruption was detected, so writes are rejected.
    Corrupt = 2,
}

impl AlarmKind {
    /// The alarm's name on the wire.
    pub fn name(self) -> &'static str {
        match self {
            Self::NoSpace => "NOSPACE",
            Self::Corrupt => "CORRUPT",
        }
    }

    /// Converts a wire value, or returns `None` if it is unknown.
    pub fn from_wire(number: i32) -> Option<Self> {
        match number {
            1 => Some(Self::NoSpace),
            2 => Some(Self::Corrupt),
            _ => None,
        }
    }
}

/// A system record: replicated state outside the key space, such as a user. It has no history and moves no revision.
///
/// It is stored as a [`Mutation::Put`] with version [`Record::VERSION`], which no key has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Record<'a> {
    /// Not empty.
    pub name: &'a [u8],
    /// A message of [`record`](crate::record). Empty: the record is deleted.
    pub value: &'a [u8],
}

impl Record<'_> {
    /// The version that marks a put as a record.
    pub const VERSION: i64 = 0;

    /// Deletes a record that never exists, so that its entry changes nothing.
    pub const NO_OP: Record<'static> = Record { name: b"no-op", value: b"" };

    /// Precedes the node ID in the name of a member's record.
    pub const MEMBER_PREFIX: &'static str = "member/";
}

impl From<Record<'_>> for Mutation {
    fn from(Record { name, value }: Record<'_>) -> Self {
        Mutation::Put {
            key: Bytes::copy_from_slice(name),
            value: Bytes::copy_from_slice(value),
            create_revision: Revision(0),
            version: Record::VERSION,
            lease: LeaseId(0),
        }
    }
}

impl Mutation {
    /// The system record that it sets or deletes, if any.
    pub fn as_record(&self) -> Option<Record<'_>> {
        match self {
            Mutation::Put { key, value, version: Record::VERSION, .. } => Some(Record { name: key, value }),
            _ => None,
        }
    }

    /// Whether it changes a key, and therefore has a sub revision.
    pub fn is_key_change(&self) -> bool {
        matches!(self, Mutation::Put { .. } | Mutation::Delete { .. }) && self.as_record().is_none()
    }

    /// The bytes of its key and value, which size thresholds count.
    pub fn payload_bytes(&self) -> usize {
        match self {
            Mutation::Put { key, value, .. } => key.len() + value.len(),
            Mutation::Delete { key } => key.len(),
            _ => 0,
        }
    }
}

/// One mutation with its place in the log, as the local database and snapshots store it. Rows are immutable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// Its position, which increases with (index, order within the entry).
    pub position: Position,
    /// The entry it belongs to.
    pub index: LogIndex,
    /// That entry's term.
    pub term: Term,
    /// That entry's time.
    pub time: UnixMillis,
    /// That entry's revision, or in a plan that of this change.
    pub revision: Revision,
    /// The sub revision of a key change, or 0 for other mutations.
    pub sub: u32,
    /// The effect.
    pub mutation: Mutation,
}

impl Row {
    /// The row as a scan of the local database presents it, with its value.
    pub fn borrowed(&self) -> RowMeta<RowMutation<'_>> {
        let what = match self.mutation {
            Mutation::Put { ref key, ref value, create_revision, version, lease } if self.mutation.is_key_change() => {
                let value_bytes = value.len() as u32;
                RowMutation::Put { key, create_revision, version, lease, value_bytes, value: Some(value) }
            }
            Mutation::Delete { ref key } => RowMutation::Delete { key },
            ref other => RowMutation::Other(other),
        };
        let Self { position, index, term, time, revision, sub, mutation: _ } = *self;
        RowMeta { position, index, term, time, revision, sub, what }
    }
}

/// A [`Row`] whose mutation has the form that a reader needs, such as borrowed or without its value.
#[derive(Clone, Copy, Debug)]
pub struct RowMeta<W> {
    /// As in [`Row`].
    pub position: Position,
    /// As in [`Row`].
    pub index: LogIndex,
    /// As in [`Row`].
    pub term: Term,
    /// As in [`Row`].
    pub time: UnixMillis,
    /// As in [`Row`].
    pub revision: Revision,
    /// As in [`Row`].
    pub sub: u32,
    /// The effect.
    pub what: W,
}

impl<W> RowMeta<W> {
    /// The same row with its effect in another form.
    pub fn with<V>(&self, what: V) -> RowMeta<V> {
        let Self { position, index, term, time, revision, sub, what: _ } = *self;
        RowMeta { position, index, term, time, revision, sub, what }
    }
}

/// The effect of a row, borrowed.
#[derive(Clone, Copy, Debug)]
pub enum RowMutation<'a> {
    /// A put of a key.
    Put {
        /// The key.
        key: &'a [u8],
        /// As in [`Mutation::Put`].
        create_revision: Revision,
        /// As in [`Mutation::Put`].
        version: i64,
        /// As in [`Mutation::Put`].
        lease: LeaseId,
        /// The value's length.
        value_bytes: u32,
        /// The value, if it was requested.
        value: Option<&'a [u8]>,
    },
    /// A deletion of a key.
    Delete {
        /// The key.
        key: &'a [u8],
    },
    /// Any other mutation.
    Other(&'a Mutation),
}

impl RowMutation<'_> {
    /// As [`Mutation::payload_bytes`].
    pub fn payload_bytes(&self) -> usize {
        match self {
            Self::Put { key, value_bytes, .. } => key.len() + *value_bytes as usize,
            Self::Delete { key } => key.len(),
            Self::Other(mutation) => mutation.payload_bytes(),
        }
    }
}

impl Entry {
    /// The rows of this entry, with positions from `first`.
    pub fn rows(&self, first: Position) -> impl Iterator<Item = Row> + '_ {
        self.numbered().enumerate().map(move |(i, (revision, sub, mutation))| Row {
            position: Position(first.0 + i as u64),
            index: self.index,
            term: self.term,
            time: self.time,
            revision,
            sub,
            mutation: mutation.clone(),
        })
    }

    /// The bytes of its keys and values, which size thresholds count.
    pub fn payload_bytes(&self) -> usize {
        self.mutations.iter().map(Mutation::payload_bytes).sum()
    }
}
