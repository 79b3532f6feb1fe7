//! Compares two points by the changes between them. It reads back only until it has the changed keys' earlier values.

use crate::diff::in_temporary;
use crate::scan::{Batch, scan};
use crate::timeline::Search;
use crate::{Change, Diff, Point, Result, State, Timeline, Values};
use netsy_api::ids::{Position, Revision};
use netsy_api::log::{Mutation, Row};
use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io::{BufWriter, Write};

/// The result of [`compare`].
pub struct Comparison {
    pub diff: Diff,
    /// Those of the first point and of the second.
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
    let mut later = Recorder::new()?;
    let mut changed = BTreeSet::<Box<[u8]>>::new();
    let mut existing = BTreeSet::new();
    let record = |row: &Row| {
        let Some(key) = key_of(row).filter(|key| wants(key)) else { return Ok(()) };
        if changed.insert(key.into()) && !matches!(row.mutation, Mutation::Put { version: 1, .. }) {
            existing.insert(key.into());
        }
        later.apply(key, row)
    };
    let Some(interval) = timeline.follow_between([from, to], record).await? else {
        return compare_states(timeline, [from, to], prefix, wants).await;
    };
    timeline.progress.begin("reading keys");
    let new_search = || -> Result<Earlier<'_>> {
        let recorder = Recorder::new()?;
        let missing = existing.clone();
        Ok(Earlier { recorder, missing, found: vec![], wants, has_keys: !changed.is_empty() })
    };
    let mut search = new_search()?;
    let start = match timeline.search_start(&interval, &mut search).await? {
        Some(start) if search.missing.is_empty() => start,
        _ => {
            let consume = async |batch: Batch| -> Result<()> {
                if matches!(batch, Batch::Begin(_)) {
                    search = new_search()?;
                }
                batch.into_rows().iter().try_for_each(|row| search.row(row))
            };
            scan(&timeline.progress, async |output| timeline.scan_start(&interval, &output).await, consume).await?
        }
    };
    let Earlier { recorder: earlier, has_keys, .. } = search;
    // Only a scan to the later point notices if it lies within a copy of etcd, which begins a history.
    if start.revision <= Revision(1) {
        return compare_states(timeline, [from, to], prefix, wants).await;
    }
    let mut sides = [(start, earlier.finish()?), (interval.end.unwrap_or(start), later.finish()?)];
    if interval.is_reversed {
        sides.reverse();
    }
    let [(from, (before, old)), (to, (after, new))] = sides;
    let change =
        |key: Box<[u8]>| Change { before: before.keys.get(&key).copied(), after: after.keys.get(&key).copied(), key };
    let differs = |change: &Change| match (&change.before, &change.after) {
        (Some(before), Some(after)) => !before.has_same_content(after),
        (before, after) => before.is_some() || after.is_some(),
    };
    let changes = changed.into_iter().map(change).filter(differs).collect();
    Ok(Comparison { diff: Diff { from, to, changes }, values: [old, new], has_keys })
}

/// For points that no unbroken log connects. It also reports a point that is not available.
async fn compare_states(
    timeline: &Timeline,
    [from, to]: [Point; 2],
    prefix: &[u8],
    wants: &dyn Fn(&[u8]) -> bool,
) -> Result<Comparison> {
    let mut diff = crate::diff(timeline, from, to, prefix).await?;
    diff.changes.retain(|change| wants(&change.key));
    let old = Values::fetch(timeline, diff.from, diff.changes.iter().flat_map(|change| &change.before)).await?;
    let new = Values::fetch(timeline, diff.to, diff.changes.iter().flat_map(|change| &change.after)).await?;
    Ok(Comparison { diff, values: [old, new], has_keys: false })
}

fn key_of(row: &Row) -> Option<&[u8]> {
    match &row.mutation {
        Mutation::Put { key, .. } | Mutation::Delete { key } if row.mutation.as_record().is_none() => Some(key),
        _ => None,
    }
}

/// Finds the earlier versions of the changed keys.
struct Earlier<'a> {
    recorder: Recorder,
    /// The keys that existed, and that no newer part has.
    missing: BTreeSet<Box<[u8]>>,
    /// Those that the current part has.
    found: Vec<Box<[u8]>>,
    wants: &'a dyn Fn(&[u8]) -> bool,
    has_keys: bool,
}

impl Search for Earlier<'_> {
    fn row(&mut self, row: &Row) -> Result<()> {
        let Some(key) = key_of(row) else { return Ok(()) };
        self.has_keys = self.has_keys || (self.wants)(key);
        if !self.missing.contains(key) {
            return Ok(());
        }
        if !self.recorder.state.keys.contains_key(key) {
            self.found.push(key.into());
        }
        self.recorder.apply(key, row)
    }

    fn needs_older(&mut self) -> bool {
        for key in self.found.drain(..) {
            self.missing.remove(&key);
        }
        !self.missing.is_empty() || !self.has_keys
    }
}

/// A state, with its values in an unnamed temporary file.
struct Recorder {
    state: State,
    file: BufWriter<File>,
    end: u64,
    places: HashMap<Position, Option<(u64, usize)>>,
}

impl Recorder {
    fn new() -> Result<Self> {
        let file = BufWriter::new(tempfile::tempfile().map_err(in_temporary)?);
        Ok(Self { state: State::default(), file, end: 0, places: HashMap::new() })
    }

    fn apply(&mut self, key: &[u8], row: &Row) -> Result<()> {
        if let Some(replaced) = self.state.keys.get(key) {
            self.places.remove(&replaced.position);
        }
        self.state.apply(row, b"");
        if let Mutation::Put { value, .. } = &row.mutation {
            self.file.write_all(value).map_err(in_temporary)?;
            self.places.insert(row.position, Some((self.end, value.len())));
            self.end += value.len() as u64;
        }
        Ok(())
    }

    fn finish(self) -> Result<(State, Values)> {
        let file = self.file.into_inner().map_err(|error| in_temporary(error.into_error()))?;
        Ok((self.state, Values::in_file(file, self.places)))
    }
}
