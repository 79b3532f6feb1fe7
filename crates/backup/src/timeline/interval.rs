//! Reads the log between two points, and as little as possible of what came before.

use super::completeness::LastEntry;
use super::replay::Stop;
use super::{Base, Timeline, start_of};
use crate::error::Result;
use crate::point::{Moment, Point};
use crate::scan::Output;
use futures::StreamExt;
use netsy_api::ids::Position;
use netsy_api::log::{Mutation, Row};
use netsy_api::record::Migration;
use netsy_bucket::control::manifest::SnapshotManifest;
use netsy_bucket::log::Source;
use netsy_bucket::snapshot::load_snapshot_backwards;
use std::sync::Arc;

/// Two points that an unbroken log connects.
pub struct Interval {
    start: Bound,
    /// The later point; `None` if it is the same as the earlier.
    pub end: Option<Moment>,
    /// The first point is the later one.
    pub is_reversed: bool,
    /// Where [`Timeline::search_start`] can look, unless only a whole scan can vouch for the earlier point.
    shortcut: Option<Shortcut>,
}

/// One of the two points.
#[derive(Clone, Copy)]
struct Bound {
    point: Point,
    stop: Stop,
    /// The point lies inside a plan, and so rounds down to the entry before.
    is_rounded: bool,
}

impl Bound {
    /// Whether the log has the point, given the last entry that the point includes.
    fn is_reached_by(self, last: LastEntry) -> bool {
        match self.stop {
            Stop::End => true,
            Stop::Revision(revision) => revision == last.at.revision || self.is_rounded,
            Stop::Entry(index) => index == last.index,
        }
    }
}

struct Shortcut {
    snapshot: Arc<SnapshotManifest>,
    /// The log after it.
    objects: Vec<Source>,
    start: Moment,
}

/// Receives the rows before a point: first the log's, and then those of each snapshot part, newest part first.
pub trait Search {
    /// Within the log or a part, rows come in ascending order.
    fn row(&mut self, row: &Row) -> Result<()>;

    /// Called at the end of the log and of each part. Returns whether older rows are needed.
    fn needs_older(&mut self) -> bool;
}

impl Timeline {
    /// Visits the rows after the earlier point, up to the later. `None` if the log has a gap or lacks a point: a scan to each
    /// point then finds another way, or the reason.
    pub async fn follow_between(
        &self,
        [from, to]: [Point; 2],
        mut visit: impl FnMut(&Row) -> Result<()>,
    ) -> Result<Option<Interval>> {
        if self.allows_incomplete {
            return Ok(None);
        }

        let mut first = Bound { point: from, stop: self.stop_at(from).await?, is_rounded: false };
        let mut second = Bound { point: to, stop: self.stop_at(to).await?, is_rounded: false };
        self.progress.begin("reading changes");
        let catalog = self.catalog().await?;
        let precedes_both = |base: &&Base| first.stop.includes_base(base) && second.stop.includes_base(base);
        let Some(base) = catalog.bases.iter().rfind(precedes_both) else { return Ok(None) };

        let mut log = start_of(base);
        let plan = catalog.plan(log.seq);
        let mut pieces = self.log.read(plan.objects.clone());
        let mut last_in_both = base.as_deref().map(LastEntry::of_snapshot);
        let mut last_between: Option<LastEntry> = None;
        let mut is_reversed = false;
        let mut is_past_both = false;
        let mut may_be_etcd_copy = false;

        while !is_past_both && let Some(piece) = pieces.next().await {
            let mut position = log.next_position;
            let Ok(piece) = piece else { return Ok(None) };
            let Ok(already_read) = log.follow(&piece) else { return Ok(None) };

            for entry in piece.entries.iter().skip(already_read) {
                self.progress.add(entry.payload_bytes());
                first.is_rounded |= first.stop.cuts(entry);
                second.is_rounded |= second.stop.cuts(entry);
                may_be_etcd_copy |= entry.bumped_from().is_some() || entry.mutations.iter().any(is_migration_record);

                let in_first = first.stop.includes(entry.index, entry.revision);
                let in_second = second.stop.includes(entry.index, entry.revision);
                is_past_both |= !in_first && !in_second;
                if in_first && in_second {
                    last_in_both = Some(LastEntry::of(entry));
                } else if in_first || in_second {
                    entry.rows(position).try_for_each(|row| visit(&row))?;
                    last_between = Some(LastEntry::of(entry));
                    is_reversed = in_first;
                }
                position = Position(position.0 + entry.mutations.len() as u64);
            }
        }
        if !is_past_both && plan.gap.is_some() {
            return Ok(None);
        }

        let first_is_later = if last_between.is_some() { is_reversed } else { from == Point::Latest };
        let (earlier, later) = if first_is_later { (second, first) } else { (first, second) };
        let has_later_point = match last_between {
            Some(last) => later.is_reached_by(last),
            // Only the earlier point is checked, by its scan. Another revision might lie beyond the log.
            None => from == to || later.point == Point::Latest,
        };

        let start = last_in_both.filter(|last| !may_be_etcd_copy && earlier.is_reached_by(*last)).map(|last| last.at);
        let objects = plan.objects;
        let shortcut = base.clone().zip(start).map(|(snapshot, start)| Shortcut { snapshot, objects, start });
        let end = last_between.map(|last| last.at);
        Ok(has_later_point.then_some(Interval { start: earlier, end, is_reversed, shortcut }))
    }

    /// Reads back from the earlier point for as long as `search` needs, and returns that point. After `None`, use
    /// [`scan_start`](Self::scan_start), which finds a way around damage.
    pub async fn search_start(&self, interval: &Interval, search: &mut impl Search) -> Result<Option<Moment>> {
        let Some(Shortcut { snapshot, objects, start }) = &interval.shortcut else { return Ok(None) };

        let mut log = snapshot.covers();
        let mut pieces = self.log.read(objects.clone());
        'log: while let Some(piece) = pieces.next().await {
            let mut position = log.next_position;
            let Ok(piece) = piece else { return Ok(None) };
            let Ok(already_read) = log.follow(&piece) else { return Ok(None) };
            for entry in piece.entries.iter().skip(already_read) {
                if !interval.start.stop.includes(entry.index, entry.revision) {
                    break 'log;
                }
                self.progress.add(entry.payload_bytes());
                entry.rows(position).try_for_each(|row| search.row(&row))?;
                position = Position(position.0 + entry.mutations.len() as u64);
            }
        }
        drop(pieces);

        let mut parts = load_snapshot_backwards(self.log.bucket().clone(), snapshot.clone());
        while search.needs_older()
            && let Some(rows) = parts.next().await
        {
            let Ok(rows) = rows else { return Ok(None) };
            self.progress.add(rows.iter().map(|row| row.mutation.payload_bytes()).sum());
            rows.iter().try_for_each(|row| search.row(row))?;
        }
        Ok(Some(*start))
    }

    /// Sends the rows that make the state at the earlier point.
    pub async fn scan_start(&self, interval: &Interval, output: &Output) -> Result<Moment> {
        self.scan_to(interval.start.point, interval.start.stop, output).await
    }
}

fn is_migration_record(mutation: &Mutation) -> bool {
    mutation.as_record().is_some_and(|record| record.name == Migration::RECORD.as_bytes())
}
