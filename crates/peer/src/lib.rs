//! The transport between nodes, and mutual TLS with netsy's identities for both peers and clients.
//!
//! A peer connection has a handshake that negotiates the protocol version, and carries engine messages, replication
//! streams and forwarded requests. `netsy/peer.proto` describes the wire format.
//!
//! `netsy_protocol` defines what the messages mean, and `netsy_node` and `netsy_server` act on them. This crate knows
//! nothing of SQLite, object storage or etcd's messages.
//!
//! Start reading at [`Peers`], then [`Handler`].

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod calls;
mod config;
mod connection;
mod describe;
mod dial;
pub mod engine_wire;
mod error;
pub mod framing;
mod gathered;
mod handler;
mod hub;
mod identity;
mod inbox;
mod link;
mod listen;
pub mod net;
mod newcomers;
mod outbox;
mod peers;
mod replicate;
mod security;
mod seldom;
mod session;
mod socket;
mod tasks;
#[allow(clippy::disallowed_methods, reason = "not simulated")]
pub mod tls;
mod traffic;
mod version;
mod wire;
pub mod witness_wire;

pub use config::PeerConfig;
pub use describe::describe;
pub use error::{CallError, DialError, Lost, NoResponse, NotSent, Outcome, SendError, StartError, Unanswered};
pub use gathered::{Gathered, Gathering, WriteBuffer, WriteBufferSizes};
pub use handler::{Direction, ForwardReply, ForwardRequest, Handler, LocalNode, PeerEvent, Remote};
pub use identity::{CLIENT_NAME_BYTES_MAX, Identity, InvalidIdentity, Role, SCHEME};
pub use newcomers::{Newcomer, Newcomers, PendingHandshake, PendingHandshakes};
pub use peers::{Peer, Peers};
pub use replicate::{
    EncodedEntries, FollowerStream, FrameReceiver, FrameSender, FrameStream, PrimaryStream, append_frame,
    decode_entries,
};
pub use seldom::{LogRateLimit, Seldom};
pub use traffic::Traffic;
pub use version::{VERSION_MAX, VERSION_MIN, Versions};
