//! Evicted values that an evaluation needs, as for a comparison. It holds the state's lock, so it may not read the disk:
//! it fails, its caller fetches what it has missed, and it runs again.

use bytes::Bytes;
use netsy_api::ids::Position;
use netsy_mvcc::{ValueError, ValueSource};
use std::cell::RefCell;
use std::collections::BTreeMap;

/// The values that have been fetched for one request.
pub(crate) type Fetched = BTreeMap<Position, Bytes>;

/// The source of one evaluation's values.
pub(crate) struct Lookup<'a> {
    fetched: Option<&'a Fetched>,
    missed: RefCell<Vec<Position>>,
}

impl<'a> Lookup<'a> {
    pub(crate) fn new(fetched: Option<&'a Fetched>) -> Self {
        Self { fetched, missed: RefCell::default() }
    }

    /// The values for lack of which the evaluation has failed. Empty if it lacked none.
    pub(crate) fn into_missed(self) -> Vec<Position> {
        self.missed.into_inner()
    }
}

impl ValueSource for Lookup<'_> {
    fn value(&self, at: Position) -> Result<Bytes, ValueError> {
        if let Some(value) = self.fetched.and_then(|fetched| fetched.get(&at)) {
            return Ok(value.clone());
        }

        self.missed.borrow_mut().push(at);
        Err(ValueError::NotFetched)
    }
}
