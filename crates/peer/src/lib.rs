//! The transport between nodes, on the sockets and TLS of `netsy_net`.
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
mod delegation_wire;
mod describe;
mod dial;
pub mod engine_wire;
mod error;
mod handler;
mod hub;
mod inbox;
mod link;
mod listen;
mod member_list;
pub mod message_wire;
mod outbox;
mod peers;
mod replicate;
mod reverse;
mod session;
mod socket;
mod tasks;
mod traffic;
mod version;
mod wire;
mod witness_wire;

pub use config::PeerConfig;
pub use describe::{describe, probe};
pub use error::{CallError, DialError, Lost, NoResponse, NotSent, Outcome, SendError, StartError};
pub use handler::{Direction, ForwardReply, ForwardRequest, Handler, LocalNode, PeerEvent, Remote};
pub use peers::{Peer, Peers};
pub use replicate::{
    EncodedEntries, FrameReceiver, FrameSender, FrameStream, PrimaryStream, ReplicaStream, append_frame, decode_entries,
};
pub use traffic::Traffic;
pub use version::{VERSION_MAX, VERSION_MIN, Versions, is_too_old};
