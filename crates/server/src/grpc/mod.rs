//! gRPC over HTTP/2 streams: request and response framing, and call status.

mod admit;
pub(crate) mod call;
pub(crate) mod deadline;
pub(crate) mod gunzip;
pub(crate) mod message;
pub(crate) mod reply;
pub(crate) mod router;
pub mod status;
pub mod streaming;
#[cfg(test)]
mod watch_tests;
