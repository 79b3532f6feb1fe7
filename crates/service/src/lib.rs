//! The request layer between the transports and the node.
//!
//! Every request enters through [`Service::call`] or [`Service::stream`], whichever transport carried it, and is
//! authenticated, validated, forwarded to the Primary if necessary, authorized and executed there.
//!
//! Not here: sockets, HTTP and JSON (`netsy-server`), and the rules of the state machine (`netsy-mvcc`).

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod auth;
pub mod body;
mod client;
mod cluster;
pub mod cluster_status;
mod concurrency;
mod context;
pub mod deadline;
mod dispatch;
pub mod errors;
mod forward;
pub mod frames;
mod header;
mod health;
mod kv;
mod lease;
mod maintenance;
pub mod metrics;
mod migration;
mod operator;
pub mod request;
pub mod rpc;
mod service;
#[allow(clippy::disallowed_methods, reason = "not simulated")]
mod snapshot;
pub mod span;
pub mod status;
pub mod stream;
mod traffic;
pub mod versions;
pub mod watch;
mod write_history;

pub use auth::certificate::Certificate;
pub use client::{Client, Watch};
pub use context::{Connection, Metadata};
pub use maintenance::alarm_name;
pub use migration::MIGRATION_VARIABLES;
pub use service::{Limits, Options, Service, in_own_task};
pub use write_history::WriteSample;
