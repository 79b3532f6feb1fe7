//! Versions of the peer protocol (`netsy/peer.proto`).

use std::fmt;

/// The oldest version that this binary supports.
pub const VERSION_MIN: u32 = 1;
/// The newest version that this binary supports.
pub const VERSION_MAX: u32 = 2;
/// The first version that sends large responses in parts.
pub(crate) const VERSION_OF_PARTS: u32 = 2;
/// The first version in which a forwarded request carries its trace context.
pub(crate) const VERSION_OF_TRACES: u32 = 2;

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
