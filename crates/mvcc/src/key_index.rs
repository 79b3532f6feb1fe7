//! The in-memory index of every key and its versions, in key order. It corresponds to etcd's `treeIndex`.
//!
//! # Terms
//!
//! - A *version* is one put or delete of a key. It holds the metadata, and the *position* of the row that has the
//!   value.
//! - A *tombstone* is the version that a delete creates. Its version number is 0.
//! - A key is *live* at a revision if its last version up to that revision is not a tombstone.
//! - A key's *history* is all its versions but the newest.
//! - The *floor* is the revision that a compaction keeps readable.
//!
//! # Example
//!
//! A key is put at revisions 2 and 4, deleted at 5, and put again at 7:
//!
//! ```text
//! main (mod revision)   2   4   5   7
//! create                2   2   0   7
//! version               1   2   0   1
//! ```
//!
//! A read returns the last version up to its revision. A read at 3 gets the put of revision 2, and reads at 5 and 6
//! find nothing. Compaction keeps what reads and watches at the floor or above can see:
//!
//! ```text
//! floor 4   keeps 4, 5, 7   a read at 4 needs the put
//! floor 5   keeps 5, 7      a watch from 5 needs the delete event
//! floor 6   keeps 7         without the last put, the key would leave the index
//! ```
//!
//! # Layout
//!
//! The index is a tree of three levels: a list of branches, each a block of leaves, each a block of keys. Blocks are
//! prefix-compressed, so a key costs little more than its versions, and adjacent keys are adjacent in memory. A leaf
//! holds each key's newest version; histories are stored separately.

mod count;

pub(crate) use count::Tally;

use crate::block::{Block, KeyParts};
use crate::key_range::KeyRange;
use netsy_api::ids::{LeaseId, Position, Revision};
use std::collections::VecDeque;
use std::ops::ControlFlow;

/// The [`Version::slot`] of a value that is not cached.
pub(crate) const SLOT_NONE: u32 = u32::MAX;
/// The [`Version::slot`] of an empty value.
pub(crate) const SLOT_EMPTY: u32 = u32::MAX - 1;
/// The most keys in a leaf.
const LEAF_KEYS_MAX: usize = if cfg!(test) { 6 } else { 32 };
/// A leaf with fewer keys is merged with the next, if together they fill at most three quarters of a leaf.
const LEAF_KEYS_MIN: usize = LEAF_KEYS_MAX / 4;
/// The most leaves in a branch.
const BRANCH_LEAVES_MAX: usize = if cfg!(test) { 4 } else { 256 };
/// The most versions that one compaction step removes (plus at most one), as a single key may have millions.
const STEP_VERSIONS_MAX: usize = if cfg!(test) { 5 } else { 4096 };
const NO_HISTORY: u32 = u32::MAX;

/// One version of a key: a put or a tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Version {
    pub position: Position,
    pub(crate) main: Revision,
    pub(crate) create: Revision,
    /// The number of puts since the key was created; 0 marks a tombstone.
    pub(crate) version: i64,
    pub(crate) lease: LeaseId,
    /// The cache slot that held the value, which may since have been evicted.
    pub(crate) slot: u32,
    /// In a key's newest version, the index of its history in [`Histories`]. It is here because it fits in the padding.
    history: u32,
}

impl Version {
    pub(crate) fn put(position: Position, main: Revision, lease: LeaseId) -> Self {
        Self { position, main, create: main, version: 1, lease, slot: SLOT_NONE, history: NO_HISTORY }
    }

    pub(crate) fn delete(position: Position, main: Revision) -> Self {
        Self { create: Revision(0), version: 0, ..Self::put(position, main, LeaseId(0)) }
    }

    pub(crate) fn is_live(&self) -> bool {
        self.version != 0
    }
}

/// The history of each key that has one, oldest version first.
#[derive(Debug, Default)]
struct Histories {
    lists: Vec<VecDeque<Version>>,
    free: Vec<u32>,
}

/// What remains of a key after a compaction step.
enum Remaining {
    Nothing,
    /// Only versions that are still readable.
    Readable,
    /// Also versions that a further step must remove.
    Removable,
}

impl Histories {
    /// The last version before `newest` that satisfies `counts`, which must also hold for all earlier versions.
    fn last(&self, newest: &Version, counts: impl Fn(&Version) -> bool) -> Option<&Version> {
        let list = self.lists.get(newest.history as usize)?;
        list.get(list.partition_point(counts).checked_sub(1)?)
    }

    /// Replaces `newest` with `next`, and appends the old version to the history.
    fn push(&mut self, newest: &mut Version, next: Version) {
        let mut before = std::mem::replace(newest, next);
        newest.history = std::mem::replace(&mut before.history, NO_HISTORY);
        match self.lists.get_mut(newest.history as usize) {
            Some(list) => list.push_back(before),
            None => {
                let list = VecDeque::from([before]);
                newest.history = match self.free.pop() {
                    Some(at) => {
                        self.lists[at as usize] = list;
                        at
                    }
                    None => {
                        self.lists.push(list);
                        (self.lists.len() - 1) as u32
                    }
                };
            }
        }
    }

    /// Replaces `newest` with the version before it. Returns false if there is none.
    fn pop(&mut self, newest: &mut Version) -> bool {
        let at = newest.history;
        let Some(mut before) = self.lists.get_mut(at as usize).and_then(VecDeque::pop_back) else { return false };
        before.history = at;
        *newest = before;
        self.shrink(newest);
        true
    }

    /// Frees an empty history, or shrinks one with excess capacity.
    fn shrink(&mut self, newest: &mut Version) {
        let Some(list) = self.lists.get_mut(newest.history as usize) else { return };
        if list.is_empty() {
            *list = VecDeque::new();
            self.free.push(newest.history);
            newest.history = NO_HISTORY;
        } else if list.capacity() > 2 * list.len() {
            list.shrink_to_fit();
        }
    }

    /// Removes the versions that nothing at `floor` or above can see, oldest first, and at most `older_max` from the
    /// history.
    ///
    /// As in etcd, it keeps all versions above `floor` and the last one up to it, unless that is a tombstone below
    /// `floor`. A tombstone exactly at `floor` stays, because a watch from that revision must get the delete event.
    fn compact(
        &mut self,
        newest: &mut Version,
        floor: Revision,
        older_max: usize,
        mut dropped: impl FnMut(&Version),
    ) -> Remaining {
        let is_removable = |v: &Version| !v.is_live() && v.main < floor;

        if let Some(history) = self.lists.get_mut(newest.history as usize) {
            let up_to_floor = history.partition_point(|v| v.main <= floor);
            let keep_from = if newest.main <= floor {
                history.len()
            } else {
                // Keep the last version up to the floor, unless it is a removable tombstone.
                up_to_floor.saturating_sub(1) + usize::from(up_to_floor > 0 && is_removable(&history[up_to_floor - 1]))
            };
            history.drain(..keep_from.min(older_max)).for_each(|version| dropped(&version));
            if keep_from > older_max {
                return Remaining::Removable;
            }
            self.shrink(newest);
        }

        if newest.history == NO_HISTORY && is_removable(newest) {
            dropped(newest);
            return Remaining::Nothing;
        }
        Remaining::Readable
    }
}

/// The versions of a key.
#[derive(Clone, Copy)]
pub(crate) struct Versions<'a> {
    newest: &'a Version,
    histories: &'a Histories,
}

impl<'a> Versions<'a> {
    pub(crate) fn newest(&self) -> &'a Version {
        self.newest
    }

    /// All of them, oldest first.
    pub(crate) fn all(self) -> impl Iterator<Item = &'a Version> {
        self.histories.lists.get(self.newest.history as usize).into_iter().flatten().chain([self.newest])
    }

    /// Those at `revision` or later, oldest first.
    pub(crate) fn since(self, revision: Revision) -> impl Iterator<Item = &'a Version> {
        // Most keys have none, which the leaf shows without a look at the history.
        let newest = Some(self.newest).filter(|newest| newest.main >= revision);
        let history = newest.and_then(|newest| self.histories.lists.get(newest.history as usize));
        let older = history.map(|list| list.range(list.partition_point(|v| v.main < revision)..));
        older.into_iter().flatten().chain(newest)
    }

    /// The version that a read at `revision` returns, if the key is live then.
    pub(crate) fn at(&self, revision: Revision) -> Option<&'a Version> {
        let version = if self.newest.main <= revision {
            self.newest
        } else {
            self.histories.last(self.newest, |v| v.main <= revision)?
        };
        Some(version).filter(|v| v.is_live())
    }

    /// The last version before `position`, unless it is a tombstone.
    pub(crate) fn before(&self, position: Position) -> Option<&'a Version> {
        let version = if self.newest.position < position {
            self.newest
        } else {
            self.histories.last(self.newest, |v| v.position < position)?
        };
        Some(version).filter(|v| v.is_live())
    }
}

type Leaf = Block<Version>;

/// Leaves by separator key. A separator is at most its leaf's first key, and greater than all keys of the previous
/// leaf. The first leaf also takes keys below its separator.
#[derive(Debug)]
struct Branch {
    /// The branch's separator key; empty for the first branch.
    start: Box<[u8]>,
    leaves: Block<Leaf>,
}

/// The index of all keys. No leaf or branch is ever empty.
#[derive(Debug, Default)]
pub(crate) struct KeyIndex {
    branches: Vec<Branch>,
    histories: Histories,
    keys: usize,
    /// Where the last write went. Range deletes, revokes and loads write adjacent keys. It may be stale.
    last_written: LeafLocation,
}

/// The location of a leaf.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct LeafLocation {
    branch: usize,
    leaf: usize,
}

impl KeyIndex {
    /// Allocates the leaves of the branch with this number again. Returns false if there is no such branch.
    pub(crate) fn repack_branch(&mut self, number: usize) -> bool {
        let Some(branch) = self.branches.get_mut(number) else { return false };
        for at in 0..branch.leaves.len() {
            if let Some(leaf) = branch.leaves.item_mut(at) {
                leaf.reallocate();
            }
        }
        true
    }

    fn find_leaf(&self, key: &[u8]) -> Option<LeafLocation> {
        let branch = self.branches.partition_point(|b| *b.start <= *key).saturating_sub(1);
        let leaf = match self.branches.get(branch)?.leaves.find(key) {
            Ok(at) => at,
            Err(at) => at.saturating_sub(1),
        };
        Some(LeafLocation { branch, leaf })
    }

    /// The leaf of a key that is about to be written, and what [`Block::find`] returns there.
    fn seek(&mut self, key: &[u8]) -> Option<(LeafLocation, Result<usize, usize>)> {
        let last = self.last_written;
        if let Some(leaf) = self.leaf(last) {
            let found = leaf.find(key);
            // A key beyond either end of the leaf may belong to a neighbour.
            let is_inside = |at: usize| at > 0 && (at < leaf.len() || self.next_leaf(last).is_none());
            if found.err().is_none_or(is_inside) {
                return Some((last, found));
            }
        }

        let location = self.find_leaf(key)?;
        self.last_written = location;
        Some((location, self.leaf(location)?.find(key)))
    }

    fn leaf(&self, location: LeafLocation) -> Option<&Leaf> {
        self.branches.get(location.branch)?.leaves.item(location.leaf)
    }

    fn leaf_mut(&mut self, location: LeafLocation) -> Option<&mut Leaf> {
        self.branches.get_mut(location.branch)?.leaves.item_mut(location.leaf)
    }

    fn next_leaf(&self, location: LeafLocation) -> Option<LeafLocation> {
        let branch = self.branches.get(location.branch)?;
        if location.leaf + 1 < branch.leaves.len() {
            return Some(LeafLocation { leaf: location.leaf + 1, ..location });
        }
        Some(LeafLocation { branch: location.branch + 1, leaf: 0 }).filter(|p| p.branch < self.branches.len())
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<Versions<'_>> {
        let leaf = self.leaf(self.find_leaf(key)?)?;
        let newest = leaf.item(leaf.find(key).ok()?)?;
        Some(Versions { newest, histories: &self.histories })
    }

    /// The newest version of a key.
    pub(crate) fn newest_mut(&mut self, key: &[u8]) -> Option<&mut Version> {
        let (location, found) = self.seek(key)?;
        self.leaf_mut(location)?.item_mut(found.ok()?)
    }

    /// The number of keys, including deleted ones that compaction has not removed.
    pub(crate) fn len(&self) -> usize {
        self.keys
    }

    /// Keys whose newest version is not a tombstone.
    pub(crate) fn live_len(&self) -> usize {
        self.branches.iter().map(|branch| branch.leaves.tally.live()).sum()
    }

    /// Appends a version to a key and returns the previous one. `finish` can first update the new version from it.
    pub(crate) fn push(
        &mut self,
        key: &[u8],
        mut version: Version,
        finish: impl FnOnce(&mut Version, Option<&Version>),
    ) -> Option<Version> {
        let Some((location, search)) = self.seek(key) else {
            // The index is empty.
            finish(&mut version, None);
            let mut leaf = Leaf::new();
            let mut leaves = Block::new();
            leaf.insert(0, key, version);
            leaves.insert(0, key, leaf);
            self.branches.push(Branch { start: Box::default(), leaves });
            self.keys = 1;
            self.update_tallies(LeafLocation { branch: 0, leaf: 0 }, None, Some(&version));
            return None;
        };

        let leaf = self.branches[location.branch].leaves.item_mut(location.leaf)?;
        match search {
            Ok(at) => {
                let newest = leaf.item_mut(at)?;
                let before = *newest;
                finish(&mut version, Some(&before));
                self.histories.push(newest, version);
                self.update_tallies(location, Some(&before), Some(&version));
                Some(before)
            }
            Err(at) => {
                finish(&mut version, None);
                leaf.insert(at, key, version);
                self.keys += 1;
                self.update_tallies(location, None, Some(&version));
                self.split_leaf(location);
                None
            }
        }
    }

    /// Splits the leaf if it is too large, and then its branch if that is.
    fn split_leaf(&mut self, location: LeafLocation) {
        let Some(branch) = self.branches.get_mut(location.branch) else { return };
        let is_last_leaf = location.leaf + 1 == branch.leaves.len();
        let Some(leaf) = branch.leaves.item_mut(location.leaf) else { return };
        if !leaf.needs_split(LEAF_KEYS_MAX) {
            return;
        }

        // Split only the last key off the last leaf, so that sequential inserts leave full leaves.
        let mut tail = leaf.split_off(if is_last_leaf { leaf.len() - 1 } else { leaf.len() / 2 });
        tail.tally = leaf.tally.split_off(tail.items().iter().filter(|version| version.is_live()).count());

        if location.leaf == 0 {
            // The first leaf may hold keys below its separator, so update that.
            let first = leaf.key(0).to_vec();
            let leaf = branch.leaves.remove(0);
            branch.leaves.insert(0, &first, leaf);
        }
        let start = tail.key(0).to_vec();
        branch.leaves.insert(location.leaf + 1, &start, tail);

        if branch.leaves.needs_split(BRANCH_LEAVES_MAX) {
            let len = branch.leaves.len();
            let is_last_branch = location.branch + 1 == self.branches.len();
            let head = &mut self.branches[location.branch].leaves;
            let mut leaves = head.split_off(if is_last_branch { len - 1 } else { len / 2 });
            leaves.tally = head.tally.split_off(leaves.items().iter().map(|leaf| leaf.tally.live()).sum());
            let start = leaves.key(0).to_vec().into();
            self.branches.insert(location.branch + 1, Branch { start, leaves });
        }
    }

    /// Removes a key's newest version. Returns it, and the version that is now the newest.
    pub(crate) fn pop(&mut self, key: &[u8]) -> Option<(Version, Option<Version>)> {
        let location = self.find_leaf(key)?;
        let leaf = self.branches.get_mut(location.branch)?.leaves.item_mut(location.leaf)?;
        let at = leaf.find(key).ok()?;
        let newest = leaf.item_mut(at)?;
        let popped = *newest;
        if self.histories.pop(newest) {
            let newest = *newest;
            self.update_tallies(location, Some(&popped), Some(&newest));
            return Some((popped, Some(newest)));
        }
        leaf.remove(at);
        self.update_tallies(location, Some(&popped), None);
        self.keys -= 1;
        self.merge_or_remove_leaf(location);
        Some((popped, None))
    }

    /// Removes an empty leaf, or merges a small one with the next.
    fn merge_or_remove_leaf(&mut self, location: LeafLocation) {
        let Some(branch) = self.branches.get_mut(location.branch) else { return };
        let leaf_len = |at: usize| branch.leaves.item(at).map_or(usize::MAX, |leaf| leaf.len());
        let here = leaf_len(location.leaf);
        let next = leaf_len(location.leaf + 1);
        if here == 0 {
            branch.leaves.remove(location.leaf);
            if branch.leaves.len() == 0 {
                self.branches.remove(location.branch);
                if let Some(first) = self.branches.first_mut() {
                    first.start = Box::default();
                }
            }
        } else if here < LEAF_KEYS_MIN && next.saturating_add(here) <= LEAF_KEYS_MAX * 3 / 4 {
            let next = branch.leaves.remove(location.leaf + 1);
            if let Some(leaf) = branch.leaves.item_mut(location.leaf) {
                let tally = leaf.tally.merged(next.tally);
                leaf.append(next);
                leaf.tally = tally;
            }
            self.split_leaf(location);
        }
    }

    /// The leaf of `key`, and the offset in it of the first key that is not below it or, with `after`, is above it.
    fn locate(&self, key: &[u8], after: bool) -> Option<(LeafLocation, usize)> {
        let location = self.find_leaf(key)?;
        Some((location, self.leaf(location)?.find(key).map_or_else(|at| at, |at| at + usize::from(after))))
    }

    /// Where the keys of `range` after `after` begin.
    fn locate_start(&self, range: &KeyRange, after: Option<&[u8]>) -> Option<(LeafLocation, usize)> {
        let after = after.filter(|after| **after >= *range.start());
        self.locate(after.unwrap_or(range.start()), after.is_some())
    }

    /// Calls `each` with the keys of `range` that are greater than `after`, in order, until it breaks.
    pub(crate) fn for_each<'a, B>(
        &'a self,
        range: &KeyRange,
        after: Option<&[u8]>,
        mut each: impl FnMut(KeyParts<'a>, Versions<'a>) -> ControlFlow<B>,
    ) -> Option<B> {
        let (mut location, mut start) = self.locate_start(range, after)?;
        loop {
            let leaf = self.leaf(location)?;
            // The end of a range is exclusive, but a single key is included.
            let stop = match range.stop() {
                None => leaf.len(),
                Some(stop) => leaf.find(stop).map_or_else(|at| at, |at| at + usize::from(range.single().is_some())),
            };

            for n in start..stop {
                let Some(newest) = leaf.item(n) else { break };
                if let ControlFlow::Break(b) = each(leaf.key(n), Versions { newest, histories: &self.histories }) {
                    return Some(b);
                }
            }

            if stop < leaf.len() {
                return None;
            }
            location = self.next_leaf(location)?;
            start = 0;
        }
    }

    /// Compacts about `budget` keys to `floor`, starting at `from`. It finishes the current leaf, but stops early once
    /// it has removed [`STEP_VERSIONS_MAX`] versions. Returns the key to resume from, or `None` at the end of the
    /// index.
    pub(crate) fn compact(
        &mut self,
        from: &[u8],
        budget: usize,
        floor: Revision,
        mut dropped: impl FnMut(&Version),
    ) -> Option<Box<[u8]>> {
        let mut resume_at = from.to_vec();
        let mut scanned = 0;
        let mut removed = 0;
        loop {
            let mut location = self.find_leaf(&resume_at)?;
            let leaf = self.leaf(location)?;
            let mut at = leaf.find(&resume_at).unwrap_or_else(|at| at);
            if at >= leaf.len() {
                location = self.next_leaf(location)?;
                at = 0;
            }

            let leaf = self.branches.get_mut(location.branch)?.leaves.item_mut(location.leaf)?;
            // The smallest key after this leaf's keys.
            resume_at = leaf.key(leaf.len() - 1).to_vec();
            resume_at.push(0);

            while removed < STEP_VERSIONS_MAX
                && let Some(newest) = leaf.item_mut(at)
            {
                scanned += 1;
                let remaining = self.histories.compact(newest, floor, STEP_VERSIONS_MAX - removed, |version| {
                    removed += 1;
                    dropped(version);
                });
                match remaining {
                    Remaining::Nothing => {
                        leaf.remove(at);
                        self.keys -= 1;
                    }
                    Remaining::Readable => at += 1,
                    Remaining::Removable => {}
                }
            }

            if at < leaf.len() {
                resume_at = leaf.key(at).to_vec();
            }

            self.merge_or_remove_leaf(location);
            if scanned >= budget || removed >= STEP_VERSIONS_MAX {
                return Some(resume_at.into());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    type Map = BTreeMap<Vec<u8>, Vec<Version>>;

    struct Random(u64);

    impl Random {
        fn below(&mut self, n: u64) -> u64 {
            self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (self.0 >> 33) % n
        }

        fn key(&mut self, keys: u64) -> Vec<u8> {
            let n = self.below(keys);
            let tail = ["", "\0", "/x", "a rest longer than eight"][n as usize & 3];
            format!("{}{:03}{tail}", ["/registry/", "/other/", ""][n as usize % 3], n / 4).into_bytes()
        }
    }

    fn check(index: &KeyIndex, map: &Map, random: &mut Random, keys: u64, floor: Revision) {
        assert_eq!(index.len(), map.len());
        let starts: Vec<&[u8]> = index.branches.iter().map(|b| &*b.start).collect();
        assert!(starts.is_sorted_by(|a, b| a < b), "{starts:?}");
        let start = random.key(keys);
        let end = random.key(keys);
        let end = match random.below(4) {
            0 => vec![0],
            1 => vec![],
            _ => end,
        };
        let after = (random.below(2) == 0).then(|| random.key(keys));
        let range = KeyRange::new(&start, &end);
        let mut found = Vec::new();
        index.for_each(&range, after.as_deref(), |key, versions| {
            found.push((key.to_vec(), versions.newest().position));
            ControlFlow::<()>::Continue(())
        });
        let wanted = map.iter().filter(|(key, _)| {
            // An `after` below the range's start has no effect.
            range.contains(key) && after.as_ref().is_none_or(|after| after < &start || *key > after)
        });
        assert!(found.iter().cloned().eq(wanted.map(|(k, v)| (k.clone(), v[v.len() - 1].position))));
        if range.single().is_none() {
            let newest = map.values().map(|list| list[list.len() - 1].main.0).max().unwrap_or(0);
            let age = [0, 10, newest][random.below(3) as usize];
            let at = Revision(newest - random.below(age as u64 + 1) as i64).max(floor);
            let exists = |key: &[u8]| map[key].iter().rfind(|v| v.main <= at).is_some_and(Version::is_live);
            let mut counted = 0;
            let mut after = after;
            loop {
                let step = index.count(&range, after.as_deref(), at, 5);
                counted += step.keys;
                let Some(key) = step.stopped_at else { break };
                after = Some(key.to_vec());
            }
            assert_eq!(counted, found.iter().filter(|(key, _)| exists(key)).count(), "at {at}");
        }
        if let Some((key, versions)) = map.iter().nth(random.below(map.len().max(1) as u64) as usize) {
            let got = index.get(key).unwrap();
            for at in versions {
                let seen = versions.iter().rfind(|v| v.main <= at.main).filter(|v| v.is_live());
                assert_eq!(got.at(at.main).map(|v| v.position), seen.map(|v| v.position));
            }
        }
    }

    /// The model's compaction, on a plain list of versions for each key.
    fn compact(map: &mut Map, floor: Revision) -> Vec<Position> {
        let mut dropped = Vec::new();
        map.retain(|_, versions| {
            let keep = versions
                .iter()
                .rposition(|v| v.main <= floor)
                .map_or(0, |last| last + usize::from(!versions[last].is_live() && versions[last].main < floor));
            dropped.extend(versions.drain(..keep).map(|v| v.position));
            !versions.is_empty()
        });
        dropped
    }

    #[test]
    fn matches_a_model_of_version_lists() {
        for seed in 0..8 {
            let mut index = KeyIndex::default();
            let mut map = Map::new();
            let mut random = Random(seed);
            // Few keys give long histories, and many give a deep tree. Keys are deleted and recreated.
            let keys = [20, 200, 2_000, 8_000][seed as usize % 4];
            let mut compacted = Revision(0);
            for n in 1..8_000u64 {
                let key =
                    if seed >= 4 && n < 3_000 { format!("/in/order/{n:06}").into_bytes() } else { random.key(keys) };
                let position = Position(n);
                let main = Revision(n as i64);
                match random.below(10) {
                    0 => {
                        let popped = index.pop(&key).map(|(v, before)| (v.position, before.map(|b| b.position)));
                        let expected = map
                            .get_mut(&key)
                            .and_then(|list| list.pop().map(|v| (v.position, list.last().map(|b| b.position))));
                        assert_eq!(popped, expected);
                        map.retain(|_, list| !list.is_empty());
                    }
                    1..3 => {
                        index.push(&key, Version::delete(position, main), |_, _| {});
                        map.entry(key).or_default().push(Version::delete(position, main));
                    }
                    _ => {
                        let version = Version::put(position, main, LeaseId(0));
                        let before = index.push(&key, version, |_, _| {}).map(|v| v.position);
                        let list = map.entry(key).or_default();
                        assert_eq!(before, list.last().map(|v| v.position));
                        list.push(version);
                    }
                }
                if n % 1_500 == 0 {
                    let floor = Revision(random.below(n) as i64);
                    compacted = compacted.max(floor);
                    let mut next = Some(Box::<[u8]>::default());
                    let mut dropped = Vec::new();
                    while let Some(from) = next {
                        let before = dropped.len();
                        next = index.compact(&from, 7, floor, |v| dropped.push(v.position));
                        assert!(dropped.len() - before <= STEP_VERSIONS_MAX + 1);
                    }
                    assert_eq!(dropped, compact(&mut map, floor));
                }
                if n % 16 == 0 {
                    check(&index, &map, &mut random, keys, compacted);
                    assert_eq!(index.live_len(), map.values().filter(|list| list[list.len() - 1].is_live()).count());
                }
            }
            for key in map.keys().cloned().collect::<Vec<_>>() {
                while index.pop(&key).is_some() {}
            }
            assert!(
                index.len() == 0
                    && index.branches.is_empty()
                    && index.histories.free.len() == index.histories.lists.len()
            );
        }
    }
}
