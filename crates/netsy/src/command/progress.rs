//! Runs a long command and shows its progress on standard error.

use crate::logs;
use anyhow::Context;
use bytesize::ByteSize;
use netsy_backup::Timeline;
use netsy_runtime::progress::Progress;
use std::io::{IsTerminal, Write};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

const TERMINAL_INTERVAL: Duration = Duration::from_millis(250);
/// Elsewhere each update is a line in somebody's log.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
const CLEAR_LINE: &str = "\r\x1b[K";
/// A step without an end, for which nothing is shown.
pub const FOLLOWING: &str = "following";

/// Progress is shown only until `work` returns, so results are printed afterwards.
pub fn run<T>(work: impl AsyncFnOnce(&Progress) -> anyhow::Result<T>) -> anyhow::Result<T> {
    netsy_runtime::low_priority::never_throttle();
    let runtime = tokio::runtime::Runtime::new().context("starting the runtime")?;

    let progress = &Progress::default();
    let (running, finished) = channel::<()>();
    let result = std::thread::scope(|scope| {
        scope.spawn(move || {
            let started = Instant::now();
            let is_terminal = std::io::stderr().is_terminal();
            let interval = if is_terminal { TERMINAL_INTERVAL } else { LOG_INTERVAL };
            while finished.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                let (step, bytes) = progress.current();
                if step == FOLLOWING {
                    continue;
                }

                let step = if step.is_empty() { "opening" } else { step };
                let done = if bytes == 0 { String::new() } else { format!("{}, ", ByteSize(bytes)) };
                let line = format!("{step}: {done}{} s", started.elapsed().as_secs());
                if is_terminal {
                    let _ = write!(std::io::stderr(), "{CLEAR_LINE}{line}");
                } else {
                    logs::on_stderr(&line);
                }
            }
            clear();
        });

        // Dropping the sender ends the thread above, even after a panic.
        let _running = running;
        runtime.block_on(work(progress))
    });

    runtime.shutdown_background();
    result
}

/// Removes the progress line, so that other output starts at the margin.
pub fn clear() {
    if std::io::stderr().is_terminal() {
        let _ = write!(std::io::stderr(), "{CLEAR_LINE}");
    }
}

/// Reports damaged objects that a command could do without.
pub fn warn_of_damage(timeline: &Timeline) {
    clear();
    for damage in timeline.damage() {
        logs::on_stderr(&format!("warning: {}: {damage}; continued without it", timeline.name()));
    }
}
