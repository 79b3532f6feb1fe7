//! Moves a cluster's state in time and between places and formats. Sources are only read.
//!
//! A [`Timeline`] reads a bucket or backup at any [`Point`]; [`history`], [`diff`], [`verify`], [`backup`] and [`follow`]
//! build on it.
//! [`Prepared::new`] plans the restore of any [`RestoreSource`], and [`Target::restore`] fills an empty bucket by that plan.
//!
//! Each module imports only those in its row or above it in this table.
//!
//! | module | responsibility |
//! |---|---|
//! | `point` | A revision or a time |
//! | `departure` | A bucket's record of its cluster's move |
//! | `contract` | The rules of a restore, as one pure function |
//! | `error` | Errors |
//! | `retention` | How long a backup keeps its points |
//! | `temporary` | Temporary files |
//! | `scan` | Streams the rows of a source to a consumer |
//! | `state` | The keys, leases and records at one point |
//! | `timeline` | A bucket's history, at any point |
//! | `history` | Lists changes |
//! | `diff` | Compares two points |
//! | `replica` | Replays rows as a node would |
//! | `verify` | Checks that every point can be restored |
//! | `source` | What a restore can read |
//! | `restore` | Fills an empty bucket |
//! | `copy` | Makes, follows and expires a backup |

pub mod contract;
mod copy;
mod departure;
mod diff;
mod error;
pub mod history;
mod point;
mod replica;
mod restore;
mod retention;
pub mod scan;
mod source;
mod state;
pub mod temporary;
mod timeline;
mod verify;

pub use copy::{BackedUp, Copied, Followed, Verification, backup, follow, make_room};
pub use departure::Departure;
pub use diff::{Change, Diff, Values, diff};
pub use error::{Error, Result};
pub use history::history;
pub use point::{Gap, Moment, Point, Range, now, utc};
pub use restore::{Prepared, Restored, Target};
pub use retention::Retention;
pub use source::{DataDirectory, KnownCluster, RestoreSource};
pub use state::{State, Version};
pub use timeline::{Interval, Search, Timeline};
pub use verify::{Verified, verify};
