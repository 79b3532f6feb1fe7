//! Identifiers that all crates share (sections 1 and 2 of `docs/internals/protocol.md`).

use serde::{Deserialize, Serialize};
use std::fmt;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl $name {
            /// The next value.
            pub fn next(self) -> Self {
                Self(self.0 + 1)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number!(
    /// A term, which has exactly one Primary (R1). 0 means none yet.
    Term(u64)
);
number!(
    /// The index of a log entry, dense from 1. 0 is the position before the first entry.
    LogIndex(u64)
);
number!(
    /// etcd's main revision. Only key changes advance it, and an empty store is at 1.
    Revision(i64)
);
number!(
    /// The sequence number of a chunk in the object log, dense from 1. 0 is the position before the first chunk.
    ChunkSeq(u64)
);
number!(
    /// The ordinal of a mutation in the whole log, from 1, which locates its row. It is the same on every node, because
    /// it follows from the log alone. 0 is the position before the first mutation.
    Position(u64)
);
number!(
    /// A lease ID. A granted lease never has ID 0.
    LeaseId(i64)
);
number!(
    /// Milliseconds since the Unix epoch, on the wall clock of the Primary that created an entry.
    UnixMillis(i64)
);

macro_rules! token {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u128);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }

        impl std::str::FromStr for $name {
            type Err = InvalidId;
            fn from_str(text: &str) -> Result<Self, InvalidId> {
                if text.len() != 32 || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
                    return Err(InvalidId(format!(
                        concat!(stringify!($name), " {:?} is not 32 hexadecimal digits"),
                        text
                    )));
                }
                u128::from_str_radix(text, 16)
                    .map($name)
                    .map_err(|e| InvalidId(e.to_string()))
            }
        }

        impl Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
                s.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
                String::deserialize(d)?
                    .parse()
                    .map_err(serde::de::Error::custom)
            }
        }
    };
}

token!(
    /// The random ID of a node's database. A node that has lost its database is a new incarnation (R11).
    Incarnation
);
token!(
    /// The random ID of one start of a process. It is never restored, so a restarted process needs a new term (R1).
    Session
);
token!(
    /// A random value in each write of a compare-and-swapped object, so that contents never repeat (R1).
    Nonce
);
token!(
    /// A cluster's identity: random, and independent of its name. Copies of a bucket share it; a restore gets a new
    /// one.
    ClusterIdentity
);

/// Why a string is not a valid identifier.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidId(pub String);

impl fmt::Display for InvalidId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for InvalidId {}

/// The most characters a cluster id may have.
pub const NAME_CHARS_MAX: usize = 32;
/// The most characters a node id may have. It must fit in one segment of an object key.
pub const NODE_ID_CHARS_MAX: usize = 128;
/// How many characters of an invalid ID an error quotes. The ID may come from a peer, and the error may be logged.
const QUOTED_CHARS_MAX: usize = 100;

/// Validates a cluster ID: at most [`NAME_CHARS_MAX`] lower-case letters, digits and single inner hyphens.
pub fn check_name(what: &str, name: &str) -> Result<(), InvalidId> {
    let inner = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    let bytes = name.as_bytes();
    let ends_ok = bytes.first().copied().is_some_and(inner) && bytes.last().copied().is_some_and(inner);
    let all_ok = bytes.iter().all(|&b| inner(b) || b == b'-');
    if !ends_ok || !all_ok || name.contains("--") || name.len() > NAME_CHARS_MAX {
        let quoted: String = name.chars().take(QUOTED_CHARS_MAX).collect();
        return Err(InvalidId(format!(
            "{what} {quoted:?} is not valid: use at most {NAME_CHARS_MAX} lower-case letters, digits and single hyphens, \
             beginning and ending with a letter or digit"
        )));
    }
    Ok(())
}

/// A node's name, unique in its cluster: a lower-case host name of at most [`NODE_ID_CHARS_MAX`] characters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct NodeId(String);

impl NodeId {
    /// Validates `name` as a node ID.
    pub fn new(name: impl Into<String>) -> Result<Self, InvalidId> {
        let name = name.into();
        let alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
        let is_label = |label: &str| {
            label.starts_with(alphanumeric)
                && label.ends_with(alphanumeric)
                && label.chars().all(|c| alphanumeric(c) || c == '-' || c == '_')
        };
        if name.len() > NODE_ID_CHARS_MAX || !name.split('.').all(is_label) {
            let quoted: String = name.chars().take(QUOTED_CHARS_MAX).collect();
            return Err(InvalidId(format!(
                "node id {quoted:?} is not valid: use a host name of at most {NODE_ID_CHARS_MAX} lower-case letters, \
                 digits, hyphens, underscores and dots, each label beginning and ending with a letter or digit"
            )));
        }
        Ok(Self(name))
    }

    /// The name.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl<'de> Deserialize<'de> for NodeId {
    fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        NodeId::new(String::deserialize(d)?).map_err(serde::de::Error::custom)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_for_an_invalid_id_has_a_bounded_length() {
        let refused = check_name("node id", "no id").expect_err("a space");
        assert!(refused.0.contains("\"no id\""), "{refused}");
        let refused = NodeId::new("x".repeat(1 << 20)).expect_err("too long");
        assert!(refused.0.len() < 500, "{} bytes", refused.0.len());
    }
}
