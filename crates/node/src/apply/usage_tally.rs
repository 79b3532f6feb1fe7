//! Adds up the sizes of rows by prefix, in bounded memory. The rows may come in any order.

use bytes::Bytes;
use netsy_api::operator::{KeySize, PrefixSize, UsageRequest, UsageResponse};
use std::cmp::Reverse;
use std::collections::BTreeMap;

const DEFAULT_DEPTH: usize = 2;
const DEFAULT_LIMIT: usize = 10;
const LIMIT_MAX: usize = 10_000;
/// At this many prefixes, the smaller half is dropped.
const TRACKED_MAX: usize = if cfg!(test) { 64 } else { 65_536 };
/// How far a prefix may extend beyond the requested one.
const SUFFIX_BYTES_MAX: usize = 256;
const LARGEST_KEYS: usize = 10;
const KEY_BYTES_MAX: usize = 1_024;

pub(super) struct UsageTally {
    depth: usize,
    limit: usize,
    total: PrefixSize,
    /// By what follows the requested prefix.
    prefixes: BTreeMap<Vec<u8>, PrefixSize>,
    largest_keys: Vec<KeySize>,
    approximate: bool,
}

impl UsageTally {
    pub(super) fn new(request: &UsageRequest) -> Self {
        Self {
            depth: if request.depth == 0 { DEFAULT_DEPTH } else { request.depth as usize },
            limit: if request.limit == 0 { DEFAULT_LIMIT } else { LIMIT_MAX.min(request.limit as usize) },
            total: PrefixSize { prefix: request.prefix.clone(), ..PrefixSize::default() },
            prefixes: BTreeMap::new(),
            largest_keys: Vec::new(),
            approximate: false,
        }
    }

    pub(super) fn covers(&self, key: &[u8]) -> bool {
        key.starts_with(&self.total.prefix)
    }

    /// Counts one version of a key that it [covers](Self::covers).
    pub(super) fn add(&mut self, key: &[u8], value_bytes: u32, is_live: bool) {
        let bytes = key.len() as u64 + u64::from(value_bytes);
        add_version(&mut self.total, bytes, is_live);
        let start = self.total.prefix.len();
        let slashes = (start.max(1)..key.len().min(start + SUFFIX_BYTES_MAX)).filter(|&at| key[at] == b'/');
        let suffix = &key[start..slashes.take(self.depth).last().map_or(start, |at| at + 1)];
        if let Some(size) = self.prefixes.get_mut(suffix) {
            add_version(size, bytes, is_live);
        } else {
            if self.prefixes.len() >= TRACKED_MAX {
                self.drop_smaller_half();
            }
            add_version(self.prefixes.entry(suffix.to_vec()).or_default(), bytes, is_live);
        }
        if is_live && self.largest_keys.get(LARGEST_KEYS - 1).is_none_or(|last| bytes > last.live_bytes) {
            let at = self.largest_keys.partition_point(|other| other.live_bytes >= bytes);
            let key = Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]);
            self.largest_keys.insert(at, KeySize { key, live_bytes: bytes });
            self.largest_keys.truncate(LARGEST_KEYS);
        }
    }

    fn drop_smaller_half(&mut self) {
        let mut sizes: Vec<u64> = self.prefixes.values().map(PrefixSize::all_bytes).collect();
        sizes.sort_unstable();
        let median = sizes[sizes.len() / 2];
        self.prefixes.retain(|_, size| size.all_bytes() > median);
        self.approximate = true;
    }

    pub(super) fn finish(self, revision: i64) -> UsageResponse {
        let Self { limit, total, prefixes, largest_keys, approximate, .. } = self;
        let mut ranked: Vec<(Vec<u8>, PrefixSize)> = prefixes.into_iter().collect();
        ranked.sort_by_key(|(_, size)| Reverse(size.all_bytes()));
        let mut prefixes = Vec::new();
        for (suffix, mut size) in ranked.into_iter().take(limit) {
            size.prefix = Bytes::from([&total.prefix[..], &suffix[..]].concat());
            prefixes.push(size);
        }
        UsageResponse { revision, prefixes, total: Some(total), largest_keys, approximate }
    }
}

fn add_version(size: &mut PrefixSize, bytes: u64, is_live: bool) {
    size.versions += 1;
    if is_live {
        size.keys += 1;
        size.live_bytes += bytes;
    } else {
        size.history_bytes += bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_counts_towards_one_prefix_below_the_requested_one() {
        let ranked = |prefix: &'static str, depth: u32| -> String {
            let mut tally = UsageTally::new(&UsageRequest { prefix: prefix.into(), depth, limit: 0 });
            for (key, value_bytes) in [("/a/b/c/1", 4_000), ("/a/d/1", 300), ("/a/1", 100), ("/1", 20), ("x", 1)] {
                if tally.covers(key.as_bytes()) {
                    tally.add(key.as_bytes(), value_bytes, true);
                }
            }
            let prefixes = tally.finish(1).prefixes;
            prefixes.iter().map(|size| format!("{}={} ", size.prefix.escape_ascii(), size.keys)).collect()
        };
        assert_eq!(ranked("", 0), "/a/b/=1 /a/d/=1 /a/=1 =2 ");
        assert_eq!(ranked("", 1), "/a/=3 =2 ");
        assert_eq!(ranked("/a/", 2), "/a/b/c/=1 /a/d/=1 /a/=1 ");
        assert_eq!(ranked("/a/1", 2), "/a/1=1 ");
        assert_eq!(ranked("/b", 2), "");
    }

    #[test]
    fn a_large_prefix_is_found_among_more_than_can_be_tracked() {
        let mut tally = UsageTally::new(&UsageRequest::default());
        for number in 0..1_000 {
            tally.add(format!("/locks/{number}/owner").as_bytes(), 10, true);
            if number >= 500 && number % 10 == 0 {
                tally.add(b"/app/state/k", 1_000, false);
            }
            assert!(tally.prefixes.len() <= TRACKED_MAX);
        }
        let usage = tally.finish(1);
        assert!(usage.approximate);
        assert_eq!((&usage.prefixes[0].prefix[..], usage.prefixes[0].versions), (&b"/app/state/"[..], 50));
        assert_eq!((usage.total.expect("a total").versions, usage.largest_keys.len()), (1_050, LARGEST_KEYS));
    }
}
