//! The earlier keys that a plan brings back, and where their values come from.

use crate::deletions::loss::Losses;
use crate::deletions::{Deletion, Revisions};
use crate::kubernetes::VOLUMES;
use crate::kubernetes::subject::Subject;
use netsy_api::ids::{Position, Revision};
use netsy_api::log::Mutation;
use netsy_backup::scan::{Batch, scan};
use netsy_backup::{Moment, Point, Result, State, Timeline, Values};
use std::collections::{BTreeMap, BTreeSet};

/// The keys that some deletions have cost a subject. Each returns as it was at a revision of its own.
pub struct LostKeys {
    /// The earliest of those revisions, and the last millisecond before the first deletion began.
    pub before: Moment,
    pub(crate) keys: BTreeMap<Box<[u8]>, Revision>,
    /// Other volumes that were lost meanwhile. Each returns only if a selected claim names it.
    pub(crate) volumes: BTreeMap<Box<[u8]>, Revision>,
}

impl LostKeys {
    /// The revision whose version of the key the earlier state has.
    pub(crate) fn point_of(&self, key: &[u8]) -> Revision {
        self.keys.get(key).or(self.volumes.get(key)).copied().unwrap_or(self.before.revision)
    }

    /// The volumes that were lost before the first deletion began.
    pub(crate) fn older_keys(&self) -> BTreeSet<Box<[u8]>> {
        self.volumes.iter().filter(|(_, point)| **point < self.before.revision).map(|(key, _)| key.clone()).collect()
    }

    pub(crate) fn last_point(&self) -> Revision {
        self.keys.values().chain(self.volumes.values()).copied().fold(self.before.revision, Ord::max)
    }
}

impl Losses {
    /// `None` without a deletion.
    pub fn lost_keys(&self, subject: &Subject, deletions: &[Deletion]) -> Option<LostKeys> {
        let mut before = deletions.iter().map(|deletion| deletion.before).min_by_key(|before| before.revision)?;

        // A key that was lost twice returns as it was before the first loss.
        let mut keys: BTreeMap<Box<[u8]>, Revision> = BTreeMap::new();
        for member in deletions.iter().flat_map(|deletion| &deletion.members) {
            let point = keys.entry(self.all[member.index].key.clone()).or_insert(member.point);
            *point = member.point.min(*point);
        }

        // `kubectl delete -f` may mark a volume just before its claim, and so before the subject's own losses.
        let mut volumes = BTreeMap::new();
        for (index, loss) in self.all.iter().enumerate() {
            let is_other_volume = subject.layout.resource(&loss.key) == VOLUMES && !keys.contains_key(&loss.key);
            let was_deleted_earlier = !loss.exists && loss.last.revision <= before.revision;
            if !is_other_volume || was_deleted_earlier || !loss.is_in_effect() {
                continue;
            }

            // Before its root, the volume was still bound.
            let root = &self.all[self.root_of(index)];
            volumes.insert(loss.key.clone(), Revision(root.began.revision.min(loss.began.revision).0 - 1));
        }

        // As a point, the time at which the deletion began would include its first loss.
        before.time.0 -= 1;
        before.revision = keys.values().copied().fold(before.revision, Ord::min);
        volumes.retain(|_, point| *point >= self.range.first.revision.min(before.revision));
        Some(LostKeys { before, keys, volumes })
    }
}

/// Has the values of earlier versions.
#[expect(async_fn_in_trait, reason = "no caller moves the future to another thread")]
pub trait ValueSource {
    /// The values of the puts at these positions. None follows `until`, which is a revision of the history.
    async fn values(&self, puts: &[Position], until: Revision) -> Result<Values>;
}

/// A source's history from one revision on.
pub struct Past<'a> {
    timeline: &'a Timeline,
    first: Revision,
}

impl<'a> Past<'a> {
    /// The keys with this prefix at a point.
    pub async fn at(timeline: &'a Timeline, point: Point, prefix: &[u8]) -> Result<(Self, State)> {
        let state = timeline.state(point, prefix).await?;
        Ok((Self { timeline, first: state.at.revision }, state))
    }

    /// The keys with this prefix before some deletions among `losses`. If they began before the range of `losses`, the
    /// state has only what the snapshot there has kept.
    pub async fn before(
        timeline: &'a Timeline,
        losses: &Losses,
        lost: &LostKeys,
        prefix: &[u8],
    ) -> Result<(Self, State)> {
        let earliest = lost.volumes.values().copied().fold(lost.before.revision, Ord::min);
        let first = earliest.max(losses.range.first.revision);
        let last = lost.last_point().max(first);

        let produce = async |output| timeline.scan_between(first, last, &output).await;
        let state = State::read_each_at(&timeline.progress, prefix, |key| lost.point_of(key), produce).await?;

        // A point inside the commit of a revert rounds down.
        let at = Moment { revision: lost.before.revision.min(state.at.revision), ..lost.before };
        Ok((Self { timeline, first }, State { at, ..state }))
    }

    /// The keys that were put or deleted in any of these revisions, which must follow the first.
    pub async fn changed_in(&self, ranges: &[Revisions]) -> Result<BTreeSet<Box<[u8]>>> {
        let ranges = Revisions::merged(ranges.to_vec());
        let last = ranges.last().map_or(self.first, |range| range.last);

        let mut keys = BTreeSet::new();
        let consume = async |batch: Batch| {
            for row in batch.into_rows() {
                let (Mutation::Put { key, .. } | Mutation::Delete { key }) = &row.mutation else { continue };
                let next = ranges.get(ranges.partition_point(|range| range.last < row.revision));
                if next.is_some_and(|range| range.first <= row.revision) {
                    keys.insert(key[..].into());
                }
            }
            Ok(())
        };
        let produce = async |output| self.timeline.scan_between(self.first, last, &output).await;
        scan(&self.timeline.progress, produce, consume).await?;
        Ok(keys)
    }
}

impl ValueSource for Past<'_> {
    async fn values(&self, puts: &[Position], until: Revision) -> Result<Values> {
        let produce = async |output| self.timeline.scan_between(self.first, until.max(self.first), &output).await;
        Values::read(self.timeline, puts.iter().copied(), produce).await
    }
}
