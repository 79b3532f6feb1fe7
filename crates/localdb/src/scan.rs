//! A parallel scan of all rows without their values, to rebuild the key index at startup.
//!
//! A scan of the whole log begins with the index cache, if there is one. The other positions are
//! split into ranges ("stretches"). Each of n threads reads every n-th range on its own connection
//! and sends batches through a bounded channel. The caller receives them in order.

use crate::Error;
use crate::readers::{CONNECTIONS_MAX, PooledConnection, Readers};
use crate::row_batch::{RowBatch, RowMeta};
use netsy_api::ids::Position;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

/// The minimum length of a range, in positions.
const RANGE_POSITIONS_MIN: u64 = 8_192;
/// Limits the number of ranges, so that a log with large gaps does not produce many empty ones.
const RANGES_MAX: u64 = 1_024;
/// The maximum number of rows in a batch.
const BATCH_ROWS_MAX: usize = 1_024;
/// A batch is full once its keys and values reach this size.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// What the keys of a batch rarely exceed.
const KEY_BYTES_USUAL: usize = 64 << 10;
/// The capacity of each channel.
const BATCHES_WAITING_MAX: usize = 16;

/// What to scan.
#[derive(Clone, Copy)]
pub struct ScanOptions<'a> {
    /// Scan only the rows after this position.
    pub after: Position,
    /// The number of reader threads, at least 1.
    pub threads: usize,
    /// Called after each row on the thread that read it, so that the scan can yield the CPU.
    pub after_row: Option<&'a (dyn Fn() + Sync)>,
}

impl Default for ScanOptions<'_> {
    fn default() -> Self {
        Self { after: Position(0), threads: 2, after_row: None }
    }
}

/// The summary of a finished scan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScanEnd {
    /// The number of rows returned.
    pub rows: u64,
    /// The last row's position; 0 if there was none.
    pub last: Position,
}

struct Batch {
    rows: RowBatch,
    ends_range: bool,
}

struct Plan<'a> {
    first: u64,
    end: u64,
    range_len: u64,
    ranges: u64,
    threads: u64,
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
        // This already calls `each` for the cached rows. No part of the scan reads the values of keys.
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
    /// It first calls `each` with the cached rows that still exist, if the scan starts at the beginning of the log.
    fn scan_index_cache<E: From<Error>>(
        &self,
        options: ScanOptions<'_>,
        end: &mut ScanEnd,
        each: &mut impl FnMut(RowMeta<'_>) -> Result<(), E>,
    ) -> Result<Position, E> {
        if options.after != Position(0) {
            return Ok(options.after);
        }
        let reader = self.shared().index_cache.lock().reader();
        let Some(mut reader) = reader else { return Ok(options.after) };

        let positions = self.shared().inventory.read().positions().clone();
        reader.for_each(|row, _| {
            if !positions.contains(row.head.position.0) {
                return Ok(());
            }

            if let Some(after_row) = options.after_row {
                after_row();
            }

            *end = ScanEnd { rows: end.rows + 1, last: row.head.position };
            row.lend(&mut *each).map_err(|detail| self.damaged(detail))?
        })
    }

    fn plan<'a>(&self, options: ScanOptions<'a>, through: Position) -> Option<Plan<'a>> {
        let bounds = self.shared().inventory.read().bounds_after(options.after);
        let (first, last) = bounds.filter(|(first, _)| *first <= through.0)?;
        let end = last.min(through.0) + 1;
        let range_len = (end - first).div_ceil(RANGES_MAX).max(RANGE_POSITIONS_MIN);
        let ranges = (end - first).div_ceil(range_len);
        let threads = (options.threads.clamp(1, CONNECTIONS_MAX) as u64).min(ranges);
        Some(Plan { first, end, range_len, ranges, threads, after_row: options.after_row })
    }

    /// Calls `each` with the rows of every range, in order of position, and adds them to `end`.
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
                for meta in batch.rows.iter() {
                    if meta.position <= end.last {
                        return Err(self.damaged(format!("row {} follows row {}", meta.position, end.last)).into());
                    }

                    end = ScanEnd { rows: end.rows + 1, last: meta.position };
                    each(meta)?;
                }

                if batch.ends_range {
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
                let has_receiver = self.scan_range(pooled, plan, first..end, send)?;
                if !has_receiver {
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

    /// Sends the rows at `positions` in batches. Returns false if the receiver is dropped.
    fn scan_range(
        &self,
        conn: &rusqlite::Connection,
        plan: &Plan<'_>,
        positions: std::ops::Range<u64>,
        send: &SyncSender<Result<Batch, Error>>,
    ) -> Result<bool, Error> {
        let mut first = Position(positions.start);
        let last = Position(positions.end - 1);

        loop {
            let (batch, covered) = self.confirming(|end| {
                let mut rows = RowBatch::preallocated(KEY_BYTES_USUAL);
                let covered = self.walk(conn, first..=last.min(end), false, |row, _| {
                    row.lend(|row| rows.push(row))?;
                    if let Some(after_row) = plan.after_row {
                        after_row();
                    }
                    Ok(rows.len() < BATCH_ROWS_MAX && rows.bytes() < BATCH_BYTES_MAX)
                })?;
                Ok((Batch { rows, ends_range: covered >= last.min(end) }, covered))
            })?;

            let ends_range = batch.ends_range;
            let has_receiver = send.send(Ok(batch)).is_ok();
            if ends_range || !has_receiver {
                return Ok(has_receiver);
            }
            first = covered.next();
        }
    }
}
