//! The points in a log that a live migration wrote, but that etcd never had.
//!
//! The copy appends the rows of etcd's snapshot under their own revisions. Below etcd's compaction revision, those lack
//! every value that was overwritten later. Their times are those of the copy, so no time before its end selects a true state.

use super::{Base, Timeline, start_of};
use crate::error::{Error, Result};
use crate::point::{Moment, Point, Range};
use futures::TryStreamExt;
use netsy_api::ids::{LogIndex, Revision};
use netsy_api::log::{Entry, Mutation, Row};
use netsy_api::record::Migration;
use netsy_bucket::log::Source;
use netsy_bucket::read::ReadError;
use prost::Message;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    /// No key was written yet, so a migration may still begin.
    #[default]
    Empty,
    Whole,
    /// The migration is copying or aborted. The keys were last whole at this revision, if that is known.
    Copying(Option<Revision>),
}

/// Follows the migration record through a log.
#[derive(Clone, Copy, Default)]
pub(super) struct EtcdCopy {
    phase: Phase,
    revision: Revision,
    compacted: Revision,
    /// The oldest true revision of the last copy that left a gap, and the time at which that copy ended.
    start: Option<Moment>,
}

impl EtcdCopy {
    pub(super) fn see(&mut self, entry: &Entry) {
        for mutation in &entry.mutations {
            self.see_mutation(mutation, Moment::of(entry));
        }
        self.reach(entry.revision);
    }

    pub(super) fn see_rows(&mut self, rows: &[Row]) {
        for row in rows {
            self.see_mutation(&row.mutation, Moment { revision: row.revision, time: row.time });
        }
    }

    /// A snapshot lacks superseded records, so only its last state counts.
    pub(super) fn end_snapshot(&mut self, revision: Revision) {
        if matches!(self.phase, Phase::Copying(_)) {
            self.phase = Phase::Copying(None);
        }
        self.start = None;
        self.reach(revision);
    }

    /// Leaves out the part of `range` before the end of the last gap.
    pub(super) fn narrow(&self, range: Range) -> Range {
        let first = if self.is_partial() { range.last } else { self.start.unwrap_or(range.first) };
        Range { first, last: range.last }
    }

    pub(super) fn is_partial(&self) -> bool {
        matches!(self.phase, Phase::Copying(whole) if whole != Some(self.revision))
    }

    fn reach(&mut self, revision: Revision) {
        self.revision = revision;
        if self.phase == Phase::Empty && revision > Revision(1) {
            self.phase = Phase::Whole;
        }
    }

    fn see_mutation(&mut self, mutation: &Mutation, at: Moment) {
        if let Mutation::Compact { revision } = mutation {
            self.compacted = self.compacted.max(*revision);
        }
        let Some(record) = mutation.as_record().filter(|record| record.name == Migration::RECORD.as_bytes()) else {
            return;
        };
        // A restored cluster may have deleted the record.
        let serves = record.value.is_empty()
            || Migration::decode(record.value).is_ok_and(|migration| migration.refusal().is_none());
        if serves
            && let Phase::Copying(whole) = self.phase
            && whole.is_none_or(|whole| whole < self.compacted)
        {
            self.start = Some(Moment { revision: self.compacted.max(Revision(1)), time: at.time });
        }
        self.phase = match self.phase {
            _ if serves => Phase::Whole,
            Phase::Empty => Phase::Copying(None),
            Phase::Whole => Phase::Copying(Some(at.revision)),
            Phase::Copying(whole) => Phase::Copying(whole),
        };
    }
}

impl Timeline {
    /// Fails if the state at `point` is not one that the clients saw. `copy` has seen the log from `base` to entry `last`.
    pub(super) async fn require_whole(&self, point: Point, base: &Base, copy: EtcdCopy, last: LogIndex) -> Result<()> {
        let may_precede_copy = copy.phase == Phase::Empty && matches!(point, Point::Time(_));
        if !copy.is_partial() && !may_precede_copy {
            return Ok(());
        }

        // Only the end of the copy records how far etcd had compacted.
        let later = loop {
            let objects = self.catalog().await?.plan(start_of(base).seq).objects;
            match self.read_past_copy(copy, objects, last).await {
                Ok(later) => break later,
                Err(error) => _ = self.record_failed_read(error)?,
            }
        };

        let has_ended = !matches!(later.phase, Phase::Copying(_));
        let is_whole = match point {
            Point::Revision(revision) => revision >= later.compacted,
            Point::Time(_) => may_precede_copy && later.start.is_none(),
            Point::Latest => false,
        };
        if has_ended && is_whole {
            return Ok(());
        }

        let remedy = match later.start {
            _ if !has_ended => "use etcd, or a point after the copy has ended".to_owned(),
            Some(start) => format!("choose a point from {start} on"),
            None => "choose a revision instead".to_owned(),
        };
        let reason = format!(
            "{point} is not available, because the migration from etcd had not copied all keys of that point: {remedy}"
        );
        Err(Error::unusable(self.name(), reason))
    }

    /// Shows `copy` the entries after entry `last`, until the keys are whole. Without a migration, that is the first write.
    pub(super) async fn read_past_copy(
        &self,
        mut copy: EtcdCopy,
        objects: Vec<Source>,
        mut last: LogIndex,
    ) -> Result<EtcdCopy, ReadError> {
        let mut pieces = self.log.read(objects);
        while let Some(piece) = pieces.try_next().await? {
            for entry in &piece.entries {
                if entry.index > last {
                    last = entry.index;
                    copy.see(entry);
                    if copy.phase == Phase::Whole {
                        return Ok(copy);
                    }
                }
            }
        }
        Ok(copy)
    }
}
