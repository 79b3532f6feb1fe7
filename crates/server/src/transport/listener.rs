//! Accepts connections, detects their protocol, serves each in its own task, and drains them on shutdown.

use super::connection::{self, ConnectionLimits};
use super::handshake::Handshake;
use super::http1;
use super::shared::{Client, until_draining};
use super::wire::Wire;
use super::{Routes, accept_queue};
use crate::metrics::{ConnectionGauge, Traffic};
use netsy_net::{Connection, Listener, Listeners, LogRateLimit, PendingHandshake, PendingHandshakes, Stream};
use socket2::{SockRef, TcpKeepalive};
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{debug, warn};

/// The HTTP/2 client connection preface.
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The idle time before the first TCP keepalive probe, and the interval between probes. It detects a dead peer within
/// minutes.
///
/// Keepalive does not apply while data is unacknowledged, which the kernel retransmits for about 15 minutes.
/// `TCP_USER_TIMEOUT` bounds that between nodes, but does not suit clients: with it, Linux also closes a connection
/// whose receive window stays full for that long, even if the peer acknowledges every probe, and a client may pause its
/// reads.
const TCP_KEEPALIVE_AFTER: Duration = Duration::from_secs(15);

/// The pause after an accept fails for lack of file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// State shared by all connections of a listener.
pub(crate) struct Listening<R, A> {
    pub(crate) routes: Arc<R>,
    pub(crate) acceptor: A,
    pub(crate) limits: ConnectionLimits,
    /// At this limit, a new connection evicts one of the [`PendingHandshakes`], or else is closed immediately.
    pub(crate) connections_max: usize,
    /// Whether connections stay evictable after their handshake. For ports with unauthenticated clients and short
    /// requests.
    pub(crate) always_evictable: bool,
    /// Whether the socket closes after the drain. If not, another listener shares it and inherits its accept queue.
    pub(crate) closes_socket: bool,
    pub(crate) traffic: Traffic,
    pub(crate) connections: ConnectionGauge,
}

impl<R: Routes, A: Handshake> Listening<R, A> {
    /// Accepts connections until `drain` turns true, then lets them finish, and closes those that remain after
    /// `drain_timeout`.
    ///
    /// A client that had only connected is treated like one with requests in flight: it completes its handshake, gets a
    /// GOAWAY, and gets responses to what it has sent. Closing without a GOAWAY would fail its requests, as it could
    /// not know whether they were executed.
    pub(crate) async fn run(
        self,
        listeners: impl Into<Listeners>,
        mut drain: watch::Receiver<bool>,
        drain_timeout: Duration,
    ) {
        let this = Arc::new(self);
        let listeners: Listeners = listeners.into();

        // Close the listening socket before notifying the connections, so that a client that reconnects immediately
        // after a GOAWAY is refused immediately.
        let (drain_connections, connection_drain) = watch::channel(false);
        let mut tasks = JoinSet::new();
        let newcomers = PendingHandshakes::default();
        let full_warnings = LogRateLimit::default();
        let admission = Admission { newcomers, full_warnings, connection_drain };

        {
            let accept_failures = LogRateLimit::default();
            let mut stop_accepting = pin!(this.stop_accepting(&listeners, &mut drain));
            loop {
                let accepted = tokio::select! {
                    biased;
                    () = &mut stop_accepting => break,
                    Some(ended) = tasks.join_next(), if !tasks.is_empty() => {
                        log_if_panicked(ended);
                        continue;
                    }
                    // Above the cap, a dismissed connection has yet to release its descriptor.
                    accepted = listeners.accept(), if tasks.len() <= this.connections_max => accepted,
                };

                match accepted {
                    // At the cap, `admit` evicts the oldest evictable connection, or refuses the new one if there is
                    // none.
                    Ok(connection) => this.clone().admit(&mut tasks, &admission, connection),
                    Err(error) if is_per_connection(&error) => {
                        debug!(%error, "a connection closed before it was accepted")
                    }
                    Err(error) => {
                        if accept_failures.allow().is_some() {
                            warn!(
                                event = "accept_failed",
                                %error,
                                "cannot accept connections; check the open-file limit"
                            );
                        }
                        tokio::time::sleep(ACCEPT_PAUSE).await;
                    }
                }
            }
        }

        if this.closes_socket {
            for connection in accept_queue::close(listeners) {
                this.clone().admit(&mut tasks, &admission, connection);
            }
        } else {
            drop(listeners);
        }
        drain_connections.send_replace(true);

        let finished = async {
            while let Some(ended) = tasks.join_next().await {
                log_if_panicked(ended);
            }
        };
        if tokio::time::timeout(drain_timeout, finished).await.is_err() {
            warn!(
                event = "connections_cut",
                connections = tasks.len(),
                "closing connections that did not finish within drain_timeout"
            );
            tasks.shutdown().await;
        }
    }

    /// Completes when it is time to stop accepting, except for the connections already queued.
    async fn stop_accepting(&self, listeners: &Listeners, drain: &mut watch::Receiver<bool>) {
        // An error means that the server is gone, which counts as draining.
        let _ = drain.wait_for(|&draining| draining).await;
        if self.closes_socket {
            let mut filtered = false;
            for listener in listeners.as_slice().iter().filter_map(Listener::as_tcp) {
                match accept_queue::drop_new_syns(listener) {
                    Ok(()) => filtered = true,
                    Err(error) => debug!(%error, "new connections may arrive until the socket is closed"),
                }
            }
            if filtered {
                tokio::time::sleep(accept_queue::HALF_OPEN).await;
            }
        }
    }

    fn admit(self: Arc<Self>, tasks: &mut JoinSet<()>, admission: &Admission, connection: Connection) {
        let Admission { newcomers, full_warnings, connection_drain } = admission;
        let is_full = tasks.len() >= self.connections_max;
        let refused = is_full && !newcomers.evict_oldest();
        if is_full && let Some(not_logged) = full_warnings.allow() {
            warn!(
                event = "connections_full",
                addr = %connection.remote,
                connections_max = self.connections_max,
                refused,
                not_logged,
                "too many connections are open"
            );
        }
        if refused {
            self.connections.refused();
        } else {
            tasks.spawn(self.connection(connection, newcomers.add(), connection_drain.clone()));
        }
    }

    async fn connection(
        self: Arc<Self>,
        connection: Connection,
        newcomer: PendingHandshake,
        drain: watch::Receiver<bool>,
    ) {
        let _open = self.connections.open();
        let peer = connection.remote;
        if let Err(error) = self.serve(connection, &newcomer, drain).await {
            debug!(addr = %peer, %error, "connection ended");
        }
    }

    /// Completes the handshake, and serves HTTP/2 or HTTP/1. A full listener may evict the connection for a new one
    /// until the handshake is done, or at any time if `always_evictable` is set.
    async fn serve(
        &self,
        connection: Connection,
        newcomer: &PendingHandshake,
        drain: watch::Receiver<bool>,
    ) -> io::Result<()> {
        let peer = connection.remote;
        if let Stream::Tcp(socket) = &connection.stream {
            socket.set_nodelay(true)?;
            let keepalive = TcpKeepalive::new().with_time(TCP_KEEPALIVE_AFTER).with_interval(TCP_KEEPALIVE_AFTER);
            SockRef::from(socket).set_tcp_keepalive(&keepalive)?;
        }

        let handshake = async {
            let (stream, certificate) = self.acceptor.handshake(connection).await?;
            let wire = Wire::new(stream, self.traffic.clone());
            let head = poll_fn(|cx| wire.poll_peek(cx, identifies_protocol)).await?;
            Ok::<_, io::Error>((wire, certificate, head.starts_with(PREFACE)))
        };
        let drain_deadline = async {
            until_draining(drain.clone()).await;
            tokio::time::sleep(self.limits.handshake_timeout_draining).await;
        };
        let (wire, certificate, is_http2) = tokio::select! {
            result = tokio::time::timeout(self.limits.handshake_timeout, handshake) => {
                result.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??
            }
            () = drain_deadline => return Ok(()),
            () = newcomer.evicted() => return Err(evicted()),
        };

        if !self.always_evictable && !newcomer.complete() {
            return Err(evicted());
        }

        tokio::select! {
            biased;
            served = async {
                let client = Client { addr: peer, certificate };
                if is_http2 {
                    connection::serve(wire, self.routes.clone(), &self.limits, client, drain).await
                } else {
                    http1::serve(wire, self.routes.clone(), &self.limits, client, drain).await
                }
            } => served,
            () = newcomer.evicted(), if self.always_evictable => Err(evicted()),
        }
    }
}

/// The state for admitting new connections.
struct Admission {
    newcomers: PendingHandshakes,
    full_warnings: LogRateLimit,
    connection_drain: watch::Receiver<bool>,
}

fn evicted() -> io::Error {
    io::Error::other("evicted by a newer connection")
}

/// Whether `head` is long enough to tell HTTP/2 from HTTP/1.
fn identifies_protocol(head: &[u8]) -> bool {
    head.len() >= PREFACE.len() || !PREFACE.starts_with(head)
}

pub(super) fn is_per_connection(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset | io::ErrorKind::ConnectionRefused
    )
}

fn log_if_panicked(ended: Result<(), tokio::task::JoinError>) {
    if ended.is_err_and(|error| error.is_panic()) {
        // The panic's own log line has its message.
        tracing::error!(event = "connection_panicked", "a connection task panicked; other connections are unaffected");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_protocol_is_detected_as_early_as_possible() {
        assert!(!identifies_protocol(b""));
        assert!(!identifies_protocol(b"PRI * HT"));
        assert!(identifies_protocol(b"GET "));
        assert!(identifies_protocol(b"PRX"));
        assert!(identifies_protocol(PREFACE));
    }
}
