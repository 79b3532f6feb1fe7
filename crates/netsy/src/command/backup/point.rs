//! Parses a point in a cluster's history.

use super::time;
use crate::config::values;
use crate::input;
use netsy_api::ids::{Revision, UnixMillis};
use netsy_backup::{Point, now};

pub fn parse(text: &str) -> Result<Point, String> {
    parse_at(input::trim(text), now())
}

fn parse_at(text: &str, now: UnixMillis) -> Result<Point, String> {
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
    time::parse(text).map(|time| Point::Time(UnixMillis(time.as_millisecond()))).map_err(|problem| {
        format!(
            "{problem}: write a revision from 1, a time with its zone like 2027-01-05T10:00Z, \"15m ago\", or latest"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_are_read_as_people_write_them() {
        let parse = |text| parse_at(text, UnixMillis(1_000_000));
        assert_eq!(parse("42"), Ok(Point::Revision(Revision(42))));
        assert_eq!(parse("Latest"), Ok(Point::Latest));
        for text in ["15m ago", "15 minutes AGO", "0.25h ago"] {
            assert_eq!(parse(text), Ok(Point::Time(UnixMillis(100_000))), "{text}");
        }
        for text in ["2027-01-05T10:00Z", "2027-01-05 11:00:00+01:00", "2027-01-05 10:00:00.000 UTC"] {
            assert_eq!(parse(text), Ok(Point::Time(UnixMillis(1_799_143_200_000))), "{text}");
        }
        for text in ["", "0", "-1", "15m", "ago", "2027-01-05", "2027-01-05T10:00", "99999999999999999999"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
