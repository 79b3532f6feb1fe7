//! The last minute's load by method, caller and prefix.
//!
//! Each thread writes to one shard, so its lock is rarely contended. A shard is a ring of periods, and only a row's first
//! request in a period allocates.

use super::Sample;
use crate::status::Code;
use bytes::Bytes;
use netsy_api::operator::RequestLoad;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;

const SHARDS: usize = 16;
const PERIODS: usize = 6;
const PERIOD_SECONDS: u64 = 10;
/// Per shard and period. Further requests share one row.
const ROWS_MAX: usize = 256;
const PREFIX_DEPTH: usize = 2;
const PREFIX_BYTES_MAX: usize = 128;
/// Callers are told apart by this much of their names.
const CALLER_BYTES_MAX: usize = 128;

static NEXT_SHARD: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static SHARD: usize = NEXT_SHARD.fetch_add(1, Ordering::Relaxed) % SHARDS;
}

pub(super) struct Table {
    started: Instant,
    shards: Vec<Mutex<Shard>>,
}

/// Aligned, so that no two locks share a cache line.
#[derive(Default)]
#[repr(align(128))]
struct Shard {
    /// The buffer in which a row's key is built.
    row_key: Vec<u8>,
    periods: [Period; PERIODS],
}

#[derive(Default)]
struct Period {
    number: u64,
    /// The row for the rest has the empty key.
    rows: BTreeMap<Vec<u8>, RequestLoad>,
}

impl Table {
    pub(super) fn new(started: Instant) -> Self {
        Self { started, shards: (0..SHARDS).map(|_| Mutex::new(Shard::default())).collect() }
    }

    pub(super) fn add(&self, sample: &Sample, took: Duration, now: Instant) {
        let number = now.saturating_duration_since(self.started).as_secs() / PERIOD_SECONDS;
        let prefix = prefix_of(&sample.key);
        let load = RequestLoad {
            requests: 1,
            failures: u64::from(sample.code != Code::Ok),
            request_bytes: sample.request_bytes as u64,
            response_bytes: sample.response_bytes as u64,
            micros: took.as_micros() as u64,
            ..RequestLoad::default()
        };

        let mut shard = self.shards[SHARD.with(|shard| *shard)].lock();
        let Shard { row_key, periods } = &mut *shard;
        let period = &mut periods[number as usize % PERIODS];
        if period.number < number {
            *period = Period { number, rows: BTreeMap::new() };
        }

        write_row_key(row_key, sample, prefix);
        if let Some(row) = period.rows.get_mut(row_key.as_slice()) {
            row.add_load(&load);
        } else if period.rows.len() < ROWS_MAX {
            let method = sample.rpc.method().to_owned();
            let caller = sample.caller().chars().take(CALLER_BYTES_MAX).collect();
            let row = RequestLoad { method, caller, prefix: Bytes::copy_from_slice(prefix), ..load };
            period.rows.insert(row_key.clone(), row);
        } else {
            // The overflow row has the empty key.
            period.rows.entry(Vec::new()).or_default().add_load(&load);
        }
    }

    /// The rows of the current period and the five before it, and the time that they cover.
    pub(super) fn recent(&self, now: Instant) -> (Duration, Vec<RequestLoad>) {
        let age = now.saturating_duration_since(self.started);
        let oldest = (age.as_secs() / PERIOD_SECONDS).saturating_sub(PERIODS as u64 - 1);
        let mut merged: BTreeMap<Vec<u8>, RequestLoad> = BTreeMap::new();
        for shard in &self.shards {
            let shard = shard.lock();
            for period in shard.periods.iter().filter(|period| period.number >= oldest) {
                for (key, row) in &period.rows {
                    merged.entry(key.clone()).and_modify(|sum| sum.add_load(row)).or_insert_with(|| row.clone());
                }
            }
        }
        (age.saturating_sub(Duration::from_secs(oldest * PERIOD_SECONDS)), merged.into_values().collect())
    }
}

/// Ends at the first or second `/` after the key's first byte. Empty if there is none.
fn prefix_of(key: &[u8]) -> &[u8] {
    let slashes = (1..key.len().min(PREFIX_BYTES_MAX)).filter(|&at| key[at] == b'/');
    &key[..slashes.take(PREFIX_DEPTH).last().map_or(0, |at| at + 1)]
}

/// The method, the kind of caller, the prefix's length, the prefix and the caller.
fn write_row_key(out: &mut Vec<u8>, sample: &Sample, prefix: &[u8]) {
    out.clear();
    out.extend_from_slice(&[sample.rpc as u8, u8::from(sample.user.is_some()), prefix.len() as u8]);
    out.extend_from_slice(prefix);
    match (&sample.user, sample.addr.map(|addr| addr.ip())) {
        (Some(user), _) => out.extend(user.bytes().take(CALLER_BYTES_MAX)),
        (None, Some(IpAddr::V4(ip))) => out.extend_from_slice(&ip.octets()),
        (None, Some(IpAddr::V6(ip))) => out.extend_from_slice(&ip.octets()),
        (None, None) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::Rpc;
    use std::net::SocketAddr;

    fn sample(key: &str, port: u16) -> Sample {
        let mut sample = Sample::new(Rpc::Put, Some(SocketAddr::from(([192, 0, 2, 1], port))), Instant::now());
        sample.key = Bytes::copy_from_slice(key.as_bytes());
        sample
    }

    #[test]
    fn rows_are_merged_across_threads_and_expire_after_a_minute() {
        let started = Instant::now();
        let table = Table::new(started);
        let took = Duration::from_micros(7);
        let at = |seconds: u64| started + Duration::from_secs(seconds);
        table.add(&sample("/r/pods/a/1", 1), took, at(1));
        std::thread::scope(|scope| {
            scope.spawn(|| table.add(&sample("/r/pods/b", 2), took, at(25)));
        });
        let (window, rows) = table.recent(at(59));
        assert_eq!((window.as_secs(), rows.len()), (59, 1));
        assert_eq!((rows[0].method.as_str(), rows[0].caller.as_str()), ("Put", "192.0.2.1"));
        assert_eq!((&rows[0].prefix[..], rows[0].requests, rows[0].micros), (&b"/r/pods/"[..], 2, 14));
        // This period takes the place of the first.
        table.add(&sample("/r/pods/c", 1), took, at(61));
        let (window, rows) = table.recent(at(62));
        assert_eq!((window.as_secs(), rows[0].requests), (52, 2));
        assert!(table.recent(at(200)).1.is_empty());
    }

    #[test]
    fn a_full_table_counts_further_requests_in_one_row() {
        let now = Instant::now();
        let table = Table::new(now);
        for number in 0..ROWS_MAX + 100 {
            table.add(&sample(&format!("/locks/{number}/k"), 1), Duration::ZERO, now);
        }
        let (_, rows) = table.recent(now);
        assert_eq!((rows.len(), rows[0].method.as_str(), rows[0].requests), (ROWS_MAX + 1, "", 100));
    }
}
