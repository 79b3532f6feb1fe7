//! The integration tests, in one binary because each binary is compiled and linked on its own.

mod engine_fixtures;
mod etcd_certificates;
mod etcd_tls;
mod fixtures;
mod handshake;
mod large_responses;
mod support;
#[path = "../../../testing/timing.rs"]
mod timing;
mod tls;
mod two_nodes;
