//! Socket options of peer connections.

use netsy_net::Stream;
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::time::Duration;

/// Disables Nagle's algorithm, enables TCP keepalive, and limits how long sent bytes may stay unacknowledged.
pub(crate) fn prepare(stream: &Stream, unacknowledged_max: Duration) -> io::Result<()> {
    let Stream::Tcp(socket) = stream else { return Ok(()) };
    socket.set_nodelay(true)?;
    let socket = SockRef::from(socket);
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(Duration::from_secs(15)))?;
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(unacknowledged_max))?;
    #[cfg(not(target_os = "linux"))]
    let _ = unacknowledged_max;
    Ok(())
}
