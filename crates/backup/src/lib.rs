//! Moves a cluster's state in time and between places and formats. Sources are only read.
//!
//! A [`Timeline`] reads a bucket or backup at any [`Point`]; [`history`], [`diff`], [`verify`], [`backup`] and [`follow`]
//! build on it.
//! [`Target::restore`] fills an empty bucket from any [`Source`].

mod copy;
mod diff;
mod error;
pub mod history;
mod point;
mod replica;
mod restore;
pub mod scan;
mod source;
mod state;
pub mod temporary;
mod timeline;
mod verify;

pub use copy::{BackedUp, Copied, Followed, Retention, Scrutiny, backup, follow};
pub use diff::{Change, Diff, Values, diff};
pub use error::{Error, Result};
pub use history::history;
pub use point::{Moment, Point, Range, now, utc};
pub use restore::{ClusterSettings, RestoreOptions, Restored, Target};
pub use source::{DataDirectory, LegacyBucket, Source};
pub use state::{State, Version};
pub use timeline::{Search, Timeline};
pub use verify::{Verified, verify};
