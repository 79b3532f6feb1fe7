//! Counts the keys of a range without visiting them.
//!
//! Every leaf and branch has a [`Tally`]. A count adds these up, and visits keys only at the two ends of the range and in
//! leaves where a key was created or deleted after the revision being read. Overwriting a key changes no tally.

use super::{KeyIndex, LeafLocation, Version, Versions};
use crate::block::KeyParts;
use crate::key_range::KeyRange;
use netsy_api::ids::Revision;

/// The number of live keys in a leaf or branch.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tally {
    live: usize,
    /// No key was created or deleted after this revision.
    since: Revision,
}

impl Tally {
    pub(super) fn live(self) -> usize {
        self.live
    }

    fn at(self, revision: Revision) -> Option<usize> {
        (self.since <= revision).then_some(self.live)
    }

    /// Moves `live` keys to a new tally.
    pub(super) fn split_off(&mut self, live: usize) -> Self {
        self.live -= live;
        Self { live, since: self.since }
    }

    pub(super) fn merged(self, other: Self) -> Self {
        Self { live: self.live + other.live, since: self.since.max(other.since) }
    }
}

/// The result of one step of a count.
#[derive(Default)]
pub(crate) struct CountStep<'a> {
    pub(crate) keys: usize,
    /// Keys and leaves visited.
    pub(crate) cost: usize,
    /// The key after which the next step continues, unless the count is complete.
    pub(crate) stopped_at: Option<KeyParts<'a>>,
}

impl KeyIndex {
    /// Updates the tallies after the newest version of a key at `location` changed from `old` to `new`.
    pub(super) fn update_tallies(&mut self, location: LeafLocation, old: Option<&Version>, new: Option<&Version>) {
        let [was_live, is_live] = [old, new].map(|version| version.is_some_and(Version::is_live));
        if was_live == is_live {
            return;
        }
        let update = |tally: &mut Tally| {
            tally.live = tally.live + usize::from(is_live) - usize::from(was_live);
            tally.since = new.map_or(tally.since, |version| tally.since.max(version.main));
        };
        let leaves = &mut self.branches[location.branch].leaves;
        update(&mut leaves.tally);
        if let Some(leaf) = leaves.item_mut(location.leaf) {
            update(&mut leaf.tally);
        }
    }

    /// Counts the keys of `range` after `after` that exist at `revision`. Stops early once the cost reaches `budget`.
    /// `range` must not be a single key.
    pub(crate) fn count(
        &self,
        range: &KeyRange,
        after: Option<&[u8]>,
        revision: Revision,
        budget: usize,
    ) -> CountStep<'_> {
        let mut step = CountStep::default();
        let first = self.locate_start(range, after);
        let end = range.end().map_or_else(|| self.locate_end(), |end| self.locate(end, false));
        let Some((first, end)) = first.zip(end).filter(|(first, end)| first < end) else { return step };
        let (mut location, mut start) = first;
        let (last_leaf, last_stop) = end;

        loop {
            let leaves = &self.branches[location.branch].leaves;
            let is_whole_branch = (location.leaf, start) == (0, 0) && location.branch < last_leaf.branch;
            if is_whole_branch && let Some(live) = leaves.tally.at(revision) {
                step.keys += live;
                location.branch += 1;
                continue;
            }

            let leaf = &leaves.items()[location.leaf];
            let versions = &leaf.items()[start..if location == last_leaf { last_stop } else { leaf.len() }];
            let is_whole_leaf = versions.len() == leaf.len();
            if is_whole_leaf && let Some(live) = leaf.tally.at(revision) {
                step.keys += live;
                step.cost += 1;
            } else {
                let histories = &self.histories;
                step.keys += versions.iter().filter_map(|newest| Versions { newest, histories }.at(revision)).count();
                step.cost += versions.len();
            }

            if location >= last_leaf {
                return step;
            }
            let Some(next) = self.next_leaf(location) else { return step };
            if step.cost >= budget.max(1) {
                step.stopped_at = Some(leaf.key(leaf.len() - 1));
                return step;
            }
            location = next;
            start = 0;
        }
    }

    fn locate_end(&self) -> Option<(LeafLocation, usize)> {
        let leaves = &self.branches.last()?.leaves;
        Some((LeafLocation { branch: self.branches.len() - 1, leaf: leaves.len() - 1 }, leaves.items().last()?.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::{LeaseId, Position};

    #[test]
    fn a_count_visits_only_its_ends_and_leaves_that_changed() {
        let mut index = KeyIndex::default();
        let mut revision = 0;
        let mut write = |index: &mut KeyIndex, key: u32, live: bool| {
            revision += 1;
            let position = Position(revision as u64);
            let main = Revision(revision);
            let version = if live { Version::put(position, main, LeaseId(0)) } else { Version::delete(position, main) };
            index.push(&key.to_be_bytes(), version, |_, _| {});
            main
        };
        let listed_at = (0..50_000).map(|key| write(&mut index, key, true)).last().expect("a revision");
        (0..50_000).for_each(|key| _ = write(&mut index, key, true));
        let newest = write(&mut index, 30_000, false);
        let range = KeyRange::new(&500_u32.to_be_bytes(), &[0]);
        for (at, keys) in [(listed_at, 49_500), (newest, 49_499)] {
            let step = index.count(&range, None, at, usize::MAX);
            assert_eq!(step.keys, keys);
            assert!(step.cost < 40, "{} keys and leaves visited", step.cost);
        }
    }
}
