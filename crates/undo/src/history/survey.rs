//! Sums an [`Index`] by prefix and by time.

use super::index::{Index, Key, Record};
use crate::kubernetes::selection::{Scope, common_prefix_length};
use netsy_api::ids::{Revision, UnixMillis};
use std::cmp::Reverse;
use std::io;

const COLUMNS: usize = 96;

/// A key directly below a prefix, or a longer prefix that ends with a slash.
pub struct Branch<'a> {
    /// The whole key or prefix.
    pub name: &'a [u8],
    pub is_key: bool,
    /// The size of the keys that exist, with their values.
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

impl Column {
    /// Counts a put or a delete. Changes must arrive oldest first, each with the revision that precedes it.
    fn add(&mut self, record: &Record, previous: Revision) {
        let is_first_change = self.puts + self.deletes == 0;
        if is_first_change {
            self.before = previous;
        }
        self.last = record.revision;

        if record.is_put() {
            self.puts += 1;
        } else {
            self.deletes += 1;
            self.before_deletes.get_or_insert(previous);
        }
    }
}

/// Consecutive intervals of equal length.
pub struct Activity {
    pub start: UnixMillis,
    pub column_ms: i64,
    pub columns: Vec<Column>,
}

/// The branch below `prefix` that has the first of these sorted keys, still without its sums, and how many keys it has.
/// A key without a further slash is a branch by itself.
fn first_branch<'a>(keys: &'a [Key], prefix: &[u8]) -> (Branch<'a>, usize) {
    let first: &[u8] = &keys[0].name;
    let leaf = Branch { name: first, is_key: true, bytes: 0, keys: 0, absent: 0 };
    let Some(slash) = first[prefix.len()..].iter().position(|byte| *byte == b'/') else { return (leaf, 1) };

    let next_level = &first[..=prefix.len() + slash];
    let count = keys.partition_point(|key| key.name.starts_with(next_level));

    // The name takes every segment that all these keys share, which skips the levels that have only one branch.
    let common = common_prefix_length(first, &keys[count - 1].name);
    let last_slash = first[..common].iter().rposition(|byte| *byte == b'/');
    let name = last_slash.map_or(next_level, |slash| &first[..=slash]);
    (Branch { name, is_key: false, ..leaf }, count)
}

impl Index {
    /// The keys and longer prefixes directly below `prefix`, with their sizes at a revision, largest first. A key that
    /// exists only at other revisions counts as absent.
    pub fn branches(&self, prefix: &[u8], at: Revision) -> io::Result<Vec<Branch<'_>>> {
        let span = self.span(&Scope::Prefix(prefix.to_vec()));
        let live = self.live_at(&span, at)?;
        let keys = &self.keys[span];

        let mut branches: Vec<Branch<'_>> = vec![];
        let mut start = 0_usize;
        while start < keys.len() {
            let (mut branch, count) = first_branch(&keys[start..], prefix);
            let end = start + count;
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
            let is_in_scope = span.contains(&self.ranks[record.key_id]);
            if record.revision > after && is_in_scope {
                visit(self.key_of(record), record);
            }
        })
    }

    /// A histogram over time of the scope's changes after one revision and up to another. The changes of all keys
    /// decide the intervals, so that they are the same for every scope.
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
        let has_no_changes = earliest > latest;
        if has_no_changes {
            return Ok(Activity { start: self.range.last.time, column_ms: 1, columns: vec![] });
        }

        let column_ms = latest.saturating_sub(earliest) / COLUMNS as i64 + 1;
        let span = self.span(scope);
        let mut columns = vec![Column::default(); COLUMNS];

        // A restore skips revisions, so the previous revision is not always one less.
        let mut previous = after;
        let mut current = after;
        self.each_until(until, |_, record| {
            if record.revision > current {
                previous = std::mem::replace(&mut current, record.revision);
            }

            let is_in_scope = span.contains(&self.ranks[record.key_id]);
            if record.revision > after && is_in_scope {
                let column = record.time.0.saturating_sub(earliest) / column_ms;
                columns[column as usize].add(record, previous);
            }
        })?;
        Ok(Activity { start: UnixMillis(earliest), column_ms, columns })
    }
}
