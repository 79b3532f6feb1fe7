//! A call's status as gRPC headers.

use http::{HeaderMap, HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

pub use netsy_service::status::{Code, Status};

/// Writes `grpc-status` and `grpc-message` into `headers`.
pub(crate) fn write_status(status: &Status, headers: &mut HeaderMap) {
    headers.insert("grpc-status", code_value(status.code));
    if !status.message.is_empty() {
        headers.insert("grpc-message", percent_encoded(&status.message));
    }
}

/// The header value of a code, without allocating.
pub(crate) fn code_value(code: Code) -> HeaderValue {
    const TEXTS: [&str; 17] =
        ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15", "16"];
    HeaderValue::from_static(TEXTS.get(code as usize).copied().unwrap_or("2"))
}

/// Encodes `grpc-message`: `%` and every byte outside printable ASCII become `%XX`.
fn percent_encoded(text: &str) -> HeaderValue {
    const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
    let out = utf8_percent_encode(text, ESCAPED).to_string();
    HeaderValue::from_str(&out).unwrap_or_else(|_| HeaderValue::from_static("unprintable message"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_percent_encoded() {
        assert_eq!(percent_encoded("a b%c\n\u{e9}"), "a b%25c%0A%C3%A9");
        assert_eq!(percent_encoded("etcdserver: no leader"), "etcdserver: no leader");
    }

    #[test]
    fn codes_have_their_numbers() {
        assert_eq!(code_value(Code::Ok), "0");
        assert_eq!(code_value(Code::Unauthenticated), "16");
    }
}
