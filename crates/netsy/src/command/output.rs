//! Prints keys and values for people and as JSON.

use base64::prelude::{BASE64_STANDARD, Engine};
use netsy_api::printable::escaped;
use netsy_api::writer::Writer;
use std::io;

/// Of a longer list, a message names only the start.
const NAMED_MAX: usize = 5;

/// Of a longer value, people see only the start.
pub const PRINTED_BYTES_MAX: usize = 120;

/// Quoted and escaped.
pub fn text(bytes: &[u8]) -> String {
    format!("\"{}\"", escaped(bytes))
}

pub fn value(value: &[u8], lease: i64) -> String {
    let shown = match value.get(..PRINTED_BYTES_MAX) {
        Some(start) if start.len() < value.len() => format!("{}… ({} bytes)", text(start), value.len()),
        _ => text(value),
    };
    shown + &self::lease(lease)
}

/// Follows a value.
pub fn lease(lease: i64) -> String {
    if lease == 0 { String::new() } else { format!(" with lease {lease:016x}") }
}

/// Who changed a key, or nothing if that is unknown. `ended_lease` is the lease whose end deleted it.
///
/// Names are quoted and follow their kind, so that none can pass for another writer. The quotes are single, because
/// scripts find the key and the value by theirs.
pub fn cause(writer: &Writer, ended_lease: Option<i64>) -> Option<String> {
    let who = match writer {
        Writer::Unknown => return ended_lease.map(|lease| format!("(lease {lease:016x} expired or was revoked)")),
        Writer::Expiry(lease) => return Some(format!("(lease {:016x} expired)", lease.0)),
        Writer::User(name) => format!("user '{}'", escaped(name.as_bytes())),
        Writer::Certificate(name) => format!("certificate '{}'", escaped(name.as_bytes())),
        Writer::Address(ip) => ip.to_string(),
        Writer::Embedded => "an embedded client".to_owned(),
    };
    Some(match ended_lease {
        Some(lease) => format!("(lease {lease:016x} revoked by {who})"),
        None => format!("by {who}"),
    })
}

/// A writer's kind and name, for JSON.
pub fn writer(writer: &Writer) -> Option<(&'static str, String)> {
    Some(match writer {
        Writer::Unknown => return None,
        Writer::User(name) => ("user", name.to_string()),
        Writer::Certificate(name) => ("certificate", name.to_string()),
        Writer::Address(ip) => ("address", ip.to_string()),
        Writer::Expiry(lease) => ("expiry", format!("{:016x}", lease.0)),
        Writer::Embedded => ("embedded", "embedded".to_owned()),
    })
}

pub fn base64(bytes: &[u8]) -> String {
    BASE64_STANDARD.encode(bytes)
}

/// Joins the first names, and counts the others.
pub fn listed(names: impl ExactSizeIterator<Item = String>) -> String {
    let more = names.len().saturating_sub(NAMED_MAX);
    let named = names.take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    if more == 0 { named } else { format!("{named} and {more} more") }
}

pub fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// A reader that has seen enough, such as `head`, is no failure.
pub fn unless_closed(result: anyhow::Result<()>) -> anyhow::Result<()> {
    let is_closed = |error: &anyhow::Error| {
        let io = match error.downcast_ref() {
            Some(netsy_backup::Error::Io(io)) => Some(io),
            _ => error.downcast_ref::<io::Error>(),
        };
        io.is_some_and(|io| io.kind() == io::ErrorKind::BrokenPipe)
    };
    result.or_else(|error| if is_closed(&error) { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::LeaseId;

    #[test]
    fn a_delete_an_expiry_and_a_revocation_read_differently_and_names_stay_text() {
        let hostile = Writer::User("a'\n\u{1b}[2J\u{202e}".into());
        for (by, lease, expected) in [
            (&hostile, None, Some(r"by user 'a\'\n\u{1b}[2J\u{202e}'")),
            (
                &Writer::Certificate("app".into()),
                Some(7),
                Some("(lease 0000000000000007 revoked by certificate 'app')"),
            ),
            (&Writer::Expiry(LeaseId(7)), Some(7), Some("(lease 0000000000000007 expired)")),
            (&Writer::Unknown, Some(7), Some("(lease 0000000000000007 expired or was revoked)")),
            (&Writer::Unknown, None, None),
        ] {
            assert_eq!(cause(by, lease).as_deref(), expected);
        }
    }
}
