//! An in-memory cache of values with a byte budget.
//!
//! A value that the local database does not have yet is never evicted. Others are evicted by the CLOCK algorithm: a
//! hand sweeps the slots and evicts the values that were not read since its last visit.

use crate::key_index::{SLOT_EMPTY, SLOT_NONE};
use bytes::Bytes;
use netsy_api::ids::Position;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};

/// The memory overhead of a value: its slot, its allocation header and its reference count.
const SLOT_OVERHEAD_BYTES: usize = 96;
/// The most slots that one eviction pass visits, plus those that [`HAND_STEP_BYTES`] allows.
const HAND_STEPS_MAX: usize = 64;
/// An insert may visit one more slot for each this many bytes of its value, because a large value displaces many small
/// ones, whose empty slots remain. The hand then completes a sweep for each quarter of the budget that is inserted.
const HAND_STEP_BYTES: usize = SLOT_OVERHEAD_BYTES / 4;

/// The cache. The key index refers to a value by its slot and the position of its row.
#[derive(Debug)]
pub(crate) struct ValueCache {
    /// The row position of each slot's value; 0 for a free slot. A different position means that the value was evicted.
    /// Kept apart from the values, so that a miss is cheap.
    positions: Vec<Position>,
    values: Vec<Bytes>,
    /// The reference bits: whether each value was read since the hand's last visit.
    read: Vec<AtomicBool>,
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
            read: Vec::new(),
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
        let read = self.read.get(at)?;
        if !read.load(Ordering::Relaxed) {
            read.store(true, Ordering::Relaxed);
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
            self.read.push(AtomicBool::new(false));
            (self.positions.len() - 1) as u32
        });
        self.positions[at as usize] = position;
        self.values[at as usize] = bytes;
        *self.read[at as usize].get_mut() = false;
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

    fn evict(&mut self, steps_max: usize) {
        let mut steps = 0;
        while self.bytes > self.bytes_max && steps < steps_max {
            steps += 1;
            if self.hand >= self.positions.len() {
                self.hand = 0;
            }
            let at = self.hand;
            self.hand += 1;
            let Some(&position) = self.positions.get(at) else { return };
            if position.0 == 0 || position > self.written_through || std::mem::take(self.read[at].get_mut()) {
                continue;
            }
            self.remove(at as u32, position);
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
