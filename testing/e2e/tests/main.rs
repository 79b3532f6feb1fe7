//! The integration tests, in one binary because each binary is compiled and linked on its own.

mod api;
mod cluster;
mod crash;
mod crash_recovery;
mod releases;
mod stores;
