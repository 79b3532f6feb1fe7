//! Notifications for a service manager that sets `NOTIFY_SOCKET`, as systemd does for `Type=notify` (sd_notify(3)).

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

const EXTEND_INTERVAL: Duration = Duration::from_secs(2);
const EXTENSION: Duration = Duration::from_secs(30);

/// Sends `state`, such as `READY=1`, if a service manager listens.
pub fn notify(state: &str) {
    if let Some(socket) = std::env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty())
        && let Err(error) = send(&socket, state)
    {
        tracing::warn!(event = "systemd_not_notified", %error, state, "could not write to NOTIFY_SOCKET");
    }
}

/// Postpones the start timeout while `is_working`. A node that only waits must time out, or it would hold up the boot. Never
/// returns.
pub async fn extend_start(is_working: impl Fn() -> bool) {
    loop {
        if is_working() {
            notify(&format!("EXTEND_TIMEOUT_USEC={}", EXTENSION.as_micros()));
        }
        tokio::time::sleep(EXTEND_INTERVAL).await;
    }
}

fn send(socket: &OsStr, state: &str) -> io::Result<()> {
    let address = match socket.as_encoded_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    let sender = UnixDatagram::unbound()?;
    // A manager that has stopped reading must not block the node for long.
    sender.set_write_timeout(Some(Duration::from_secs(1)))?;
    sender.send_to_addr(state.as_bytes(), &address).map(drop)
}
