//! The accept loop of the commands that serve HTTP.

use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

const CONNECTIONS_MAX: usize = 64;
/// Accepting fails while the process has no file descriptor left.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Runs each connection in a task of its own, a bounded number at a time. Never returns.
pub async fn serve_each<F>(listener: TcpListener, serve: impl Fn(TcpStream) -> F)
where
    F: Future<Output: Send> + Send + 'static,
{
    let mut connections = JoinSet::new();
    loop {
        if connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }
        match listener.accept().await {
            Ok((stream, _)) => drop(connections.spawn(serve(stream))),
            Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
        }
    }
}
