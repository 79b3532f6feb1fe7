//! The commands that read a bucket's history, one file each, and what they share.

pub mod copy;
pub mod diff;
pub mod history;
mod location;
pub(super) mod output;
mod point;
mod progress;
pub mod restore;
pub mod revert;
mod revert_plan;
pub mod verify;
