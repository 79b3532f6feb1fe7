//! The integration tests, in one binary because each binary is compiled and linked on its own.
//! `Cargo.toml` lists the tests that need a process of their own.

mod backup_fixtures;
mod bootstrap;
mod clock_jumps;
mod concurrent_gc;
mod damaged_on_the_way;
mod deleted_meanwhile;
mod encryption;
#[allow(dead_code, reason = "the tests of the providers use the rest")]
#[path = "../../objects/tests/common/fake.rs"]
mod fake;
mod feature_levels;
mod fixtures;
mod format_damage;
mod format_roundtrip;
mod fuzz;
mod history_start;
mod log_and_restore;
mod read_back;
mod record_fixture;
mod snapshots_and_gc;
mod support;
#[path = "../../../testing/timing.rs"]
mod timing;
