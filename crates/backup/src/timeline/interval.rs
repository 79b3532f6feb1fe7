//! Reads the log between two points, and as little as possible of what came before.

use super::replay::Stop;
use super::{Base, Timeline, start_of};
use crate::error::Result;
use crate::point::{Moment, Point};
use crate::scan::Output;
use futures::StreamExt;
use netsy_api::ids::{LogIndex, Position};
use netsy_api::log::{Mutation, Row};
use netsy_api::record::Migration;
use netsy_bucket::control::manifest::SnapshotManifest;
use netsy_bucket::log::Source;
use netsy_bucket::snapshot::load_snapshot_backwards;
use std::sync::Arc;

/// Two points that an unbroken log connects.
pub struct Interval {
    start: (Point, Stop),
    /// The later point; `None` if it is the same as the earlier.
    pub end: Option<Moment>,
    /// The first point is the later one.
    pub is_reversed: bool,
    /// Where [`Timeline::search_start`] can look, unless only a whole scan can vouch for the earlier point.
    shortcut: Option<Shortcut>,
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
        points: [Point; 2],
        mut visit: impl FnMut(&Row) -> Result<()>,
    ) -> Result<Option<Interval>> {
        if self.allows_incomplete {
            return Ok(None);
        }

        let stops = [self.stop_at(points[0]).await?, self.stop_at(points[1]).await?];
        self.progress.begin("reading changes");
        let catalog = self.catalog().await?;
        let precedes = |base: &&Base| {
            base.as_ref().is_none_or(|base| stops.iter().all(|stop| stop.includes(base.last_index, base.revision)))
        };
        let Some(base) = catalog.bases.iter().rfind(precedes) else { return Ok(None) };

        let mut log = start_of(base);
        let plan = catalog.plan(log.seq);
        let mut pieces = self.log.read(plan.objects.clone());
        let mut later = None;
        let mut is_past = false;
        // The last entry that both points include, and whether the log may be part of a copy of etcd.
        let mut shared = base.as_ref().map(|base| (base.last_index, Moment::of_snapshot(base)));
        let mut may_be_copy = false;
        let mut is_rounded = [false; 2];

        while !is_past && let Some(piece) = pieces.next().await {
            let mut position = log.next_position;
            let Ok(piece) = piece else { return Ok(None) };
            let Ok(known) = log.follow(&piece) else { return Ok(None) };

            for entry in piece.entries.iter().skip(known) {
                self.progress.add(entry.payload_bytes());
                let [in_first, in_second] = stops.map(|stop| stop.includes(entry.index, entry.revision));
                is_past |= !in_first && !in_second;
                is_rounded = [0, 1].map(|side| is_rounded[side] || stops[side].cuts(entry));
                may_be_copy |= entry.bumped_from().is_some() || entry.mutations.iter().any(is_migration_record);

                let first = position;
                position = Position(first.0 + entry.mutations.len() as u64);
                if in_first && in_second {
                    shared = Some((entry.index, Moment::of(entry)));
                } else if in_first || in_second {
                    entry.rows(first).try_for_each(|row| visit(&row))?;
                    later = Some((usize::from(in_second), entry.index, Moment::of(entry)));
                }
            }
        }
        if !is_past && plan.gap.is_some() {
            return Ok(None);
        }

        let is_reached = |side: usize, (index, moment): (LogIndex, Moment)| match stops[side] {
            Stop::End => true,
            Stop::Revision(revision) => revision == moment.revision || is_rounded[side],
            Stop::Entry(last) => last == index,
        };
        let (start, is_valid) = match later {
            Some((side, index, end)) => (1 - side, is_reached(side, (index, end))),
            // Only the scanned point is checked, and a revision that is not scanned might lie beyond the log.
            None => {
                (usize::from(points[0] == Point::Latest), points[0] == points[1] || points.contains(&Point::Latest))
            }
        };

        let shared = shared.filter(|shared| !may_be_copy && is_reached(start, *shared));
        let shortcut = base.clone().zip(shared);
        Ok(is_valid.then(|| Interval {
            start: (points[start], stops[start]),
            end: later.map(|(.., end)| end),
            is_reversed: later.is_some() && start == 1,
            shortcut: shortcut.map(|(snapshot, (_, start))| Shortcut { snapshot, objects: plan.objects, start }),
        }))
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
            let Ok(known) = log.follow(&piece) else { return Ok(None) };
            for entry in piece.entries.iter().skip(known) {
                if !interval.start.1.includes(entry.index, entry.revision) {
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
        self.scan_to(interval.start.0, interval.start.1, output).await
    }
}

fn is_migration_record(mutation: &Mutation) -> bool {
    mutation.as_record().is_some_and(|record| record.name == Migration::RECORD.as_bytes())
}
