//! The status that a node serves at `/status`, and the verdicts that `netsy status` draws from it.
//!
//! docs/reference/status.md describes the fields. They are never removed and never change their meaning, and they contain
//! no client keys or values.
//!
//! Not here: filling the fields (`collect`), HTTP (`netsy-server`), and polling and formatting (`netsy`).

mod all_clear;
mod fields;
mod json;

pub use all_clear::NoAllClear;
pub use fields::{
    Bucket, Cluster, ClusterStatus, Database, Election, Electorate, Encryption, Migration, Node, PrefixQuota,
    Restorable, Sample, SlowNode, Snapshot, Verdict, Writes,
};
pub use json::InvalidStatus;
