//! A small sorted map with prefix compression: the keys' common prefix is stored once, and their suffixes ("rests") are
//! concatenated.
//!
//! ```text
//! prefix | heads: each suffix's first bytes and length, as a u64 | ends: where each suffix ends | suffixes | items
//! ```
//!
//! A search compares the contiguous `heads`, and reads suffixes only to break ties between long ones.

use crate::key_index::Tally;
use std::cmp::Ordering;

/// A block is split when its suffixes exceed this size, so that an insert does not move many long keys.
pub(crate) const BLOCK_BYTES_MAX: usize = 8 << 10;

/// A sorted, prefix-compressed map from keys to `T`.
#[derive(Debug)]
pub(crate) struct Block<T> {
    prefix: Box<[u8]>,
    heads: Vec<u64>,
    ends: Vec<u32>,
    suffixes: Vec<u8>,
    items: Vec<T>,
    /// Maintained by the key index.
    pub(crate) tally: Tally,
}

/// A key in a block.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyParts<'a> {
    prefix: &'a [u8],
    suffix: &'a [u8],
}

impl KeyParts<'_> {
    pub(crate) fn len(&self) -> usize {
        self.prefix.len() + self.suffix.len()
    }

    /// The key's prefix and suffix.
    pub(crate) fn parts(&self) -> [&[u8]; 2] {
        [self.prefix, self.suffix]
    }

    pub(crate) fn to_vec(self) -> Vec<u8> {
        self.parts().concat()
    }
}

/// Packs a suffix's first 7 bytes and its length, capped at 8, into a number that preserves the sort order. It
/// identifies a suffix of up to 7 bytes exactly.
fn head(suffix: &[u8]) -> u64 {
    let mut bytes = [0; 8];
    let len = suffix.len().min(7);
    bytes[..len].copy_from_slice(&suffix[..len]);
    bytes[7] = suffix.len().min(8) as u8;
    u64::from_be_bytes(bytes)
}

fn shared_len(a: &[u8], b: &[u8]) -> usize {
    // Keys can share kilobytes, so compare words first.
    let words = a.as_chunks::<8>().0.iter().zip(b.as_chunks::<8>().0).take_while(|(a, b)| a == b).count();
    let start = 8 * words;
    start + a[start..].iter().zip(&b[start..]).take_while(|(a, b)| a == b).count()
}

/// Reserves capacity in small increments. Most blocks are long-lived, and doubling would waste a quarter of the memory.
fn reserve<T>(list: &mut Vec<T>, more: usize) {
    if list.capacity() - list.len() < more {
        list.reserve_exact(more.max(4 + list.len() / 8));
    }
}

impl<T> Block<T> {
    pub(crate) fn new() -> Self {
        Self {
            prefix: Box::default(),
            heads: vec![],
            ends: vec![],
            suffixes: vec![],
            items: vec![],
            tally: Tally::default(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.items.len()
    }

    pub(crate) fn item(&self, at: usize) -> Option<&T> {
        self.items.get(at)
    }

    pub(crate) fn items(&self) -> &[T] {
        &self.items
    }

    pub(crate) fn item_mut(&mut self, at: usize) -> Option<&mut T> {
        self.items.get_mut(at)
    }

    /// Whether the block should be split. A block with one key never is.
    pub(crate) fn needs_split(&self, len_max: usize) -> bool {
        self.len() > len_max || (self.len() > 1 && self.suffixes.len() > BLOCK_BYTES_MAX)
    }

    fn suffix(&self, at: usize) -> &[u8] {
        let start = if at == 0 { 0 } else { self.ends[at - 1] as usize };
        &self.suffixes[start..self.ends[at] as usize]
    }

    /// The key at index `at`, which must exist.
    pub(crate) fn key(&self, at: usize) -> KeyParts<'_> {
        KeyParts { prefix: &self.prefix, suffix: self.suffix(at) }
    }

    /// The index of `key`, or its insertion point, as in `binary_search`.
    pub(crate) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let shared = self.prefix.len().min(key.len());
        match self.prefix[..].cmp(&key[..shared]) {
            Ordering::Less => return Err(self.len()),
            Ordering::Greater => return Err(0),
            Ordering::Equal => {}
        }

        let suffix = &key[shared..];
        let wanted = head(suffix);
        let mut low = self.heads.partition_point(|h| *h < wanted);
        // A head identifies a suffix of up to 7 bytes exactly, so no bytes need comparing.
        if suffix.len() < 8 {
            return if self.heads.get(low) == Some(&wanted) { Ok(low) } else { Err(low) };
        }

        let mut high = low;
        while high < self.heads.len() && self.heads[high] == wanted {
            high += 1;
        }
        while low < high {
            let middle = low.midpoint(high);
            match self.suffix(middle).cmp(suffix) {
                Ordering::Less => low = middle + 1,
                Ordering::Greater => high = middle,
                Ordering::Equal => return Ok(middle),
            }
        }
        Err(low)
    }

    /// Inserts a key at the index that `find` returned.
    pub(crate) fn insert(&mut self, at: usize, key: &[u8], item: T) {
        if self.items.is_empty() {
            self.prefix = key.into();
        } else {
            let shared = shared_len(&self.prefix, key);
            if shared < self.prefix.len() {
                self.shorten_prefix(shared);
            }
        }

        let suffix = &key[self.prefix.len()..];
        let start = if at == 0 { 0 } else { self.ends[at - 1] as usize };
        reserve(&mut self.suffixes, suffix.len());
        let old_len = self.suffixes.len();
        self.suffixes.resize(old_len + suffix.len(), 0);
        self.suffixes.copy_within(start..old_len, start + suffix.len());
        self.suffixes[start..start + suffix.len()].copy_from_slice(suffix);

        for end in &mut self.ends[at..] {
            *end += suffix.len() as u32;
        }
        reserve(&mut self.ends, 1);
        self.ends.insert(at, (start + suffix.len()) as u32);

        reserve(&mut self.heads, 1);
        self.heads.insert(at, head(suffix));
        reserve(&mut self.items, 1);
        self.items.insert(at, item);
    }

    /// Removes the entry at index `at`, which must exist.
    pub(crate) fn remove(&mut self, at: usize) -> T {
        let start = if at == 0 { 0 } else { self.ends[at - 1] as usize };
        let end = self.ends[at] as usize;
        self.suffixes.drain(start..end);
        self.ends.remove(at);
        for later in &mut self.ends[at..] {
            *later -= (end - start) as u32;
        }
        self.heads.remove(at);
        self.items.remove(at)
    }

    /// Moves the entries from `at` on into a new block.
    pub(crate) fn split_off(&mut self, at: usize) -> Self {
        let mut other = Self::new();
        let cut = if at == 0 { 0 } else { self.ends[at - 1] as usize };
        other.suffixes = self.suffixes.split_off(cut);
        other.ends = self.ends.split_off(at).into_iter().map(|end| end - cut as u32).collect();
        other.heads = self.heads.split_off(at);
        other.items = self.items.split_off(at);
        other.prefix = self.prefix.clone();
        self.lengthen_prefix();
        other.lengthen_prefix();
        self.shrink();
        other
    }

    /// Appends `next`, whose keys must all be greater than this block's.
    pub(crate) fn append(&mut self, mut next: Self) {
        if self.items.is_empty() {
            *self = next;
            return;
        }
        let shared = shared_len(&self.prefix, &next.prefix);
        self.shorten_prefix(shared);
        next.shorten_prefix(shared);
        let offset = self.suffixes.len() as u32;
        self.suffixes.append(&mut next.suffixes);
        self.ends.extend(next.ends.iter().map(|end| end + offset));
        self.heads.append(&mut next.heads);
        self.items.append(&mut next.items);
        self.shrink();
    }

    /// Moves the content into new allocations.
    pub(crate) fn reallocate(&mut self)
    where
        T: Copy,
    {
        self.prefix = self.prefix.clone();
        self.heads = self.heads.clone();
        self.ends = self.ends.clone();
        self.suffixes = self.suffixes.clone();
        self.items = self.items.clone();
    }

    fn shrink(&mut self) {
        self.suffixes.shrink_to_fit();
        self.ends.shrink_to_fit();
        self.heads.shrink_to_fit();
        self.items.shrink_to_fit();
    }

    fn shorten_prefix(&mut self, len: usize) {
        if len < self.prefix.len() {
            let moved = self.prefix[len..].to_vec();
            self.prefix = self.prefix[..len].into();
            self.set_suffixes(|suffix, suffixes| {
                suffixes.extend_from_slice(&moved);
                suffixes.extend_from_slice(suffix);
            });
        }
    }

    /// Moves the suffixes' common prefix into `prefix`.
    fn lengthen_prefix(&mut self) {
        if self.items.is_empty() {
            return;
        }
        let shared = shared_len(self.suffix(0), self.suffix(self.len() - 1));
        if shared > 0 {
            self.prefix = [&self.prefix, &self.suffix(0)[..shared]].concat().into();
            self.set_suffixes(|suffix, suffixes| suffixes.extend_from_slice(&suffix[shared..]));
        }
    }

    fn set_suffixes(&mut self, write: impl Fn(&[u8], &mut Vec<u8>)) {
        let mut suffixes = Vec::new();
        let mut ends = Vec::with_capacity(self.len());
        for at in 0..self.len() {
            let start = suffixes.len();
            write(self.suffix(at), &mut suffixes);
            self.heads[at] = head(&suffixes[start..]);
            ends.push(suffixes.len() as u32);
        }
        suffixes.shrink_to_fit();
        self.suffixes = suffixes;
        self.ends = ends;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    fn contents(block: &Block<u32>) -> Vec<(Vec<u8>, u32)> {
        (0..block.len()).map(|at| (block.key(at).to_vec(), block.items[at])).collect()
    }

    #[test]
    fn matches_a_map_model() {
        let mut block = Block::new();
        let mut map = BTreeMap::new();
        let mut random = 7u32;
        for round in 0..3_000u32 {
            random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            let digits = ["", "\0", "\0\0", "1", "12", "1\0"][random as usize >> 8 & 3];
            let long = if random >> 12 & 3 == 0 { "a long beginning of a key / " } else { "a long" };
            let key = format!("{long}{}{digits}", random >> 16 & 31).into_bytes();
            match (block.find(&key), map.contains_key(&key)) {
                (Ok(at), true) if random & 1 == 0 => {
                    assert_eq!(Some(block.remove(at)), map.remove(&key));
                }
                (Ok(at), true) => assert_eq!(block.item(at), map.get(&key)),
                (Err(at), false) => {
                    block.insert(at, &key, round);
                    map.insert(key, round);
                }
                other => panic!("{key:?}: {other:?}"),
            }
            if random >> 4 & 63 == 0 {
                let at = random as usize % (block.len() + 1);
                let tail = block.split_off(at);
                assert!((0..at).all(|n| tail.len() == 0 || block.key(n).to_vec() < tail.key(0).to_vec()));
                block.append(tail);
            }
            assert!(contents(&block).into_iter().eq(map.clone()));
        }
    }
}
