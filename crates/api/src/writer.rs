//! Who changed keys: the value of the system record `writer`.
//!
//! ```text
//! kind (1 byte) | name in UTF-8, IP address (4 or 16 bytes), lease ID (8 bytes, big-endian), or nothing
//! ```

use crate::ids::LeaseId;
use std::net::IpAddr;
use std::sync::Arc;

/// A longer name is cut, and ends with [`CUT`].
const NAME_BYTES_MAX: usize = 256;
const CUT: &str = "…";

const USER: u8 = 1;
const CERTIFICATE: u8 = 2;
const ADDRESS: u8 = 3;
const EXPIRY: u8 = 4;
const EMBEDDED: u8 = 5;

/// The origin of an entry's key changes. Clients choose names, so escape them for display.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Writer {
    /// Its value is empty.
    #[default]
    Unknown,
    /// A client that logged in.
    User(Arc<str>),
    /// The name in a client's certificate.
    Certificate(Arc<str>),
    /// A client without a name.
    Address(IpAddr),
    /// The lease that expired.
    Expiry(LeaseId),
    /// A client without a name, in a node's own process.
    Embedded,
}

impl Writer {
    /// The name of its system record.
    pub const RECORD: &'static [u8] = b"writer";

    pub fn encode(&self) -> Vec<u8> {
        self.with_parts(|parts| parts.concat())
    }

    /// Whether [`encode`](Self::encode) would return `value`. It does not allocate.
    pub fn encodes_to(&self, value: &[u8]) -> bool {
        self.with_parts(|parts| {
            parts.iter().try_fold(value, |rest, part| rest.strip_prefix(*part)).is_some_and(|rest| rest.is_empty())
        })
    }

    /// A value that this version cannot read is unknown, because no state depends on it.
    pub fn decode(value: &[u8]) -> Self {
        let Some((&kind, rest)) = value.split_first() else { return Self::Unknown };
        let name = || Arc::<str>::from(&*String::from_utf8_lossy(rest));
        let known = match kind {
            USER => Some(Self::User(name())),
            CERTIFICATE => Some(Self::Certificate(name())),
            ADDRESS if rest.len() == 4 => <[u8; 4]>::try_from(rest).ok().map(IpAddr::from).map(Self::Address),
            ADDRESS => <[u8; 16]>::try_from(rest).ok().map(IpAddr::from).map(Self::Address),
            EXPIRY => <[u8; 8]>::try_from(rest).ok().map(|id| Self::Expiry(LeaseId(i64::from_be_bytes(id)))),
            EMBEDDED => Some(Self::Embedded),
            _ => None,
        };
        known.unwrap_or_default()
    }

    fn with_parts<T>(&self, visit: impl FnOnce(&[&[u8]]) -> T) -> T {
        match self {
            Self::Unknown => visit(&[]),
            Self::User(name) => visit(&name_parts(&[USER], name)),
            Self::Certificate(name) => visit(&name_parts(&[CERTIFICATE], name)),
            Self::Address(IpAddr::V4(ip)) => visit(&[[ADDRESS].as_slice(), ip.octets().as_slice()]),
            Self::Address(IpAddr::V6(ip)) => visit(&[[ADDRESS].as_slice(), ip.octets().as_slice()]),
            Self::Expiry(id) => visit(&[[EXPIRY].as_slice(), id.0.to_be_bytes().as_slice()]),
            Self::Embedded => visit(&[[EMBEDDED].as_slice()]),
        }
    }
}

fn name_parts<'a>(kind: &'a [u8], name: &'a str) -> [&'a [u8]; 3] {
    let (start, rest) = name.split_at(name.floor_char_boundary(NAME_BYTES_MAX));
    let end = if rest.is_empty() { "" } else { CUT };
    [kind, start.as_bytes(), end.as_bytes()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_values_of_feature_level_4_are_stable() {
        let known: [(Writer, &[u8]); 8] = [
            (Writer::Unknown, b""),
            (Writer::User("al".into()), b"\x01al"),
            (Writer::User("alice".into()), b"\x01alice"),
            (Writer::Certificate("alice".into()), b"\x02alice"),
            (Writer::Address(IpAddr::from([10_u8, 0, 0, 1])), b"\x03\x0a\0\0\x01"),
            (Writer::Address(IpAddr::from([0x61_u8; 16])), b"\x03aaaaaaaaaaaaaaaa"),
            (Writer::Expiry(LeaseId(0x0102)), b"\x04\0\0\0\0\0\0\x01\x02"),
            (Writer::Embedded, b"\x05"),
        ];
        for (writer, value) in &known {
            assert_eq!(writer.encode(), value.to_vec());
            assert_eq!(Writer::decode(value), *writer);
            for (other, _) in &known {
                assert_eq!(other.encodes_to(value), other == writer, "{other:?} and {writer:?}");
            }
        }
        let unreadable: [&[u8]; 3] = [b"\x03abc", b"\x04", b"\x09later"];
        for value in unreadable {
            assert_eq!(Writer::decode(value), Writer::Unknown);
        }
    }

    #[test]
    fn a_long_name_is_cut_between_characters() {
        let long = Writer::User("日".repeat(100_000).into());
        let value = long.encode();
        assert_eq!(Writer::decode(&value), Writer::User(format!("{}…", "日".repeat(85)).into()));
        assert!(long.encodes_to(&value), "it is not recorded again with every write");
    }
}
