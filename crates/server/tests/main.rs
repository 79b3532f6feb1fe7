//! The integration tests, in one binary because each binary is compiled and linked on its own.
//! `Cargo.toml` lists the tests that need a process of their own.

mod calls;
mod common;
mod gzip;
mod hostile;
mod http;
#[path = "../../../testing/timing.rs"]
mod timing;
