//! Rewrites the values that etcd's JSON parser reads and `prost-reflect`'s refuses or rounds.

use prost_reflect::{Kind, MessageDescriptor};
use serde_json::Value;
use std::borrow::Cow;

/// Writes whole numbers like `1.0` and `1e18` as integers, before a parser rounds them to 53 bits.
pub(super) fn exact_numbers(json: &[u8]) -> Cow<'_, [u8]> {
    let mut rewritten = vec![];
    let mut copied_to = 0;
    let mut at = 0;
    let mut in_string = false;

    while let Some(&byte) = json.get(at) {
        let mut token_bytes = 1;
        match byte {
            b'\\' => token_bytes = 2,
            b'"' => in_string = !in_string,
            b'-' | b'0'..=b'9' if !in_string => {
                token_bytes = json[at..].iter().take_while(|byte| b"0123456789+-.eE".contains(byte)).count();
                let number = &json[at..at + token_bytes];
                if number.iter().any(|byte| b".eE".contains(byte))
                    && let Some(integer) = str::from_utf8(number).ok().and_then(integer)
                {
                    rewritten.extend_from_slice(&json[copied_to..at]);
                    rewritten.extend_from_slice(integer.to_string().as_bytes());
                    copied_to = at + token_bytes;
                }
            }
            _ => {}
        }
        at += token_bytes;
    }

    if copied_to == 0 { Cow::Borrowed(json) } else { Cow::Owned([&rewritten, &json[copied_to..]].concat()) }
}

/// Writes quoted whole numbers as integers, and removes line breaks from base64. Returns whether anything changed.
pub(super) fn plain_strings(message: &MessageDescriptor, json: &mut Value) -> bool {
    let mut changed = false;
    for (name, value) in json.as_object_mut().into_iter().flatten() {
        let Some(field) = message.get_field_by_json_name(name).or_else(|| message.get_field_by_name(name)) else {
            continue;
        };
        let items = match value {
            Value::Array(items) => &mut items[..],
            value => std::slice::from_mut(value),
        };

        for item in items {
            match (field.kind(), item) {
                (Kind::Message(inner), item) => changed |= plain_strings(&inner, item),
                (Kind::Bytes, Value::String(text)) if text.contains(['\n', '\r']) => {
                    *text = text.replace(['\n', '\r'], "");
                    changed = true;
                }
                (Kind::Int32 | Kind::Int64 | Kind::Uint32 | Kind::Uint64, Value::String(text)) => {
                    let is_spelled_as_float = text.contains(['.', 'e', 'E']);
                    if is_spelled_as_float && let Some(integer) = integer(text) {
                        *text = integer.to_string();
                        changed = true;
                    }
                }
                _ => {}
            }
        }
    }
    changed
}

/// The value of a JSON number, if it is whole and has at most 64 bits.
fn integer(number: &str) -> Option<i128> {
    let (sign, number) = number.strip_prefix('-').map_or((1, number), |rest| (-1, rest));
    let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, "0"));
    let are_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    (are_digits(whole) && are_digits(fraction) && (whole == "0" || !whole.starts_with('0'))).then_some(())?;
    let digits = [whole, fraction].concat();
    let significant = digits.trim_end_matches('0');
    let exponent = i64::from(exponent.parse::<i32>().ok()?) + whole.len() as i64 - significant.len() as i64;
    if significant.is_empty() {
        return Some(0);
    }
    let value = significant.parse::<u64>().ok()?.checked_mul(10_u64.checked_pow(exponent.try_into().ok()?)?)?;
    Some(sign * i128::from(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_numbers_outside_strings_are_rewritten() {
        let json = br#"{"1.0\"1.0":[1.0,-1.50e1,1200e-2,0e400,0.01e2,1.8446744073709551615e19,1.5,1e20,01.0,1.,1e,7]}"#;
        let exact = r#"{"1.0\"1.0":[1,-15,12,0,1,18446744073709551615,1.5,1e20,01.0,1.,1e,7]}"#;
        assert_eq!(String::from_utf8_lossy(&exact_numbers(json)), exact);
    }
}
