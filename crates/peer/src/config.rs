//! Limits and timeouts of peer connections.

use std::time::Duration;

/// The limits and timeouts of peer connections. The defaults suit a local network.
#[derive(Clone, Debug)]
pub struct PeerConfig {
    /// The name and version of this binary, which peers log.
    pub software: String,
    /// The timeout of the TCP connect.
    pub connect_timeout: Duration,
    /// The timeout of the whole handshake: TLS and Hello.
    pub greeting_timeout: Duration,
    /// The interval between pings, and how long a connection may be silent before `keepalive_timeout` starts.
    pub keepalive_after: Duration,
    /// A silent connection is closed if nothing arrives for this much longer.
    pub keepalive_timeout: Duration,
    /// The backoff after the first failed connection attempt. It doubles with each further failure.
    pub backoff_min: Duration,
    /// The maximum backoff.
    pub backoff_max: Duration,
    /// The maximum size of a sent or received message, in bytes.
    pub message_bytes_max: usize,
    /// The same limit for replication streams. It is larger because an entry is never split, and one that deletes
    /// millions of keys lists them all.
    pub log_message_bytes_max: usize,
    /// The bound on each stream's send queue, in bytes. Engine messages, calls and replication use separate streams. A
    /// queue that is at most half full accepts one message of any size.
    pub backlog_bytes_max: usize,
    /// The maximum number of one peer's calls that run concurrently. Further ones wait in its connection.
    pub calls_max: usize,
    /// No further call is read from a peer while the requests of its running calls total this many bytes.
    pub calls_bytes_max: usize,
    /// The maximum number of incoming connections. A further one evicts a connection that has not finished its
    /// handshake or, if there is none, is closed immediately.
    pub connections_max: usize,
}

impl Default for PeerConfig {
    fn default() -> Self {
        Self {
            software: concat!("netsy ", env!("CARGO_PKG_VERSION")).to_owned(),
            connect_timeout: Duration::from_secs(2),
            greeting_timeout: Duration::from_secs(5),
            keepalive_after: Duration::from_secs(1),
            keepalive_timeout: Duration::from_secs(2),
            backoff_min: Duration::from_millis(20),
            backoff_max: Duration::from_secs(1),
            message_bytes_max: 72 << 20,
            log_message_bytes_max: u32::MAX as usize,
            backlog_bytes_max: 8 << 20,
            calls_max: 10_000,
            // Equal to the Primary's bound on uncommitted bytes, which rejects writes before this one blocks small
            // calls.
            calls_bytes_max: 256 << 20,
            connections_max: 512,
        }
    }
}
