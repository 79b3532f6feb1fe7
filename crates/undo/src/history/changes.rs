//! The stored changes of some keys, each with the value that it replaced.

use super::inverse::Inverse;
use crate::kubernetes::subject::Subject;
use netsy_api::ids::{LeaseId, Revision};
use netsy_api::log::{Mutation, Row};
use netsy_api::writer::Writer;
use netsy_backup::history::{ChangeCause, scan_changes};
use netsy_backup::temporary::check_growth;
use netsy_backup::{Point, Range, Result, Timeline};
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// A put or a delete.
pub struct KeyChange<'a> {
    pub key: &'a [u8],
    pub row: &'a Row,
    /// The key's previous value, if it had one that the source retains.
    pub previous: Option<Vec<u8>>,
    pub writer: &'a Writer,
    /// The lease whose end deleted the key. A snapshot may have kept the delete without its lease's revocation.
    pub ended_lease: Option<LeaseId>,
    /// The revision before the change's commit, if the source has that point.
    before: Option<Revision>,
}

impl KeyChange<'_> {
    /// What undoes the change. `None` also for the end of a lease, and if the source lacks the state before it.
    pub fn inverse(&self) -> Option<Inverse> {
        let new = match &self.row.mutation {
            Mutation::Put { value, .. } => Some(&value[..]),
            _ if self.ended_lease.is_some() => return None,
            _ => None,
        };
        Inverse::of(self.previous.as_deref(), new, self.before?)
    }
}

/// Visits the subject's changes after `since`, oldest first. Returns the ranges of the history that were read, within
/// which no change is missing.
pub async fn changes(
    timeline: &Timeline,
    subject: &Subject,
    since: Option<Point>,
    mut visit: impl FnMut(&KeyChange<'_>) -> io::Result<()>,
) -> Result<Vec<Range>> {
    let fits_in_memory = subject.only_key().is_some();
    let file = if fits_in_memory { None } else { Some(tempfile::tempfile().map_err(name_directory)?) };
    let mut latest = Latest { file, only_value: vec![], end: 0, slots: HashMap::new() };

    let on_change = |key: &[u8], row: &Row, cause: ChangeCause<'_>| -> io::Result<()> {
        if !subject.contains(key) {
            return Ok(());
        }
        if since.is_none_or(|since| is_after(row, since)) {
            visit(&latest.describe(key, row, cause)?)?;
        }

        // The scan begins before `since`. Those earlier rows supply the previous values.
        latest.apply(key, &row.mutation)
    };
    scan_changes(timeline, since, on_change).await
}

fn is_after(row: &Row, point: Point) -> bool {
    match point {
        Point::Revision(revision) => row.revision > revision,
        Point::Time(time) => row.time > time,
        Point::Latest => false,
    }
}

/// Each key's newest value, in an unnamed temporary file, since a prefix may hold more than fits in memory.
struct Latest {
    /// `None` for a single key, whose value is in `only_value`.
    file: Option<File>,
    only_value: Vec<u8>,
    end: u64,
    slots: HashMap<Box<[u8]>, Slot>,
}

#[derive(Clone, Copy)]
struct Slot {
    offset: u64,
    capacity: usize,
    length: usize,
    lease: LeaseId,
}

impl Latest {
    /// Describes a change that has not been applied yet, so that the key's slot still has its previous value and lease.
    fn describe<'a>(&self, key: &'a [u8], row: &'a Row, cause: ChangeCause<'a>) -> io::Result<KeyChange<'a>> {
        let slot = self.slots.get(key).copied();
        let is_delete = matches!(row.mutation, Mutation::Delete { .. });
        let ended_lease = if is_delete { cause.ended_lease(slot.map(|slot| slot.lease)) } else { None };
        let previous = slot.map(|slot| self.read(slot)).transpose()?;
        Ok(KeyChange { key, row, previous, writer: cause.writer, ended_lease, before: cause.before })
    }

    /// Reads a key's newest value. There is no file if only one key is tracked.
    fn read(&self, slot: Slot) -> io::Result<Vec<u8>> {
        let Some(file) = &self.file else { return Ok(self.only_value.clone()) };

        let mut value = vec![0; slot.length];
        file.read_exact_at(&mut value, slot.offset)?;
        Ok(value)
    }

    /// Stores a put's value as the key's newest, or forgets a deleted key.
    fn apply(&mut self, key: &[u8], mutation: &Mutation) -> io::Result<()> {
        let old = self.slots.remove(key);
        let Mutation::Put { value, lease, .. } = mutation else { return Ok(()) };

        // Reusing the slot keeps the file from growing with every update.
        let (offset, capacity) = match old {
            Some(old) if old.capacity >= value.len() => (old.offset, old.capacity),
            _ => (self.end, value.len().next_power_of_two()),
        };
        let old_end = self.end;
        self.end = old_end.max(offset + capacity as u64);
        self.slots.insert(key.into(), Slot { offset, capacity, length: value.len(), lease: *lease });

        // There is no file if only one key is tracked.
        let Some(file) = &self.file else {
            self.only_value = value.to_vec();
            return Ok(());
        };
        check_growth(file, old_end, self.end).map_err(name_directory)?;
        file.write_all_at(value, offset).map_err(name_directory)
    }
}

fn name_directory(error: io::Error) -> io::Error {
    let directory = std::env::temp_dir();
    io::Error::other(format!("{}: {error}: set TMPDIR to a writable directory with free space", directory.display()))
}
