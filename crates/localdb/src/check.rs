//! An integrity check of the whole database.

use crate::Error;
use crate::readers::Readers;

/// The maximum number of problems reported.
const PROBLEMS_MAX: usize = 100;

/// Invariants between consecutive rows.
const ORDER: &str = "
WITH pairs AS (
  SELECT position, idx, term, revision,
    lag(position) OVER w AS p, lag(idx) OVER w AS i, lag(term) OVER w AS t, lag(revision) OVER w AS r
  FROM rows WINDOW w AS (ORDER BY position)
)
SELECT format('row %d (entry %d, term %d, revision %d) does not fit after row %d (entry %d, term %d, revision %d)',
  position, idx, term, revision, p, i, t, r)
FROM pairs
WHERE idx < i OR term < t OR revision < r
  OR (idx = i AND (term <> t OR revision <> r))
  OR idx - i > position - p
LIMIT ?1";

/// Invariants of a single row. A put with version 0 is a system record.
const SHAPE: &str = "
SELECT format('row %d (kind %d) has columns that do not belong together', position, kind) FROM rows
WHERE position < 1 OR idx < 1 OR kind NOT BETWEEN 1 AND 7
  OR (kind IN (1, 2) AND (typeof(key) <> 'blob' OR length(key) = 0))
  OR (kind = 1 AND (typeof(value) <> 'blob' OR version < 0))
  OR (kind = 1 AND version > 0 AND (create_revision > revision OR create_revision < 1))
  OR (kind = 1 AND version = 0 AND (create_revision <> 0 OR lease <> 0))
  OR (kind <> 1 AND value IS NOT NULL)
  OR (kind IN (3, 4, 5) AND coalesce(lease, 0) = 0)
LIMIT ?1";

impl Readers {
    /// Runs SQLite's integrity check and checks the log's invariants, without blocking the node.
    ///
    /// Returns at most 100 problems, or none if the database is intact. It takes seconds per gigabyte, during which the
    /// WAL cannot be reset and grows.
    pub fn integrity_check(&self) -> Result<Vec<String>, Error> {
        let pooled = self.acquire()?;
        self.in_read_transaction(&pooled, |conn| {
            let failed = |e| self.failed("checking", e);
            let texts = |sql: &str, limit: Option<usize>| {
                let mut select = conn.prepare(sql)?;
                let read = |row: &rusqlite::Row<'_>| row.get::<_, String>(0);
                let rows: rusqlite::Result<Vec<String>> = match limit {
                    Some(limit) => select.query_map([limit as i64], read)?.collect(),
                    None => select.query_map([], read)?.collect(),
                };
                rows
            };

            let pragma = format!("PRAGMA integrity_check({PROBLEMS_MAX})");
            let mut problems: Vec<String> = texts(&pragma, None).map_err(failed)?;
            problems.retain(|text| text != "ok");

            if problems.is_empty() {
                for rules in [SHAPE, ORDER] {
                    problems.extend(texts(rules, Some(PROBLEMS_MAX)).map_err(failed)?);
                }
            }

            problems.truncate(PROBLEMS_MAX);
            Ok(problems)
        })
    }
}
