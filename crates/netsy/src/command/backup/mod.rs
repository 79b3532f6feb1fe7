//! `netsy backup`, `restore` and `verify`.

pub mod copy;
mod follow;
mod follow_metrics;
pub(crate) mod freshness;
pub mod restore;
mod restore_origin;
mod restore_plan;
mod running_source;
pub mod verify;
