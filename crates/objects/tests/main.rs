//! The integration tests, in one binary because each binary is compiled and linked on its own.
//! `Cargo.toml` lists the tests that need a process of their own.

mod backup_fixtures;
mod bootstrap;
mod concurrent_cleanup;
mod deleted_meanwhile;
mod encryption;
mod fault_bucket;
mod feature_levels;
mod fixtures;
mod format_damage;
mod format_roundtrip;
mod fuzz;
mod history_start;
mod log_and_restore;
mod record_fixture;
mod snapshots_and_cleanup;
mod support;
