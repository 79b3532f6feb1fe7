//! The replication protocol (rules R1 to R33) as a deterministic state machine.
//!
//! [`engine::Engine`] is the protocol state of one process: it handles [`event::Event`]s and issues
//! [`command::Command`]s. Start reading there. Comments cite the rules and sections of `docs/internals/protocol.md`.
//!
//! The crate uses no socket, file, clock, random source or thread, and never sees the contents of entries. The time and
//! a random seed are arguments.

#![deny(clippy::disallowed_methods, clippy::iter_over_hash_type)]
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::unreachable))]

pub mod boot;
mod bucket_health;
pub mod command;
pub mod config;
pub mod delegation;
mod disk;
mod election;
pub mod engine;
pub mod event;
#[cfg(test)]
mod fixtures;
mod invariants;
mod lifecycle;
pub mod manifest;
mod manifest_view;
mod membership;
pub mod message;
mod outbox;
mod random;
pub mod read;
pub mod rejection;
mod replication;
pub mod status;

pub use membership::{quorum, witness};
pub use replication::{commit, reconcile};
