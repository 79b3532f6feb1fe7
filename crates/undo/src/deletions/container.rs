//! Which losses a namespace or CRD has set off, and when it was marked if encryption hides that.

use super::loss::{End, Loss};
use crate::kubernetes::KeyPath;
use crate::kubernetes::controllers::FIXTURES;
use netsy_api::ids::{Revision, UnixMillis};
use netsy_api::writer::Writer;
use netsy_backup::Moment;
use std::collections::BTreeMap;

/// A controller updates the status of a terminating object this soon after the mark, or after its last update.
pub(crate) const STATUS_GAP_MS: i64 = 60_000;
/// A container's controller is taken to be done once it has deleted nothing for this long. It waits 5 s before it begins.
pub(crate) const SWEEP_GAP_MS: i64 = 10_000;
/// An API server may admit a new object for this long after the namespace was marked.
const ADMISSION_LAG_MS: i64 = 1000;
/// The namespace controller waits for longer than this before it begins.
const GRACE_MS: i64 = 3000;

#[derive(Default)]
pub(crate) struct Container {
    /// The index of its latest loss.
    loss: Option<usize>,
    /// When that loss last set off another.
    last_swept: UnixMillis,
    /// Of the container or of an object in it. A marked container admits no new objects.
    last_creation: Moment,
    /// The updates of an encrypted container that may be its mark, oldest first.
    updates: Vec<(Moment, Writer)>,
    /// The indexes of its objects' losses since the first of those updates.
    suspects: Vec<usize>,
    /// When each of the `FIXTURES` was deleted, unless it is back.
    fixtures_gone: [Option<Revision>; 2],
    /// The last update of each encrypted object, while the container may be terminating.
    pub(crate) updated_objects: BTreeMap<Box<[u8]>, Moment>,
}

impl Container {
    /// `path` is that of the new object, or `None` for the container itself.
    pub(crate) fn add_creation(&mut self, path: Option<KeyPath<'_>>, creation: Moment) {
        if let Some(fixture) = fixture_at(path) {
            self.fixtures_gone[fixture] = None;
        }
        if creation.revision <= self.last_creation.revision {
            return;
        }
        self.last_creation = creation;

        let is_recent = |update: &Moment| creation.time.0 - update.time.0 < ADMISSION_LAG_MS;
        self.updates.retain(|(update, _)| update.revision > creation.revision || is_recent(update));
        if self.updates.is_empty() {
            self.suspects.clear();
        }
    }

    pub(crate) fn add_update(&mut self, at: Moment, writer: &Writer) {
        self.updates.push((at, writer.clone()));
    }

    pub(crate) fn last_update(&self) -> Option<Moment> {
        self.updates.last().map(|(update, _)| *update)
    }

    /// Takes the loss of an object, which will get this index. Returns whether a hidden mark may have caused it.
    pub(crate) fn add_loss(&mut self, index: usize, path: Option<KeyPath<'_>>, loss: &Loss) -> bool {
        self.updated_objects.remove(&loss.key);
        if let Some(fixture) = fixture_at(path) {
            self.fixtures_gone[fixture] = Some(loss.last.revision);
        }

        let is_suspect = !self.updates.is_empty();
        if is_suspect {
            self.suspects.push(index);
        }
        is_suspect
    }

    /// The container's own loss, if that has set off this loss of an object.
    pub(crate) fn cause_of(&mut self, loss: &Loss, losses: &[Loss]) -> Option<usize> {
        let own = &losses[self.loss?];
        let is_cause = match own.end {
            End::Pending => true,
            End::Deleted => own.last.revision == loss.last.revision,
            // A controller that has begun to empty the container finishes that pass.
            End::Revived(revival) => {
                let pause = loss.last.time.0 - revival.time.max(self.last_swept).0;
                loss.created < revival.revision && pause <= SWEEP_GAP_MS
            }
        };
        if !is_cause {
            return None;
        }

        self.last_swept = loss.last.time;
        self.loss
    }

    pub(crate) fn pending_loss(&self, losses: &[Loss]) -> Option<usize> {
        self.loss.filter(|index| losses[*index].end == End::Pending)
    }

    pub(crate) fn may_be_terminating(&self, losses: &[Loss]) -> bool {
        !self.updates.is_empty() || self.pending_loss(losses).is_some()
    }

    /// Whether an encrypted container that still exists is being emptied.
    pub(crate) fn shows_termination(&self) -> bool {
        self.last_fixture_gone().is_some_and(|gone| self.candidates(gone).next().is_some())
    }

    /// Takes the container's own loss. If its mark is hidden, moves the loss's beginning there, and makes the loss the
    /// cause of those that followed.
    pub(crate) fn set_loss(&mut self, index: usize, losses: &mut [Loss]) {
        self.loss = Some(index);

        if let Some((mark, writer)) = self.inferred_mark(&losses[index], losses).cloned() {
            let own = &mut losses[index];
            own.began = mark;
            own.writer = writer;
            own.intact = None;
            own.is_inferred = true;

            for suspect in &self.suspects {
                if losses[*suspect].last.revision > mark.revision {
                    losses[*suspect].cause = Some(index);
                }
            }
        }

        self.updates.clear();
        self.suspects.clear();
    }

    /// No object is created after the mark, and the objects are deleted soon after it. In doubt the result is too early,
    /// so that no terminating value is restored.
    fn inferred_mark(&self, own: &Loss, losses: &[Loss]) -> Option<&(Moment, Writer)> {
        // The mark precedes the deletes that it caused.
        let (oldest, _) = self.candidates(Revision(i64::MAX)).last()?;
        let deletes = self.suspects.iter().map(|suspect| losses[*suspect].last.revision);
        let first_delete = deletes.filter(|revision| *revision > oldest.revision).min();
        let known_terminating_at = self.last_fixture_gone().or(first_delete).unwrap_or(own.last.revision);

        // Status updates follow the mark closely, so the mark is the first of the last run of closely spaced updates.
        let mut candidates = self.candidates(known_terminating_at);
        let mut mark = candidates.next()?;
        for earlier in candidates {
            if mark.0.time.0 - earlier.0.time.0 > STATUS_GAP_MS {
                break;
            }
            mark = earlier;
        }
        Some(mark)
    }

    fn last_fixture_gone(&self) -> Option<Revision> {
        self.fixtures_gone.into_iter().flatten().max()
    }

    /// The updates before a revision that may be the mark, newest first.
    fn candidates(&self, before: Revision) -> impl Iterator<Item = &(Moment, Writer)> {
        let creation = self.last_creation;
        let mut first = self.updates.partition_point(|(update, _)| update.revision < creation.revision);

        // An API server with a stale cache may admit an object just after the mark. But the namespace controller waits
        // before it acts on a mark, so an update is not such a mark if the next one came soon after the creation.
        let next = self.updates.get(first);
        let is_followed_by_pause = next.is_none_or(|(next, _)| next.time.0 - creation.time.0 > GRACE_MS);
        if is_followed_by_pause {
            first = first.saturating_sub(1);
        }
        self.updates[first..].iter().rev().filter(move |(update, _)| update.revision < before)
    }
}

fn fixture_at(path: Option<KeyPath<'_>>) -> Option<usize> {
    let path = path?;
    FIXTURES.iter().position(|fixture| *fixture == (path.resource, path.name))
}
