//! Waits for a condition. The time limits only end a test that hangs, so they are far above what a busy machine needs.

use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const PATIENCE_SECONDS: u64 = 60;

/// Retries `attempt` until it succeeds. After `seconds` it panics with the last error.
pub async fn retry<T>(seconds: u64, mut attempt: impl AsyncFnMut() -> Result<T, String>) -> T {
    let start = Instant::now();
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => assert!(start.elapsed().as_secs() < seconds, "after {seconds} s: {error}"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Polls `condition` until it holds, for at most a minute.
pub async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(what, async || condition()).await;
}

/// Like [`eventually`], for a condition that makes requests.
pub async fn wait_for(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let attempt = async || if condition().await { Ok(()) } else { Err(format!("still waiting for {what}")) };
    retry(PATIENCE_SECONDS, attempt).await;
}
