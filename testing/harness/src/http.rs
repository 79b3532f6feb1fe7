//! Plain HTTP requests, for health checks and metrics.

use anyhow::{Context, Result};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, ToSocketAddrs};

/// A health check may take as long as a client request.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the whole response, with its status line and headers.
pub async fn get(address: impl ToSocketAddrs, path: &str) -> Result<String> {
    let exchange = async {
        let mut socket = TcpStream::connect(address).await?;
        socket.write_all(format!("GET {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n").as_bytes()).await?;
        let mut response = String::new();
        socket.read_to_string(&mut response).await?;
        anyhow::Ok(response)
    };
    tokio::time::timeout(TIMEOUT, exchange).await.with_context(|| format!("GET {path}: no response"))?
}
