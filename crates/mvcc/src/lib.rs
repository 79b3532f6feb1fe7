//! The state machine: multi-version keys, transactions, compaction, leases, alarms and watch matching.
//!
//! It is deterministic: the same entries give the same state on every node. It uses no files, sockets, clocks, threads
//! or async. Time is an argument, and evicted values come from a [`ValueSource`]. Higher layers handle durability and
//! commit, and call [`Store::set_visible`] to set how far readers can see (R8).
//!
//! Start reading at [`Store`]. The Primary calls [`Store::evaluate`] against the newest state, replicas call
//! [`Store::apply`], and readers use a [`RangeReader`] at the visible revision.

#![deny(clippy::disallowed_methods, clippy::iter_over_hash_type)]
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::unreachable))]

mod alarms;
mod allowance;
mod apply;
pub mod auth;
mod block;
mod changes;
mod check;
mod compaction;
mod compare;
mod effects;
mod error;
mod evaluate;
mod hash_kv;
mod intervals;
mod key_copier;
mod key_index;
mod key_list;
mod key_range;
mod last_writer;
mod lease_timers;
mod lease_view;
mod lessor;
mod load;
pub mod mirror;
mod pins;
pub mod plan;
mod prefix_quota;
mod range_reader;
mod request;
mod result_size;
mod rollback;
mod store;
mod superseded;
mod sweep;
pub mod system_records;
mod txn;
mod txn_reader;
mod types;
mod value_cache;
pub mod watch_match;

pub use apply::Applied;
pub use changes::Changes;
pub use check::{all_serializable, check_delete, check_put, check_range, check_txn, is_read_only};
pub use compaction::CompactStep;
pub use error::{ApplyError, Error, ErrorKind, ValueError};
pub use hash_kv::HashKv;
pub use key_list::KeyList;
pub use key_range::KeyRange;
pub use lease_timers::LeaseTimers;
pub use lease_view::{LeaseInfo, Renewal};
pub use load::{LoadEnd, RowMeta};
pub use netsy_api::log::RowMutation;
pub use pins::Pin;
pub use prefix_quota::{PrefixQuota, QuotaUsage, RefusedPut};
pub use range_reader::{RangeReader, RangeResult};
pub use request::{Evaluated, OpResult, Outcome, TxnResult, WriteRequest};
pub use result_size::ResultEstimate;
pub use store::{Store, StoreConfig};
pub use sweep::CacheSweep;
pub use txn_reader::TxnReader;
pub use types::{Event, EventKind, KvRef, ValueRef, ValueSource};

/// The minimum lease TTL in seconds. As in etcd, a shorter TTL is raised to it.
pub const LEASE_TTL_SECONDS_MIN: i64 = 2;
/// The maximum lease TTL in seconds. As in etcd, a longer TTL is rejected.
pub const LEASE_TTL_SECONDS_MAX: i64 = 9_000_000_000;
