//! The transports: gRPC, the JSON gateway, and health, metrics and status over HTTP.
//!
//! Request handling and authorization are in `netsy_service`.
//!
//! Start reading at [`Server`], then `transport::connection`, which drives one client's connection, and `grpc::call`,
//! which wraps every call.

mod commit;
mod endpoint;
mod gateway;
pub mod grpc;
mod health_port;
pub(crate) mod metrics;
mod server;
mod site;
mod sockets;
mod split;
#[cfg(test)]
#[path = "../../../testing/timing.rs"]
mod timing;
mod tls;
pub(crate) mod transport;
pub(crate) mod web;

pub use commit::set_commit;
pub use endpoint::{Endpoint, Endpoints, Security, Tls};
pub use gateway::GatewayOptions;
pub use netsy_service::Options;
pub use server::{Server, ServerConfig, ServerError};
pub use sockets::{Sockets, Starting};
pub use {endpoint::Http2Options, netsy_service::metrics::Latencies};
