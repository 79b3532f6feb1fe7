//! Drains the accept queue of a listening socket before it closes.
//!
//! The kernel completes TCP handshakes by itself and queues the connections. Closing the socket resets those that were
//! not accepted, although their clients may have sent requests already and cannot tell that none was processed. So the
//! server first blocks new SYNs, then lets pending handshakes finish, and finally accepts everything in the queue
//! (docs/decisions/0011).

use netsy_net::{Connection, Listeners, Stream};
use socket2::SockRef;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpListener;

/// The time for pending TCP handshakes to finish: about one round trip. It is short, because a client whose SYN is
/// dropped meanwhile retransmits only after a second.
pub(super) const HALF_OPEN: Duration = Duration::from_millis(20);

/// The most connections taken from a queue: the kernel's usual limit (net.core.somaxconn).
const QUEUE_MAX: usize = 4096;

/// Drops new SYNs, while pending handshakes still complete. On systems without socket filters, a connection can still
/// arrive between the last accept and the close, and is reset.
pub(super) fn drop_new_syns(listener: &TcpListener) -> io::Result<()> {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    {
        use socket2::SockFilter;
        // A BPF filter that silently drops packets with SYN set and ACK clear, and passes all others.
        const FLAGS_AT: u32 = 13;
        const SYN: u32 = 0x02;
        const ACK: u32 = 0x10;
        const LOAD_BYTE: u16 = 0x30;
        const AND: u16 = 0x54;
        const JUMP_IF_EQUAL: u16 = 0x15;
        const RETURN: u16 = 0x06;
        SockRef::from(listener).attach_filter(&[
            SockFilter::new(LOAD_BYTE, 0, 0, FLAGS_AT),
            SockFilter::new(AND, 0, 0, SYN | ACK),
            SockFilter::new(JUMP_IF_EQUAL, 0, 1, SYN),
            SockFilter::new(RETURN, 0, 0, 0),
            SockFilter::new(RETURN, 0, 0, u32::MAX),
        ])?;
    }
    let _ = listener;
    Ok(())
}

/// Closes the sockets, and returns the connections that were queued.
pub(super) fn close(listeners: Listeners) -> Vec<Connection> {
    let queues = listeners.as_slice().iter().enumerate().flat_map(|(listener, socket)| {
        let waited = take_queued(|| socket.accept_queued());
        waited.into_iter().map(move |(stream, remote)| Connection { listener, stream, remote })
    });
    queues.collect()
}

/// A connection that cannot be registered with the runtime is closed, without affecting the others.
fn take_queued(mut accept: impl FnMut() -> io::Result<io::Result<(Stream, SocketAddr)>>) -> Vec<(Stream, SocketAddr)> {
    let mut waited = Vec::new();
    let cut = |error: io::Error| {
        tracing::warn!(event = "waiting_connections_cut", %error, "closing connections in the accept queue");
    };
    while waited.len() < QUEUE_MAX {
        match accept() {
            Ok(Ok(connection)) => waited.push(connection),
            Ok(Err(error)) => cut(error),
            Err(error) if super::listener::is_per_connection(&error) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            Err(error) => {
                cut(error);
                break;
            }
        }
    }
    waited
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_net::Listener;

    #[tokio::test]
    async fn one_failed_accept_does_not_lose_the_others() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let _clients = [(); 3].map(|()| std::net::TcpStream::connect(addr).unwrap());
        let listener = Listener::from(listener);
        let mut seen = 0;
        let waited = take_queued(|| {
            let connection = listener.accept_queued()?;
            seen += 1;
            Ok(if seen == 2 { Err(io::ErrorKind::OutOfMemory.into()) } else { connection })
        });
        assert_eq!((waited.len(), seen), (2, 3));
    }
}
