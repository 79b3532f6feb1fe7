//! Compares two points by the changes between them. It reads back only until it has the changed keys' earlier values.

use netsy_api::ids::{Position, Revision};
use netsy_api::log::{Mutation, Row};
use netsy_backup::scan::{Batch, scan};
use netsy_backup::temporary::{TemporaryFile, in_temporary};
use netsy_backup::{Change, Diff, Interval, Moment, Point, Result, Search, State, Timeline, Values};
use std::collections::{BTreeSet, HashMap};

/// The result of [`compare`].
pub struct Comparison {
    pub diff: Diff,
    /// The values at the first point and at the second.
    pub values: [Values; 2],
    /// False if it is not known that any wanted key exists.
    pub has_keys: bool,
}

/// Compares the wanted keys, which must all have this prefix. `to` may precede `from`.
pub async fn compare(
    timeline: &Timeline,
    [from, to]: [Point; 2],
    prefix: &[u8],
    wants: &dyn Fn(&[u8]) -> bool,
) -> Result<Comparison> {
    // The log between the points has the keys that may differ, and their versions at the later point.
    let mut written = WrittenKeys::default();
    let mut later = Recorder::new()?;
    let record = |row: &Row| {
        let Some(key) = key_of(row).filter(|key| wants(key)) else { return Ok(()) };
        written.add(key, row);
        later.apply(key, row)
    };
    let Some(interval) = timeline.follow_between([from, to], record).await? else {
        // No unbroken log connects the points.
        return compare_states(timeline, [from, to], prefix, wants).await;
    };

    let earlier = Earlier::find(timeline, &interval, &written, wants).await?;

    // A history may begin with a migration's copy of etcd's data. A point within that copy is not a valid state, and
    // only a full scan to the later point detects that.
    let starts_at_empty_store = earlier.at.revision <= Revision(1);
    if starts_at_empty_store {
        return compare_states(timeline, [from, to], prefix, wants).await;
    }

    let mut first = earlier.recorder.finish(earlier.at)?;
    // The interval has no end if both points are the same.
    let mut second = later.finish(interval.end.unwrap_or(earlier.at))?;
    if interval.is_reversed {
        std::mem::swap(&mut first, &mut second);
    }
    let diff = Diff { from: first.at, to: second.at, changes: written.net_changes(&first.state, &second.state) };
    Ok(Comparison { diff, values: [first.values, second.values], has_keys: earlier.has_keys })
}

/// The wanted keys that were put or deleted between the two points.
#[derive(Default)]
struct WrittenKeys {
    all: BTreeSet<Box<[u8]>>,
    /// Those that existed at the earlier point.
    preexisting: BTreeSet<Box<[u8]>>,
}

impl WrittenKeys {
    /// Takes the rows in log order.
    fn add(&mut self, key: &[u8], row: &Row) {
        let is_first_write = self.all.insert(key.into());
        let creates_key = matches!(row.mutation, Mutation::Put { version: 1, .. });
        if is_first_write && !creates_key {
            self.preexisting.insert(key.into());
        }
    }

    /// Leaves out the keys whose writes cancel out, such as a key that was created and deleted again.
    fn net_changes(self, first: &State, second: &State) -> Vec<Change> {
        let change_of = |key: Box<[u8]>| {
            let before = first.keys.get(&key).copied();
            let after = second.keys.get(&key).copied();
            let differs = match (&before, &after) {
                (Some(before), Some(after)) => !before.has_same_content(after),
                _ => before.is_some() != after.is_some(),
            };
            differs.then_some(Change { key, before, after })
        };
        self.all.into_iter().filter_map(change_of).collect()
    }
}

/// Compares two whole states, for points that no unbroken log connects. Fails if a point is not available.
async fn compare_states(
    timeline: &Timeline,
    [from, to]: [Point; 2],
    prefix: &[u8],
    wants: &dyn Fn(&[u8]) -> bool,
) -> Result<Comparison> {
    let mut diff = netsy_backup::diff(timeline, from, to, prefix).await?;
    diff.changes.retain(|change| wants(&change.key));

    let old = Values::fetch(timeline, diff.from, diff.changes.iter().flat_map(|change| &change.before)).await?;
    let new = Values::fetch(timeline, diff.to, diff.changes.iter().flat_map(|change| &change.after)).await?;
    Ok(Comparison { diff, values: [old, new], has_keys: false })
}

/// The key that a row puts or deletes. `None` for other rows, and for netsy's system records, which clients cannot see.
fn key_of(row: &Row) -> Option<&[u8]> {
    match &row.mutation {
        Mutation::Put { key, .. } | Mutation::Delete { key } if row.mutation.as_record().is_none() => Some(key),
        _ => None,
    }
}

/// The versions that the written keys had at the earlier point, and the search for them.
struct Earlier<'a> {
    /// The earlier point, once the search has ended.
    at: Moment,
    recorder: Recorder,
    /// The written keys that existed at the earlier point, and whose version no finished part of the search has had.
    missing: BTreeSet<Box<[u8]>>,
    /// The `missing` keys that the current part has.
    found_in_part: Vec<Box<[u8]>>,
    wants: &'a dyn Fn(&[u8]) -> bool,
    has_keys: bool,
}

impl<'a> Earlier<'a> {
    fn new(written: &WrittenKeys, wants: &'a dyn Fn(&[u8]) -> bool) -> Result<Self> {
        let recorder = Recorder::new()?;
        let missing = written.preexisting.clone();
        let has_keys = !written.all.is_empty();
        Ok(Self { at: Moment::default(), recorder, missing, found_in_part: vec![], wants, has_keys })
    }

    /// Reads backwards from the earlier point. If that is impossible or misses a key, scans the whole earlier state.
    async fn find(
        timeline: &Timeline,
        interval: &Interval,
        written: &WrittenKeys,
        wants: &'a dyn Fn(&[u8]) -> bool,
    ) -> Result<Self> {
        timeline.progress.begin("reading keys");
        let mut search = Self::new(written, wants)?;
        if let Some(at) = timeline.search_start(interval, &mut search).await?
            && search.missing.is_empty()
        {
            return Ok(Self { at, ..search });
        }

        let consume = async |batch: Batch| -> Result<()> {
            let scan_starts_over = matches!(batch, Batch::Begin(_));
            if scan_starts_over {
                search = Self::new(written, wants)?;
            }
            batch.into_rows().iter().try_for_each(|row| search.row(row))
        };
        let at = scan(&timeline.progress, async |output| timeline.scan_start(interval, &output).await, consume).await?;
        Ok(Self { at, ..search })
    }
}

impl Search for Earlier<'_> {
    /// Records the row if its key's version at the earlier point is still missing. The parts of the history arrive
    /// newest first, but the rows within a part oldest first.
    fn row(&mut self, row: &Row) -> Result<()> {
        let Some(key) = key_of(row) else { return Ok(()) };
        self.has_keys = self.has_keys || (self.wants)(key);
        if !self.missing.contains(key) {
            return Ok(());
        }

        // The key stays in `missing` until the part ends, so that a later row of this part can replace this version.
        let is_recorded = self.recorder.state.keys.contains_key(key);
        if !is_recorded {
            self.found_in_part.push(key.into());
        }
        self.recorder.apply(key, row)
    }

    /// Ends a part of the history. The search continues while a written key's earlier version is missing, or while no
    /// wanted key has been seen at all: the caller must tell "nothing changed" from "no such keys".
    fn needs_older(&mut self) -> bool {
        for key in self.found_in_part.drain(..) {
            self.missing.remove(&key);
        }
        !self.missing.is_empty() || !self.has_keys
    }
}

/// A state, with its values in an unnamed temporary file.
struct Recorder {
    state: State,
    file: TemporaryFile,
    /// The offset and length of each value in the file.
    extents: HashMap<Position, Option<(u64, usize)>>,
}

impl Recorder {
    fn new() -> Result<Self> {
        let file = TemporaryFile::new().map_err(in_temporary)?;
        Ok(Self { state: State::default(), file, extents: HashMap::new() })
    }

    /// Applies a row to the state. A put's value is appended to the file, and the extent of the replaced value is
    /// forgotten.
    fn apply(&mut self, key: &[u8], row: &Row) -> Result<()> {
        if let Some(replaced) = self.state.keys.get(key) {
            self.extents.remove(&replaced.position);
        }
        self.state.apply(row, b"");

        if let Mutation::Put { value, .. } = &row.mutation {
            let offset = self.file.append(value).map_err(in_temporary)?;
            self.extents.insert(row.position, Some((offset, value.len())));
        }
        Ok(())
    }

    fn finish(self, at: Moment) -> Result<Side> {
        let file = self.file.finish().map_err(in_temporary)?;
        Ok(Side { at, state: self.state, values: Values::in_file(file, self.extents) })
    }
}

/// The written keys as they were at one of the two points.
struct Side {
    at: Moment,
    state: State,
    values: Values,
}
