//! Parses a point in a cluster's history.

use super::time::{self, TimeError};
use crate::config::values::{self, ValueError};
use crate::input;
use netsy_api::ids::{Revision, UnixMillis};
use netsy_backup::{Point, now};

#[derive(Debug, thiserror::Error)]
pub enum PointError {
    /// What precedes "ago" is not a duration.
    #[error(transparent)]
    Age(#[from] ValueError),
    #[error("{0}: write a revision from 1, a time with its zone like 2027-01-05T10:00Z, \"15m ago\", or latest")]
    Time(TimeError),
}

pub fn parse(text: &str) -> Result<Point, PointError> {
    parse_at(input::trim(text), now())
}

fn parse_at(text: &str, now: UnixMillis) -> Result<Point, PointError> {
    let lower = text.to_ascii_lowercase();
    if matches!(lower.as_str(), "latest" | "now") {
        return Ok(Point::Latest);
    }
    if let Some(duration) = lower.strip_suffix("ago") {
        return Ok(Point::Time(UnixMillis(now.0 - values::duration(duration)?.as_millis() as i64)));
    }
    if let Ok(revision @ 1..) = text.parse() {
        return Ok(Point::Revision(Revision(revision)));
    }
    time::parse(text).map(|time| Point::Time(UnixMillis(time.as_millisecond()))).map_err(PointError::Time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_are_read_as_people_write_them() {
        let parse = |text| parse_at(text, UnixMillis(1_000_000));
        assert_eq!(parse("42").ok(), Some(Point::Revision(Revision(42))));
        assert_eq!(parse("Latest").ok(), Some(Point::Latest));
        for text in ["15m ago", "15 minutes AGO", "0.25h ago"] {
            assert_eq!(parse(text).ok(), Some(Point::Time(UnixMillis(100_000))), "{text}");
        }
        for text in ["2027-01-05T10:00Z", "2027-01-05 11:00:00+01:00", "2027-01-05 10:00:00.000 UTC"] {
            assert_eq!(parse(text).ok(), Some(Point::Time(UnixMillis(1_799_143_200_000))), "{text}");
        }
        for text in ["", "0", "-1", "15m", "ago", "2027-01-05", "2027-01-05T10:00", "99999999999999999999"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
