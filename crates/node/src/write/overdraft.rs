//! The writes that pass a full quota because space cannot be freed without them, and the record of those that do not.
//!
//! Kubernetes deletes a Pod, or any object with a finalizer, by first updating it, and kube-apiserver records a compaction in a
//! key before it requests it. Such writes draw on an overdraft that each compaction renews.

use netsy_api::etcdserverpb::RequestOp;
use netsy_api::etcdserverpb::request_op::Request;
use netsy_api::ids::Revision;
use netsy_mvcc::{RefusedPut, WriteRequest};
use netsy_net::LogRateLimit;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;
use tokio::time::Instant;

/// A Pod's deletion takes an update for its deadline, several for its status and one for each finalizer.
const UPDATES_PER_KEY_MAX: u32 = 8;
/// What those updates may add to the value in total.
const GROWTH_BYTES_MAX: u64 = 4 << 10;
const KEYS_MAX: usize = 1 << 18;
/// How long after its last refusal a quota is reported as refusing.
const REFUSING_FOR: Duration = Duration::from_secs(60);

const KUBERNETES_COMPACTION_KEY: &[u8] = b"compact_rev_key";
/// The value of the compaction key is a revision in decimal.
const REVISION_DIGITS_MAX: usize = 19;

/// The allowance for writes beyond a quota. It is not replicated, so a new Primary starts with a full allowance.
#[derive(Debug, Default)]
pub(crate) struct Overdraft {
    drawn: Mutex<Drawn>,
    /// The least excess seen under each configured pattern. A quota that was lowered starts with a large excess.
    least_excess: Mutex<BTreeMap<String, u64>>,
    /// The last refusal of each configured pattern.
    refused_at: Mutex<BTreeMap<String, Instant>>,
    log: LogRateLimit,
}

/// What was drawn since the compaction at `compacted`.
#[derive(Debug, Default)]
struct Drawn {
    compacted: Revision,
    bytes: u64,
    /// Indexed by the hash of the key.
    keys: BTreeMap<u64, DrawnByKey>,
    compaction_records: u32,
}

#[derive(Clone, Copy, Debug, Default)]
struct DrawnByKey {
    updates: u32,
    growth_bytes: u64,
}

impl Drawn {
    /// The hash of `put`'s key, and what that key would have drawn from the overdraft after `put`. `None` if `put`
    /// creates the key, or exceeds the limits for one key.
    fn after_update(&self, put: &RefusedPut) -> Option<(u64, DrawnByKey)> {
        let replaced_bytes = put.replaced_bytes?;

        let mut hasher = DefaultHasher::new();
        put.key.hash(&mut hasher);
        let key_hash = hasher.finish();

        let mut drawn = self.keys.get(&key_hash).copied().unwrap_or_default();
        drawn.updates += 1;
        drawn.growth_bytes += u64::from(put.bytes.saturating_sub(replaced_bytes));

        let is_within_limits = drawn.updates <= UPDATES_PER_KEY_MAX && drawn.growth_bytes <= GROWTH_BYTES_MAX;
        is_within_limits.then_some((key_hash, drawn))
    }

    /// What was drawn since the compaction at `compacted`. Each new compaction renews the overdraft.
    fn since(&mut self, compacted: Revision) -> &mut Self {
        if compacted != self.compacted {
            *self = Self { compacted, ..Self::default() };
        }
        self
    }
}

impl Overdraft {
    /// Whether the `puts` of one request may exceed the quotas of their key prefixes. If so, charges them to the
    /// overdraft, which each compaction renews. The overdraft never exceeds the database's remaining `free_bytes`, so
    /// it takes at most half of the space that was free.
    pub(crate) fn try_charge(&self, puts: &[RefusedPut], compacted: Revision, free_bytes: u64) -> bool {
        // Compactions that free nothing must not let a prefix exceed its quota by more and more.
        if puts.iter().any(|put| self.has_excess_grown_by_more_than(free_bytes, put)) {
            return false;
        }

        let mut drawn = self.drawn.lock();
        let drawn = drawn.since(compacted);
        let mut keys = Vec::new();
        for put in puts {
            let Some(key) = drawn.after_update(put) else {
                // The put creates a key, or its key has used up its own allowance.
                return false;
            };
            keys.push(key);
        }

        let bytes = drawn.bytes + puts.iter().map(|put| u64::from(put.bytes)).sum::<u64>();
        let can_track_more_keys = drawn.keys.len() < KEYS_MAX;
        let is_allowed = bytes <= free_bytes && can_track_more_keys;
        if is_allowed {
            drawn.bytes = bytes;
            drawn.keys.extend(keys);
        }
        is_allowed
    }

    /// Whether the excess over `put`'s quota has grown by more than the database's `free_bytes` since its lowest point.
    fn has_excess_grown_by_more_than(&self, free_bytes: u64, put: &RefusedPut) -> bool {
        let mut least_excess = self.least_excess.lock();
        let least = least_excess.entry(put.pattern.clone()).or_insert(put.excess_bytes);
        *least = put.excess_bytes.min(*least);
        put.excess_bytes - *least > free_bytes
    }

    /// Whether `request` is kube-apiserver's record of a compaction, and may pass the NOSPACE alarm. Only a few records
    /// pass between two compactions.
    pub(crate) fn allows_compaction_record(&self, request: &WriteRequest, compacted: Revision) -> bool {
        let WriteRequest::Txn(txn) = request else { return false };
        let mut operations = txn.success.iter().chain(&txn.failure);
        if !operations.all(reads_or_records_compaction) {
            return false;
        }

        self.drawn.lock().since(compacted).compaction_records < UPDATES_PER_KEY_MAX
    }

    /// Counts a compaction record once it is written. With several API servers, most attempts lose their compare and
    /// write nothing.
    pub(crate) fn count_compaction_record(&self) {
        self.drawn.lock().compaction_records += 1;
    }

    /// Records which quota refused `put`, and logs it at a limited rate. The client gets etcd's error, which names no
    /// quota.
    pub(crate) fn record_refusal(&self, put: &RefusedPut) {
        self.refused_at.lock().insert(put.pattern.clone(), Instant::now());
        if let Some(not_logged) = self.log.allow() {
            tracing::warn!(
                event = "prefix_quota_exceeded",
                quota = put.pattern,
                not_logged,
                "a quota of limits.prefix_bytes_max refused a write: delete keys and compact, or raise the quota"
            );
        }
    }

    /// The patterns of the quotas that have lately refused a write.
    pub(crate) fn refusing(&self) -> Vec<String> {
        let refused_at = self.refused_at.lock();
        let recent = refused_at.iter().filter(|(_, at)| at.elapsed() < REFUSING_FOR);
        recent.map(|(pattern, _)| pattern.clone()).collect()
    }
}

/// Whether `op` only reads, or puts a value no longer than a revision into kube-apiserver's compaction key.
fn reads_or_records_compaction(op: &RequestOp) -> bool {
    match &op.request {
        Some(Request::RequestRange(_)) => true,
        Some(Request::RequestPut(put)) => {
            put.key == KUBERNETES_COMPACTION_KEY && put.value.len() <= REVISION_DIGITS_MAX
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: u64, bytes: u32, replaced_bytes: Option<u32>) -> [RefusedPut; 1] {
        [RefusedPut { pattern: "/".into(), key: key.to_string().into(), bytes, replaced_bytes, excess_bytes: 1 }]
    }

    #[test]
    fn a_flood_takes_at_most_half_of_the_free_space_and_creates_nothing() {
        for (keys, size, growth) in [(1, 500, 0), (10, 500, 1_000), (1_000, 10_000, 0), (100_000, 100, 3)] {
            let overdraft = Overdraft::default();
            let mut free = 1_u64 << 20;
            let mut passed = 0;
            assert!(!overdraft.try_charge(&put(0, 1, None), Revision(1), free));
            for n in 0..50_000 {
                if overdraft.try_charge(&put(n % keys, size + growth, Some(size)), Revision(1), free) {
                    free -= u64::from(size + growth);
                    passed += 1;
                }
            }
            assert!(free >= (1 << 19) - u64::from(size + growth), "{keys} keys left {free} bytes");
            assert!((1..=keys * u64::from(UPDATES_PER_KEY_MAX)).contains(&passed));
            assert!(passed * u64::from(growth) <= keys * GROWTH_BYTES_MAX);
            assert!(overdraft.try_charge(&put(0, size, Some(size)), Revision(2), free), "a compaction renews it");
        }
    }

    #[test]
    fn compactions_that_free_nothing_do_not_renew_it() {
        let overdraft = Overdraft::default();
        let mut free = 1_u64 << 20;
        let mut excess_bytes = 5 << 20;
        for round in 0..5_000 {
            let [update] = put(round, 1_000, Some(1_000));
            if overdraft.try_charge(&[RefusedPut { excess_bytes, ..update }], Revision(round as i64), free) {
                free -= 1_000;
                excess_bytes += 1_000;
            }
        }
        assert!(free.abs_diff(1 << 19) <= 1_000, "{free} bytes are left");
    }

    #[test]
    fn a_flood_on_one_key_does_not_block_another() {
        let overdraft = Overdraft::default();
        let allows = |key| overdraft.try_charge(&put(key, 1_020, Some(1_000)), Revision(0), 1 << 20);
        let mut passed = 0;
        for _ in 0..10_000 {
            if allows(0) {
                passed += 1;
            }
        }
        assert_eq!(passed, UPDATES_PER_KEY_MAX);
        assert!(allows(1));
    }
}
