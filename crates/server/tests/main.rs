//! The integration tests, in one binary because each binary is compiled and linked on its own.
//! `Cargo.toml` lists the tests that need a process of their own.

mod calls;
mod common;
mod gateway;
mod gzip;
mod hostile;
mod http;
mod stream_end;
#[path = "../../../testing/timing.rs"]
mod timing;
mod websocket;
