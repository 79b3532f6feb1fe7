//! Object storage: the permanent copy of a cluster's data.
//!
//! This crate opens buckets (`file`, `s3`, `gcs`, `azure`), resolves the outcome of conditional writes whose response
//! was lost, and reads and writes netsy's objects: manifest, registrations, object log and snapshots. Nothing outside
//! it names an object key.
//!
//! It does not cover the local database, gRPC, or deciding who may write what (`protocol`).
//!
//! Start at [`Bucket`].

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod bootstrap;
pub mod bucket;
pub mod bucket_traits;
pub mod calls;
pub mod claim;
pub mod cleanup;
pub mod complete_until;
pub mod config;
#[allow(clippy::disallowed_methods, reason = "not simulated")]
mod credentials;
pub mod durability;
pub mod elections;
pub mod encryption;
pub mod encryption_state;
mod extras;
pub mod fault;
pub mod feature_level;
pub mod format;
pub mod gated;
pub mod identity;
pub mod import;
pub mod inspect;
pub mod layout;
pub mod log_reader;
pub mod manifest;
pub mod member;
pub mod object_log;
pub mod outage;
pub mod placeholder;
pub mod probe;
pub mod process;
#[allow(clippy::disallowed_methods, reason = "not simulated")]
mod provider;
pub mod reach;
pub mod read;
pub mod replaced;
pub mod replication;
pub mod responses;
pub mod restore;
mod resumption;
pub mod retry;
mod rules;
pub mod segment;
pub mod settle;
pub mod slow;
pub mod snapshot;
mod wrapper;

pub use bucket::{
    Bucket, CreateOutcome, Download, ErrorKind, Listed, Object, Result, RetryPolicy, StoreError, SwapOutcome, Upload,
    Version,
};
pub use config::{Encryption, Provider, StorageConfig};
pub use provider::check_ca_bundle;
pub use provider::{Buckets, LATENCY_VARIABLE, fs_ops, open, open_over, open_read_only};
