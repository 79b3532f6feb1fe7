//! Finds the last entry that was written at or before a time, although some entries may carry a wrong clock's time.
//!
//! The log around that time is read as alternating runs of entries before and after it. Normally there is one of each.
//! With more, each run before the time is a candidate for the cut, and implies that the runs on the wrong side of it have
//! wrong times. A candidate fits if the remaining times are in order, or if a pause in them is long enough to be the jump
//! that a step back has reversed. Unless exactly one fits, the time is refused.
//!
//! A jump near the time may be one end of a wrong clock's stretch, whose other end can lie anywhere. The whole log is then read.

use super::{Base, Catalog, Timeline, beginning, start_of};
use crate::error::{Error, Result};
use crate::point::{CLOCK_SKEW_MAX_MS, Moment, Point, now};
use crate::timeline::RetryDecision;
use futures::TryStreamExt;
use netsy_api::ids::{LogIndex, Revision, UnixMillis};
use netsy_bucket::format::LogPoint;
use netsy_bucket::read::ReadError;

/// Primaries' clocks differ by less, so a smaller step back after the time casts no doubt on the cut.
const STEP_BACK_MAX_MS: i64 = 1_000;
/// A log that crosses one time more often has no usable clock.
const CROSSINGS_MAX: usize = 1_000;

/// How much of the log is read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Extent {
    NearTime,
    Whole,
}

impl Timeline {
    /// The last entry that was written at or before `time`. Fails if wrong clocks make that ambiguous, if `time` is
    /// outside the history, or if the log may lack writes before `time` and stale states are not allowed.
    pub(super) async fn last_entry_at(&self, time: UnixMillis) -> Result<LogIndex> {
        self.progress.begin("finding the time");
        let mut extent = Extent::NearTime;
        let (crossings, gap) = loop {
            match self.read_crossings(&self.catalog().await?, time, extent).await {
                Ok((_, Some(gap))) if self.record_failed_read(gap.clone())? == RetryDecision::ListAgain => {}
                Ok((crossings, _)) if crossings.needs_whole_log() => extent = Extent::Whole,
                Ok((crossings, gap)) => break (crossings, gap),
                Err(error) => _ = self.record_failed_read(error)?,
            }
        };
        self.progress.begin("reading keys");
        match crossings.cut(now()) {
            Cut::Within(index) => Ok(index),
            Cut::AtEnd(index, end) if time <= now() => {
                let complete_until = self.complete_until(end).unwrap_or(end.time);
                if time <= complete_until || self.allows_stale {
                    return Ok(index);
                }
                // Only chooses the error: `Moved` instead of `Stale` if the cluster has left this bucket.
                self.require_current(Point::Latest)?;
                Err(Error::Stale { name: self.name(), time, end, complete_until })
            }
            Cut::AtEnd(..) => Err(self.unavailable(Point::Time(time), None).await),
            Cut::Missing => Err(self.unavailable(Point::Time(time), gap).await),
            Cut::Ambiguous(after) => Err(Error::AmbiguousTime { name: self.name(), time, after }),
        }
    }

    /// Reads the log, and groups its entries into alternating runs before and after `time`.
    /// Also returns a gap that interrupts the entries before the time.
    async fn read_crossings(
        &self,
        catalog: &Catalog,
        time: UnixMillis,
        extent: Extent,
    ) -> Result<(Crossings, Option<ReadError>), ReadError> {
        let created_at = |base: &Base| base.as_ref().map_or(UnixMillis(i64::MIN), |snapshot| snapshot.created_at);
        let mut samples: Vec<_> = catalog.bases.iter().map(created_at).collect();
        let end = self.end_of(catalog).await?;
        if catalog.bases.last().is_some_and(|newest| start_of(newest).last_index < end.index) {
            samples.push(end.at.time);
        }
        let (first_base, last_base) = match extent {
            Extent::NearTime => window(&samples, time),
            Extent::Whole => (0, samples.len()),
        };
        let window_end = catalog.bases.get(last_base).map(|base| start_of(base).seq);

        let mut crossings = Crossings::new(time);
        crossings.is_partial = first_base > 0 || window_end.is_some();
        let mut gap = None;
        let mut covered_until = None;
        for base in catalog.bases.iter().skip(first_base) {
            let mut log = start_of(base);
            if covered_until.is_some_and(|covered| log.seq <= covered) {
                continue;
            }

            if let Some(snapshot) = base {
                crossings.push_snapshot(snapshot.last_index, Moment::of_snapshot(snapshot));
            }

            let plan = catalog.plan(log.seq);
            let mut pieces = self.log.read(plan.objects);
            while let Some(piece) = pieces.try_next().await? {
                if log == LogPoint::START {
                    crossings.begin(LogIndex(0), beginning(&piece));
                }
                let already_read = log.follow(&piece)?;
                for entry in piece.entries.iter().skip(already_read) {
                    self.progress.add(entry.payload_bytes());
                    crossings.push(entry.index, Moment::of(entry));
                }
                if window_end.is_some_and(|seq| log.seq >= seq) && crossings.is_past() {
                    return Ok((crossings, gap));
                }
            }

            if plan.gap.is_some() && !crossings.is_past() {
                crossings.interrupt();
                gap = plan.gap;
            }
            covered_until = Some(plan.last);
        }
        Ok((crossings, gap))
    }
}

/// The first and last of the snapshots between which the log must be read. Any of their times may be wrong too, so the
/// window has a spare one at each end, and extends past every step back.
fn window(samples: &[UnixMillis], time: UnixMillis) -> (usize, usize) {
    let before = samples.iter().take_while(|sample| **sample <= time).count();
    let mut latest = i64::MIN;
    let mut last = 0;
    for (at, sample) in samples.iter().enumerate() {
        if *sample <= time || sample.0.saturating_add(CLOCK_SKEW_MAX_MS) < latest {
            last = at;
        }
        latest = latest.max(sample.0);
    }
    (before.saturating_sub(2), last + 2)
}

#[derive(Debug, PartialEq, Eq)]
enum Cut {
    /// A later entry follows.
    Within(LogIndex),
    /// The log has no later entry.
    AtEnd(LogIndex, Moment),
    /// The time lies before the history or in a gap.
    Missing,
    /// It is this revision or a later one.
    Ambiguous(Revision),
}

/// The times of consecutive entries.
#[derive(Clone, Copy)]
struct Run {
    first: UnixMillis,
    last: UnixMillis,
    earliest: UnixMillis,
    latest: UnixMillis,
    /// The longest pause between two of them, which may be a clock's jump forward.
    step_forward_max_ms: i64,
}

impl Run {
    fn extend(run: &mut Option<Self>, time: UnixMillis) {
        let run =
            run.get_or_insert(Self { first: time, last: time, earliest: time, latest: time, step_forward_max_ms: 0 });
        run.step_forward_max_ms = run.step_forward_max_ms.max(time.0.saturating_sub(run.last.0));
        run.last = time;
        run.earliest = run.earliest.min(time);
        run.latest = run.latest.max(time);
    }

    fn are_in_order(earlier: Option<Self>, later: Option<Self>) -> bool {
        earlier.zip(later).is_none_or(|(earlier, later)| earlier.last <= later.first)
    }

    /// Whether its first entries are ahead of later ones, and so may have been written earlier than they say.
    fn may_begin_ahead(self) -> bool {
        self.first.0.saturating_sub(self.earliest.0) > STEP_BACK_MAX_MS
    }

    /// Whether its last entries are behind earlier ones, and so may have been written later than they say.
    fn may_end_behind(self) -> bool {
        self.latest.0.saturating_sub(self.last.0) > STEP_BACK_MAX_MS
    }
}

/// A run of entries at or before the time, and the run after the time that follows it.
#[derive(Clone, Copy, Default)]
struct Crossing {
    before: Option<Run>,
    /// The state between the two runs, if it is available.
    cut: Option<(LogIndex, Moment)>,
    after: Option<Run>,
}

impl Crossing {
    /// How far the clock went back between this crossing and the `next`.
    fn step_back_ms(&self, next: &Self) -> i64 {
        self.after.zip(next.before).map_or(i64::MAX, |(after, before)| after.last.0.saturating_sub(before.first.0))
    }

    /// Whether the `next` crossing can be the true one: the clock had jumped ahead before this one, and then returned.
    fn may_be_early(&self, next: &Self) -> bool {
        Run::are_in_order(self.before, next.before)
            || self.before.is_some_and(|run| run.step_forward_max_ms >= self.step_back_ms(next))
    }

    /// Whether the `previous` crossing can be the true one: the clock then jumped back, and returned after this one.
    fn may_be_late(&self, previous: &Self) -> bool {
        Run::are_in_order(previous.after, self.after)
            || self.after.is_some_and(|run| run.step_forward_max_ms >= previous.step_back_ms(self))
    }
}

struct Crossings {
    time: UnixMillis,
    earlier: Vec<Crossing>,
    current: Crossing,
    /// The log has entries that are not read.
    is_partial: bool,
    /// The time of the last entry.
    previous: Option<UnixMillis>,
    /// Two consecutive entries are further apart than clocks normally are.
    may_have_jumped: bool,
}

impl Crossings {
    fn new(time: UnixMillis) -> Self {
        Self {
            time,
            earlier: vec![],
            current: Crossing::default(),
            is_partial: false,
            previous: None,
            may_have_jumped: false,
        }
    }

    fn needs_whole_log(&self) -> bool {
        self.is_partial && self.may_have_jumped
    }

    fn is_past(&self) -> bool {
        self.current.after.is_some()
    }

    /// A snapshot is begun after its last entry, and perhaps after the next ones. So its time joins a run only if it lies
    /// before an earlier entry's, which shows a step back.
    fn push_snapshot(&mut self, index: LogIndex, moment: Moment) {
        if self.previous.is_some_and(|previous| moment.time < previous) {
            self.push(index, moment);
        } else {
            self.begin(index, moment);
        }
    }

    fn begin(&mut self, index: LogIndex, moment: Moment) {
        if moment.time <= self.time {
            self.cross_back();
            self.current.cut = Some((index, moment));
        }
    }

    fn push(&mut self, index: LogIndex, moment: Moment) {
        let previous = self.previous.replace(moment.time).unwrap_or(moment.time);
        self.may_have_jumped |= moment.time.0.abs_diff(previous.0) > CLOCK_SKEW_MAX_MS.unsigned_abs();

        if moment.time <= self.time {
            self.begin(index, moment);
            Run::extend(&mut self.current.before, moment.time);
        } else {
            Run::extend(&mut self.current.after, moment.time);
        }
    }

    fn cross_back(&mut self) {
        if self.is_past() {
            let finished = std::mem::take(&mut self.current);
            self.earlier.extend((self.earlier.len() < CROSSINGS_MAX).then_some(finished));
        }
    }

    /// Entries are missing here.
    fn interrupt(&mut self) {
        self.current.cut = None;
    }

    /// Chooses the entry at which the log crosses the time. Unless exactly one crossing fits, the result is
    /// `Ambiguous`, or `Missing` if no crossing has an available state.
    fn cut(self, now: UnixMillis) -> Cut {
        let is_past = self.is_past();
        let Self { time, earlier: mut all, mut current, .. } = self;
        // The present follows the last entry, which exposes a clock that is still ahead.
        Run::extend(&mut current.after, UnixMillis(now.max(time).0.saturating_add(CLOCK_SKEW_MAX_MS)));
        all.push(current);

        // A crossing can be the true one if wrong clocks explain all those before it and all those after it.
        let fits = |at: &usize| {
            all[..=*at].windows(2).all(|pair| pair[0].may_be_early(&pair[1]))
                && all[*at..].windows(2).all(|pair| pair[1].may_be_late(&pair[0]))
        };
        let fitting: Vec<usize> = (0..all.len()).filter(fits).collect();

        let ambiguous_from = |at: usize| match all[at..].iter().find_map(|crossing| crossing.cut) {
            Some((_, moment)) => Cut::Ambiguous(moment.revision),
            None => Cut::Missing,
        };
        if fitting.len() != 1 || all.len() > CROSSINGS_MAX {
            return ambiguous_from(0);
        }

        let at = fitting[0];
        match all[at].cut {
            None => Cut::Missing,
            Some(_) if all[at].after.is_some_and(Run::may_begin_ahead) => ambiguous_from(at),
            Some(_) if all[at].before.is_some_and(Run::may_end_behind) => ambiguous_from(at),
            Some((index, end)) if at + 1 == all.len() && !is_past => Cut::AtEnd(index, end),
            Some((index, _)) => Cut::Within(index),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minutes(minutes: i64) -> UnixMillis {
        UnixMillis(minutes * 60_000)
    }

    /// Entry and revision `n` are the `n`th of `times`. It is minute 100.
    fn cut(times: &[i64], time: i64) -> Cut {
        let mut crossings = Crossings::new(minutes(time));
        for (number, time) in (1..).zip(times) {
            crossings.push(LogIndex(number), Moment { revision: Revision(number as i64), time: minutes(*time) });
        }
        crossings.cut(minutes(100))
    }

    #[test]
    fn a_time_selects_the_last_entry_before_it() {
        assert_eq!(cut(&[10, 20, 20, 30], 20), Cut::Within(LogIndex(3)));
        assert!(matches!(cut(&[10, 20], 25), Cut::AtEnd(LogIndex(2), _)));
        assert_eq!(cut(&[10, 20], 5), Cut::Missing);
    }

    #[test]
    fn entries_from_a_clock_that_was_ahead_do_not_end_the_search() {
        assert_eq!(cut(&[10, 500, 20, 30], 25), Cut::Within(LogIndex(3)));
        assert_eq!(cut(&[500, 20, 30], 25), Cut::Within(LogIndex(2)));
        assert_eq!(cut(&[10, 60, 61, 12, 70, 14, 30, 80], 25), Cut::Within(LogIndex(6)));
        assert!(matches!(cut(&[10, 500, 20], 25), Cut::AtEnd(LogIndex(3), _)));
        assert_eq!(cut(&[10, 20, 500, 30], 15), Cut::Within(LogIndex(1)));
    }

    #[test]
    fn entries_from_a_clock_that_was_behind_do_not_pull_in_later_writes() {
        assert_eq!(cut(&[10, 30, -500, 40], 25), Cut::Within(LogIndex(1)));
        assert_eq!(cut(&[10, 30, 5], 25), Cut::Within(LogIndex(1)));
    }

    #[test]
    fn a_time_that_fits_several_states_is_refused() {
        // Either 40 was ahead or 20 was behind.
        assert_eq!(cut(&[10, 40, 20, 50], 25), Cut::Ambiguous(Revision(1)));
        // The second entry was written at some time from 10 to 30, or until now.
        assert_eq!(cut(&[10, 500, 30], 25), Cut::Ambiguous(Revision(1)));
        assert_eq!(cut(&[10, 500], 25), Cut::Ambiguous(Revision(1)));
        // The third entry was written at some time from 20 to 30, or until now.
        assert!(matches!(cut(&[10, 20, -500, 30], 25), Cut::Ambiguous(_)));
        assert!(matches!(cut(&[10, 20, -500], 25), Cut::Ambiguous(_)));
        // The clock may have been 20 minutes ahead for two entries, or 30 minutes behind for three.
        assert!(matches!(cut(&[1, 30, 40, 21], 35), Cut::Ambiguous(_)));
        assert!(matches!(cut(&[1, 20, 40, 11, 25, 35, 70], 12), Cut::Ambiguous(_)));
        // The clock was set back for good, and passed the time twice.
        assert_eq!(cut(&[10, 24, 30, 20, 26], 25), Cut::Ambiguous(Revision(2)));
    }

    #[test]
    fn a_snapshot_after_a_gap_is_not_taken_at_a_time_that_is_behind() {
        let moment = |number, time| Moment { revision: Revision(number), time: minutes(time) };
        let mut crossings = Crossings::new(minutes(25));
        crossings.push(LogIndex(1), moment(1, 10));
        crossings.interrupt();
        crossings.push_snapshot(LogIndex(3), moment(3, -500));
        crossings.push(LogIndex(4), moment(4, 40));
        assert!(matches!(crossings.cut(minutes(100)), Cut::Ambiguous(_)));
    }

    #[test]
    fn the_window_covers_snapshots_with_wrong_times() {
        let window =
            |samples: &[i64], time| window(&samples.iter().copied().map(minutes).collect::<Vec<_>>(), minutes(time));
        assert_eq!(window(&[10, 20, 30, 40, 50, 60, 70], 35), (1, 4));
        assert_eq!(window(&[10, 20, 500, 510, 520, 60, 70, 80], 35), (0, 9));
        assert_eq!(window(&[10, 20, 30, 40, 50, -500, 70], 35), (1, 7));
    }
}
