//! The integration tests, in one binary because each binary is compiled and linked on its own.

mod cluster;
mod crash;
mod crash_recovery;
mod e2e;
mod releases;
mod stores;
