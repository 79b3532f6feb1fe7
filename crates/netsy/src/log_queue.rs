//! The bounded queue of log lines. A thread that logs never waits for the log's file or pipe.

use netsy_runtime::log_output::LogQueue;
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder};
use tracing_subscriber::fmt::MakeWriter;

/// Further lines are dropped.
const LINES_MAX: usize = 8192;
/// A flush gives up after this time, so that a process whose log hangs can exit.
const FLUSH_WAIT_MAX: Duration = Duration::from_secs(2);
const FLUSH_POLL: Duration = Duration::from_micros(500);

#[derive(Default)]
struct Counts {
    /// Includes the dropped lines.
    logged: AtomicU64,
    /// Includes the lines whose write has failed.
    written: AtomicU64,
    dropped: OnceLock<ErrorCounter>,
}

impl Counts {
    fn dropped(&self) -> u64 {
        self.dropped.get().map_or(0, |counter| counter.dropped_lines() as u64)
    }
}

/// Each write is one item of the queue, so it must consist of whole lines.
#[derive(Clone)]
pub struct Queue {
    lines: NonBlocking,
    counts: Arc<Counts>,
}

impl Queue {
    /// Starts the thread that writes to `output`. It runs until the process exits.
    pub fn start(output: impl Write + Send + 'static) -> Self {
        let counts = Arc::new(Counts::default());
        let output = Output { output, counts: counts.clone(), reported_drops: 0 };
        let builder = NonBlockingBuilder::default().buffered_lines_limit(LINES_MAX).thread_name("netsy-log-lines");
        let (lines, guard) = builder.finish(output);
        counts.dropped.get_or_init(|| lines.error_counter());

        // The guard flushes only once, and lines may follow a panic.
        std::mem::forget(guard);
        Self { lines, counts }
    }
}

impl LogQueue for Queue {
    fn flush(&self) -> bool {
        let deadline = Instant::now() + FLUSH_WAIT_MAX;
        let logged = self.counts.logged.load(Ordering::Acquire);
        while self.counts.written.load(Ordering::Acquire) + self.counts.dropped() < logged {
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(FLUSH_POLL);
        }
        true
    }

    fn dropped_lines(&self) -> u64 {
        self.counts.dropped()
    }
}

impl Write for Queue {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        self.counts.logged.fetch_add(1, Ordering::AcqRel);
        self.lines.write(lines)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl MakeWriter<'_> for Queue {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        self.clone()
    }
}

/// The writing thread's end of the queue.
struct Output<W> {
    output: W,
    counts: Arc<Counts>,
    reported_drops: u64,
}

impl<W: Write> Write for Output<W> {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        // There is nowhere to report a failure.
        let _ = self.output.write_all(lines);
        self.counts.written.fetch_add(1, Ordering::AcqRel);
        Ok(lines.len())
    }

    /// Is called whenever the queue has become empty, so the report has space there.
    fn flush(&mut self) -> io::Result<()> {
        let dropped = self.counts.dropped();
        let lines = dropped - std::mem::replace(&mut self.reported_drops, dropped);
        if lines > 0 {
            tracing::warn!(
                event = "log_lines_dropped",
                lines,
                "the log's file or pipe was too slow, and lines are missing"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader};

    #[test]
    fn a_blocked_output_loses_only_the_lines_that_it_counts() {
        let (unread, output) = io::pipe().expect("a pipe");
        let mut queue = Queue::start(output);
        let line = format!("{:99}\n", "");
        let total = 4 * LINES_MAX as u64;
        for _ in 0..total {
            queue.write_all(line.as_bytes()).expect("never fails");
        }
        assert!(!LogQueue::flush(&queue), "nobody reads the pipe");

        let kept = total - queue.dropped_lines();
        assert!((LINES_MAX as u64..total).contains(&kept), "{kept}");
        let mut lines = BufReader::new(unread).lines().map(|line| line.expect("a line"));
        assert!(lines.by_ref().take(kept as usize).all(|read| read.len() == 99));
        queue.write_all(b"next\n").expect("never fails");
        assert_eq!(lines.next().as_deref(), Some("next"));
    }
}
