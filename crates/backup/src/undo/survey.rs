//! Sums an [`Index`] by prefix and by time.

use super::index::{Index, Record};
use super::selection::Scope;
use netsy_api::ids::{Revision, UnixMillis};
use std::cmp::Reverse;
use std::io;

const COLUMNS: usize = 96;

/// A key directly below a prefix, or a longer prefix that ends with a slash.
pub struct Branch<'a> {
    /// The whole key or prefix.
    pub name: &'a [u8],
    pub is_key: bool,
    /// Of the keys that exist, and their values.
    pub bytes: usize,
    pub keys: usize,
    /// Keys that exist only at other revisions.
    pub absent: usize,
}

/// The changes in one interval of time.
#[derive(Clone, Copy, Default)]
pub struct Column {
    pub puts: u64,
    pub deletes: u64,
    /// The revision before its first change.
    pub before: Revision,
    /// The revision before its first delete.
    pub before_deletes: Option<Revision>,
    /// The revision of its last change.
    pub last: Revision,
}

/// Consecutive intervals of equal length.
pub struct Activity {
    pub start: UnixMillis,
    pub column_ms: i64,
    pub columns: Vec<Column>,
}

impl Index {
    /// The keys that have all these words, in key order, each with whether it exists at the end.
    pub fn search<'a>(&'a self, words: &'a [&'a [u8]]) -> impl Iterator<Item = io::Result<(&'a [u8], bool)>> {
        let has = |key: &[u8], word: &[u8]| {
            word.is_empty() || key.windows(word.len()).any(|own| own.eq_ignore_ascii_case(word))
        };
        let found = self.keys.iter().filter(move |key| words.iter().all(|word| has(&key.name, word)));
        found.map(|key| Ok((&key.name[..], self.record(key.newest)?.is_put())))
    }

    /// What is below `prefix` at a revision, largest first.
    pub fn branches(&self, prefix: &[u8], at: Revision) -> io::Result<Vec<Branch<'_>>> {
        let span = self.span(&Scope::Prefix(prefix.to_vec()));
        let live = self.live_at(&span, at)?;
        let keys = &self.keys[span];
        let mut branches: Vec<Branch<'_>> = vec![];
        let mut start = 0_usize;
        while let Some(key) = keys.get(start) {
            let first: &[u8] = &key.name;
            let mut branch = Branch { name: first, is_key: true, bytes: 0, keys: 0, absent: 0 };
            let mut end = start + 1;
            if let Some(slash) = first[prefix.len()..].iter().position(|byte| *byte == b'/') {
                let shortest = &first[..=prefix.len() + slash];
                end = start + keys[start..].partition_point(|key| key.name.starts_with(shortest));
                // Skips the levels that have only one branch.
                let common = first.iter().zip(keys[end - 1].name.iter()).take_while(|(a, b)| a == b).count();
                let last_slash = first[..common].iter().rposition(|byte| *byte == b'/');
                branch.name = last_slash.map_or(shortest, |slash| &first[..=slash]);
                branch.is_key = false;
            }
            for (key, put) in keys[start..end].iter().zip(&live[start..end]) {
                if let Some(put) = put {
                    branch.bytes += key.name.len() + put.length;
                    branch.keys += 1;
                } else {
                    branch.absent += 1;
                }
            }
            branches.push(branch);
            start = end;
        }
        branches.sort_by_key(|branch| Reverse(branch.bytes));
        Ok(branches)
    }

    /// Visits the scope's changes after one revision and up to another, oldest first.
    pub fn each_change(
        &self,
        scope: &Scope,
        after: Revision,
        until: Revision,
        mut visit: impl FnMut(&[u8], &Record),
    ) -> io::Result<()> {
        let span = self.span(scope);
        self.each_until(until, |_, record| {
            if record.revision > after && span.contains(&self.ranks[record.key_id]) {
                visit(self.key_of(record), record);
            }
        })
    }

    /// The scope's changes after one revision and up to another. The intervals are the same for every scope.
    pub fn activity(&self, scope: &Scope, after: Revision, until: Revision) -> io::Result<Activity> {
        let after = after.max(self.range.first.revision);
        // A wrong clock can put the times out of order.
        let mut earliest = i64::MAX;
        let mut latest = i64::MIN;
        self.each_until(until, |_, record| {
            if record.revision > after {
                earliest = earliest.min(record.time.0);
                latest = latest.max(record.time.0);
            }
        })?;
        if earliest > latest {
            return Ok(Activity { start: self.range.last.time, column_ms: 1, columns: vec![] });
        }
        let column_ms = latest.saturating_sub(earliest) / COLUMNS as i64 + 1;
        let span = self.span(scope);
        let mut columns = vec![Column::default(); COLUMNS];
        // A restore skips revisions, so the previous one is not always one less.
        let mut previous = after;
        let mut current = after;
        self.each_until(until, |_, record| {
            if record.revision > current {
                previous = std::mem::replace(&mut current, record.revision);
            }
            if record.revision <= after || !span.contains(&self.ranks[record.key_id]) {
                return;
            }
            let column = &mut columns[(record.time.0.saturating_sub(earliest) / column_ms) as usize];
            if column.puts + column.deletes == 0 {
                column.before = previous;
            }
            column.last = record.revision;
            if record.is_put() {
                column.puts += 1;
            } else {
                column.deletes += 1;
                column.before_deletes = column.before_deletes.or(Some(previous));
            }
        })?;
        Ok(Activity { start: UnixMillis(earliest), column_ms, columns })
    }
}
