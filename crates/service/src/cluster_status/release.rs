//! Releases of netsy, in their order.

/// The major and the minor version. A patch release adds no field to the status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Release(pub(super) u64, pub(super) u64);

impl Release {
    /// Parses a version such as `0.4.0` or `0.5.0-dev`.
    pub(super) fn of(version: &str) -> Option<Self> {
        let mut numbers = version.split('.');
        let major = numbers.next()?.parse().ok()?;
        let minor = numbers.next()?.parse().ok()?;
        Some(Self(major, minor))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_compare_by_their_numbers() {
        assert_eq!(Release::of("0.5.0-dev"), Some(Release(0, 5)));
        assert!(Release::of("0.10.0") > Release::of("0.9.7"));
        assert!(Release::of("1.0.0") > Release::of("0.10.0"));

        for invalid in ["", "1", "v0.4.0", "0.x.0"] {
            assert_eq!(Release::of(invalid), None, "{invalid}");
        }
    }
}
