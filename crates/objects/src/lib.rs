//! Object storage: opens buckets (`file`, `s3`, `gcs`, `azure`), retries requests, and resolves the outcome of a
//! conditional write whose response was lost. It knows the keys of netsy's objects, but not their contents, which
//! are the subject of `netsy_bucket`.
//!
//! Start at [`Bucket`].
//!
//! Each module imports only those in its row or above it in this table.
//!
//! | module | responsibility |
//! |---|---|
//! | `bucket` | The trait, and its errors |
//! | `bucket_traits` | What a store's responses have shown of its features |
//! | `layout` | The keys of all objects |
//! | `variables` | The environment of a bucket, or of a copy's target |
//! | `wrapper` | Forwards requests to another bucket |
//! | `fault`, `gated`, `slow` | Buckets that fail, refuse or delay requests |
//! | `config`, `provider`, `credentials`, `retry`, `resolve`, `calls`, `outage`, `responses` | The providers, with their credentials, retries, conditional writes and statistics |
//! | `probe` | Tests whether a store is safe to use |

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod bucket;
pub mod bucket_traits;
pub mod calls;
pub mod config;
#[allow(clippy::disallowed_methods, reason = "not simulated")]
pub mod credentials;
pub mod fault;
pub mod gated;
pub mod layout;
pub mod outage;
pub mod probe;
#[allow(clippy::disallowed_methods, reason = "not simulated")]
mod provider;
pub mod resolve;
pub mod responses;
pub mod retry;
pub mod slow;
mod variables;
mod wrapper;

pub use bucket::{
    Bucket, BucketError, CreateOutcome, Download, ErrorKind, Listed, Object, Origin, Result, RetryPolicy, SwapOutcome,
    Version,
};
pub use config::{BucketConfig, Encryption, Provider};
pub use provider::{Buckets, LATENCY_VARIABLE, Wire, chain, dns_suffix, fs_ops, open, open_over, open_read_only};
pub use variables::{TARGET_PREFIX, Variables, is_target_variable};
