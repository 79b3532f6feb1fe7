//! Points in a cluster's history.

use netsy_api::ids::{Revision, UnixMillis};
use netsy_api::log::Entry;
use netsy_bucket::control::manifest::SnapshotManifest;
use std::fmt;

/// A time that is further ahead of this machine's clock comes from a wrong clock.
pub(crate) const CLOCK_SKEW_MAX_MS: i64 = 60_000;

/// Selects the state after the last entry at or before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Point {
    /// All that the source holds.
    #[default]
    Latest,
    /// A revision.
    Revision(Revision),
    /// A time on the Primary's clock.
    Time(UnixMillis),
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Latest => f.write_str("the latest state"),
            Self::Revision(revision) => write!(f, "revision {revision}"),
            Self::Time(time) => f.write_str(&utc(*time)),
        }
    }
}

/// A revision, and a time at which the cluster had it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moment {
    /// The store's revision.
    pub revision: Revision,
    /// The time of the last entry, or of the snapshot.
    pub time: UnixMillis,
}

impl Moment {
    pub(crate) fn of(entry: &Entry) -> Self {
        Self { revision: entry.revision, time: entry.time }
    }

    pub(crate) fn of_snapshot(snapshot: &SnapshotManifest) -> Self {
        Self { revision: snapshot.revision, time: snapshot.created_at }
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "revision {} ({})", self.revision, utc(self.time))
    }
}

/// An unbroken stretch of points, both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range {
    /// The oldest.
    pub first: Moment,
    /// The newest.
    pub last: Moment,
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}", self.first, self.last)
    }
}

/// Revisions whose changes a history lacks, between two that it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    first: Revision,
    last: Revision,
}

impl Gap {
    /// Between a log that ends at `end` and the snapshot at `resumed` that follows it. `None` if no write came between.
    pub fn between(end: Revision, resumed: Revision) -> Option<Self> {
        (end < resumed).then(|| Self { first: Revision(end.0 + 1), last: resumed })
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            write!(f, "the change of revision {}", self.first)
        } else {
            write!(f, "the changes of revisions {} to {}", self.first, self.last)
        }
    }
}

/// The wall clock.
pub fn now() -> UnixMillis {
    UnixMillis(jiff::Timestamp::now().as_millisecond())
}

/// RFC 3339 with milliseconds.
pub fn utc(time: UnixMillis) -> String {
    jiff::Timestamp::from_millisecond(time.0).map_or_else(|_| format!("{time} ms after 1970"), |at| format!("{at:.3}"))
}
