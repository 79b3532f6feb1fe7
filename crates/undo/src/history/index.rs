//! A window of a history that is read once and then queried many times.
//!
//! Memory holds each key's name. The changes and their values are in two unnamed temporary files, in log order.

use crate::deletions::loss::{Losses, scan_newest};
use crate::deletions::tracker::Tracker;
use crate::kubernetes::selection::Scope;
use crate::kubernetes::subject::Subject;
use netsy_api::ids::{LeaseId, Position, Revision, UnixMillis};
use netsy_api::log::{Mutation, Row};
use netsy_api::writer::Writer;
use netsy_backup::history::{ChangeCause, ChangeCauses};
use netsy_backup::scan::Batch;
use netsy_backup::temporary::{TemporaryFile, in_temporary};
use netsy_backup::{Error, Moment, Point, Range, Result, Timeline};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

const RECORD_FIELDS: usize = 11;
const RECORD_BYTES: usize = RECORD_FIELDS * 8;
const RECORDS_PER_READ: usize = 4096;

/// Positions in [`Index::keys`].
pub(crate) type Span = std::ops::Range<usize>;

/// A put or a delete.
#[derive(Clone, Copy, Debug)]
pub struct Record {
    /// The record's place in the index, in log order.
    pub(crate) number: u64,
    pub(crate) position: Position,
    pub(crate) key_id: usize,
    /// The number of the key's previous record.
    pub(crate) previous: Option<u64>,
    pub revision: Revision,
    pub time: UnixMillis,
    pub(crate) create_revision: Revision,
    /// As in etcd. 0 for a delete.
    pub version: i64,
    /// For a delete, the lease whose end caused it. 0: none.
    pub lease: LeaseId,
    pub(crate) offset: u64,
    /// The value's length in bytes.
    pub length: usize,
    /// Where its writer is among the values: a length of 8 bytes, then the encoding.
    writer_offset: u64,
}

impl Record {
    pub fn is_put(&self) -> bool {
        self.version > 0
    }

    fn encode(&self) -> [[u8; 8]; RECORD_FIELDS] {
        let fields = [
            self.key_id as i64,
            self.previous.map_or(-1, |number| number as i64),
            self.revision.0,
            self.time.0,
            self.create_revision.0,
            self.version,
            self.lease.0,
            self.offset as i64,
            self.length as i64,
            self.writer_offset as i64,
            self.position.0 as i64,
        ];
        fields.map(i64::to_le_bytes)
    }

    fn decode(number: u64, bytes: &[u8; RECORD_BYTES]) -> Self {
        let fields = bytes.as_chunks::<8>().0;
        let field = |at: usize| i64::from_le_bytes(fields[at]);
        Self {
            number,
            key_id: field(0) as usize,
            previous: u64::try_from(field(1)).ok(),
            revision: Revision(field(2)),
            time: UnixMillis(field(3)),
            create_revision: Revision(field(4)),
            version: field(5),
            lease: LeaseId(field(6)),
            offset: field(7) as u64,
            length: field(8) as usize,
            writer_offset: field(9) as u64,
            position: Position(field(10) as u64),
        }
    }
}

pub(crate) struct Key {
    pub(crate) name: Box<[u8]>,
    /// The number of its newest record.
    pub(crate) newest: u64,
}

/// The put that gives a key its value at some revision.
#[derive(Clone, Copy)]
pub(crate) struct Live {
    pub(crate) number: u64,
    pub(crate) length: usize,
}

/// The newest unbroken range of a history.
pub struct Index {
    /// The source's URL.
    pub name: String,
    /// No change within this range is missing. Some older changes come from the snapshot that begins it.
    pub range: Range,
    pub losses: Losses,
    /// The size of the values in bytes.
    pub value_bytes: u64,
    /// Every key that has a record, sorted.
    pub(crate) keys: Vec<Key>,
    /// The position in `keys` of each key ID.
    pub(crate) ranks: Vec<usize>,
    /// The leases that exist at the end of the range.
    pub(crate) leases: BTreeSet<LeaseId>,
    /// The revisions before and after each earlier undelete or revert, which is one entry that spans several revisions.
    plans: Vec<(Revision, Revision)>,
    pub(crate) values: File,
    records: File,
    count: u64,
}

impl Index {
    /// Reads from the last snapshot before `since`. `subject` must have every key, and gives the layout of the losses.
    pub async fn read(timeline: &Timeline, subject: &Subject, since: Point) -> Result<Self> {
        timeline.progress.begin("reading history");
        let mut builder = Builder::new(subject).map_err(in_temporary)?;
        let consume = |batch: Batch| builder.add_batch(batch).map_err(in_temporary);
        let (range, omitted) = scan_newest(timeline, Some(since), consume).await?;
        builder.finish(timeline.name(), range, omitted).map_err(in_temporary)
    }

    /// The last key change at or before `point`, or else the start of the indexed range. Fails for a revision outside
    /// the range, or a time before it.
    pub fn moment(&self, point: Point) -> Result<Moment> {
        let Range { first, last } = self.range;
        let unavailable =
            || Error::Unavailable { name: self.name.clone(), point, ranges: vec![self.range], damage: vec![] };
        let (until, latest_time) = match point {
            Point::Latest => return Ok(last),
            Point::Revision(revision) if (first.revision..=last.revision).contains(&revision) => {
                // An undelete or revert commits several revisions atomically, so a revision inside its plan rounds
                // down.
                (self.enclosing_plan(revision).map_or(revision, |plan| plan.start), UnixMillis(i64::MAX))
            }
            Point::Revision(_) => return Err(unavailable()),
            Point::Time(time) => (last.revision, time),
        };

        let mut moment = first;
        let mut has_passed_point = false;
        self.each_until(until, |_, record| {
            let is_from_initial_snapshot = record.revision <= first.revision;
            if is_from_initial_snapshot {
                return;
            }

            // A wrong clock can put the times out of order. The first record that is too late ends the search.
            has_passed_point |= record.time > latest_time;
            if !has_passed_point {
                moment = Moment { revision: record.revision, time: record.time };
            }
        })?;

        // A snapshot may be begun after the next changes, so the times of those changes can precede the range's.
        if moment.time > latest_time { Err(unavailable()) } else { Ok(moment) }
    }

    /// The revisions before and after the commit of an undelete or revert, if `revision` has only some of its writes.
    pub(crate) fn enclosing_plan(&self, revision: Revision) -> Option<std::ops::Range<Revision>> {
        let (before, after) = self.plans.iter().find(|(before, after)| *before < revision && revision < *after)?;
        Some(*before..*after)
    }

    /// At most `count` of the key's changes up to a revision, newest first.
    pub fn versions(&self, key: &[u8], until: Revision, count: usize) -> io::Result<Vec<Record>> {
        let span = self.span(&Scope::Key(key.to_vec()));
        let mut next = self.keys[span].first().map(|key| key.newest);

        let mut versions = vec![];
        while let Some(number) = next
            && versions.len() < count
        {
            let record = self.record(number)?;
            next = record.previous;
            if record.revision <= until {
                versions.push(record);
            }
        }
        Ok(versions)
    }

    /// The value that a put wrote. Empty for a delete.
    pub fn value(&self, record: &Record) -> io::Result<Vec<u8>> {
        let mut value = vec![0; record.length];
        self.values.read_exact_at(&mut value, record.offset)?;
        Ok(value)
    }

    /// Who made the change.
    pub fn writer(&self, record: &Record) -> io::Result<Writer> {
        let mut length = [0_u8; 8];
        self.values.read_exact_at(&mut length, record.writer_offset)?;

        let mut value = vec![0_u8; u64::from_le_bytes(length) as usize];
        self.values.read_exact_at(&mut value, record.writer_offset + 8)?;
        Ok(Writer::decode(&value))
    }

    pub(crate) fn record(&self, number: u64) -> io::Result<Record> {
        let mut bytes = [0_u8; RECORD_BYTES];
        self.records.read_exact_at(&mut bytes, number * RECORD_BYTES as u64)?;
        Ok(Record::decode(number, &bytes))
    }

    pub(crate) fn key_of(&self, record: &Record) -> &[u8] {
        &self.keys[self.ranks[record.key_id]].name
    }

    /// The record of the row at this position. Records are sorted by position.
    pub(crate) fn record_at(&self, position: Position) -> io::Result<Option<Record>> {
        let mut candidates = 0..self.count;
        while !candidates.is_empty() {
            let middle = self.record(candidates.start.midpoint(candidates.end))?;
            match middle.position.cmp(&position) {
                Ordering::Less => candidates.start = middle.number + 1,
                Ordering::Equal => return Ok(Some(middle)),
                Ordering::Greater => candidates.end = middle.number,
            }
        }
        Ok(None)
    }

    /// Where the scope's keys are among the sorted `keys`.
    pub(crate) fn span(&self, scope: &Scope) -> Span {
        let start = self.keys.partition_point(|key| &key.name[..] < scope.bytes());
        let count = self.keys[start..].partition_point(|key| scope.contains(&key.name));
        start..start + count
    }

    /// Visits the records up to a revision with their numbers, oldest first.
    pub(crate) fn each_until(&self, until: Revision, mut visit: impl FnMut(u64, &Record)) -> io::Result<()> {
        let mut buffer = vec![0_u8; RECORDS_PER_READ * RECORD_BYTES];
        let mut number = 0_u64;
        while number < self.count {
            let count = (self.count - number).min(RECORDS_PER_READ as u64) as usize;
            let block = &mut buffer[..count * RECORD_BYTES];
            self.records.read_exact_at(block, number * RECORD_BYTES as u64)?;

            for bytes in block.as_chunks::<RECORD_BYTES>().0 {
                let record = Record::decode(number, bytes);
                if record.revision > until {
                    return Ok(());
                }
                visit(number, &record);
                number += 1;
            }
        }
        Ok(())
    }

    /// For each key of the span, the put that gives the key its value at `revision`, or `None` if the key is absent
    /// then.
    pub(crate) fn live_at(&self, span: &Span, revision: Revision) -> io::Result<Vec<Option<Live>>> {
        let mut live: Vec<Option<Live>> = vec![None; span.end - span.start];
        self.each_until(revision, |number, record| {
            let rank = self.ranks[record.key_id];
            if span.contains(&rank) {
                live[rank - span.start] = record.is_put().then_some(Live { number, length: record.length });
            }
        })?;
        Ok(live)
    }
}

/// A key's newest record so far.
#[derive(Clone, Copy)]
struct Head {
    key_id: usize,
    number: u64,
    lease: LeaseId,
}

pub(crate) struct Builder<'a> {
    subject: &'a Subject,
    causes: ChangeCauses,
    tracker: Tracker<'a>,
    heads: BTreeMap<Box<[u8]>, Head>,
    leases: BTreeSet<LeaseId>,
    plans: Vec<(Revision, Revision)>,
    values: TemporaryFile,
    /// The last writer among the values, and its offset.
    writer: Option<(Writer, u64)>,
    records: TemporaryFile,
    count: u64,
}

impl<'a> Builder<'a> {
    pub(crate) fn new(subject: &'a Subject) -> io::Result<Self> {
        Ok(Self {
            subject,
            causes: ChangeCauses::default(),
            tracker: Tracker::new(subject),
            heads: BTreeMap::new(),
            leases: BTreeSet::new(),
            plans: vec![],
            values: TemporaryFile::new()?,
            writer: None,
            records: TemporaryFile::new()?,
            count: 0,
        })
    }

    /// Indexes a batch's changes, and tracks the leases and plans.
    pub(crate) fn add_batch(&mut self, batch: Batch) -> io::Result<()> {
        // The scan begins again after a gap in the log. A key that was deleted in the gap must not seem to exist.
        if matches!(batch, Batch::Begin(_)) {
            *self = Self::new(self.subject)?;
        }

        // A plan is an earlier undelete or revert: one log entry that spans several revisions.
        if let Batch::Entries(_, entries) = &batch {
            let plans = entries.iter().filter(|entry| entry.is_plan());
            self.plans.extend(plans.map(|entry| (entry.revision_before(), entry.revision)));
        }

        let mut causes = std::mem::take(&mut self.causes);
        let rows = causes.rows_of(batch);
        for row in &rows {
            if let Mutation::LeaseGrant { id, .. } = &row.mutation {
                self.leases.insert(*id);
            } else if let Mutation::LeaseRevoke { id } = &row.mutation {
                self.leases.remove(id);
            }
        }

        causes.each_change(&rows, |key, row, cause| self.add_change(key, row, cause))?;
        self.causes = causes;
        Ok(())
    }

    /// Stores who made a change, and returns the offset among the values. Consecutive changes by one writer share a
    /// copy.
    fn add_writer(&mut self, writer: &Writer) -> io::Result<u64> {
        if let Some((last, offset)) = &self.writer
            && last == writer
        {
            return Ok(*offset);
        }

        let value = writer.encode();
        let offset = self.values.append(&(value.len() as u64).to_le_bytes())?;
        self.values.append(&value)?;
        self.writer = Some((writer.clone(), offset));
        Ok(offset)
    }

    /// Appends the record of a put or a delete, linked to the key's previous record. A new key gets the next key ID.
    fn add_change(&mut self, key: &[u8], row: &Row, cause: ChangeCause<'_>) -> io::Result<()> {
        self.tracker.add_change(key, row, cause);
        let writer_offset = self.add_writer(cause.writer)?;
        let old: Option<Head> = self.heads.get(key).copied();

        // These are the fields of a delete. A put overrides some of them.
        let mut record = Record {
            number: self.count,
            position: row.position,
            key_id: old.map_or(self.heads.len(), |old| old.key_id),
            previous: old.map(|old| old.number),
            revision: row.revision,
            time: row.time,
            create_revision: Revision(0),
            version: 0,
            lease: cause.ended_lease(old.map(|old| old.lease)).unwrap_or_default(),
            offset: self.values.length(),
            length: 0,
            writer_offset,
        };
        if let Mutation::Put { value, create_revision, version, lease, .. } = &row.mutation {
            record.create_revision = *create_revision;
            record.version = *version;
            record.lease = *lease;
            record.length = value.len();
            self.values.append(value)?;
        }

        self.records.append(record.encode().as_flattened())?;
        self.heads.insert(key.into(), Head { key_id: record.key_id, number: self.count, lease: record.lease });
        self.count += 1;
        Ok(())
    }

    pub(crate) fn finish(self, name: String, range: Range, omitted: Vec<Range>) -> io::Result<Index> {
        let Self { tracker, heads, leases, plans, values, records, count, .. } = self;

        // This frees the tracker's keys before the index copies its own.
        let losses = tracker.finish(range, omitted);
        let value_bytes = values.length();
        let values = values.finish()?;
        let records = records.finish()?;

        let mut ranks = vec![0_usize; heads.len()];
        let mut keys: Vec<Key> = Vec::with_capacity(heads.len());
        for (key, head) in heads {
            ranks[head.key_id] = keys.len();
            keys.push(Key { name: key, newest: head.number });
        }

        Ok(Index { name, range, losses, value_bytes, keys, ranks, leases, plans, values, records, count })
    }
}
