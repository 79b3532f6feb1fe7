//! Chooses the boundaries between snapshot parts.
//!
//! As in content-defined chunking, a boundary depends on a hash of the row's position. The same rows are thus split at
//! the same places whatever was added or removed elsewhere, and a snapshot can reuse most parts of its predecessor,
//! however sparse compaction has left the rows. Fixed ranges of positions would give either far too many parts or far
//! too large ones. Readers do not depend on this rule.

use netsy_api::ids::Position;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng};

/// Average uncompressed size of a part, in bytes.
pub const PART_BYTES_TARGET: usize = 8 << 20;
/// Uncompressed size at which a part always ends, in bytes. Its last row may exceed the limit.
pub const PART_BYTES_MAX: usize = 32 << 20;

/// Decides after each row whether the part ends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cutter {
    target: usize,
    bytes_min: usize,
    bytes_max: usize,
}

impl Cutter {
    /// Aims for parts of `target` uncompressed bytes, and always ends one at four times that.
    pub(crate) fn new(target: usize) -> Self {
        let target = target.clamp(1, PART_BYTES_TARGET);
        Self { target, bytes_min: target / 8, bytes_max: target * (PART_BYTES_MAX / PART_BYTES_TARGET) }
    }

    /// A size that five in six parts stay below.
    pub(crate) fn usual_bytes_max(&self) -> usize {
        2 * self.target
    }

    /// Whether the part ends after the row at `position`. `part_bytes` includes that row's `row_bytes`.
    pub(crate) fn ends(&self, position: Position, row_bytes: usize, part_bytes: usize) -> bool {
        if part_bytes >= self.bytes_max {
            return true;
        }
        if part_bytes < self.bytes_min {
            return false;
        }
        // The probability is `row_bytes / target`, and the draw depends only on the position.
        let threshold = (u64::MAX / self.target as u64).saturating_mul(row_bytes as u64);
        hash_position(position.0) <= threshold
    }
}

/// Hashes with SplitMix64, in which every output bit depends on every input bit.
fn hash_position(number: u64) -> u64 {
    SplitMix64::seed_from_u64(number).next_u64()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first and last position of each part.
    fn cut(cutter: Cutter, rows: impl Iterator<Item = (u64, usize)>) -> Vec<(u64, u64)> {
        let mut parts = Vec::new();
        let mut first = None;
        let mut bytes = 0;
        let mut last = 0;
        for (position, row_bytes) in rows {
            bytes += row_bytes;
            last = position;
            let begin = *first.get_or_insert(position);
            if cutter.ends(Position(position), row_bytes, bytes) {
                parts.push((begin, position));
                first = None;
                bytes = 0;
            }
        }
        parts.extend(first.map(|first| (first, last)));
        parts
    }

    #[test]
    fn part_size_is_near_the_target_for_any_row_size() {
        let cutter = Cutter::new(100_000);
        for row_bytes in [10, 300, 20_000, 1_000_000] {
            let rows = 40_000_000 / row_bytes;
            let parts = cut(cutter, (1..=rows as u64).map(|position| (position * 7, row_bytes))).len();
            let expected = (rows * row_bytes / 100_000).min(rows);
            assert!((expected / 2..=expected * 2).contains(&parts), "{row_bytes}: {parts} parts, not {expected}");
        }
    }

    #[test]
    fn removing_a_row_changes_only_nearby_parts() {
        let cutter = Cutter::new(10_000);
        let all = cut(cutter, (1..100_000).map(|position| (position, 100)));
        let without = cut(cutter, (1..100_000).filter(|&position| position != 50_000).map(|position| (position, 100)));
        let same = all.iter().filter(|part| without.contains(part)).count();
        assert!(same + 8 >= all.len() && all.len() > 500, "{same} of {} parts are the same", all.len());
    }
}
