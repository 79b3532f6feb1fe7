//! Keeps the digits of JSON's numbers, which `serde_json` rounds to 64 bits.
//!
//! Its feature `arbitrary_precision` would change how every crate of the workspace reads JSON. So a number that would
//! not be printed as it was written passes through the parser as a string with a prefix.

use crate::kubernetes::decode;
use serde::de::IgnoredAny;
use serde_json::{Number, Value};

const PREFIX: &str = "\0number:";
/// How such a string begins in JSON.
const OPENING: &str = "\"\\u0000number:";

/// Like [`decode`], but some numbers are strings that [`digits_of`] recognizes.
pub(crate) fn decode_exactly(value: &[u8]) -> Option<Value> {
    let is_json = serde_json::from_slice::<IgnoredAny>(value).is_ok();
    if is_json { decode(&quote_inexact_numbers(value)) } else { decode(value) }
}

/// The number that a string of [`decode_exactly`] stands for.
pub(crate) fn digits_of(text: &str) -> Option<&str> {
    text.strip_prefix(PREFIX).filter(|digits| digits.as_bytes().iter().all(is_in_number))
}

/// A value that [`decode`] reads, as indented JSON with every number as it was written.
pub fn indented(value: &[u8]) -> Option<String> {
    let text = format!("{:#}", decode_exactly(value)?);
    let mut pieces = text.split(OPENING);
    let start = pieces.next()?.to_owned();
    Some(pieces.fold(start, |text, piece| text + &piece.replacen('"', "", 1)))
}

fn is_in_number(byte: &u8) -> bool {
    byte.is_ascii_digit() || b"+-.eE".contains(byte)
}

/// `json` must be valid.
fn quote_inexact_numbers(json: &[u8]) -> Vec<u8> {
    let mut quoted = Vec::with_capacity(json.len());
    let mut rest = json;
    while let Some(first) = rest.first() {
        let is_number = matches!(first, b'-' | b'0'..=b'9');
        let length = match first {
            b'"' => string_length(rest),
            _ if is_number => rest.iter().take_while(|byte| is_in_number(byte)).count(),
            _ => 1,
        };
        let token;
        (token, rest) = rest.split_at(length);

        if is_number && !survives_parsing(token) {
            quoted.extend([OPENING.as_bytes(), token, b"\""].concat());
        } else {
            quoted.extend(token);
        }
    }
    quoted
}

/// Of the string with which `json` begins, including both quotes.
fn string_length(json: &[u8]) -> usize {
    let mut end = 1;
    while json[end] != b'"' {
        end += if json[end] == b'\\' { 2 } else { 1 };
    }
    end + 1
}

fn survives_parsing(number: &[u8]) -> bool {
    serde_json::from_slice::<Number>(number).is_ok_and(|parsed| parsed.to_string().as_bytes() == number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_number_is_printed_as_it_was_written() {
        let numbers = ["7", "-9999999999999999999", "123456789012345678901", "0.1234567890123456789", "1.50", "1e999"];
        for number in numbers {
            let value = format!(r#"{{"a\"{number}\\":[true,{number}],"b":"{number}"}}"#);
            let expected =
                format!("{{\n  \"a\\\"{number}\\\\\": [\n    true,\n    {number}\n  ],\n  \"b\": \"{number}\"\n}}");
            assert_eq!(indented(value.as_bytes()), Some(expected));
        }
        for value in ["[1.2.3]", "[\"1.50", "1.50"] {
            assert_eq!(indented(value.as_bytes()), None, "{value}");
        }
    }
}
