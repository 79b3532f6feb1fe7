//! Reports how recent a bucket's latest state is.

use crate::config::values::format_duration;
use crate::logs;
use netsy_api::ids::UnixMillis;
use netsy_backup::{BackedUp, Moment, Timeline, now, utc};
use std::time::Duration;

/// An idle cluster confirms every five minutes that its bucket is complete.
pub const STALE_AFTER: Duration = Duration::from_secs(15 * 60);

/// Which stale sources of a backup the operator accepts.
#[derive(Clone, Copy)]
pub struct Tolerance {
    /// No cluster uses the bucket.
    pub of_unused: bool,
    /// The bucket may lack writes of its cluster.
    pub of_behind: bool,
}

fn age(time: UnixMillis) -> Duration {
    Duration::from_millis(now().0.saturating_sub(time.0).max(0).unsigned_abs())
}

/// The time and, in whole units, how long ago it was.
fn dated(time: UnixMillis) -> String {
    let seconds = age(time).as_secs();
    let unit = [3600, 60].into_iter().find(|unit| seconds >= 2 * unit).unwrap_or(1);
    format!("{} ({} ago)", utc(time), format_duration(Duration::from_secs(seconds / unit * unit)))
}

/// Until when a source or its backup has every acknowledged write, as far as an operator can rely on that.
#[derive(Clone, Copy)]
pub enum Freshness {
    Unknown,
    CompleteUntil(UnixMillis),
    /// No cluster uses the bucket now. The time is 0 if the bucket records none.
    UnusedSince(UnixMillis),
}

impl Freshness {
    /// `end` is the latest state.
    pub fn of(timeline: &Timeline, end: Moment) -> Self {
        Self::new(timeline.unused_since(end), timeline.complete_until(end))
    }

    pub fn of_backup(done: &BackedUp) -> Self {
        Self::new(done.source_unused_since, done.complete_until)
    }

    fn new(unused_since: Option<UnixMillis>, complete_until: Option<UnixMillis>) -> Self {
        unused_since.map(Self::UnusedSince).or(complete_until.map(Self::CompleteUntil)).unwrap_or(Self::Unknown)
    }

    pub fn sentence(self) -> String {
        match self {
            Self::Unknown | Self::UnusedSince(UnixMillis(0)) => {
                "It is not known until when it has every acknowledged write.\n".to_owned()
            }
            Self::CompleteUntil(time) | Self::UnusedSince(time) => {
                format!("It has every write acknowledged until {}.\n", dated(time))
            }
        }
    }
}

pub fn warn_if_behind(timeline: &Timeline, end: Moment) {
    if let Some(text) = warning(timeline, end) {
        logs::on_stderr(&format!("warning: {text}"));
    }
}

/// `end` is the latest state. A backup is expected to be old.
pub fn warning(timeline: &Timeline, end: Moment) -> Option<String> {
    if let Some(moved) = moved(timeline) {
        return Some(moved);
    }

    let is_stale = |time| timeline.age_of(time) > STALE_AFTER && !timeline.is_backup();
    match Freshness::of(timeline, end) {
        Freshness::CompleteUntil(time) if is_stale(time) => Some(behind(timeline, time)),
        Freshness::UnusedSince(time) if is_stale(time) => Some(unused(&timeline.name(), time)),
        _ => None,
    }
}

pub fn moved(timeline: &Timeline) -> Option<String> {
    let departure = timeline.moved_to()?;
    Some(format!("{} lacks the latest writes, because {departure}", timeline.name()))
}

/// `None` unless the follower's source is stale.
pub fn follower_warning(complete_until: UnixMillis) -> Option<String> {
    let is_stale = complete_until.0 > 0 && age(complete_until) > STALE_AFTER;
    is_stale.then(|| {
        format!(
            "the backup may lack writes acknowledged after {}: the source's cluster is stopped, cannot upload, or has \
             continued in another bucket",
            dated(complete_until)
        )
    })
}

pub fn behind(timeline: &Timeline, complete_until: UnixMillis) -> String {
    let cause = if timeline.is_backup() {
        "it is a backup that has not advanced"
    } else if timeline.is_renewed() {
        "its cluster has crashed or cannot upload"
    } else {
        "its cluster is idle, has crashed or cannot upload"
    };
    format!("{} may lack writes acknowledged after {}: {cause}", timeline.name(), dated(complete_until))
}

pub fn unused(source: &str, last_use: UnixMillis) -> String {
    let since = if last_use.0 == 0 { "lately".to_owned() } else { format!("since {}", dated(last_use)) };
    format!("no cluster has used {source} {since}: its cluster is stopped, or has continued in another bucket")
}
