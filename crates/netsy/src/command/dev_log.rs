//! Holds back the log of `netsy dev`, so that its banner comes first.

use crate::log_queue::Queue;
use crate::logs::{self, LogArgs};
use std::io::{self, IsTerminal, Write};
use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::Duration;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// A start that takes longer shows what it is doing.
const HOLD_TIME: Duration = Duration::from_secs(5);
const HELD_BYTES_MAX: usize = 1 << 20;

/// `None` once the lines are released.
static HELD: Mutex<Option<Vec<u8>>> = Mutex::new(None);
static QUEUE: LazyLock<Queue> = LazyLock::new(|| logs::queue_to(io::stderr()));

struct Held;

/// Like [`logs::start`]. The caller must [`release`] the lines before it exits.
pub fn start(args: &LogArgs, names_modules: bool) -> anyhow::Result<()> {
    *HELD.lock().unwrap_or_else(PoisonError::into_inner) = Some(vec![]);
    std::thread::spawn(|| {
        std::thread::sleep(HOLD_TIME);
        release();
    });
    let style = logs::Style { colours: io::stderr().is_terminal(), modules: names_modules };
    logs::start_to(args, style, Held)
}

/// Queues the lines so far for standard error, and all later ones at once.
pub fn release() {
    let mut held = HELD.lock().unwrap_or_else(PoisonError::into_inner);
    // A write to the queue cannot fail.
    let _ = QUEUE.clone().write_all(&held.take().unwrap_or_default());
}

impl MakeWriter<'_> for Held {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        Self
    }

    /// The process may abort after an error.
    fn make_writer_for(&self, line: &Metadata<'_>) -> Self {
        if *line.level() == Level::ERROR {
            release();
        }
        Self
    }
}

impl Write for Held {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut held = HELD.lock().unwrap_or_else(PoisonError::into_inner);
        match held.as_mut() {
            Some(lines) if lines.len() < HELD_BYTES_MAX => lines.extend_from_slice(bytes),
            _ => [&held.take().unwrap_or_default(), bytes].iter().try_for_each(|part| QUEUE.clone().write_all(part))?,
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
