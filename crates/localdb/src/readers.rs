//! Reads from any thread, through a pool of connections.

use crate::Error;
use crate::connection::{self, PAGE_BYTES, Role};
use crate::damage::Damage;
use crate::row_batch::{RowBatch, RowMeta};
use crate::row_codec::RowHead;
use crate::row_visitor::runs;
use crate::shared::Shared;
use crate::state::State;
use bytes::Bytes;
use netsy_api::ids::{LogIndex, Position, Revision, UnixMillis};
use netsy_api::log::{Entry, Row};
use parking_lot::{Condvar, Mutex};
use rusqlite::Connection;
use std::fmt::Display;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The pool's size limit. Further readers wait for a connection.
pub(crate) const CONNECTIONS_MAX: usize = 32;
/// Caps the initial capacity of a result vector of values.
const VALUES_EXPECTED: usize = 1 << 10;
/// The maximum number of idle connections kept open.
const IDLE_MAX: usize = 8;

/// Reads committed data, concurrently with the writer and with other readers. Cheap to clone.
#[derive(Clone)]
pub struct Readers {
    pool: Arc<Pool>,
}

struct Pool {
    shared: Arc<Shared>,
    state: Mutex<PoolState>,
    changed: Condvar,
}

#[derive(Default)]
struct PoolState {
    idle: Vec<Connection>,
    in_use: usize,
    /// A restore is replacing the database, so readers must wait.
    paused: bool,
    /// The pool is closed for good, so reads fail.
    closed: bool,
}

/// A connection borrowed from the pool, and returned on drop.
pub(crate) struct PooledConnection {
    connection: Option<Connection>,
    pool: Arc<Pool>,
}

impl Readers {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        let pool = Pool { shared, state: Mutex::new(PoolState::default()), changed: Condvar::new() };
        Self { pool: Arc::new(pool) }
    }

    /// The value of the put at `at`, or `None` if there is no such put or it was deleted.
    pub fn value(&self, at: Position) -> Result<Option<Bytes>, Error> {
        let pooled = self.acquire()?;
        self.confirming(|end| {
            let mut found = None;
            self.read_values(&pooled, &[at], end, |value| {
                found = value;
                false
            })?;
            Ok(found)
        })
    }

    /// The values of the puts at these positions, in the order given, read in one transaction.
    ///
    /// Stops after the value that reaches `bytes_max`, so a non-empty request returns at least one. Ascending positions
    /// are fastest.
    pub fn values(&self, at: &[Position], bytes_max: usize) -> Result<Vec<Option<Bytes>>, Error> {
        self.in_transaction(|conn, end| {
            let mut values = Vec::with_capacity(at.len().min(VALUES_EXPECTED));
            let mut bytes = 0;
            for run in runs(at) {
                self.read_values(conn, run, end, |value| {
                    bytes += value.as_ref().map_or(0, Bytes::len);
                    values.push(value);
                    bytes < bytes_max
                })?;
                if bytes >= bytes_max {
                    break;
                }
            }
            Ok(values)
        })
    }

    /// Up to `rows_max` rows after `after`, in order.
    ///
    /// Stops after the row whose key and value bring the total to `bytes_max`, so a large row is still returned.
    pub fn rows_after(&self, after: Position, rows_max: usize, bytes_max: usize) -> Result<Vec<Row>, Error> {
        if rows_max == 0 {
            return Ok(Vec::new());
        }
        let pooled = self.acquire()?;
        self.confirming(|end| {
            let mut rows = Vec::new();
            let mut bytes = 0;
            self.walk(&pooled, after.next()..=end, true, |row, _| {
                let row = row.to_row()?;
                bytes += row.mutation.payload_bytes();
                rows.push(row);
                Ok(rows.len() < rows_max && bytes < bytes_max)
            })?;
            Ok(rows)
        })
    }

    /// Lends the rows after `after` to `each`, with their values and in order, until it returns false. It collects what it needs
    /// in the state that `begin` returns, because a read may have to start again.
    pub fn collect_after<T>(
        &self,
        after: Position,
        begin: impl Fn() -> T,
        mut each: impl FnMut(&mut T, RowMeta<'_>) -> bool,
    ) -> Result<T, Error> {
        let pooled = self.acquire()?;
        self.confirming(|end| {
            let mut state = begin();
            self.walk(&pooled, after.next()..=end, true, |row, _| row.lend(|row| each(&mut state, row)))?;
            Ok(state)
        })
    }

    /// Like [`rows_after`](Self::rows_after), without an allocation for each row.
    pub fn batch_after(&self, after: Position, rows_max: usize, bytes_max: usize) -> Result<RowBatch, Error> {
        self.collect_after(
            after,
            // The last row takes the batch beyond `bytes_max`.
            || RowBatch::preallocated(bytes_max.saturating_mul(2)),
            |batch, row| {
                batch.push(row);
                batch.len() < rows_max && batch.bytes() < bytes_max
            },
        )
    }

    /// Complete entries starting at `from`, each with the position of its first mutation.
    ///
    /// Stops after the entry whose keys and values bring the total to `bytes_max`, so it returns at least one unless
    /// `from` is past the end of the log.
    ///
    /// # Errors
    /// [`Error::Compacted`] if `from` may have lost rows.
    pub fn entries_from(&self, from: LogIndex, bytes_max: usize) -> Result<Vec<(Position, Entry)>, Error> {
        let check_not_compacted = || {
            let first_whole = self.shared().inventory.read().state.progress.partial_through.next();
            if from < first_whole { Err(Error::Compacted { asked: from, first_whole }) } else { Ok(()) }
        };

        self.in_transaction(|conn, end| {
            check_not_compacted()?;

            let mut entries: Vec<(Position, Entry)> = Vec::new();
            let first = self.search(conn, end, |row| row.index >= from)?.unwrap_or(end.next());
            let mut bytes = 0;
            let mut expected_row = first;
            self.walk(conn, first..=end, true, |row, _| {
                let row = row.to_row()?;
                let begins_entry = entries.last().is_none_or(|(_, entry)| entry.index != row.index);
                if begins_entry && bytes >= bytes_max && !entries.is_empty() {
                    return Ok(false);
                }

                let expected_index = entries.last().map_or(from, |(_, entry)| entry.index.next());
                if row.position != expected_row || (begins_entry && row.index != expected_index) {
                    return Err(Damage::Gap { row: row.position, index: row.index, expected_row, expected_index });
                }

                expected_row = row.position.next();
                bytes += row.mutation.payload_bytes();
                match entries.last_mut() {
                    Some((_, entry)) if !begins_entry => {
                        // The rows of a plan have ascending revisions.
                        entry.revision = row.revision;
                        entry.mutations.push(row.mutation);
                    }
                    _ => entries.push((
                        row.position,
                        Entry {
                            index: row.index,
                            term: row.term,
                            time: row.time,
                            revision: row.revision,
                            mutations: vec![row.mutation],
                        },
                    )),
                }
                Ok(true)
            })?;

            // A compaction may have committed before the transaction began to read.
            check_not_compacted()?;
            Ok(entries)
        })
    }

    /// The first row whose revision is at least `revision`, if any. Rows that change no key carry the store's revision
    /// at that point.
    pub fn position_of_revision(&self, revision: Revision) -> Result<Option<Position>, Error> {
        self.in_transaction(|conn, end| self.search(conn, end, |row| row.revision >= revision))
    }

    /// The first row of entry `index` or a later one.
    pub fn first_of_index(&self, index: LogIndex) -> Result<Option<Position>, Error> {
        self.in_transaction(|conn, end| self.search(conn, end, |row| row.index >= index))
    }

    /// The time of entry `index`, if any of its rows is left.
    pub fn time_of(&self, index: LogIndex) -> Result<Option<UnixMillis>, Error> {
        let found = self.in_transaction(|conn, end| self.search_head(conn, end, |row| row.index >= index))?;
        Ok(found.filter(|row| row.index == index).map(|row| row.time))
    }

    /// The database's size in bytes, including free pages and excluding the WAL.
    pub fn size_bytes(&self) -> Result<u64, Error> {
        Ok(self.pragma_number("SELECT page_count FROM pragma_page_count")? * PAGE_BYTES)
    }

    /// The length of the database file, which follows [`size_bytes`](Self::size_bytes) at each checkpoint.
    pub fn file_bytes(&self) -> Result<u64, Error> {
        Ok(std::fs::metadata(self.path()).map_err(|e| Error::io(self.path(), "inspecting", e))?.len())
    }

    /// The database's size in bytes, excluding free pages.
    pub fn in_use_bytes(&self) -> Result<u64, Error> {
        let used = "SELECT page_count - freelist_count FROM pragma_page_count, pragma_freelist_count";
        Ok(self.pragma_number(used)? * PAGE_BYTES)
    }

    fn pragma_number(&self, sql: &str) -> Result<u64, Error> {
        let pooled = self.acquire()?;
        let number: rusqlite::Result<i64> =
            pooled.prepare_cached(sql).and_then(|mut select| select.query_row([], |row| row.get(0)));
        number.map(|n| n as u64).map_err(|e| self.shared().record_if_damage(self.failed("reading the size of", e)))
    }

    /// The first row through `end` for which `reached` holds; it must hold for all later rows too. A binary search over
    /// the row ids, so that no index has to be written.
    fn search(
        &self,
        conn: &Connection,
        end: Position,
        reached: impl Fn(&RowHead) -> bool,
    ) -> Result<Option<Position>, Error> {
        Ok(self.search_head(conn, end, reached)?.map(|row| row.position))
    }

    /// Like [`search`](Self::search), but returns the head of the row.
    fn search_head(
        &self,
        conn: &Connection,
        end: Position,
        reached: impl Fn(&RowHead) -> bool,
    ) -> Result<Option<RowHead>, Error> {
        let failed = |e| self.failed("searching", e);
        let bound =
            |sql| conn.prepare_cached(sql).and_then(|mut s| s.query_row([], |row| row.get::<_, Option<i64>>(0)));
        let lowest = bound("SELECT min(position) FROM rows").map_err(failed)?.unwrap_or(0);
        let highest = bound("SELECT max(position) FROM rows").map_err(failed)?.unwrap_or(0);
        // The probes below would never visit such rows.
        if lowest < 0 || highest == i64::MAX {
            return Err(self.damaged(format!("rows at positions {lowest} to {highest}")));
        }

        let mut low = 1;
        let mut high = end.0 + 1;
        let mut first_reached = None;
        while low < high {
            let middle = low + (high - low) / 2;
            let mut probed = None;
            self.walk(conn, Position(middle)..=end, false, |row, _| {
                probed = Some(row.head);
                Ok(false)
            })?;

            match probed {
                Some(row) if !reached(&row) => low = row.position.0 + 1,
                _ => {
                    high = middle;
                    first_reached = probed;
                }
            }
        }
        Ok(first_reached)
    }

    /// [`confirming`](Self::confirming) for a read of several statements.
    fn in_transaction<T>(&self, read: impl Fn(&Connection, Position) -> Result<T, Error>) -> Result<T, Error> {
        let pooled = self.acquire()?;
        self.confirming(|end| self.in_read_transaction(&pooled, |conn| read(conn, end)))
    }

    pub(crate) fn in_read_transaction<T>(
        &self,
        conn: &Connection,
        read: impl FnOnce(&Connection) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let run = |sql| conn.prepare_cached(sql).and_then(|mut statement| statement.execute([]));
        run("BEGIN").map_err(|e| self.failed("starting a read of", e))?;
        let outcome = read(conn);
        // Some errors end the transaction by themselves.
        if !conn.is_autocommit() {
            run("ROLLBACK").map_err(|e| self.failed("ending a read of", e))?;
        }
        outcome
    }

    /// Closes the pool for all clones and unlocks the data directory, so that the database can be quarantined or
    /// reopened. Call it after dropping the writer.
    pub fn close(&self) {
        self.pool.state.lock().closed = true;
        self.pool.changed.notify_all();
        self.pause();
        self.pool.shared.dir.unlock();
    }

    /// Fails unless the next process would find this database at its path. Opens it again, and reads its state but no rows.
    pub fn rehearse_open(&self) -> Result<(), Error> {
        // A restore waits for every reader before it replaces the files.
        let _no_restore = self.reserve()?;
        let shared = self.shared();
        shared.dir.check_opened()?;
        shared.dir.check_no_other_holder()?;

        let conn = connection::open(self.path(), shared.vfs.as_deref(), Role::Reader)?;
        self.in_read_transaction(&conn, |conn| State::load(conn, self.path())).map(drop)
    }

    pub(crate) fn acquire(&self) -> Result<PooledConnection, Error> {
        self.connected(self.reserve()?)
    }

    /// Takes a place in the pool, with an idle connection if there is one.
    fn reserve(&self) -> Result<PooledConnection, Error> {
        netsy_runtime::serving::assert_may_wait();
        let mut state = self.pool.state.lock();
        while !state.closed && (state.paused || (state.idle.is_empty() && state.in_use >= CONNECTIONS_MAX)) {
            self.pool.changed.wait(&mut state);
        }
        self.check_open(&state)?;
        state.in_use += 1;
        let idle = state.idle.pop();
        drop(state);
        Ok(PooledConnection { connection: idle, pool: Arc::clone(&self.pool) })
    }

    /// Borrows several connections atomically. Holding one while waiting for another would deadlock with a restore,
    /// which waits for all to be returned.
    pub(crate) fn acquire_many(&self, count: usize) -> Result<Vec<PooledConnection>, Error> {
        netsy_runtime::serving::assert_may_wait();
        let count = count.min(CONNECTIONS_MAX);
        let mut state = self.pool.state.lock();
        while !state.closed && (state.paused || state.in_use + count > CONNECTIONS_MAX) {
            self.pool.changed.wait(&mut state);
        }
        self.check_open(&state)?;
        state.in_use += count;
        let pooled: Vec<PooledConnection> = (0..count)
            .map(|_| PooledConnection { connection: state.idle.pop(), pool: Arc::clone(&self.pool) })
            .collect();
        drop(state);
        pooled.into_iter().map(|pooled| self.connected(pooled)).collect()
    }

    fn check_open(&self, state: &PoolState) -> Result<(), Error> {
        if state.closed { Err(Error::Closed { path: self.path().to_path_buf() }) } else { Ok(()) }
    }

    fn connected(&self, mut pooled: PooledConnection) -> Result<PooledConnection, Error> {
        if pooled.connection.is_none() {
            let shared = &self.pool.shared;
            let opened = connection::open(shared.dir.database(), shared.vfs.as_deref(), Role::Reader);
            pooled.connection = Some(opened.map_err(|error| shared.record_if_damage(error))?);
        }
        Ok(pooled)
    }

    /// Waits for running reads, closes all connections, and blocks new reads until [`Readers::resume`].
    pub(crate) fn pause(&self) {
        let mut state = self.pool.state.lock();
        state.paused = true;
        while state.in_use > 0 {
            self.pool.changed.wait(&mut state);
        }
        state.idle.clear();
    }

    /// Like [`pause`](Self::pause), but gives up and resumes if a read outlasts `timeout`. Returns whether it has paused.
    pub(crate) fn pause_within(&self, timeout: Duration) -> bool {
        let mut state = self.pool.state.lock();
        state.paused = true;
        self.pool.changed.wait_while_for(&mut state, |state| state.in_use > 0, timeout);
        let is_paused = state.in_use == 0;
        drop(state);

        if !is_paused {
            self.resume();
        }
        is_paused
    }

    pub(crate) fn resume(&self) {
        self.pool.state.lock().paused = false;
        self.pool.changed.notify_all();
    }

    /// Bytes written to the write-ahead log since the database was opened.
    pub fn wal_bytes_written(&self) -> u64 {
        self.shared().wal_bytes.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// The error of the last checkpoint, if it failed.
    pub fn checkpoint_error(&self) -> Option<String> {
        self.shared().checkpoint_errors.failed.get()
    }

    /// Describes how a reader has kept the write-ahead log from being reset, until the next reset.
    pub fn checkpoint_blockage(&self) -> Option<String> {
        self.shared().checkpoint_errors.blocked.get()
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.pool.shared
    }

    /// The database file.
    pub fn path(&self) -> &Path {
        self.pool.shared.dir.database()
    }

    pub(crate) fn failed(&self, doing: &'static str, e: rusqlite::Error) -> Error {
        Error::sqlite(self.path(), doing, e)
    }

    pub(crate) fn damaged(&self, detail: impl Display) -> Error {
        Error::damaged(self.path(), detail)
    }
}

impl Deref for PooledConnection {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        // Set before the caller receives it, and taken only by `drop`.
        self.connection.as_ref().unwrap_or_else(|| unreachable!("a lent connection is there until dropped"))
    }
}

impl Drop for PooledConnection {
    fn drop(&mut self) {
        let mut state = self.pool.state.lock();
        state.in_use -= 1;
        // A connection that is still in a transaction would block checkpoints and return stale data.
        if let Some(connection) = self.connection.take()
            && state.idle.len() < IDLE_MAX
            && connection.is_autocommit()
        {
            state.idle.push(connection);
        }
        drop(state);
        self.pool.changed.notify_all();
    }
}
