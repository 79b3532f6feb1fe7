//! Why a command on a bucket, backup or snapshot failed.

use crate::point::{Point, Range};
use netsy_objects::StoreError;
use netsy_objects::read::ReadError;
use netsy_objects::snapshot::WriteError;
use std::fmt::Display;

/// The result of this crate's calls.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Each names what failed and, where there is one, the remedy.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A store failed, or an object is damaged or missing.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The restored snapshot could not be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// A source or target cannot be used.
    #[error("{name}: {reason}")]
    Unusable {
        /// Its path or URL.
        name: String,
        /// What is wrong.
        reason: String,
    },
    /// The source cannot give the state at this point.
    #[error("{point} is not available in {name}{}; {}", listed(". Damage: ", damage), available(*point, ranges))]
    Unavailable {
        /// The source's URL.
        name: String,
        /// What was requested.
        point: Point,
        /// What it can give.
        ranges: Vec<Range>,
        /// Damaged or missing objects that were met.
        damage: Vec<ReadError>,
    },
    /// A temporary file or the output failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The consumer of a scan has stopped, and reports its own error.
    #[error("the scan was cancelled")]
    Cancelled,
}

impl Error {
    pub(crate) fn unusable(name: impl Display, reason: impl Display) -> Self {
        Self::Unusable { name: name.to_string(), reason: reason.to_string() }
    }
}

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Self {
        Self::Read(error.into())
    }
}

fn listed(title: &str, items: &[impl Display]) -> String {
    let items: Vec<_> = items.iter().map(ToString::to_string).collect();
    if items.is_empty() { String::new() } else { format!("{title}{}", items.join(", and ")) }
}

fn available(point: Point, ranges: &[Range]) -> String {
    let is_within = |range: &Range| matches!(point, Point::Revision(revision) if (range.first.revision..range.last.revision).contains(&revision));
    match ranges {
        [] => "no point is available".to_owned(),
        _ if ranges.iter().any(is_within) => {
            listed("a recovery or an import skipped that revision: choose another, or a time, from ", ranges)
        }
        _ => listed("choose a point from ", ranges),
    }
}
