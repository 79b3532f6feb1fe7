//! The stored changes of some keys, each with the value that it replaced.

use super::subject::Subject;
use crate::history::{Cause, scan_changes};
use crate::{Point, Range, Result, Timeline};
use netsy_api::ids::LeaseId;
use netsy_api::log::{Mutation, Row};
use netsy_api::writer::Writer;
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
}

/// Visits the changes after `since`, oldest first. Returns the ranges that were read, within which none is missing.
pub async fn changes(
    timeline: &Timeline,
    subject: &Subject,
    since: Option<Point>,
    mut visit: impl FnMut(&KeyChange<'_>) -> io::Result<()>,
) -> Result<Vec<Range>> {
    let file = subject.only_key().is_none().then(tempfile::tempfile).transpose().map_err(name_directory)?;
    let mut latest = Latest { file, only: vec![], end: 0, slots: HashMap::new() };
    let on_change = |key: &[u8], row: &Row, cause: Cause<'_>| -> io::Result<()> {
        if !subject.contains(key) {
            return Ok(());
        }
        let is_wanted = match since {
            None => true,
            Some(Point::Revision(revision)) => row.revision > revision,
            Some(Point::Time(time)) => row.time > time,
            Some(Point::Latest) => false,
        };
        if is_wanted {
            let slot = latest.slots.get(key).copied();
            let is_delete = matches!(row.mutation, Mutation::Delete { .. });
            let ended_lease = cause.ended_lease(slot.map(|slot| slot.lease)).filter(|_| is_delete);
            let previous = slot.map(|slot| latest.read(slot)).transpose()?;
            visit(&KeyChange { key, row, previous, writer: cause.writer, ended_lease })?;
        }
        latest.apply(key, &row.mutation)
    };
    scan_changes(timeline, since, on_change).await
}

/// Each key's newest value, in an unnamed temporary file, since a prefix may hold more than fits in memory.
struct Latest {
    /// `None` for a single key, whose value is in `only`.
    file: Option<File>,
    only: Vec<u8>,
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
    fn read(&self, slot: Slot) -> io::Result<Vec<u8>> {
        let Some(file) = &self.file else { return Ok(self.only.clone()) };
        let mut value = vec![0; slot.length];
        file.read_exact_at(&mut value, slot.offset).map(|()| value)
    }

    fn apply(&mut self, key: &[u8], mutation: &Mutation) -> io::Result<()> {
        let old = self.slots.remove(key);
        let Mutation::Put { value, lease, .. } = mutation else { return Ok(()) };
        let (offset, capacity) = match old {
            Some(old) if old.capacity >= value.len() => (old.offset, old.capacity),
            _ => (self.end, value.len().next_power_of_two()),
        };
        self.end = self.end.max(offset + capacity as u64);
        self.slots.insert(key.into(), Slot { offset, capacity, length: value.len(), lease: *lease });
        let Some(file) = &self.file else {
            self.only = value.to_vec();
            return Ok(());
        };
        file.write_all_at(value, offset).map_err(name_directory)
    }
}

fn name_directory(error: io::Error) -> io::Error {
    let directory = std::env::temp_dir();
    io::Error::other(format!("{}: {error}: set TMPDIR to a writable directory with free space", directory.display()))
}
