//! Replays a snapshot and the log after it up to a point, around damaged objects where others hold the same.

use super::etcd_copy::EtcdCopy;
use super::{Base, Catalog, Timeline, beginning, start_of};
use crate::error::{Error, Result};
use crate::point::{Moment, Point, Range};
use crate::scan::{Batch, Output};
use crate::timeline::RetryDecision;
use futures::StreamExt;
use netsy_api::ids::{ChunkSeq, LogIndex, Revision};
use netsy_api::log::Entry;
use netsy_bucket::format::LogPoint;
use netsy_bucket::log::Source;
use netsy_bucket::read::ReadError;

/// Where a replay ends.
#[derive(Clone, Copy)]
pub(super) enum Stop {
    End,
    Revision(Revision),
    Entry(LogIndex),
}

impl Stop {
    pub(super) fn includes(self, index: LogIndex, revision: Revision) -> bool {
        match self {
            Self::End => true,
            Self::Revision(last) => revision <= last,
            Self::Entry(last) => index <= last,
        }
    }

    pub(super) fn includes_base(self, base: &Base) -> bool {
        base.as_ref().is_none_or(|snapshot| self.includes(snapshot.last_index, snapshot.revision))
    }

    /// Whether the point lies inside this plan. It then rounds down, since no client saw part of a plan as the latest state.
    pub(super) fn cuts(self, entry: &Entry) -> bool {
        matches!(self, Self::Revision(revision) if entry.is_cut_by(revision))
    }

    fn is_reached_by(self, replayed: &Replayed) -> bool {
        match self {
            Self::End => replayed.gap.is_none(),
            Self::Revision(revision) => replayed.range.last.revision == revision || replayed.is_rounded,
            Self::Entry(index) => replayed.last_index == index,
        }
    }
}

/// Stops at the first later base, since a wrong clock can give an early time to the ones after it.
pub(super) fn last_before(bases: &[Base], point: Point) -> Option<&Base> {
    let precedes = |base: &&Base| match (base.as_ref(), point) {
        (None, _) | (_, Point::Latest) => true,
        (Some(snapshot), Point::Revision(revision)) => snapshot.revision <= revision,
        (Some(snapshot), Point::Time(time)) => snapshot.created_at <= time,
    };
    bases.iter().take_while(precedes).last()
}

/// How far a replay came.
pub struct Replayed {
    pub range: Range,
    /// The last object that was read ends here.
    pub(crate) log: LogPoint,
    /// The last entry that was sent.
    last_index: LogIndex,
    /// An entry beyond the point was met.
    passed_point: bool,
    /// That entry is a plan with the point inside.
    is_rounded: bool,
    /// Has seen what was sent.
    copy: EtcdCopy,
    /// What stopped it before the point and the end of the log.
    pub gap: Option<ReadError>,
}

impl Replayed {
    /// Whether it ends in a copy of etcd that lacks keys.
    pub(crate) fn is_partial_copy(&self) -> bool {
        self.copy.is_partial()
    }
}

impl Timeline {
    /// Sends the rows that make the state at `point`, from the newest snapshot before it.
    pub(crate) async fn scan(&self, point: Point, output: &Output) -> Result<Moment> {
        if point == Point::Latest && self.allows_incomplete {
            return self.scan_what_is_left(output).await;
        }
        self.scan_to(point, self.stop_at(point).await?, output).await
    }

    pub(super) async fn stop_at(&self, point: Point) -> Result<Stop> {
        Ok(match point {
            Point::Latest => Stop::End,
            Point::Revision(revision) => Stop::Revision(revision),
            Point::Time(time) => Stop::Entry(self.last_entry_at(time).await?),
        })
    }

    /// Each attempt may find more damage, and with it an earlier end.
    async fn scan_what_is_left(&self, output: &Output) -> Result<Moment> {
        let mut stop = Stop::End;
        let mut tried = None;
        loop {
            let scanned = self.scan_to(Point::Latest, stop, output).await;
            let Err(Error::Unavailable { ranges, .. }) = &scanned else { return scanned };
            let end = ranges.last().map(|range| range.last.revision);
            let Some(end) = end.filter(|end| tried.is_none_or(|tried| *end < tried)) else { return scanned };
            self.shortfall.lock().get_or_insert_with(|| "its latest state needs missing or damaged objects".to_owned());
            stop = Stop::Revision(end);
            tried = Some(end);
        }
    }

    pub(super) async fn scan_to(&self, point: Point, stop: Stop, output: &Output) -> Result<Moment> {
        self.scan_from(stop, point, stop, output).await
    }

    /// Begins at the newest snapshot that `start` includes, and ends at `stop`, which `point` names in an error.
    pub(super) async fn scan_from(&self, start: Stop, point: Point, stop: Stop, output: &Output) -> Result<Moment> {
        let mut blocked: Option<(ChunkSeq, Option<ReadError>)> = None;
        loop {
            let catalog = self.catalog().await?;
            let base = catalog.bases.iter().rfind(|base| start.includes_base(base)).cloned();
            // After a gap, only a snapshot that has appeared since can help.
            let is_new = |base: &Base| blocked.as_ref().is_none_or(|(tried, _)| start_of(base).seq > *tried);
            let Some(base) = base.filter(is_new) else {
                let gap =
                    blocked.map_or_else(|| catalog.bases.is_empty().then(|| catalog.plan(ChunkSeq(0)).gap)?, |b| b.1);
                return Err(self.unavailable(point, gap).await);
            };
            let Some(replayed) = self.replay(catalog, &base, stop, output).await? else { continue };
            if stop.is_reached_by(&replayed) {
                self.require_whole(point, &base, replayed.copy, replayed.last_index).await?;
                return Ok(replayed.range.last);
            }
            blocked = Some((start_of(&base).seq, replayed.gap));
        }
    }

    /// Replays each unbroken stretch of the history from its oldest base. Returns the chunk after which each begins.
    pub(crate) async fn replay_all(&self, output: &Output) -> Result<Vec<(ChunkSeq, Replayed)>> {
        self.replay_since(None, output).await
    }

    /// Like [`Self::replay_all`], but starts at the newest base before `since`, if there is one.
    pub async fn replay_since(&self, since: Option<Point>, output: &Output) -> Result<Vec<(ChunkSeq, Replayed)>> {
        let mut stretches: Vec<(ChunkSeq, Replayed)> = vec![];
        while stretches.last().is_none_or(|(_, last)| last.gap.is_some()) {
            let catalog = self.catalog().await?;
            let is_next = |base: &&Base| stretches.last().is_none_or(|(_, last)| start_of(base).seq > last.log.seq);
            let nearest = match since {
                Some(since) if stretches.is_empty() => last_before(&catalog.bases, since),
                _ => None,
            };
            let Some(base) = nearest.or(catalog.bases.iter().find(is_next)).cloned() else { break };

            if let Some(mut replayed) = self.replay(catalog, &base, Stop::End, output).await? {
                replayed.range = replayed.copy.narrow(replayed.range);
                stretches.push((start_of(&base).seq, replayed));
            }
        }
        Ok(stretches)
    }

    /// `None`: the snapshot cannot be read, and the caller must choose from a new catalog.
    async fn replay(&self, mut catalog: Catalog, base: &Base, stop: Stop, output: &Output) -> Result<Option<Replayed>> {
        output.send(Batch::Begin(base.clone())).await?;

        let mut first = Moment::default();
        let mut copy = EtcdCopy::default();
        if let Some(snapshot) = base {
            first = Moment::of_snapshot(snapshot);
            let mut parts = self.log.load_snapshot(snapshot);
            while let Some(rows) = parts.next().await {
                match rows {
                    Ok(rows) => {
                        copy.see_rows(&rows);
                        output.send_rows(rows).await?;
                    }
                    Err(error) => return self.record_failed_read(error).map(|_| None),
                }
            }
            copy.end_snapshot(snapshot.revision);
        }

        let range = Range { first, last: first };
        let log = start_of(base);
        let mut replayed = Replayed {
            range,
            log,
            last_index: log.last_index,
            passed_point: false,
            is_rounded: false,
            copy,
            gap: None,
        };

        loop {
            let plan = catalog.plan(replayed.log.seq);
            let obstacle = match (self.follow(plan.objects, stop, &mut replayed, output).await, plan.gap) {
                (Err(Error::Read(error)), _) => error,
                (Ok(()), Some(gap)) if !replayed.passed_point => gap,
                (done, _) => return done.map(|()| Some(replayed)),
            };

            // Gives up once a second listing has the same gap. Later listings omit a damaged object, and a store's
            // failure is returned as an error.
            if self.record_failed_read(obstacle.clone())? == RetryDecision::GiveUp {
                return Ok(Some(Replayed { gap: Some(obstacle), ..replayed }));
            }
            catalog = self.catalog().await?;
        }
    }

    /// Sends the entries of `objects` that `stop` includes, and advances `replayed`.
    async fn follow(&self, objects: Vec<Source>, stop: Stop, replayed: &mut Replayed, output: &Output) -> Result<()> {
        let mut pieces = self.log.read(objects);
        while !replayed.passed_point
            && let Some(piece) = pieces.next().await
        {
            let piece = piece?;
            let piece_start = replayed.log;
            let already_read = replayed.log.follow(&piece)?;
            if piece_start == LogPoint::START {
                let first = beginning(&piece);
                replayed.range = Range { first, last: first };
            }

            let unread = piece.entries.get(already_read..).unwrap_or_default();
            let entries: Vec<_> =
                unread.iter().take_while(|entry| stop.includes(entry.index, entry.revision)).cloned().collect();
            replayed.passed_point = entries.len() < unread.len();
            replayed.is_rounded = unread.get(entries.len()).is_some_and(|entry| stop.cuts(entry));

            for entry in &entries {
                replayed.copy.see(entry);
            }
            if let Some(last) = entries.last() {
                replayed.range.last = Moment::of(last);
                replayed.last_index = last.index;
                output.send(Batch::Entries(piece_start.next_position, entries)).await?;
            }
        }
        Ok(())
    }
}
