//! The key-values and events that reads and watches return.

use crate::error::ValueError;
use bytes::Bytes;
use netsy_api::ids::{LeaseId, Position, Revision};

/// Where a value is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValueRef {
    /// In memory.
    Here(Bytes),
    /// Only in the local database, in the row at this position. The caller fetches it after releasing the lock.
    Stored(Position),
    /// Not requested (`keys_only`), or absent (a delete).
    Omitted,
}

/// One version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvRef {
    /// The key, which is never empty.
    pub key: Bytes,
    /// The revision at which the key was last created; 0 in a delete event.
    pub create_revision: Revision,
    /// Revision of this change.
    pub mod_revision: Revision,
    /// The number of puts since the key was last created; 0 in a delete event.
    pub version: i64,
    /// The attached lease, or 0.
    pub lease: LeaseId,
    /// Its value.
    pub value: ValueRef,
}

/// Kind of a key change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key was created or updated.
    Put,
    /// The key was deleted.
    Delete,
}

/// A key change, for watchers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The type of change.
    pub kind: EventKind,
    /// The new version. A delete has only the key and `mod_revision`; the rest is 0 and [`ValueRef::Omitted`].
    pub kv: KvRef,
    /// The key's version before this revision; `None` if it did not exist.
    pub prev: Option<KvRef>,
}

/// Reads a value that is no longer in memory from the local database.
pub trait ValueSource {
    /// The value in the row at `at`.
    fn value(&self, at: Position) -> Result<Bytes, ValueError>;
}

/// For tests whose writes read no value from the database.
#[cfg(test)]
pub(crate) struct NoValues;

#[cfg(test)]
impl ValueSource for NoValues {
    fn value(&self, _: Position) -> Result<Bytes, ValueError> {
        Err(ValueError::NotFetched)
    }
}
