//! The `grpc-timeout` header.

use super::status::Status;
use http::{HeaderMap, HeaderValue};
use std::time::Duration;

/// Parses `grpc-timeout`: up to eight digits and a unit. `None` means no deadline. A malformed value gets grpc-go's
/// error message.
pub(crate) fn timeout_of(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let mut timeout = None;
    for value in headers.get_all("grpc-timeout") {
        timeout = Some(parse(value)?);
    }
    Ok(timeout)
}

fn parse(value: &HeaderValue) -> Result<Duration, Status> {
    let malformed = |why: String| Status::internal(format!("malformed grpc-timeout: {why}"));
    let text = value.as_bytes();
    let quoted = || format!("{:?}", String::from_utf8_lossy(text));
    let (digits, unit) = match text {
        [] | [_] => return Err(malformed(format!("transport: timeout string is too short: {}", quoted()))),
        [digits @ .., unit] if digits.len() <= 8 => (digits, unit),
        _ => return Err(malformed(format!("transport: timeout string is too long: {}", quoted()))),
    };
    let nanoseconds = unit_nanoseconds(*unit)
        .ok_or_else(|| malformed(format!("transport: timeout unit is not recognized: {}", quoted())))?;
    let mut number = 0u64;
    for digit in digits {
        if !digit.is_ascii_digit() {
            let digits = String::from_utf8_lossy(digits);
            return Err(malformed(format!("strconv.ParseUint: parsing {digits:?}: invalid syntax")));
        }
        number = number * 10 + u64::from(digit - b'0');
    }
    // Eight digits of hours overflow. Saturating still gives a practically infinite timeout.
    Ok(Duration::from_nanos(number.saturating_mul(nanoseconds)))
}

pub(crate) fn unit_nanoseconds(unit: u8) -> Option<u64> {
    Some(match unit {
        b'H' => 3_600_000_000_000,
        b'M' => 60_000_000_000,
        b'S' => 1_000_000_000,
        b'm' => 1_000_000,
        b'u' => 1_000,
        b'n' => 1,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &'static str) -> Result<Option<Duration>, Status> {
        let mut headers = HeaderMap::new();
        headers.insert("grpc-timeout", HeaderValue::from_static(text));
        timeout_of(&headers)
    }

    #[test]
    fn units_and_limits() {
        assert_eq!(timeout_of(&HeaderMap::new()), Ok(None));
        assert_eq!(parse("10S"), Ok(Some(Duration::from_secs(10))));
        assert_eq!(parse("99999999H"), Ok(Some(Duration::from_nanos(u64::MAX))));
        assert_eq!(parse("99999999M"), Ok(Some(Duration::from_secs(99_999_999 * 60))));
        assert_eq!(parse("5m"), Ok(Some(Duration::from_millis(5))));
        assert_eq!(parse("7u"), Ok(Some(Duration::from_micros(7))));
        assert_eq!(parse("0n"), Ok(Some(Duration::ZERO)));
    }

    #[test]
    fn a_malformed_timeout_is_rejected_as_in_grpc_go() {
        for (text, why) in [
            ("", "transport: timeout string is too short: \"\""),
            ("S", "transport: timeout string is too short: \"S\""),
            ("100000000S", "transport: timeout string is too long: \"100000000S\""),
            ("1x", "transport: timeout unit is not recognized: \"1x\""),
            ("-1S", "strconv.ParseUint: parsing \"-1\": invalid syntax"),
            ("1 S", "strconv.ParseUint: parsing \"1 \": invalid syntax"),
        ] {
            assert_eq!(parse(text), Err(Status::internal(format!("malformed grpc-timeout: {why}"))));
        }
    }

    #[test]
    fn all_timeout_headers_are_validated_and_the_last_wins() {
        let mut headers = HeaderMap::new();
        headers.append("grpc-timeout", HeaderValue::from_static("1S"));
        headers.append("grpc-timeout", HeaderValue::from_static("2S"));
        assert_eq!(timeout_of(&headers), Ok(Some(Duration::from_secs(2))));
        headers.append("grpc-timeout", HeaderValue::from_static("soon"));
        headers.append("grpc-timeout", HeaderValue::from_static("3S"));
        assert!(timeout_of(&headers).is_err());
    }
}
