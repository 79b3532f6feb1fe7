//! Sockets, TLS and message framing, shared by peer and client connections.
//!
//! This crate knows nothing of the messages that it carries.
//!
//! Start reading at [`Listeners`] and [`Stream`], then [`tls`].

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod framing;
mod identity;
mod log_rate_limit;
mod net;
mod newcomers;
mod security;
#[allow(clippy::disallowed_methods, reason = "not simulated")]
pub mod tls;
mod write_buffer;

pub use identity::{CLIENT_NAME_BYTES_MAX, Identity, InvalidIdentity, Role, SCHEME};
pub use log_rate_limit::LogRateLimit;
pub use net::{
    Accepts, Address, Connection, InvalidUrl, ListenAddress, ListenError, Listener, Listeners, Socket, Stream, Target,
    Url, is_dual_stack,
};
pub use newcomers::{PendingHandshake, PendingHandshakes};
pub use write_buffer::{WriteBuffer, WriteBufferSizes};
