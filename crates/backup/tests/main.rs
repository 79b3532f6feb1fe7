//! The integration tests, in one binary because each binary is compiled and linked on its own.

mod contract;
mod full_target;
mod go_netsy;
mod live_migration;
mod log_fixture;
mod model;
mod wrong_clocks;
