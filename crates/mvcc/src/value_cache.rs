//! An in-memory cache of values with a byte budget.
//!
//! A value that the local database does not have yet is never evicted. Others are evicted by the CLOCK algorithm: a
//! hand sweeps the slots and evicts the values that were not read since its last visit. That happens only above the
//! budget. Below it, [`ValueCache::evict_unused`] returns the memory of values that nobody uses.

use crate::key_index::{SLOT_EMPTY, SLOT_NONE};
use bytes::Bytes;
use netsy_api::ids::Position;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU8, Ordering};

/// The memory overhead of a value: its slot, its allocation header and its reference count.
const SLOT_OVERHEAD_BYTES: usize = 96;
/// The most slots that one eviction pass visits, plus those that [`HAND_STEP_BYTES`] allows.
const HAND_STEPS_MAX: usize = 64;
/// An insert may visit one more slot for each this many bytes of its value, because a large value displaces many small
/// ones, whose empty slots remain. The hand then completes a sweep for each quarter of the budget that is inserted.
const HAND_STEP_BYTES: usize = SLOT_OVERHEAD_BYTES / 4;
/// A smaller cache is not swept, so a small database is served from memory alone. A sweep does not stop at this size,
/// because the values that it left would be scattered, and keep most of the allocator's pages in use.
const SWEPT_BYTES_MIN: usize = 8 << 20;
/// The slots that one step of [`ValueCache::evict_unused`] visits.
const SWEEP_STEP_SLOTS: usize = 2048;

/// A slot's mark: its value was read since the hand's last visit.
const READ: u8 = 1;
/// A slot's mark: its value was inserted or read since the last sweep for unused values.
const USED: u8 = 2;

/// The cache. The key index refers to a value by its slot and the position of its row.
#[derive(Debug)]
pub(crate) struct ValueCache {
    /// The row position of each slot's value; 0 for a free slot. A different position means that the value was evicted.
    /// Kept apart from the values, so that a miss is cheap.
    positions: Vec<Position>,
    values: Vec<Bytes>,
    /// The bits [`READ`] and [`USED`] of each slot.
    marks: Vec<AtomicU8>,
    free: Vec<u32>,
    hand: usize,
    bytes: usize,
    bytes_max: usize,
    /// The local database has the rows up to this position.
    written_through: Position,
    /// Superseded values, as (position of the superseding row, slot, position), in ascending order. Each is kept until
    /// the superseding row is stored, because readers at the committed state still need it.
    superseded: VecDeque<(Position, u32, Position)>,
}

impl ValueCache {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            positions: Vec::new(),
            values: Vec::new(),
            marks: Vec::new(),
            free: Vec::new(),
            hand: 0,
            bytes: 0,
            bytes_max,
            written_through: Position(0),
            superseded: VecDeque::new(),
        }
    }

    /// Bytes held, overhead included.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn has_space(&self, value_bytes: usize) -> bool {
        self.bytes + value_bytes + SLOT_OVERHEAD_BYTES <= self.bytes_max
    }

    /// The value of the row at `position`, if `slot` still holds it.
    pub(crate) fn get(&self, slot: u32, position: Position) -> Option<Bytes> {
        if slot == SLOT_EMPTY {
            return Some(Bytes::new());
        }
        let at = slot as usize;
        if self.positions.get(at) != Some(&position) {
            return None;
        }
        let marks = self.marks.get(at)?;
        if marks.load(Ordering::Relaxed) != READ | USED {
            marks.store(READ | USED, Ordering::Relaxed);
        }
        self.values.get(at).cloned()
    }

    /// Inserts a value and returns its slot. The value must not be a slice of a larger allocation.
    pub(crate) fn insert(&mut self, position: Position, bytes: Bytes) -> u32 {
        if bytes.is_empty() {
            return SLOT_EMPTY;
        }
        if self.free.is_empty() && self.positions.len() >= SLOT_EMPTY as usize {
            // All four billion slot numbers are in use.
            return SLOT_NONE;
        }
        let steps_max = HAND_STEPS_MAX + bytes.len() / HAND_STEP_BYTES;
        self.bytes += bytes.len() + SLOT_OVERHEAD_BYTES;
        let at = self.free.pop().unwrap_or_else(|| {
            self.positions.push(Position(0));
            self.values.push(Bytes::new());
            self.marks.push(AtomicU8::new(0));
            (self.positions.len() - 1) as u32
        });
        self.positions[at as usize] = position;
        self.values[at as usize] = bytes;
        *self.marks[at as usize].get_mut() = USED;
        self.evict(steps_max);
        at
    }

    /// Records that the row at `by` superseded the value in `slot`.
    pub(crate) fn supersede(&mut self, slot: u32, position: Position, by: Position) {
        if position.0 != 0 && self.positions.get(slot as usize) == Some(&position) {
            self.superseded.push_back((by, slot, position));
        }
    }

    /// Removes the value of the row at `position`, if `slot` still holds it.
    pub(crate) fn remove(&mut self, slot: u32, position: Position) {
        if position.0 == 0 || self.positions.get(slot as usize) != Some(&position) {
            return;
        }
        self.positions[slot as usize] = Position(0);
        let old = std::mem::take(&mut self.values[slot as usize]);
        self.bytes -= old.len() + SLOT_OVERHEAD_BYTES;
        self.free.push(slot);
    }

    pub(crate) fn written_through(&self) -> Position {
        self.written_through
    }

    /// Records that the local database has the rows up to `position`.
    pub(crate) fn set_written_through(&mut self, position: Position) {
        self.written_through = self.written_through.max(position);
        while let Some(&(by, slot, of)) = self.superseded.front()
            && by <= self.written_through
        {
            self.superseded.pop_front();
            self.remove(slot, of);
        }
        self.evict(HAND_STEPS_MAX);
    }

    /// Records that the rows after `last` were rolled back. Their positions will be reused.
    pub(crate) fn roll_back(&mut self, last: Position) {
        self.written_through = self.written_through.min(last);
        while self.superseded.back().is_some_and(|&(by, _, _)| by > last) {
            self.superseded.pop_back();
        }
    }

    /// Takes one step of a sweep that evicts the values that were neither inserted nor read since the previous sweep.
    /// A sweep begins at slot 0. Returns the next step's `first_slot`, unless the sweep is complete.
    pub(crate) fn evict_unused(&mut self, first_slot: usize) -> Option<usize> {
        if first_slot == 0 && self.bytes < SWEPT_BYTES_MIN {
            return None;
        }

        let end = self.positions.len().min(first_slot + SWEEP_STEP_SLOTS);
        for at in first_slot..end {
            self.evict_unless_marked(at, USED);
        }
        (end < self.positions.len()).then_some(end)
    }

    fn evict(&mut self, steps_max: usize) {
        let mut steps = 0;
        while self.bytes > self.bytes_max && steps < steps_max {
            steps += 1;
            if self.hand >= self.positions.len() {
                self.hand = 0;
            }
            let at = self.hand;
            self.hand += 1;
            if at >= self.positions.len() {
                return;
            }
            self.evict_unless_marked(at, READ);
        }
    }

    /// Evicts the slot's value, unless the local database lacks it or it has this mark, which is then cleared.
    fn evict_unless_marked(&mut self, at: usize, mark: u8) {
        let position = self.positions[at];
        if position > self.written_through {
            return;
        }

        let marks = self.marks[at].get_mut();
        if *marks & mark == 0 {
            self.remove(at as u32, position);
        } else {
            *marks &= !mark;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_written_values_are_evicted_and_stale_slots_do_not_match() {
        let mut cache = ValueCache::new(3 * (100 + SLOT_OVERHEAD_BYTES));
        let value = |n: u8| Bytes::from(vec![n; 100]);
        let slots: Vec<u32> = (1..=5).map(|n| cache.insert(Position(n), value(n as u8))).collect();
        for (n, slot) in (1u64..=5).zip(&slots) {
            assert_eq!(cache.get(*slot, Position(n)), Some(value(n as u8)), "nothing is written yet");
        }
        cache.set_written_through(Position(3));
        cache.set_written_through(Position(3));
        assert!(cache.bytes() <= 3 * (100 + SLOT_OVERHEAD_BYTES));
        assert!(cache.get(slots[3], Position(4)).is_some() && cache.get(slots[4], Position(5)).is_some());
        let reused = cache.insert(Position(6), value(6));
        assert!(slots.iter().zip(1u64..).all(|(s, n)| *s != reused || cache.get(*s, Position(n)).is_none()));
    }

    #[test]
    fn large_values_after_many_small_ones_keep_to_the_budget() {
        let bytes_max = 4 << 20;
        let mut cache = ValueCache::new(bytes_max);
        for n in 1..=50_200 {
            let value_bytes = if n <= 50_000 { 10 } else { 256 << 10 };
            cache.insert(Position(n), Bytes::from(vec![0u8; value_bytes]));
            cache.set_written_through(Position(n));
            assert!(cache.bytes() <= bytes_max + bytes_max / 4, "{} bytes after {n} values", cache.bytes());
        }
    }

    #[test]
    fn a_sweep_evicts_stored_values_that_nobody_used_since_the_previous_one() {
        const VALUES: u64 = 5_000;
        const VALUE_BYTES: usize = 4096;
        let mut cache = ValueCache::new(64 << 20);
        let slots: Vec<u32> = (1..=VALUES).map(|n| cache.insert(Position(n), vec![0; VALUE_BYTES].into())).collect();
        let is_cached = |cache: &ValueCache, n: u64| cache.get(slots[n as usize - 1], Position(n)).is_some();
        let sweep = |cache: &mut ValueCache| {
            std::iter::successors(Some(0), |&slot| cache.evict_unused(slot)).for_each(drop);
        };

        let full = cache.bytes();
        sweep(&mut cache);
        sweep(&mut cache);
        assert_eq!(cache.bytes(), full, "the database has none of them");

        cache.set_written_through(Position(VALUES));
        sweep(&mut cache);
        assert_eq!(cache.bytes(), full, "they are new");

        assert!(is_cached(&cache, 2));
        sweep(&mut cache);
        assert_eq!(cache.bytes(), VALUE_BYTES + SLOT_OVERHEAD_BYTES);

        sweep(&mut cache);
        sweep(&mut cache);
        assert!(is_cached(&cache, 2), "a small cache is not swept");
    }

    #[test]
    fn superseded_values_stay_until_their_successor_is_written() {
        let mut cache = ValueCache::new(1 << 20);
        let slot = cache.insert(Position(1), Bytes::from_static(b"old"));
        cache.supersede(slot, Position(1), Position(2));
        cache.set_written_through(Position(1));
        assert!(cache.get(slot, Position(1)).is_some());
        cache.set_written_through(Position(2));
        assert!(cache.get(slot, Position(1)).is_none());
        assert_eq!(cache.bytes(), 0);
    }
}
