//! Versions of the peer protocol (`netsy/peer.proto`).

use std::fmt;

/// The oldest version that this binary supports.
pub const VERSION_MIN: u32 = 2;
/// The newest version that this binary supports.
pub const VERSION_MAX: u32 = 2;
/// The major and the minor version of the oldest release that may be a peer.
const RELEASE_MIN: (u64, u64) = (0, 6);

/// Whether `version`, such as `0.5.0`, is a release beside which this binary cannot run. Those releases speak the same
/// protocol.
pub fn is_too_old(version: &str) -> bool {
    let release = || {
        let mut numbers = version.split('.');
        Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
    };
    release().is_some_and(|release| release < RELEASE_MIN)
}

/// Like [`is_too_old`], for the `software` of a handshake, such as `netsy 0.5.0`.
pub(crate) fn is_too_old_software(software: &str) -> bool {
    software.strip_prefix("netsy ").is_some_and(is_too_old)
}

/// A range of protocol versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// The oldest.
    pub min: u32,
    /// The newest.
    pub max: u32,
}

impl Versions {
    /// The versions that this binary supports.
    pub const OWN: Self = Self { min: VERSION_MIN, max: VERSION_MAX };

    /// The greatest version in both ranges, if any.
    pub fn agree(self, other: Self) -> Option<u32> {
        let version = self.max.min(other.max);
        (version >= self.min && version >= other.min && version > 0).then_some(version)
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.min == self.max { write!(f, "{}", self.max) } else { write!(f, "{} to {}", self.min, self.max) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_compare_by_their_numbers() {
        for software in ["netsy 0.1.0", "netsy 0.2.0-dev", "netsy 0.5.9"] {
            assert!(is_too_old_software(software), "{software}");
        }
        for software in ["netsy 0.6.0", "netsy 0.10.0", "netsy 1.0.0", "netsy 9", "another 0.1.0"] {
            assert!(!is_too_old_software(software), "{software}");
        }
    }

    #[test]
    fn the_greatest_common_version_is_negotiated() {
        let range = |min, max| Versions { min, max };
        assert_eq!(range(1, 1).agree(range(1, 1)), Some(1));
        assert_eq!(range(1, 3).agree(range(2, 5)), Some(3));
        assert_eq!(range(2, 5).agree(range(1, 3)), Some(3));
        assert_eq!(range(1, 1).agree(range(2, 3)), None);
        assert_eq!(range(2, 3).agree(range(1, 1)), None);
        assert_eq!(range(0, 0).agree(range(0, 0)), None, "0 is the default of an empty message");
        assert_eq!(range(3, 1).agree(range(1, 3)), None, "no range at all");
    }
}
