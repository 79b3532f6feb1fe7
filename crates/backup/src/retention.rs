//! How long a backup keeps its points.

use netsy_api::ids::UnixMillis;
use std::time::Duration;

/// History is deleted a snapshot at a time, so a backup exceeds its retention by up to this fraction of it.
const SNAPSHOTS_PER_RETENTION: u64 = 4;

/// How long a backup keeps a point.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Retention {
    /// Nothing is deleted.
    #[default]
    Forever,
    /// Points stay restorable for at least this long. The latest state always does.
    For(Duration),
}

impl Retention {
    /// That of a new backup. A backup keeps deleted secrets too, so it must not keep them forever unless asked to.
    pub(crate) const INITIAL: Self = Self::For(Duration::from_secs(30 * 86_400));

    pub(crate) fn from_millis(millis: Option<u64>) -> Self {
        millis.map_or(Self::Forever, |millis| Self::For(Duration::from_millis(millis)))
    }

    pub(crate) fn millis(self) -> Option<u64> {
        match self {
            Self::Forever => None,
            Self::For(duration) => Some(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)),
        }
    }

    /// Whether a backup whose newest snapshot is from `current` needs the one from `offered`.
    pub(crate) fn needs_snapshot(self, current: Option<UnixMillis>, offered: UnixMillis) -> bool {
        let is_due = |step| current.is_none_or(|current| current.0.abs_diff(offered.0) >= step);
        self.millis().is_some_and(|millis| is_due(millis / SNAPSHOTS_PER_RETENTION))
    }
}
