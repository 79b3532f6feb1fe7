//! Parsers for single values of the cluster file, such as durations and sizes.

use crate::input::trim;
use bytesize::ByteSize;
use jiff::SpanRelativeTo;
use jiff::fmt::friendly::SpanParser;
use serde_json::Value;
use std::time::Duration;

/// The longest configurable duration. Adding it to the current time cannot overflow.
pub const DURATION_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// A value that is not of the form that its setting takes.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    #[error("{0} is not a string: write one value in quotes")]
    NotText(Value),
    #[error("{found} is not a whole number from {min} to {max}")]
    NotInRange { found: Value, min: i64, max: i64 },
    #[error("{found} is not one of {}", allowed.join(", "))]
    NotOneOf { found: Value, allowed: Vec<String> },
    #[error("{0} is not a duration: write a string with a unit, like \"5s\"")]
    DurationType(Value),
    #[error(
        "{0:?} is not a duration: write numbers with lower-case units, the largest first, like \"500ms\", \"1m30s\", \
         \"1.5h\" or \"7d\". Days and weeks must be whole"
    )]
    DurationSyntax(String),
    #[error("{text:?} is too long: at most {:?}, 100 years", format_duration(DURATION_MAX))]
    DurationTooLong { text: String },
    #[error("{0} is not a size: write a number of bytes, or a string like \"1.5 MiB\"")]
    SizeType(Value),
    #[error("{0:?} is not a size: write a number of bytes, or a string like \"1.5 MiB\", \"8Gi\" or \"8GB\"")]
    SizeSyntax(String),
}

/// A whole number, also when quoted or written as `1e4`, as template engines do.
pub fn integer(value: &Value) -> Option<i64> {
    const EXACT_FLOAT_MAX: f64 = (1u64 << f64::MANTISSA_DIGITS) as f64;
    let whole = |float: f64| (float.fract() == 0.0 && float.abs() <= EXACT_FLOAT_MAX).then_some(float as i64);
    match value.as_str().map(trim) {
        Some(text) if text.contains(['e', 'E']) => whole(text.parse().ok()?),
        // Not as a float: "10.000" may mean ten thousand.
        Some(text) => text.parse().ok(),
        None => value.as_i64().or_else(|| whole(value.as_f64()?)),
    }
}

/// A duration such as `500ms`, `1.5h`, `7 days` or `1m30s`, rounded up to milliseconds. Only `0` needs no unit.
pub fn duration(text: &str) -> Result<Duration, ValueError> {
    let bad = || ValueError::DurationSyntax(text.to_owned());
    let span = match trim(text) {
        "0" => return Ok(Duration::ZERO),
        // jiff takes a comma for a decimal point, but "1,500ms" may mean 1500.
        written if written.contains(',') => return Err(bad()),
        written => SpanParser::new().parse_span(written).map_err(|_| bad())?,
    };

    // Months and years fail here, because their length varies.
    let signed = span.to_duration(SpanRelativeTo::days_are_24_hours()).map_err(|_| bad())?;
    let duration = Duration::try_from(signed).map_err(|_| bad())?;
    if duration > DURATION_MAX {
        return Err(ValueError::DurationTooLong { text: text.to_owned() });
    }

    let millis = duration.as_nanos().div_ceil(1_000_000);
    Ok(Duration::from_millis(millis as u64))
}

/// Formats a duration in the syntax that [`duration`] parses.
pub fn format_duration(d: Duration) -> String {
    let ms = d.as_millis();
    match ms {
        0 => "0s".into(),
        _ if ms.is_multiple_of(3_600_000) => format!("{}h", ms / 3_600_000),
        _ if ms.is_multiple_of(60_000) => format!("{}m", ms / 60_000),
        _ if ms.is_multiple_of(1000) => format!("{}s", ms / 1000),
        _ => format!("{ms}ms"),
    }
}

/// A size such as `1572864`, `1.5 MiB`, `8Gi` or `8GB`. Units with an `i` are binary, the others decimal.
pub fn bytes(text: &str) -> Result<u64, ValueError> {
    let bad = || ValueError::SizeSyntax(text.to_owned());
    let written = trim(text);
    let ByteSize(size) = written.parse().map_err(|_| bad())?;

    // The parser saturates instead of failing.
    let has_overflowed = size == u64::MAX && written.parse() != Ok(u64::MAX);
    if has_overflowed { Err(bad()) } else { Ok(size) }
}

/// Formats a size in the syntax that [`bytes`] parses, with the largest exact unit. `ByteSize` would round it.
pub fn format_bytes(n: u64) -> String {
    for (shift, unit) in [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")] {
        if n > 0 && n.is_multiple_of(1 << shift) {
            return format!("{} {unit}", n >> shift);
        }
        if n >= 1 << shift && n.is_multiple_of(1 << (shift - 1)) {
            return format!("{:.1} {unit}", n as f64 / (1u64 << shift) as f64);
        }
    }
    n.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations() {
        for (text, ms) in [
            ("500ms", 500),
            ("5s", 5000),
            ("1m30s", 90_000),
            ("24h", 86_400_000),
            ("0s", 0),
            ("0", 0),
            ("1.5h", 5_400_000),
            ("7d", 604_800_000),
            ("2 weeks", 1_209_600_000),
            ("1 hour 5 min\r", 3_900_000),
            ("1us", 1),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for bad in [
            "",
            "5",
            "s",
            "1 5s",
            "5M",
            "-5s",
            "1,5s",
            "1,500ms",
            "1mo",
            "1y",
            "5s ago",
            "1h30",
            "99999999999999999999h",
            "18446744073709551615h",
            "876001h",
        ] {
            assert!(duration(bad).is_err(), "{bad}");
        }
        assert_eq!(format_duration(Duration::from_millis(90_000)), "90s");
        assert_eq!(format_duration(Duration::from_millis(180_000)), "3m");
    }

    #[test]
    fn sizes() {
        for (text, n) in [
            ("1.5 MiB", 1_572_864),
            ("8 GiB", 8 << 30),
            ("10", 10),
            ("64KiB", 65_536),
            ("8Gi", 8 << 30),
            ("8GB", 8_000_000_000),
            ("8G", 8_000_000_000),
            ("4.1 mb", 4_100_000),
        ] {
            assert_eq!(bytes(text), Ok(n), "{text}");
        }
        for bad in ["", "MiB", "1,5 MB", "-1", "1..5 MiB", "99999999999 TiB"] {
            assert!(bytes(bad).is_err(), "{bad}");
        }
        assert_eq!(format_bytes(1_572_864), "1.5 MiB");
        for n in [u64::MAX, 1 << 63, 3 << 39] {
            assert_eq!(bytes(&format_bytes(n)), Ok(n), "{n}");
        }
        assert_eq!(format_bytes(8 << 30), "8 GiB");
    }
}
