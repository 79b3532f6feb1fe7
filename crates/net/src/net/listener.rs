//! Listening sockets, alone and in sets that share one accept loop.

use super::address::Address;
use super::stream::Stream;
use netsy_runtime::simulation::Socket;
use parking_lot::Mutex;
use socket2::SockRef;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixStream};
use tokio::sync::mpsc;

/// Connections that may wait to be accepted. The kernel lowers this to `somaxconn`.
const BACKLOG: u32 = 4_096;

/// An address cannot be listened on.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}; choose another address or stop what uses it: {error}")]
pub struct ListenError {
    /// The address.
    pub address: Address,
    /// The cause.
    pub error: io::Error,
}

/// A listening socket. A unix socket's file is removed when its last handle is dropped.
#[derive(Debug)]
pub struct Listener(Kind);

#[derive(Debug)]
enum Kind {
    Tcp(TcpListener),
    Unix(UnixListener, Arc<SocketFile>),
    Simulated(Mutex<mpsc::Receiver<Box<dyn Socket>>>),
}

#[derive(Debug)]
struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // A file that stays behind is replaced by the next bind.
        let _ = std::fs::remove_file(&self.0);
    }
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Self {
        Self(Kind::Tcp(listener))
    }
}

impl Listener {
    /// Listens on `address`, replacing the socket file of a process that was killed. Must be called in a Tokio runtime.
    pub fn bind(address: &Address) -> io::Result<Self> {
        match address {
            Address::Tcp(addr) => {
                let socket = if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
                socket.set_reuseaddr(true)?;
                socket.bind(*addr)?;
                socket.listen(BACKLOG).map(Self::from)
            }
            Address::Unix(path) => {
                if is_stale(path) {
                    std::fs::remove_file(path)?;
                }
                Ok(Self(Kind::Unix(UnixListener::bind(path)?, Arc::new(SocketFile(path.clone())))))
            }
        }
    }

    /// Fails if [`bind`](Self::bind) would find `address` invalid or taken. Accepts no connection, and creates no file.
    pub fn check_free(address: &Address) -> io::Result<()> {
        match address {
            Address::Tcp(addr) => {
                let socket = if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
                socket.set_reuseaddr(true)?;
                socket.bind(*addr)
            }
            Address::Unix(path) if is_socket(path) && !is_stale(path) => Err(io::ErrorKind::AddrInUse.into()),
            Address::Unix(_) => Self::check_valid(address),
        }
    }

    /// Like [`check_free`](Self::check_free), for an address on which a process may still be listening.
    pub fn check_valid(address: &Address) -> io::Result<()> {
        match address {
            Address::Tcp(_) => match Self::check_free(address) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => Ok(()),
                checked => checked,
            },
            Address::Unix(path) if path.symlink_metadata().is_ok() && !is_socket(path) => {
                Err(io::ErrorKind::AddrInUse.into())
            }
            Address::Unix(path) => std::os::unix::net::SocketAddr::from_pathname(path).map(drop),
        }
    }

    /// Accepts the connections that a simulator sends.
    pub fn simulated(incoming: mpsc::Receiver<Box<dyn Socket>>) -> Self {
        Self(Kind::Simulated(Mutex::new(incoming)))
    }

    /// The bound address, with the port that the system chose if 0 was requested.
    pub fn address(&self) -> io::Result<Address> {
        match &self.0 {
            Kind::Tcp(listener) => listener.local_addr().map(Address::Tcp),
            Kind::Unix(_, file) => Ok(Address::Unix(file.0.clone())),
            Kind::Simulated(_) => Ok(Address::Tcp(Address::UNIX)),
        }
    }

    /// The socket, if it is a TCP one.
    pub fn as_tcp(&self) -> Option<&TcpListener> {
        match &self.0 {
            Kind::Tcp(listener) => Some(listener),
            Kind::Unix(..) | Kind::Simulated(_) => None,
        }
    }

    /// A second handle to the same socket.
    pub fn try_clone(&self) -> io::Result<Self> {
        let socket = self.socket()?.try_clone()?;
        Ok(Self(match &self.0 {
            Kind::Tcp(_) => Kind::Tcp(TcpListener::from_std(socket.into())?),
            Kind::Unix(_, file) => Kind::Unix(UnixListener::from_std(socket.into())?, file.clone()),
            Kind::Simulated(_) => return Err(io::ErrorKind::Unsupported.into()),
        }))
    }

    /// Accepts a queued connection without waiting. Unlike a poll, it also finds those that the runtime has not been
    /// notified of yet. The inner error concerns only that connection.
    pub fn accept_queued(&self) -> io::Result<io::Result<(Stream, SocketAddr)>> {
        let (socket, remote) = self.socket()?.accept()?;
        let stream = socket.set_nonblocking(true).and_then(|()| match &self.0 {
            Kind::Tcp(_) => TcpStream::from_std(socket.into()).map(Stream::Tcp),
            Kind::Unix(..) | Kind::Simulated(_) => UnixStream::from_std(socket.into()).map(Stream::Unix),
        });
        Ok(stream.map(|stream| (stream, remote.as_socket().unwrap_or(Address::UNIX))))
    }

    fn socket(&self) -> io::Result<SockRef<'_>> {
        match &self.0 {
            Kind::Tcp(listener) => Ok(listener.into()),
            Kind::Unix(listener, _) => Ok(listener.into()),
            Kind::Simulated(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Stream, SocketAddr)>> {
        match &self.0 {
            Kind::Tcp(listener) => listener.poll_accept(cx).map_ok(|(tcp, remote)| (Stream::Tcp(tcp), remote)),
            Kind::Unix(listener, _) => listener.poll_accept(cx).map_ok(|(unix, _)| (Stream::Unix(unix), Address::UNIX)),
            Kind::Simulated(incoming) => incoming
                .lock()
                .poll_recv(cx)
                .map(|socket| Ok((Stream::Simulated(socket.ok_or(io::ErrorKind::NotConnected)?), Address::UNIX))),
        }
    }
}

/// Whether `path` is a socket that nothing listens on. Other files, and live sockets, must make the bind fail.
fn is_stale(path: &Path) -> bool {
    is_socket(path)
        && std::os::unix::net::UnixStream::connect(path).is_err_and(|e| e.kind() == io::ErrorKind::ConnectionRefused)
}

fn is_socket(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|metadata| metadata.file_type().is_socket())
}

/// A connection that one of several [`Listeners`] accepted.
#[derive(Debug)]
pub struct Connection {
    /// The listener's position in its set.
    pub listener: usize,
    /// The connected socket.
    pub stream: Stream,
    /// The other end; [`Address::UNIX`] on a unix socket.
    pub remote: SocketAddr,
}

/// Listeners that share one accept loop, and therefore one connection limit.
#[derive(Debug, Default)]
pub struct Listeners {
    all: Vec<Listener>,
    /// Polled first next time, so that a busy listener cannot starve the others.
    next: AtomicUsize,
}

impl Listeners {
    /// The listeners in the order they were given.
    pub fn as_slice(&self) -> &[Listener] {
        &self.all
    }

    /// Waits for a connection on any listener. Cancel-safe.
    pub async fn accept(&self) -> io::Result<Connection> {
        poll_fn(|cx| {
            let first = self.next.load(Ordering::Relaxed);
            for listener in (first..self.all.len()).chain(0..first) {
                if let Poll::Ready(accepted) = self.all[listener].poll_accept(cx) {
                    self.next.store(listener + 1, Ordering::Relaxed);
                    return Poll::Ready(accepted.map(|(stream, remote)| Connection { listener, stream, remote }));
                }
            }
            Poll::Pending
        })
        .await
    }
}

impl FromIterator<Listener> for Listeners {
    fn from_iter<I: IntoIterator<Item = Listener>>(listeners: I) -> Self {
        Self { all: listeners.into_iter().collect(), next: AtomicUsize::new(0) }
    }
}

impl From<TcpListener> for Listeners {
    fn from(listener: TcpListener) -> Self {
        Self::from_iter([listener.into()])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    #[tokio::test]
    async fn only_a_dead_socket_file_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let address = Address::Unix(path.clone());
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        let live = Listener::bind(&address).expect("the previous owner is gone");
        assert_eq!(Listener::bind(&address).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(live);
        assert!(!path.exists());
        std::fs::write(&path, "data").unwrap();
        assert!(Listener::bind(&address).is_err());
        assert_eq!(std::fs::read(&path).unwrap(), b"data");
    }

    #[tokio::test]
    async fn a_busy_listener_does_not_starve_the_next() {
        let bind = |_| Listener::bind(&Address::Tcp((Ipv4Addr::LOCALHOST, 0).into())).unwrap();
        let listeners: Listeners = (0..2).map(bind).collect();
        let connect = |at: usize| std::net::TcpStream::connect(listeners.all[at].address().unwrap().socket_addr());
        let _clients = [0, 0, 0, 1].map(|at| connect(at).unwrap());
        let first = listeners.accept().await.unwrap();
        let second = listeners.accept().await.unwrap();
        assert_ne!(first.listener, second.listener);
    }
}
