//! A TCP proxy between the nodes and the object store that injects faults.

use anyhow::{Context, Result};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// The read buffer's size in bytes.
const BUFFER: usize = 64 << 10;

/// The current fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// No fault.
    Pass,
    /// Existing and new connections are closed.
    Refuse,
    /// Connections stay open but stall.
    Hang,
    /// Delays each read of a response.
    Slow(Duration),
    /// This share of connections gets a 503 response and is closed.
    Fail { percent: u64 },
}

/// A running proxy, which stops when it is dropped.
pub struct Proxy {
    address: SocketAddr,
    mode: watch::Sender<Mode>,
    accepting: tokio::task::JoinHandle<()>,
}

impl Proxy {
    /// Forwards from `at` to `upstream`.
    pub async fn start(at: SocketAddr, upstream: SocketAddr) -> Result<Self> {
        let listener = TcpListener::bind(at).await.with_context(|| format!("listen at {at}"))?;
        let address = listener.local_addr()?;
        let (mode, modes) = watch::channel(Mode::Pass);
        let count = Arc::new(AtomicU64::new(0));
        let accepting = tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            loop {
                let Ok((client, _)) = listener.accept().await else { continue };
                let (mut modes, count) = (modes.clone(), Arc::clone(&count));
                connections.spawn(async move {
                    // Both sides see the closed connection.
                    let _ = serve(client, upstream, &mut modes, &count).await;
                });
                while connections.try_join_next().is_some() {}
            }
        });
        Ok(Self { address, mode, accepting })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Changes the mode. `Refuse` and `Fail` close existing connections.
    pub fn set(&self, mode: Mode) {
        self.mode.send_replace(mode);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

async fn serve(
    mut client: TcpStream,
    upstream: SocketAddr,
    modes: &mut watch::Receiver<Mode>,
    count: &AtomicU64,
) -> Result<()> {
    let mode = *modes.borrow_and_update();
    match mode {
        Mode::Refuse => return Ok(()),
        Mode::Fail { percent } if count.fetch_add(37, Ordering::Relaxed) % 100 < percent => {
            let mut head = vec![0; BUFFER];
            let _ = client.read(&mut head).await?;
            let response = b"HTTP/1.1 503 Slow Down\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
            return Ok(client.write_all(response).await?);
        }
        _ => {}
    }
    // Disable Nagle's algorithm, so that small responses are not delayed.
    client.set_nodelay(true)?;
    modes.wait_for(|mode| *mode != Mode::Hang).await?;
    let server = TcpStream::connect(upstream).await?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = server.into_split();
    let mut request_mode = modes.clone();
    let requests = async {
        let mut buffer = vec![0; BUFFER];
        loop {
            let length = from_client.read(&mut buffer).await?;
            request_mode.wait_for(|mode| *mode != Mode::Hang).await?;
            if length == 0 {
                return anyhow::Ok(());
            }
            to_server.write_all(&buffer[..length]).await?;
        }
    };
    let mut response_mode = modes.clone();
    let responses = async {
        let mut buffer = vec![0; BUFFER];
        loop {
            let length = from_server.read(&mut buffer).await?;
            response_mode.wait_for(|mode| *mode != Mode::Hang).await?;
            let mode = *response_mode.borrow();
            if let Mode::Slow(delay) = mode {
                tokio::time::sleep(delay).await;
            }
            if length == 0 {
                return anyhow::Ok(());
            }
            to_client.write_all(&buffer[..length]).await?;
        }
    };
    let ended = async {
        loop {
            modes.changed().await?;
            if matches!(*modes.borrow_and_update(), Mode::Refuse | Mode::Fail { .. }) {
                return anyhow::Ok(());
            }
        }
    };
    tokio::select! {
        done = requests => done,
        done = responses => done,
        done = ended => done,
    }
}
