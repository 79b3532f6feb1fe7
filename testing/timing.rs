//! Waits and a clock for tests that must pass on a stalling machine. The tests under `crates/` include this file by path.

#![allow(dead_code, unused_imports, reason = "each test binary uses a part")]

#[path = "harness/src/wait.rs"]
mod wait;

use std::time::{Duration, Instant};
pub(crate) use wait::{eventually, wait_for};

/// Only a failing test waits this long.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
const CLOCK_TICK: Duration = Duration::from_millis(2);
const CLOCK_STEP_MAX: Duration = Duration::from_millis(10);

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
