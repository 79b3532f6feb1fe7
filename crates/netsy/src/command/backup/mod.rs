//! The commands that read a bucket's history, one file each, and what they share.

mod accept;
pub mod copy;
pub mod diff;
mod follow;
mod follow_metrics;
mod freshness;
pub mod get;
pub mod history;
pub(super) mod location;
pub(super) mod output;
mod point;
pub(super) mod progress;
pub mod restore;
pub mod revert;
pub(super) mod revert_identity;
mod revert_read;
mod revert_write;
mod source;
mod time;
pub mod ui;
pub mod undelete;
mod value_view;
pub mod verify;
