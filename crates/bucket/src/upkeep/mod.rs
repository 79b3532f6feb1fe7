//! Bounds what a bucket holds: merges chunks into segments, and deletes what a snapshot covers.

pub mod gc;
pub mod merge;
