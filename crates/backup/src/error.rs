//! Why a command on a bucket, backup or snapshot failed.

use crate::contract::Refusal;
use crate::departure::Departure;
use crate::point::{Moment, Point, Range, utc};
use netsy_api::ids::{Revision, UnixMillis};
use netsy_bucket::read::ReadError;
use netsy_bucket::snapshot::WriteError;
use netsy_objects::BucketError;
use std::fmt::Display;

/// The result of this crate's calls.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Each names what failed and, where there is one, the remedy.
#[derive(Debug, thiserror::Error)]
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
    /// A backup's old points were deleted, and then the run failed.
    #[error("{error}. The backup's points before {first} had expired, and were deleted")]
    AfterExpiry {
        /// Why the run failed.
        error: Box<Self>,
        /// The backup's first point now.
        first: Moment,
    },
    /// The restored cluster would break one of a restore's rules.
    #[error("{name}: {refusal}{}", refusal.flag_advice())]
    Refused {
        /// The source's path or URL.
        name: String,
        /// Which rule, and the remedy.
        refusal: Refusal,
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
    /// The log ends before an entry that it is known to have had.
    #[error(
        "{name} is incomplete: {shortfall}. If it is a copy, finish copying it; otherwise use a backup, or take what is \
         there with `netsy restore --allow-incomplete`"
    )]
    Incomplete {
        /// The source's URL.
        name: String,
        /// Where its log ends, and where it should.
        shortfall: String,
    },
    /// The cluster may have acknowledged writes before this time that the source lacks.
    #[error(
        "{} is not available in {name}: it ends at {end}, and may lack writes acknowledged after {}. If the cluster \
         is running, check that it can upload. To use that revision anyway, name it or pass --allow-stale",
        utc(*time),
        utc(*complete_until)
    )]
    Stale {
        /// The source's URL.
        name: String,
        /// What was requested.
        time: UnixMillis,
        /// Its last entry.
        end: Moment,
        /// It holds every write that was acknowledged until then.
        complete_until: UnixMillis,
    },
    /// The cluster has left this bucket, whose last state is therefore not the cluster's.
    #[error(
        "{name} lacks the latest writes, because {departure}: use that bucket. For an earlier point, \
         name its revision or time. If that bucket is lost, pass --allow-stale for the last state here"
    )]
    Moved {
        /// The source's URL.
        name: String,
        /// Where the cluster went.
        departure: Departure,
    },
    /// A backup has copied what it could from a bucket that gets no more writes.
    #[error("{name} gets no more writes, because {departure}: back up that bucket from now on")]
    Left {
        /// The source's URL.
        name: String,
        /// Where the cluster went.
        departure: Departure,
    },
    /// The log's times around this one are out of order, and fit more than one state.
    #[error(
        "{} is ambiguous in {name}: the cluster's clock jumped between the writes after revision {after}. Choose a \
         revision instead, with `netsy diff` or `netsy history`",
        utc(*time)
    )]
    AmbiguousTime {
        /// The source's URL.
        name: String,
        /// What was requested.
        time: UnixMillis,
        /// The earliest revision that the time can mean.
        after: Revision,
    },
    /// A temporary file or the output failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The consumer of a scan has stopped, and reports its own error.
    #[error("the scan was cancelled")]
    Cancelled,
}

impl Error {
    /// A run that fails must still report the points that it has deleted.
    pub(crate) fn after_expiry(self, expired_before: Option<Moment>) -> Self {
        match expired_before {
            Some(first) => Self::AfterExpiry { error: Box::new(self), first },
            None => self,
        }
    }

    pub(crate) fn unusable(name: impl Display, reason: impl Display) -> Self {
        Self::Unusable { name: name.to_string(), reason: reason.to_string() }
    }
}

impl From<netsy_etcd_files::Error> for Error {
    fn from(error: netsy_etcd_files::Error) -> Self {
        Self::Unusable { name: error.name, reason: error.reason }
    }
}

impl From<BucketError> for Error {
    fn from(error: BucketError) -> Self {
        Self::Read(error.into())
    }
}

pub(crate) fn listed(title: &str, items: &[impl Display]) -> String {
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
