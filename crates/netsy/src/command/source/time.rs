//! Parses a time as RFC 3339, `date`, `date -R`, systemd and Go print it.
//!
//! These differ in the order of their words, so each word is recognized by its shape.

use jiff::Timestamp;
use jiff::civil::{Date, Time};
use jiff::tz::{Offset, TimeZone};

const MONTHS: [&str; 12] = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];
/// Each names several zones in wide use.
const AMBIGUOUS_ZONES: [&str; 4] = ["ast", "cst", "ist", "sst"];
/// Hours east of UTC.
const ZONES: [(i32, &[&str]); 17] = [
    (-10, &["hst"]),
    (-9, &["akst"]),
    (-8, &["pst", "akdt"]),
    (-7, &["pdt", "mst"]),
    (-6, &["mdt"]),
    (-5, &["est", "cdt"]),
    (-4, &["edt"]),
    (0, &["utc", "gmt", "z", "wet"]),
    (1, &["cet", "bst", "west"]),
    (2, &["cest", "eet", "sast"]),
    (3, &["eest", "msk"]),
    (8, &["hkt", "awst"]),
    (9, &["jst", "kst"]),
    (10, &["aest"]),
    (11, &["aedt"]),
    (12, &["nzst"]),
    (13, &["nzdt"]),
];
/// Each with whether it means the afternoon.
const MERIDIEMS: [(&str, bool); 4] = [("am", false), ("a.m.", false), ("pm", true), ("p.m.", true)];

#[derive(Debug, thiserror::Error)]
pub enum TimeError {
    #[error("{0:?} is not a number of seconds since 1970")]
    NotSeconds(String),
    #[error("{0:?} is not understood here (write a zone as an offset like +08:00)")]
    UnknownWord(String),
    #[error("{0:?} names several time zones (write an offset like +08:00)")]
    AmbiguousZone(String),
    #[error("it needs one year, month and day")]
    NoDate,
    #[error("it has no time of day")]
    NoTimeOfDay,
    #[error("{0:?} is not a time of day like 20:50, 8:50 PM, 8am or 20:50 UTC")]
    NotTimeOfDay(String),
    #[error("it has no zone")]
    NoZone,
    #[error("{date} is a {:?}", date.weekday())]
    OtherWeekday { date: Date },
    #[error("AM and PM need an hour from 1 to 12")]
    NotTwelveHour,
    #[error(transparent)]
    OutOfRange(#[from] jiff::Error),
}

/// A time without a zone is refused, because the reader's zone may not be the writer's. So is a zone's name
/// that has another meaning in `local`, as PST has in Manila.
pub fn parse(text: &str, local: Option<&TimeZone>) -> Result<Timestamp, TimeError> {
    if let Ok(time) = text.parse() {
        return Ok(time);
    }
    if let Some(seconds) = text.strip_prefix('@') {
        let millis = seconds.parse::<f64>().ok().filter(|seconds| seconds.is_finite()).map(|seconds| seconds * 1000.0);
        let time = millis.and_then(|millis| Timestamp::from_millisecond(millis.round() as i64).ok());
        return time.ok_or_else(|| TimeError::NotSeconds(seconds.to_owned()));
    }

    let mut words = Words::default();
    let lower = text.to_ascii_lowercase();
    let each_word = || lower.split_whitespace().map(|word| word.trim_end_matches(','));
    for word in each_word() {
        match words.add_word(word) {
            Some(()) => {}
            None if AMBIGUOUS_ZONES.contains(&word) => return Err(TimeError::AmbiguousZone(word.to_owned())),
            None => return Err(TimeError::UnknownWord(word.to_owned())),
        }
    }

    // A zone's name is ambiguous if the local zone has the same name and another offset.
    let named_offset = if words.offset.is_none() { words.zone } else { None };
    let time = words.timestamp()?;
    if let (Some(offset), Some(local)) = (named_offset, local.map(|local| local.to_offset_info(time)))
        && offset != local.offset().seconds()
        && let Some(name) = each_word().find(|word| word.eq_ignore_ascii_case(local.abbreviation()))
    {
        return Err(TimeError::AmbiguousZone(name.to_owned()));
    }
    Ok(time)
}

/// Parses `8:50`, `08:50:30.5`, `8:50 pm` or `8am`, in lower case. `None` for a text of another form.
pub fn time_of_day(text: &str) -> Result<Option<Time>, TimeError> {
    let (clock, is_afternoon) = split_meridiem(text);
    let is_numeric = clock.bytes().all(|byte| byte.is_ascii_digit() || b":.".contains(&byte));
    // A number alone could be a revision or a day.
    let is_marked_as_time = clock.contains(':') || is_afternoon.is_some();
    if !is_numeric || !is_marked_as_time {
        return Ok(None);
    }

    let time = parse_clock(clock).ok_or_else(|| TimeError::NotTimeOfDay(text.to_owned()))?;
    on_24_hour_clock(time, is_afternoon).map(Some)
}

/// The text without its final AM or PM, and whether that means the afternoon.
fn split_meridiem(text: &str) -> (&str, Option<bool>) {
    for (suffix, is_afternoon) in MERIDIEMS {
        if let Some(clock) = text.strip_suffix(suffix) {
            return (clock.trim_end(), Some(is_afternoon));
        }
    }
    (text, None)
}

/// `8`, `8:50` or `08:50:30.5`.
fn parse_clock(text: &str) -> Option<Time> {
    let (hour, rest) = text.split_once(':').unwrap_or((text, "00"));
    if hour.is_empty() {
        return None;
    }
    format!("{hour:0>2}:{rest}").parse().ok()
}

fn on_24_hour_clock(time: Time, is_afternoon: Option<bool>) -> Result<Time, TimeError> {
    let Some(is_afternoon) = is_afternoon else { return Ok(time) };
    if !(1..=12).contains(&time.hour()) {
        return Err(TimeError::NotTwelveHour);
    }

    let hour = time.hour() % 12 + if is_afternoon { 12 } else { 0 };
    Ok(time.with().hour(hour).build()?)
}

#[derive(Default)]
struct Words {
    date: Option<Date>,
    year: Option<i16>,
    month: Option<i8>,
    day: Option<i8>,
    weekday: Option<i8>,
    time: Option<Time>,
    is_afternoon: Option<bool>,
    offset: Option<i32>,
    zone: Option<i32>,
}

/// `None` if the field was set before.
fn set<T>(field: &mut Option<T>, value: T) -> Option<()> {
    field.replace(value).is_none().then_some(())
}

impl Words {
    /// `None` if the word is not understood, or sets a field for the second time.
    fn add_word(&mut self, word: &str) -> Option<()> {
        let number_in = |names: &[&str]| names.iter().position(|name| *name == word).map(|at| at as i8 + 1);
        if let Some(month) = number_in(&MONTHS) {
            return set(&mut self.month, month);
        }
        if let Some(weekday) = number_in(&WEEKDAYS) {
            return set(&mut self.weekday, weekday);
        }
        if let Some((hours, _)) = ZONES.iter().find(|(_, names)| names.contains(&word)) {
            return set(&mut self.zone, hours * 3600);
        }

        if let (clock, Some(is_afternoon)) = split_meridiem(word) {
            set(&mut self.is_afternoon, is_afternoon)?;
            return if clock.is_empty() { Some(()) } else { set(&mut self.time, parse_clock(clock)?) };
        }

        match word.as_bytes() {
            // Go prints the zone's name after the offset, which decides.
            letters if self.offset.is_some() && letters.iter().all(u8::is_ascii_alphabetic) => set(&mut self.zone, 0),
            [b'+' | b'-', ..] => set(&mut self.offset, offset_seconds(word)?),
            [_, _, _, _] if !word.contains(':') => set(&mut self.year, word.parse().ok()?),
            [_] | [_, _] => set(&mut self.day, word.parse().ok()?),
            // A date like 2027-01-05, to which `t` may attach a time.
            [_, _, _, _, b'-' | b'/', ..] => {
                let (date, time) = word.split_once('t').map_or((word, None), |(date, time)| (date, Some(time)));
                set(&mut self.date, date.replace('/', "-").parse().ok()?)?;
                time.map_or(Some(()), |time| self.add_word(time))
            }
            // A time like 8:50, to which a zone may be attached.
            _ => {
                let (time, zone) = word.split_at(word.find(['+', '-', 'z']).unwrap_or(word.len()));
                let padding = if time.find(':')? == 1 { "0" } else { "" };
                set(&mut self.time, format!("{padding}{time}").parse().ok()?)?;
                if zone.is_empty() { Some(()) } else { self.add_word(zone) }
            }
        }
    }

    fn timestamp(self) -> Result<Timestamp, TimeError> {
        let date = match (self.date, self.year, self.month, self.day) {
            (Some(date), None, None, None) => date,
            (None, Some(year), Some(month), Some(day)) => Date::new(year, month, day)?,
            _ => return Err(TimeError::NoDate),
        };
        if self.weekday.is_some_and(|weekday| weekday != date.weekday().to_monday_one_offset()) {
            return Err(TimeError::OtherWeekday { date });
        }
        let time = on_24_hour_clock(self.time.ok_or(TimeError::NoTimeOfDay)?, self.is_afternoon)?;
        let offset = Offset::from_seconds(self.offset.or(self.zone).ok_or(TimeError::NoZone)?);
        offset.and_then(|offset| offset.to_timestamp(date.to_datetime(time))).map_err(TimeError::OutOfRange)
    }
}

/// `+08`, `+0800` or `+08:00`.
fn offset_seconds(word: &str) -> Option<i32> {
    let digits = word[1..].replacen(':', "", 1);
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let number: i32 = digits.parse().ok()?;
    let minutes = match digits.len() {
        2 => number * 60,
        4 if number % 100 < 60 => number / 100 * 60 + number % 100,
        _ => return None,
    };
    Some(if word.starts_with('-') { -60 * minutes } else { 60 * minutes })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Timestamp, TimeError> {
        super::parse(text, None)
    }

    #[test]
    fn a_name_that_means_another_zone_here_is_refused() {
        let parse_in = |rule| super::parse("2027-01-05 06:00 PST", TimeZone::posix(rule).ok().as_ref());
        assert!(matches!(parse_in("PST-8"), Err(TimeError::AmbiguousZone(_))));
        assert!(parse_in("PST8").is_ok() && parse_in("CET-1").is_ok());
    }

    #[test]
    fn times_are_read_as_programs_print_them() {
        let expected: Timestamp = "2027-01-05T14:00:00Z".parse().unwrap();
        for text in [
            "Tue Jan  5 14:00:00 UTC 2027",
            "Tue Jan  5 02:00:00 PM UTC 2027",
            "Tue 05 Jan 2027 09:00:00 AM EST",
            "Tue Jan  5 15:00:00 CET 2027",
            "Tue Jan  5 22:00:00 +08 2027",
            "Tue, 05 Jan 2027 19:30:00 +0530",
            "Tue, 05 Jan 2027 14:00:00 GMT",
            "Tue 2027-01-05 06:00:00 PST",
            "2027-01-05 14:00:00+00:00",
            "2027-01-05T15:00:00,000000000+01:00",
            "2027-01-05t14:00:00z",
            "2027-01-05T15:00:00.000+0100",
            "2027-01-05T14:00:00.000000Z",
            "2027-01-05T14:00 UTC",
            "2027-01-05 22:00:00.000 +0800 CST",
            "2027/01/05 9:00:00 -05:00",
            "@1799157600",
            "2027-01-05 2pm UTC",
            "Jan 5, 2027 9:00am EST",
        ] {
            assert_eq!(parse(text).ok(), Some(expected), "{text}");
        }
        assert_eq!(parse("Jan 5 2027 12:30 AM UTC").unwrap(), parse("2027-01-05T00:30Z").unwrap());
    }

    #[test]
    fn a_time_that_could_mean_several_is_refused() {
        for (text, problem) in [
            ("Tue Jan  5 14:00:00 2027", "no zone"),
            ("Tue Jan  5 14:00:00 CST 2027", "\"cst\" names several"),
            ("Jan  5 14:00:00 UTC", "year"),
            ("Wed Jan  5 14:00:00 UTC 2027", "is a Tuesday"),
            ("2027-01-05 14:00 PM UTC", "AM and PM"),
            ("2027-01-05 14:00 15:00 UTC", "\"15:00\""),
            ("@nan", "seconds"),
            ("é:é", "not understood"),
        ] {
            assert!(parse(text).unwrap_err().to_string().contains(problem), "{text}: {:?}", parse(text));
        }
    }
}
