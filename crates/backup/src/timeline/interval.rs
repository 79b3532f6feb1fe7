//! Reads the log between two points, without a snapshot.

use super::replay::Stop;
use super::{Base, Timeline, start_of};
use crate::error::Result;
use crate::point::{Moment, Point};
use crate::scan::Output;
use futures::StreamExt;
use netsy_api::ids::Position;
use netsy_api::log::Row;

/// Two points that an unbroken log connects.
pub(crate) struct Interval {
    start: (Point, Stop),
    /// The later point; `None` if it is the same as the earlier.
    pub(crate) end: Option<Moment>,
    /// The first point is the later one.
    pub(crate) is_reversed: bool,
}

impl Timeline {
    /// Visits the rows after the earlier point, up to the later. `None` if the log has a gap or lacks a point: a scan to each
    /// point then finds another way, or the reason.
    pub(crate) async fn follow_between(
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
        let (mut pieces, mut later, mut is_past) = (self.log.read(plan.objects), None, false);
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
                for row in entry.rows(position) {
                    position = Position(position.0 + 1);
                    if in_first != in_second {
                        visit(&row)?;
                    }
                }
                if in_first != in_second {
                    later = Some((usize::from(in_second), entry.index, Moment::of(entry)));
                }
            }
        }
        if !is_past && plan.gap.is_some() {
            return Ok(None);
        }
        let Some((side, index, end)) = later else {
            // Only the scanned point is checked, and a revision that is not scanned might lie beyond the log.
            let start = usize::from(points[0] == Point::Latest);
            let is_safe = points[0] == points[1] || points.contains(&Point::Latest);
            return Ok(is_safe.then_some(Interval {
                start: (points[start], stops[start]),
                end: None,
                is_reversed: false,
            }));
        };
        let is_reached = match stops[side] {
            Stop::End => true,
            Stop::Revision(revision) => revision == end.revision || is_rounded[side],
            Stop::Entry(last) => last == index,
        };
        let start = (points[1 - side], stops[1 - side]);
        Ok(is_reached.then_some(Interval { start, end: Some(end), is_reversed: side == 0 }))
    }

    /// Sends the rows that make the state at the earlier point.
    pub(crate) async fn scan_start(&self, interval: &Interval, output: &Output) -> Result<Moment> {
        self.scan_to(interval.start.0, interval.start.1, output).await
    }
}
