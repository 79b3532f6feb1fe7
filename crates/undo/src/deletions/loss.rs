//! The losses of a history. They take memory in proportion to their number, and no temporary space.

use super::facts::{Facts, Uid};
use super::tracker::Tracker;
use crate::kubernetes::subject::Subject;
use netsy_api::ids::{Position, Revision};
use netsy_api::writer::Writer;
use netsy_backup::scan::{Batch, scan};
use netsy_backup::{Moment, Point, Range, Result, Timeline};
use std::collections::{BTreeMap, HashMap};

/// The deletion of one object or key, finished or not.
#[derive(Clone, Debug)]
pub(crate) struct Loss {
    pub(crate) key: Box<[u8]>,
    /// The mark, or else the delete.
    pub(crate) began: Moment,
    /// The delete, or else the last put of the marked object.
    pub(crate) last: Moment,
    pub(crate) end: End,
    pub(crate) writer: Writer,
    /// The key's create revision; 0 if it is not known.
    pub(crate) created: Revision,
    /// The last put before the loss, if it is known.
    pub(crate) intact: Option<Put>,
    pub(crate) facts: Facts,
    /// Such keys come and go in normal operation.
    pub(crate) is_routine: bool,
    /// Encryption hides the mark, so the order of the changes had to tell.
    pub(crate) is_inferred: bool,
    /// The index of the loss that set this one off.
    pub(crate) cause: Option<usize>,
    /// Encryption hides the owner, so the order of the changes had to tell the cause.
    pub(crate) is_cause_inferred: bool,
    /// The key exists at the end of the history, with this object or another.
    pub(crate) exists: bool,
}

/// Where a put is in the history.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Put {
    pub(crate) position: Position,
    pub(crate) revision: Revision,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The object is still marked.
    Pending,
    Deleted,
    /// A put has removed the mark.
    Revived(Moment),
}

/// The losses in the newest unbroken range of a window of the history. Routine losses are kept only where a deletion
/// may include them.
pub struct Losses {
    /// No change within this range is missing. Some older losses come from the snapshot that begins it.
    pub range: Range,
    /// The ranges before a gap, which were not used.
    pub omitted: Vec<Range>,
    pub(crate) all: Vec<Loss>,
    /// For each encrypted namespace or CRD that has been updated: the last update, which may be a mark.
    pub(crate) possible_marks: BTreeMap<Box<[u8]>, Moment>,
    /// The last revision at which each volume was seen [released](crate::kubernetes::volume::Volume::is_released_for_deletion).
    pub(crate) releases: HashMap<Box<[u8]>, Revision>,
}

impl Losses {
    /// Reads from the last snapshot before `since`. The subject's named keys are never routine.
    pub async fn read(timeline: &Timeline, subject: &Subject, since: Option<Point>) -> Result<Self> {
        timeline.progress.begin("reading history");
        let mut tracker = Tracker::new(subject);
        let (range, omitted) = scan_newest(timeline, since, |batch| Ok(tracker.add_batch(batch)?)).await?;
        Ok(tracker.finish(range, omitted))
    }

    /// Reads ever longer [windows](Timeline::windows) until one `is_enough`, but none that ends before `since`.
    pub async fn read_back(
        timeline: &Timeline,
        subject: &Subject,
        since: Option<Point>,
        is_enough: impl Fn(&Self) -> bool,
    ) -> Result<Self> {
        let mut windows = timeline.windows(since).await?.into_iter();
        loop {
            let losses = Self::read(timeline, subject, windows.next().map(Point::Revision)).await?;

            // A longer window would only add what lies before the gap.
            let is_longest = windows.len() == 0 || !losses.omitted.is_empty();
            if is_longest || is_enough(&losses) {
                return Ok(losses);
            }
        }
    }

    /// Whether the subject has the lost object, or that of a loss that set it off. An exclusion ends that chain.
    pub(crate) fn is_selected(&self, subject: &Subject, loss: &Loss) -> bool {
        let chain = std::iter::successors(Some(loss), |loss| Some(&self.all[loss.cause?]));
        let is_in_release = |facts: Facts| {
            facts.is_installed && subject.releases.iter().any(|release| Uid::of_release(release) == facts.parent)
        };
        let mut chain = chain.take_while(|loss| !subject.selection.excludes(&loss.key));
        chain.any(|loss| subject.covers(&loss.key) || is_in_release(loss.facts))
    }

    pub(crate) fn root_of(&self, index: usize) -> usize {
        root_of(&self.all, index)
    }
}

/// The loss that set off this one, through any number of others. A loss without a cause is its own root.
pub(super) fn root_of(losses: &[Loss], mut index: usize) -> usize {
    while let Some(cause) = losses[index].cause {
        index = cause;
    }
    index
}

/// Scans from the last snapshot before `since`, and begins again after each gap in the log. Returns the newest unbroken
/// range, which must reach the end of the log, and the ranges before it.
pub(crate) async fn scan_newest(
    timeline: &Timeline,
    since: Option<Point>,
    mut consume: impl FnMut(Batch) -> Result<()>,
) -> Result<(Range, Vec<Range>)> {
    let produce = async |output| timeline.replay_since(since, &output).await;
    let mut stretches = scan(&timeline.progress, produce, async |batch| consume(batch)).await?;

    let range = match stretches.pop() {
        Some((_, last)) if last.gap.is_none() => last.range,
        broken => {
            let gap = broken.and_then(|(_, last)| last.gap);
            return Err(timeline.unavailable(Point::Latest, gap).await);
        }
    };
    Ok((range, stretches.iter().map(|(_, stretch)| stretch.range).collect()))
}
