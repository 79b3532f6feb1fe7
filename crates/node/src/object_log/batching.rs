//! Group commit through the bucket: how long to delay the next chunk when only the object log commits.
//!
//! A closed-loop client sends its next write as soon as it has a response. A chunk that started right after the
//! previous upload would contain only the fastest clients' writes, and the others would wait for two uploads every
//! time.
//!
//! The next chunk therefore waits until as many writes have arrived as were just acknowledged. It starts earlier if
//! they arrive no faster than usual, and never waits longer than a fraction of the upload time.

use std::time::Duration;
use tokio::time::Instant;

/// The total wait is at most the upload time divided by this.
const WAIT_DIVISOR: u32 = 2;
/// The wait ends when no write has arrived for the upload time divided by this.
const IDLE_DIVISOR: u32 = 8;
/// After the upload time divided by this, the wait ends unless writes arrive at least 1.5 times as fast as on average.
const RATE_CHECK_DIVISOR: u32 = 4;

/// Caps the upload time. A longer upload met an outage, and does not predict when clients will write again.
const UPLOAD_TIME_MAX: Duration = Duration::from_secs(1);

/// One uploader's record of its last chunk.
#[derive(Debug, Default)]
pub(crate) struct ChunkBatching {
    last_upload: Option<LastUpload>,
}

#[derive(Debug)]
struct LastUpload {
    at: Instant,
    /// How long the upload took.
    duration: Duration,
    /// The chunk's entry count, which is also about the number that arrive during one upload.
    entries: usize,
    /// Entries that arrived during the upload.
    waiting: usize,
}

impl ChunkBatching {
    /// Records that a chunk of `entries` entries was uploaded in `duration`, while `waiting` more entries arrived.
    pub(crate) fn uploaded(&mut self, at: Instant, duration: Duration, entries: usize, waiting: usize) {
        self.last_upload = Some(LastUpload { at, duration: duration.min(UPLOAD_TIME_MAX), entries, waiting });
    }

    /// How long to wait before checking again; `None` starts the chunk now.
    ///
    /// `waiting` entries are buffered, the last of them since `arrived`, and `queued` writes are not evaluated yet.
    pub(crate) fn wait(
        &self,
        now: Instant,
        waiting: usize,
        queued: usize,
        arrived: Option<Instant>,
    ) -> Option<Duration> {
        let last = self.last_upload.as_ref()?;
        if waiting >= last.entries + last.waiting {
            return None;
        }
        let elapsed = now.saturating_duration_since(last.at);
        let arrivals = (waiting + queued).saturating_sub(last.waiting) as f64;
        let usual = last.entries as f64 * elapsed.as_secs_f64() / last.duration.as_secs_f64();
        if elapsed >= last.duration / RATE_CHECK_DIVISOR && arrivals < 1.5 * usual {
            return None;
        }
        // Queued writes are only waiting for a local commit, so the clients are not idle.
        let idle_since = if queued > 0 { now } else { arrived.map_or(last.at, |arrived| arrived.max(last.at)) };
        let end = (last.at + last.duration / WAIT_DIVISOR).min(idle_since + last.duration / IDLE_DIVISOR);
        end.checked_duration_since(now).filter(|left| !left.is_zero())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UPLOAD_TIME: Duration = Duration::from_millis(32);

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn the_first_chunk_and_a_single_client_are_not_delayed() {
        let start = Instant::now();
        let mut batching = ChunkBatching::default();
        assert_eq!(batching.wait(start, 1, 0, Some(start)), None);
        batching.uploaded(start, UPLOAD_TIME, 1, 0);
        assert_eq!(batching.wait(start + ms(1), 1, 0, Some(start + ms(1))), None, "it came back: all are there");
    }

    #[test]
    fn a_chunk_waits_while_acknowledged_clients_keep_writing() {
        let start = Instant::now();
        let mut batching = ChunkBatching::default();
        batching.uploaded(start, UPLOAD_TIME, 500, 500);
        assert_eq!(batching.wait(start, 500, 0, Some(start - ms(5))), Some(ms(4)));
        assert_eq!(batching.wait(start + ms(1), 600, 0, Some(start + ms(1))), Some(ms(4)));
        assert_eq!(batching.wait(start + ms(8), 999, 0, Some(start + ms(8))), Some(ms(4)));
        assert_eq!(batching.wait(start + ms(8), 1_000, 0, Some(start + ms(8))), None, "all are there");
    }

    #[test]
    fn the_wait_ends_when_idle_or_after_half_the_upload_time() {
        let start = Instant::now();
        let mut batching = ChunkBatching::default();
        batching.uploaded(start, UPLOAD_TIME, 500, 0);
        assert_eq!(batching.wait(start + ms(4), 100, 0, Some(start)), None, "nothing came for 4 ms");
        assert_eq!(batching.wait(start + ms(5), 100, 9, Some(start)), Some(ms(4)), "some wait for a local commit");
        assert_eq!(batching.wait(start + ms(15), 490, 0, Some(start + ms(15))), Some(ms(1)), "the rest of 16 ms");
        assert_eq!(batching.wait(start + ms(16), 490, 0, Some(start + ms(16))), None);
        assert_eq!(batching.wait(start + ms(500), 100, 0, Some(start + ms(500))), None, "long after, at once");
    }

    #[test]
    fn open_loop_writes_end_the_wait_early() {
        let start = Instant::now();
        let mut batching = ChunkBatching::default();
        // 320 writes per upload, or ten per millisecond.
        batching.uploaded(start, UPLOAD_TIME, 320, 320);
        assert_eq!(batching.wait(start + ms(7), 390, 0, Some(start + ms(7))), Some(ms(4)), "too early to tell");
        assert_eq!(batching.wait(start + ms(8), 400, 0, Some(start + ms(8))), None);
        assert_eq!(
            batching.wait(start + ms(8), 440, 0, Some(start + ms(8))),
            Some(ms(4)),
            "acknowledged clients write again"
        );
    }

    #[test]
    fn the_wait_is_capped_after_an_outage() {
        let start = Instant::now();
        let mut batching = ChunkBatching::default();
        batching.uploaded(start, Duration::from_secs(600), 500, 500);
        assert_eq!(batching.wait(start, 500, 0, Some(start)), Some(UPLOAD_TIME_MAX / IDLE_DIVISOR));
    }
}
