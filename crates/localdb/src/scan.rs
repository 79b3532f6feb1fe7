//! A parallel scan of all rows, to rebuild the key index at startup.
//!
//! A scan without values begins with the index cache, if there is one. The other positions are
//! split into ranges ("stretches"). Each of n threads reads every n-th range on its own connection
//! and sends batches through a bounded channel. The caller receives them in order.

use crate::Error;
use crate::damage::Damage;
use crate::readers::{CONNECTIONS_MAX, PooledConnection, Readers};
use crate::row_codec::{Columns, DELETE, PUT};
use netsy_api::ids::{LeaseId, Position, Revision};
use netsy_api::log::Mutation;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

/// The minimum length of a range, in positions.
const RANGE_POSITIONS_MIN: u64 = 8_192;
/// Limits the number of ranges, so that a log with large gaps does not produce many empty ones.
const RANGES_MAX: u64 = 1_024;
/// The maximum number of rows in a batch.
const BATCH_ROWS_MAX: usize = 1_024;
/// A batch is full once its keys and values reach this size.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// The capacity of each channel.
const BATCHES_WAITING_MAX: usize = 16;

/// What to scan.
#[derive(Clone, Copy)]
pub struct ScanOptions<'a> {
    /// Scan only the rows after this position.
    pub after: Position,
    /// The number of reader threads, at least 1.
    pub threads: usize,
    /// Also return the values of rows after this position, to warm a cache with the newest. `None` returns no values.
    pub values_after: Option<Position>,
    /// Called after each row on the thread that read it, so that the scan can yield the CPU.
    pub after_row: Option<&'a (dyn Fn() + Sync)>,
}

impl Default for ScanOptions<'_> {
    fn default() -> Self {
        Self { after: Position(0), threads: 2, values_after: None, after_row: None }
    }
}

/// A scanned row, with or without its value.
pub type RowMeta<'a> = netsy_api::log::RowMeta<RowMutation<'a>>;

/// A put or a delete; never [`RowMutation::Other`].
pub type KeyChange<'a> = RowMeta<'a>;

/// The effect of a row.
#[derive(Clone, Copy, Debug)]
pub enum RowMutation<'a> {
    /// A put of a key.
    Put {
        /// The key.
        key: &'a [u8],
        /// As in [`Mutation::Put`].
        create_revision: Revision,
        /// As in [`Mutation::Put`].
        version: i64,
        /// As in [`Mutation::Put`].
        lease: LeaseId,
        /// The value's length.
        value_bytes: u32,
        /// The value, if it was requested.
        value: Option<&'a [u8]>,
    },
    /// A deletion of a key.
    Delete {
        /// The key.
        key: &'a [u8],
    },
    /// Any other mutation.
    Other(&'a Mutation),
}

/// The summary of a finished scan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScanEnd {
    /// The number of rows returned.
    pub rows: u64,
    /// The last row's position; 0 if there was none.
    pub last: Position,
}

/// A row in a batch. Its key and value are ranges of the batch's `bytes`.
struct Stored {
    head: crate::row_codec::RowHead,
    what: StoredMutation,
}

enum StoredMutation {
    Put {
        key: (u32, u32),
        create_revision: Revision,
        version: i64,
        lease: LeaseId,
        value_bytes: u32,
        value: Option<(u32, u32)>,
    },
    Delete {
        key: (u32, u32),
    },
    Other(Mutation),
}

struct Batch {
    bytes: Vec<u8>,
    rows: Vec<Stored>,
    /// Whether this is the last batch of its range.
    last: bool,
}

struct Plan<'a> {
    first: u64,
    end: u64,
    range_len: u64,
    ranges: u64,
    threads: u64,
    values_after: Option<Position>,
    after_row: Option<&'a (dyn Fn() + Sync)>,
}

impl Readers {
    /// Calls `each`, in ascending order, with the rows that exist when the scan begins.
    ///
    /// # Errors
    /// The first error from a read or from `each` ends the scan.
    pub fn scan<E: From<Error>>(
        &self,
        options: ScanOptions<'_>,
        mut each: impl FnMut(RowMeta<'_>) -> Result<(), E>,
    ) -> Result<ScanEnd, E> {
        let mut pooled =
            self.acquire_many(self.plan(options, Position(u64::MAX)).map_or(1, |plan| plan.threads as usize))?;
        let through = self.shared().inventory.read().state.end.position;

        let mut end = ScanEnd::default();
        let after = self.scan_index_cache(options, &mut end, &mut each)?;

        let Some(plan) = self.plan(ScanOptions { after, threads: pooled.len(), ..options }, through) else {
            return Ok(end);
        };
        let plan = &plan;
        pooled.truncate(plan.threads as usize);

        std::thread::scope(|scope| {
            let mut channels = Vec::new();
            for (thread, pooled) in (0..plan.threads).zip(pooled) {
                let (send, receive) = sync_channel(BATCHES_WAITING_MAX);
                std::thread::Builder::new()
                    .name(format!("db-scan-{thread}"))
                    .spawn_scoped(scope, move || self.scan_ranges(&pooled, plan, thread, &send))
                    .map_err(|e| Error::io(self.path(), "starting a thread to scan", e))?;
                channels.push(receive);
            }

            // The receivers are dropped on return, which stops the threads.
            self.take_in_order(plan, &channels, end, &mut each)
        })
    }

    /// Returns the position after which the scan continues in the database.
    fn scan_index_cache<E: From<Error>>(
        &self,
        options: ScanOptions<'_>,
        end: &mut ScanEnd,
        each: &mut impl FnMut(RowMeta<'_>) -> Result<(), E>,
    ) -> Result<Position, E> {
        let wants_all_keys = options.after == Position(0) && options.values_after.is_none();
        if !wants_all_keys {
            return Ok(options.after);
        }
        let reader = self.shared().index_cache.lock().reader();
        let Some(mut reader) = reader else { return Ok(options.after) };

        let positions = self.shared().inventory.read().positions().clone();
        let mut batch = Batch::preallocated();
        reader.for_each(|row, _| {
            if !positions.contains(row.head.position.0) {
                return Ok(());
            }

            batch.bytes.clear();
            batch.push(row, None).map_err(|detail| self.damaged(detail))?;
            if let Some(after_row) = options.after_row {
                after_row();
            }

            *end = ScanEnd { rows: end.rows + 1, last: row.head.position };
            batch.rows.pop().map_or(Ok(()), |stored| each(stored.view(&batch.bytes)))
        })
    }

    fn plan<'a>(&self, options: ScanOptions<'a>, through: Position) -> Option<Plan<'a>> {
        let bounds = self.shared().inventory.read().bounds_after(options.after);
        let (first, last) = bounds.filter(|(first, _)| *first <= through.0)?;
        let end = last.min(through.0) + 1;
        let range_len = (end - first).div_ceil(RANGES_MAX).max(RANGE_POSITIONS_MIN);
        let ranges = (end - first).div_ceil(range_len);
        let threads = (options.threads.clamp(1, CONNECTIONS_MAX) as u64).min(ranges);
        let ScanOptions { values_after, after_row, .. } = options;
        Some(Plan { first, end, range_len, ranges, threads, values_after, after_row })
    }

    fn take_in_order<E: From<Error>>(
        &self,
        plan: &Plan<'_>,
        channels: &[Receiver<Result<Batch, Error>>],
        mut end: ScanEnd,
        each: &mut impl FnMut(RowMeta<'_>) -> Result<(), E>,
    ) -> Result<ScanEnd, E> {
        for range in 0..plan.ranges {
            let channel = &channels[(range % plan.threads) as usize];
            loop {
                let batch =
                    channel.recv().map_err(|_| self.damaged("a scanning thread ended before its rows did"))??;
                for stored in &batch.rows {
                    let meta = stored.view(&batch.bytes);
                    if meta.position <= end.last {
                        return Err(self.damaged(format!("row {} follows row {}", meta.position, end.last)).into());
                    }

                    end = ScanEnd { rows: end.rows + 1, last: meta.position };
                    each(meta)?;
                }

                if batch.last {
                    break;
                }
            }
        }
        Ok(end)
    }

    /// Reads one thread's share of the ranges. Returns early, without an error, if the receiver is dropped.
    fn scan_ranges(
        &self,
        pooled: &PooledConnection,
        plan: &Plan<'_>,
        thread: u64,
        send: &SyncSender<Result<Batch, Error>>,
    ) {
        let scan = || {
            let mut range = thread;
            while range < plan.ranges {
                let first = plan.first + range * plan.range_len;
                let end = (first + plan.range_len).min(plan.end);
                if !self.scan_range(pooled, plan, first..end, send)? {
                    break;
                }
                range += plan.threads;
            }
            Ok(())
        };
        if let Err(e) = scan() {
            // If the receiver is gone, the scan has already failed.
            let _ = send.send(Err(e));
        }
    }

    fn scan_range(
        &self,
        conn: &rusqlite::Connection,
        plan: &Plan<'_>,
        positions: std::ops::Range<u64>,
        send: &SyncSender<Result<Batch, Error>>,
    ) -> Result<bool, Error> {
        let mut first = Position(positions.start);
        let last = Position(positions.end - 1);
        let with_values = plan.values_after.is_some_and(|after| last > after);

        loop {
            let (batch, covered) = self.confirming(|end| {
                let mut batch = Batch::preallocated();
                let covered = self.walk(conn, first..=last.min(end), with_values, |row, _| {
                    batch.push(row, plan.values_after)?;
                    if let Some(after_row) = plan.after_row {
                        after_row();
                    }
                    Ok(batch.rows.len() < BATCH_ROWS_MAX && batch.bytes.len() < BATCH_BYTES_MAX)
                })?;
                batch.last = covered >= last.min(end);
                Ok((batch, covered))
            })?;

            let done = batch.last;
            let wanted = send.send(Ok(batch)).is_ok();
            if done || !wanted {
                return Ok(wanted);
            }
            first = covered.next();
        }
    }
}

impl Batch {
    fn preallocated() -> Self {
        Self { bytes: Vec::with_capacity(64 << 10), rows: Vec::with_capacity(BATCH_ROWS_MAX), last: false }
    }

    fn keep(&mut self, bytes: &[u8]) -> (u32, u32) {
        // The offsets fit: a batch holds at most BATCH_BYTES_MAX plus one row, which SQLite limits to 1 GB.
        let start = self.bytes.len() as u32;
        self.bytes.extend_from_slice(bytes);
        (start, start + bytes.len() as u32)
    }

    fn push(&mut self, row: &Columns<'_>, values_after: Option<Position>) -> Result<(), Damage> {
        let head = row.head;
        let what = match row.kind {
            PUT if !row.is_record() => StoredMutation::Put {
                key: self.keep(row.required(row.key)?),
                create_revision: Revision(row.required(row.create_revision)?),
                version: row.required(row.version)?,
                lease: LeaseId(row.required(row.lease)?),
                value_bytes: row.value_bytes as u32,
                value: match values_after {
                    Some(after) if head.position > after => Some(self.keep(row.required(row.value)?)),
                    _ => None,
                },
            },
            DELETE => StoredMutation::Delete { key: self.keep(row.required(row.key)?) },
            _ => StoredMutation::Other(row.mutation()?),
        };
        self.rows.push(Stored { head, what });
        Ok(())
    }
}

impl Stored {
    fn view<'a>(&'a self, bytes: &'a [u8]) -> RowMeta<'a> {
        let slice = |(start, end): (u32, u32)| &bytes[start as usize..end as usize];
        let what = match &self.what {
            StoredMutation::Put { key, create_revision, version, lease, value_bytes, value } => RowMutation::Put {
                key: slice(*key),
                create_revision: *create_revision,
                version: *version,
                lease: *lease,
                value_bytes: *value_bytes,
                value: value.map(slice),
            },
            StoredMutation::Delete { key } => RowMutation::Delete { key: slice(*key) },
            StoredMutation::Other(mutation) => RowMutation::Other(mutation),
        };

        let head = &self.head;
        RowMeta {
            position: head.position,
            index: head.index,
            term: head.term,
            time: head.time,
            revision: head.revision,
            sub: head.sub,
            what,
        }
    }
}
