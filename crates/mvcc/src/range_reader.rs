//! Reads a range at one revision, in steps that each hold the store's lock only briefly.

use crate::block::KeyParts;
use crate::check::check_range;
use crate::error::Error;
use crate::key_copier::KeyCopier;
use crate::key_index::Version;
use crate::key_range::KeyRange;
use crate::pins::Pin;
use crate::store::Store;
use crate::types::{KvRef, ValueRef};
use bytes::Bytes;
use netsy_api::etcdserverpb::RangeRequest;
use netsy_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use netsy_api::ids::{Position, Revision};
use std::ops::ControlFlow;

/// Results shorter than this are not worth reallocating to release spare capacity.
const SPARE_MIN: usize = 64;

/// Caps the eightfold growth of a result vector, in elements. See `growth`.
const GROWTH_MAX: usize = 32 << 10;

/// Copying this many bytes of keys counts as scanning one key, so the budget of a step and a transaction's scan limit
/// also bound their memory. At the default limit that is more than fits into a gRPC message.
const KEY_BYTES_PER_SCAN: usize = 256;

/// The result of a range request.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RangeResult {
    /// The key-values, in the requested order.
    pub kvs: Vec<KvRef>,
    /// Whether the limit excluded further keys.
    pub more: bool,
    /// The number of keys in the range at the read revision, ignoring the limit and filters.
    pub count: i64,
    /// The store's revision when the read began, which is not necessarily the requested one.
    pub header_revision: Revision,
}

#[derive(Debug)]
struct Filters {
    mod_revision: (i64, i64),
    create_revision: (i64, i64),
}

impl Filters {
    fn of(request: &RangeRequest) -> Option<Self> {
        let r = request;
        let all = [r.min_mod_revision, r.max_mod_revision, r.min_create_revision, r.max_create_revision];
        let span = |min: i64, max: i64| (if min == 0 { i64::MIN } else { min }, if max == 0 { i64::MAX } else { max });
        all.iter().any(|bound| *bound != 0).then(|| Self {
            mod_revision: span(r.min_mod_revision, r.max_mod_revision),
            create_revision: span(r.min_create_revision, r.max_create_revision),
        })
    }

    fn accept(&self, version: &Version) -> bool {
        let within = |revision: Revision, (min, max): (i64, i64)| min <= revision.0 && revision.0 <= max;
        within(version.main, self.mod_revision) && within(version.create, self.create_revision)
    }
}

#[derive(Debug)]
struct Started {
    at: Revision,
    header: Revision,
    /// Taken by the first step that does not finish the read.
    pin: Option<Pin>,
}

/// An incremental range read.
///
/// Call [`step`](Self::step) until it returns true, then [`finish`](Self::finish). A compaction between steps does not
/// affect the result.
#[derive(Debug)]
pub struct RangeReader {
    range: KeyRange,
    requested: Option<Revision>,
    order: SortOrder,
    target: SortTarget,
    /// The client's limit.
    limit: usize,
    /// The number of keys to collect before sorting and applying the limit.
    fetch: usize,
    keys_only: bool,
    count_only: bool,
    filters: Option<Filters>,
    started: Option<Started>,
    /// Whether any collected value is only in the local database.
    has_stored: bool,
    after: Option<Box<[u8]>>,
    scanned: usize,
    collected: usize,
    count: u64,
    kvs: Vec<KvRef>,
    keys: KeyCopier,
    key_bytes: usize,
    /// A larger result is discarded. See [`Self::keep_at_most`].
    kept_bytes_max: usize,
    /// Set once the result is discarded: the number of discarded values that a sort would have read from the database.
    discarded: Option<usize>,
    done: bool,
}

impl RangeReader {
    /// Validates the request. The first step fixes the read revision, and may run under a later lock.
    pub fn new(request: &RangeRequest, store: &Store) -> Result<Self, Error> {
        let reader = Self::prepare(request)?;
        if let Some(revision) = reader.requested {
            store.check_revision(revision)?;
        }
        Ok(reader)
    }

    /// A read at `at`, which need not be visible yet, unless the request names a revision.
    pub(crate) fn fixed(request: &RangeRequest, at: Revision, header: Revision) -> Result<Self, Error> {
        let mut reader = Self::prepare(request)?;
        let at = reader.requested.unwrap_or(at);
        reader.started = Some(Started { at, header, pin: None });
        Ok(reader)
    }

    /// How many keys a valid `request` may hold in memory. A sort or a filter collects more than it returns.
    pub(crate) fn collected_max(request: &RangeRequest) -> usize {
        Self::prepare(request).map_or(usize::MAX, |reader| reader.fetch)
    }

    fn prepare(request: &RangeRequest) -> Result<Self, Error> {
        let (order, target) = check_range(request)?;
        let filters = Filters::of(request);
        let limit = usize::try_from(request.limit).ok().filter(|l| *l > 0).unwrap_or(usize::MAX);

        let in_key_order = target == SortTarget::Key && order != SortOrder::Descend;
        let sorts_whole_range = order != SortOrder::None && !in_key_order;
        let fetch = if filters.is_some() || sorts_whole_range {
            usize::MAX
        } else if in_key_order {
            limit
        } else {
            // As in etcd, a sort target without a sort order sorts only the first `limit + 1` keys.
            limit.saturating_add(1)
        };

        Ok(Self {
            range: KeyRange::new(&request.key, &request.range_end),
            requested: (request.revision > 0).then_some(Revision(request.revision)),
            order,
            target,
            limit,
            fetch: if request.count_only { 0 } else { fetch },
            keys_only: request.keys_only,
            count_only: request.count_only,
            filters,
            started: None,
            has_stored: false,
            after: None,
            scanned: 0,
            collected: 0,
            count: 0,
            kvs: Vec::new(),
            keys: KeyCopier::default(),
            key_bytes: 0,
            kept_bytes_max: usize::MAX,
            discarded: None,
            done: false,
        })
    }

    /// Scans up to `keys_budget` more keys (at least one, and fewer if they are long), and returns whether the read is
    /// complete. The caller holds the read lock.
    ///
    /// If the read revision is not fixed yet, this fixes it, and fails if it is compacted or in the future. An
    /// incomplete read pins that revision against physical compaction.
    pub fn step(&mut self, store: &Store, keys_budget: usize) -> Result<bool, Error> {
        if self.done {
            return Ok(true);
        }

        let at = self.start(store)?;

        if let Some(key) = self.range.single() {
            if let Some(version) = store.index.get(key).and_then(|versions| versions.at(at)) {
                self.count = 1;
                if self.fetch > 0 && self.filters.as_ref().is_none_or(|f| f.accept(version)) {
                    let key = Bytes::copy_from_slice(key);
                    self.collect(store, key, version);
                }
            }
            self.scanned = 1;
            self.done = true;
            return Ok(true);
        }

        let after = self.after.take();
        // The range is moved out during the scan, which borrows all of `self`.
        let range = std::mem::replace(&mut self.range, KeyRange::new(&[], &[]));
        let mut cost = 0;
        let mut stopped_at = None;

        if self.collected < self.fetch {
            self.reserve(keys_budget);
            let key_bytes_max = self.key_bytes.saturating_add(keys_budget.saturating_mul(KEY_BYTES_PER_SCAN));
            stopped_at = store.index.for_each(&range, after.as_deref(), |key, versions| {
                if let Some(version) = versions.at(at) {
                    if self.filters.as_ref().is_none_or(|f| f.accept(version)) {
                        let key = self.keys.copy(&key.parts());
                        self.collect(store, key, version);
                    }
                    self.count += 1;
                }
                cost += 1;
                let is_spent = cost >= keys_budget || self.key_bytes >= key_bytes_max;
                let stops = is_spent || self.collected == self.fetch;
                if stops { ControlFlow::Break(key.to_vec()) } else { ControlFlow::Continue(()) }
            });
        }

        // The keys past the limit are only counted.
        if self.collected == self.fetch && cost < keys_budget.max(1) {
            let after = stopped_at.as_deref().or(after.as_deref());
            let counted = store.index.count(&range, after, at, keys_budget.saturating_sub(cost));
            self.count += counted.keys as u64;
            cost += counted.cost;
            stopped_at = counted.stopped_at.map(KeyParts::to_vec);
        }

        self.range = range;
        self.scanned += cost;
        self.done = stopped_at.is_none();
        if self.done && self.kvs.capacity() > 2 * self.kvs.len().max(SPARE_MIN) {
            // `own_bytes` does not count spare capacity.
            self.kvs.shrink_to_fit();
        }

        if let Some(key) = stopped_at {
            self.after = Some(key.into());
            if let Some(started) = self.started.as_mut().filter(|s| s.pin.is_none()) {
                started.pin = Some(store.pins.pin(at));
            }
        }
        Ok(self.done)
    }

    /// Returns the read revision, which the first call fixes.
    fn start(&mut self, store: &Store) -> Result<Revision, Error> {
        if let Some(started) = &self.started {
            return Ok(started.at);
        }
        let at = self.requested.unwrap_or(store.visible.revision);
        store.check_revision(at)?;
        self.started = Some(Started { at, header: store.visible.revision, pin: None });
        Ok(at)
    }

    /// Continues the read in `store`, which has replaced the previous store. Fails if the read revision is not readable
    /// there, for example because it is compacted.
    pub fn resume_in(&mut self, store: &Store) -> Result<(), Error> {
        if let Some(started) = &mut self.started {
            store.check_revision(started.at)?;
            started.pin = Some(store.pins.pin(started.at));
        }
        Ok(())
    }

    /// Reads all, over at most `keys_max` keys, without letting go of the lock; returns the scan cost.
    pub(crate) fn step_within(&mut self, store: &Store, keys_max: usize) -> Result<usize, Error> {
        let done = self.step(store, keys_max.saturating_add(1))?;
        if done { Ok(self.scan_cost()) } else { Err(Error::TooManyOps) }
    }

    /// Reserves capacity for the next step. Plain doubling would copy a large result several times.
    fn reserve(&mut self, keys_budget: usize) {
        let wanted = keys_budget.min(self.fetch.saturating_sub(self.collected));
        if self.scanned > 0 && self.kvs.capacity() - self.kvs.len() < wanted {
            self.kvs.reserve_exact(growth(self.kvs.len(), wanted));
        }
    }

    fn collect(&mut self, store: &Store, key: Bytes, version: &Version) {
        self.collected += 1;
        self.key_bytes += key.len();
        let mut kv = KvRef {
            key,
            create_revision: version.create,
            mod_revision: version.main,
            version: version.version,
            lease: version.lease,
            value: ValueRef::Omitted,
        };
        if !self.keys_only || self.target == SortTarget::Value {
            kv.value = store.value_ref(version);
            self.has_stored |= matches!(kv.value, ValueRef::Stored(_));
        }
        self.kvs.push(kv);
        if self.discarded.is_some() || self.own_bytes() > self.kept_bytes_max {
            self.discarded = Some(self.discarded.unwrap_or(0) + self.wanted().len());
            self.kvs.clear();
        }
    }

    /// Discards the result if it exceeds `bytes`. The scan then continues only to determine its cost.
    pub(crate) fn keep_at_most(&mut self, bytes: usize) {
        self.kept_bytes_max = bytes;
    }

    /// If the result was discarded, the length that [`wanted`](Self::wanted) would have had.
    pub(crate) fn discarded(&self) -> Option<usize> {
        self.discarded
    }

    /// Starts again at the same revision if the result was discarded, and keeps all of it this time.
    pub(crate) fn restart_if_discarded(&mut self) {
        if self.discarded.take().is_some() {
            self.scanned = 0;
            self.collected = 0;
            self.count = 0;
            self.key_bytes = 0;
            self.after = None;
            self.kept_bytes_max = usize::MAX;
            self.done = false;
        }
    }

    /// Takes the keys collected since the last call, which the budgets of the steps in between bound.
    ///
    /// Requires ascending key order and no revision filter. `finish` returns the remaining keys.
    pub fn take_page(&mut self) -> Vec<KvRef> {
        std::mem::take(&mut self.kvs)
    }

    /// The memory that the result uses so far, in bytes and excluding values. Valid only if no page was taken.
    pub fn own_bytes(&self) -> usize {
        if self.discarded.is_some() { 0 } else { self.kvs.len() * size_of::<KvRef>() + self.key_bytes }
    }

    /// What [`own_bytes`](Self::own_bytes) would be if nothing had been discarded.
    pub(crate) fn collected_bytes(&self) -> usize {
        self.collected * size_of::<KvRef>() + self.key_bytes
    }

    /// The read revision, which is known after the first step.
    pub fn revision(&self) -> Option<Revision> {
        self.started.as_ref().map(|s| s.at)
    }

    /// Whether any value collected so far is only in the local database.
    pub fn has_stored(&self) -> bool {
        self.has_stored
    }

    /// The share of a transaction's scan limit used so far, in keys.
    pub(crate) fn scan_cost(&self) -> usize {
        self.scanned.max(self.key_bytes / KEY_BYTES_PER_SCAN)
    }

    /// The rows whose values must be passed to [`fill`](Self::fill) before `finish`: the uncached ones, if the request
    /// sorts by value.
    pub fn wanted(&self) -> Vec<Position> {
        if self.target != SortTarget::Value {
            return Vec::new();
        }
        let stored = self.kvs.iter().filter_map(|kv| match kv.value {
            ValueRef::Stored(at) => Some(at),
            _ => None,
        });
        stored.collect()
    }

    /// Supplies the values for [`wanted`](Self::wanted), in the same order.
    pub fn fill(&mut self, values: impl IntoIterator<Item = Bytes>) {
        let stored = self.kvs.iter_mut().filter(|kv| matches!(kv.value, ValueRef::Stored(_)));
        for (kv, value) in stored.zip(values) {
            kv.value = ValueRef::Here(value);
        }
    }

    /// Returns the result. `step` must have returned true, and the wanted values must be filled in.
    pub fn finish(mut self) -> RangeResult {
        let count = i64::try_from(self.count).unwrap_or(i64::MAX);
        let more = if self.count_only {
            false
        } else if self.fetch == usize::MAX {
            self.kvs.len() > self.limit
        } else {
            self.count > self.limit as u64
        };
        self.sort();
        if self.kvs.len() > self.limit {
            // Free the memory of the keys that are left out, which share buffers with the remaining ones.
            self.kvs.truncate(self.limit);
            self.kvs.shrink_to_fit();
            self.kvs.iter_mut().for_each(|kv| kv.key = Bytes::copy_from_slice(&kv.key));
        }
        if self.keys_only {
            for kv in &mut self.kvs {
                kv.value = ValueRef::Omitted;
            }
        }
        let header_revision = self.started.map_or(Revision(0), |s| s.header);
        RangeResult { kvs: self.kvs, more, count, header_revision }
    }

    fn sort(&mut self) {
        fn value(kv: &KvRef) -> &[u8] {
            match &kv.value {
                ValueRef::Here(bytes) => bytes,
                ValueRef::Stored(_) | ValueRef::Omitted => &[],
            }
        }
        let descend = self.order == SortOrder::Descend;
        if descend && self.target != SortTarget::Key {
            // As in etcd, ties are in ascending key order for both sort orders, which determines the keys that a limit
            // keeps. The second reversal below undoes this one.
            self.kvs.reverse();
        }
        match self.target {
            SortTarget::Key => {} // The index is already in key order.
            SortTarget::Version => self.kvs.sort_by_key(|kv| kv.version),
            SortTarget::Create => self.kvs.sort_by_key(|kv| kv.create_revision),
            SortTarget::Mod => self.kvs.sort_by_key(|kv| kv.mod_revision),
            SortTarget::Value => self.kvs.sort_by(|a, b| value(a).cmp(value(b))),
        }
        if descend {
            self.kvs.reverse();
        }
    }
}

/// The capacity to add to a vector of `len` results when `wanted` more may come. Large vectors grow by a quarter, as a
/// fixed increment would copy millions of results hundreds of times.
fn growth(len: usize, wanted: usize) -> usize {
    wanted.max(len.saturating_mul(7).min(GROWTH_MAX)).max(len / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_grows_in_proportion() {
        let mut len = 0;
        let mut capacity = 0;
        let mut copied = 0;
        while len < 10_000_000 {
            if capacity - len < 512 {
                copied += len;
                capacity = len + growth(len, 512);
            }
            len += 512;
        }
        assert!(copied < 6 * len, "{copied} copied for {len}");
        assert!(capacity < len + len / 4 + GROWTH_MAX, "room for {capacity}, {len} are there");
    }
}
