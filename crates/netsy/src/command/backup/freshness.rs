//! Reports how recent a bucket's latest state is.

use crate::config::values::format_duration;
use crate::logs;
use netsy_api::ids::UnixMillis;
use netsy_backup::{Moment, Timeline, now, utc};
use std::time::Duration;

/// An idle cluster confirms every five minutes that its bucket is complete.
pub const STALE_AFTER: Duration = Duration::from_secs(15 * 60);

/// The time and, in whole units, how long ago it was.
fn dated(time: UnixMillis) -> String {
    let seconds = now().0.saturating_sub(time.0).max(0).unsigned_abs() / 1000;
    let unit = [3600, 60].into_iter().find(|unit| seconds >= 2 * unit).unwrap_or(1);
    format!("{} ({} ago)", utc(time), format_duration(Duration::from_secs(seconds / unit * unit)))
}

pub fn sentence(complete_until: Option<UnixMillis>) -> String {
    match complete_until {
        Some(time) => format!("It has every write acknowledged until {}.\n", dated(time)),
        None => "It is not known until when it has every acknowledged write.\n".to_owned(),
    }
}

pub fn warn_if_behind(timeline: &Timeline, end: Moment) {
    if let Some(text) = warning(timeline, end) {
        logs::on_stderr(&format!("warning: {text}"));
    }
}

/// `end` is the latest state. A backup is expected to be old.
pub fn warning(timeline: &Timeline, end: Moment) -> Option<String> {
    let complete_until =
        timeline.complete_until(end).filter(|time| timeline.age_of(*time) > STALE_AFTER && !timeline.is_backup());
    complete_until.map(|time| behind(timeline, time))
}

pub fn behind(timeline: &Timeline, complete_until: UnixMillis) -> String {
    let idle = if timeline.is_renewed() { "" } else { "is idle, " };
    format!(
        "{} may lack writes acknowledged after {}: its cluster {idle}has crashed or cannot upload",
        timeline.name(),
        dated(complete_until)
    )
}
