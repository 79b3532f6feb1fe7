//! Waits and a clock for tests that must pass on a stalling machine. The tests under `crates/` include this file by path.

#![allow(dead_code, reason = "each test binary uses a part")]

use std::time::{Duration, Instant};

/// Only a failing test waits this long.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const CLOCK_TICK: Duration = Duration::from_millis(2);
const CLOCK_STEP_MAX: Duration = Duration::from_millis(10);

/// Polls `condition` for up to a minute.
pub(crate) async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(what, async || condition()).await;
}

/// Like [`eventually`], for a condition that awaits.
pub(crate) async fn wait_for(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let began = Instant::now();
    while !condition().await {
        assert!(began.elapsed() < PATIENCE, "timed out waiting for {what}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Makes Tokio's clock follow real time in small steps, so that a stall of any length counts as one step.
///
/// This is for short timeouts over real sockets, where a paused clock would jump to the timeout while bytes are in flight.
/// The runtime must have a single thread. A whole node cannot use this clock, because its own threads read real time.
pub(crate) fn ignore_stalls() {
    tokio::time::pause();
    let (tick, mut ticks) = tokio::sync::mpsc::channel(1);

    // While a blocking task runs, a paused clock does not advance by itself.
    tokio::task::spawn_blocking(move || {
        while tick.blocking_send(()).is_ok() {
            std::thread::sleep(CLOCK_TICK);
        }
    });

    tokio::spawn(async move {
        let mut stepped_at = Instant::now();
        while ticks.recv().await.is_some() {
            let step = stepped_at.elapsed().min(CLOCK_STEP_MAX);
            stepped_at = Instant::now();
            tokio::time::advance(step).await;
        }
    });
}
