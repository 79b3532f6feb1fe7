//! The replication protocol (rules R1 to R14) as a deterministic state machine.
//!
//! [`engine::Engine`] is the protocol state of one process: it handles [`event::Event`]s and issues
//! [`command::Command`]s. Start reading there. Comments cite the rules and sections of `docs/protocol.md`.
//!
//! The crate uses no socket, file, clock, random source or thread, and never sees the contents of entries. The time and
//! a random seed are arguments.

#![deny(clippy::disallowed_methods, clippy::iter_over_hash_type)]
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::unreachable))]

mod change;
pub mod command;
pub mod commit;
pub mod config;
mod disk;
mod election;
pub mod engine;
pub mod event;
mod failover;
mod follower;
mod hand_over;
mod health;
mod lifecycle;
mod local_log;
mod lock;
pub mod manifest;
mod manifest_view;
pub mod message;
#[cfg(feature = "mutants")]
pub mod mutant;
#[cfg(not(feature = "mutants"))]
mod mutant;
mod mutant_support;
mod outbox;
mod primary;
mod promise;
pub mod quorum;
mod random;
pub mod read;
mod reads;
pub mod reconcile;
mod registry;
mod snapshots;
pub mod status;
mod steady;
mod store_health;
mod streams;
mod take_over;
mod voter_plan;
mod watch_floor;
pub mod witness;
