//! Checks a history of client operations against etcd's guarantees.
//!
//! - KV: strict serializability by revision.
//! - Watches: ordered, unique, reliable, atomic, resumable, bookmarkable.
//! - Leases: no early expiry.
//!
//! A run (simulated or with real processes) fills a [`History`]: every operation with its times and outcome, every
//! watch response, and the *log*: all key changes by revision, as the surviving nodes have them at the end.
//! [`History::check`] replays the log in its own model and reports the [`Violation`]s.
//!
//! The crate uses no I/O, clock or thread. The model is written from etcd's documented behaviour and shares no code
//! with the system under test.
//!
//! Start reading at [`History`]; then [`Op`], [`Log`], [`WatchRecord`].

#![deny(clippy::disallowed_methods, clippy::iter_over_hash_type)]
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::unreachable))]

mod against_logs;
mod bump;
mod check;
mod leases;
mod log;
mod matching;
mod model;
mod model_range;
mod op;
mod order;
mod reads;
mod refusals;
mod response;
mod states;
mod timeline;
mod violation;
mod watch;
mod watch_check;
mod writes;

pub use against_logs::check_against_logs;
pub use bump::Bump;
pub use check::{History, Rules};
pub use log::{Log, Step, revision_of, steps};
pub use op::{Done, Op, Outcome, Refusal, Request};
pub use response::{RangeAnswer, Response};
pub use states::{NodeState, check_states};
pub use timeline::{Timeline, View};
pub use violation::{Kind, Report, Violation};
pub use watch::{WatchContent, WatchMessage, WatchRecord, WatchSession};
