//! Parses a point in a cluster's history.

use super::time::{self, TimeError};
use crate::config::values::{self, ValueError};
use crate::input;
use jiff::Timestamp;
use jiff::civil::Time;
use jiff::tz::TimeZone;
use netsy_api::ids::{Revision, UnixMillis};
use netsy_backup::{Point, now};
use netsy_undo::Revisions;

const DAY_MS: i64 = 24 * 3600 * 1000;
/// A time that was copied from the history may be ahead of this machine's clock.
const CLOCK_SKEW_MS: i64 = 5000;
/// A time without a day that is only this far ahead comes from a clock that differs, and does not mean yesterday.
const JUST_NOW: jiff::SignedDuration = jiff::SignedDuration::from_mins(5);

#[derive(Debug, thiserror::Error)]
pub enum PointError {
    /// What precedes "ago" is not a duration.
    #[error(transparent)]
    Age(#[from] ValueError),
    #[error("{0}: write a revision from 1, a time like 08:50 or 2027-01-05T10:00Z, \"15m ago\", yesterday, or latest")]
    Time(TimeError),
    #[error("this machine's time zone {0:?} cannot be read: correct TZ, or write the time in UTC, like 08:50Z")]
    Zone(String),
    #[error("{0} is in the future: choose an earlier point")]
    Future(Point),
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("write the first and the last revision, like 4102..4391, as `netsy history --deleted` does")]
pub struct RangeError;

pub fn parse(text: &str) -> Result<Point, PointError> {
    parse_at(input::trim(text), now(), local_zone)
}

/// For the start of a range, where a future time would select nothing instead of failing.
pub fn parse_past(text: &str) -> Result<Point, PointError> {
    match parse(text)? {
        point @ Point::Time(time) if time.0 > now().0 + CLOCK_SKEW_MS => Err(PointError::Future(point)),
        point => Ok(point),
    }
}

fn parse_at(text: &str, now: UnixMillis, zone: fn() -> Result<TimeZone, PointError>) -> Result<Point, PointError> {
    let lower = text.to_ascii_lowercase();
    if matches!(lower.as_str(), "latest" | "now") {
        return Ok(Point::Latest);
    }
    if let Some(age) = lower.strip_suffix("ago") {
        // In its original case, because `1M` may mean a month.
        let age = values::duration(&text[..age.len()])?;
        return Ok(Point::Time(UnixMillis(now.0 - age.as_millis() as i64)));
    }
    if let Ok(revision @ 1..) = text.parse() {
        return Ok(Point::Revision(Revision(revision)));
    }
    if lower == "yesterday" {
        return Ok(Point::Time(UnixMillis(now.0 - DAY_MS)));
    }

    let (days_ago, clock) = split_day(&lower);
    let in_utc = clock.strip_suffix('z').or(clock.strip_suffix("utc"));
    let time_of_day = time::time_of_day(in_utc.unwrap_or(&clock).trim()).map_err(PointError::Time)?;
    let time = match time_of_day {
        Some(time) => {
            let zone = if in_utc.is_some() { TimeZone::UTC } else { zone()? };
            // Without a day, this is the latest occurrence of that time, which may be yesterday's.
            recent(time, days_ago, now, &zone).map_err(TimeError::OutOfRange)
        }
        None if clock.is_empty() => Err(TimeError::NoTimeOfDay),
        None if days_ago.is_some() => Err(TimeError::NotTimeOfDay(clock.clone())),
        None => time::parse(text, zone().ok().as_ref()),
    };
    time.map(|time| Point::Time(UnixMillis(time.as_millisecond()))).map_err(PointError::Time)
}

/// The name of a deletion, such as `4102..4391`.
pub fn parse_range(text: &str) -> Result<Revisions, RangeError> {
    let revision = |text: &str| text.trim().parse::<i64>().ok().filter(|number| *number > 0).map(Revision);
    let ends = text.split_once("..").and_then(|(first, last)| revision(first).zip(revision(last)));
    match ends {
        Some((first, last)) if first <= last => Ok(Revisions { first, last }),
        _ => Err(RangeError),
    }
}

/// How many days ago "today" or "yesterday" is, before or after the time, and the words that remain for the time.
fn split_day(text: &str) -> (Option<i8>, String) {
    let words: Vec<&str> = text.split_whitespace().map(|word| word.trim_end_matches(',')).collect();
    let (days_ago, rest) = match &words[..] {
        ["today", rest @ ..] | [rest @ .., "today"] => (Some(0), rest),
        ["yesterday", rest @ ..] | [rest @ .., "yesterday"] => (Some(1), rest),
        rest => (None, rest),
    };

    let clock = rest.strip_prefix(&["at"]).unwrap_or(rest);
    (days_ago, clock.join(" "))
}

/// Without a day, the latest occurrence. Fails for a time that a change of the clocks skipped or repeated.
fn recent(time: Time, days_ago: Option<i8>, now: UnixMillis, zone: &TimeZone) -> Result<Timestamp, jiff::Error> {
    let now = zone.to_datetime(Timestamp::from_millisecond(now.0)?);
    let date_time = now.date().to_datetime(time);
    let is_yesterday = days_ago.map_or(date_time > now.saturating_add(JUST_NOW), |days| days == 1);
    let date = if is_yesterday { now.date().yesterday()? } else { now.date() };
    zone.to_ambiguous_timestamp(date.to_datetime(time)).unambiguous()
}

/// A machine without a zone is in UTC, as for the C library. A `TZ` that names no zone is an error.
fn local_zone() -> Result<TimeZone, PointError> {
    match std::env::var("TZ") {
        Ok(name) => TimeZone::try_system().map_err(|_| PointError::Zone(name)),
        Err(_) => Ok(TimeZone::system()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_are_read_as_people_write_them() {
        let parse = |text| parse_at(text, UnixMillis(1_000_000), local_zone);
        assert_eq!(parse("42").ok(), Some(Point::Revision(Revision(42))));
        assert_eq!(parse("Latest").ok(), Some(Point::Latest));
        for text in ["15m ago", "15 minutes AGO", "0.25h ago"] {
            assert_eq!(parse(text).ok(), Some(Point::Time(UnixMillis(100_000))), "{text}");
        }
        for text in ["2027-01-05T10:00Z", "2027-01-05 11:00:00+01:00", "2027-01-05 10:00:00.000 UTC"] {
            assert_eq!(parse(text).ok(), Some(Point::Time(UnixMillis(1_799_143_200_000))), "{text}");
        }
        for text in ["", "0", "-1", "15m", "1M ago", "ago", "2027-01-05", "2027-01-05T10:00", "99999999999999999999"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_range_cannot_start_in_the_future() {
        assert!(matches!(parse_past("2999-01-01T00:00Z"), Err(PointError::Future(_))));
        assert!(parse_past("0s ago").is_ok());
    }

    #[test]
    fn a_time_of_day_is_local_unless_it_says_utc() {
        // It is the 6th already in that zone.
        let now = UnixMillis("2027-01-05T23:30Z".parse::<Timestamp>().unwrap().as_millisecond());
        let at = |text: &str| parse_at(text, now, || Ok(TimeZone::fixed(jiff::tz::offset(2)))).ok();
        for (text, same) in [
            ("1:15", "2027-01-05T23:15Z"),
            ("Yesterday 08:50:30", "2027-01-05T06:50:30Z"),
            ("23:50", "2027-01-05T21:50Z"),
            ("23:50Z", "2027-01-04T23:50Z"),
            ("23:31Z", "2027-01-05T23:31Z"),
            ("yesterday at 00:10", "2027-01-04T22:10Z"),
            ("yesterday", "2027-01-04T23:30Z"),
            ("08:50Z", "2027-01-05T08:50Z"),
            ("today 08:50 UTC", "2027-01-05T08:50Z"),
        ] {
            assert!(at(text).is_some() && at(text) == at(same), "{text}: {:?}", at(text));
        }
        assert_eq!([at("25:00"), at("08:50+01:00"), at("today")], [None; 3]);
    }

    #[test]
    fn a_range_has_two_revisions_in_order() {
        assert_eq!(parse_range("7..7"), Ok(Revisions { first: Revision(7), last: Revision(7) }));
        for text in ["7", "7..", "..7", "8..7", "0..7", "7...8", "7-8"] {
            assert!(parse_range(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_time_of_day_may_have_am_or_pm() {
        let now = UnixMillis("2027-01-05T15:00Z".parse::<Timestamp>().unwrap().as_millisecond());
        let at = |text: &str| parse_at(text, now, || Ok(TimeZone::fixed(jiff::tz::offset(2))));
        for (text, same) in [
            ("yesterday 8:50 AM", "2027-01-04T06:50Z"),
            ("Yesterday, 8:50\u{202f}a.m.", "2027-01-04T06:50Z"),
            ("8:50am yesterday", "2027-01-04T06:50Z"),
            ("8:50 pm", "2027-01-04T18:50Z"),
            ("8am", "2027-01-05T06:00Z"),
            ("today at 1 PM UTC", "2027-01-05T13:00Z"),
            ("12:05 AM", "2027-01-04T22:05Z"),
            ("12:05:30 PM", "2027-01-05T10:05:30Z"),
        ] {
            assert_eq!(at(text).unwrap(), at(same).unwrap(), "{text}");
        }

        for (text, problem) in [
            ("13:00 pm", "an hour from 1 to 12"),
            ("yesterday 0am", "an hour from 1 to 12"),
            ("8:60 am", "\"8:60 am\" is not a time of day"),
            ("850pm", "\"850pm\" is not a time of day"),
            ("pm", "\"pm\" is not a time of day"),
            ("yesterday 8", "\"8\" is not a time of day"),
            ("yesterday 8:50 am pst", "\"8:50 am pst\" is not a time of day"),
            ("today", "no time of day"),
        ] {
            let error = at(text).unwrap_err().to_string();
            assert!(error.contains(problem), "{text}: {error}");
        }
    }
}
