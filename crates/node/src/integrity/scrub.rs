//! Reads every row in the background, so that damage to cold data is found while other copies exist.

use crate::error::StartError;
use crate::host::blocking;
use crate::integrity::Integrity;
use netsy_api::ids::Position;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const FIRST_PASS_DELAY: Duration = Duration::from_secs(3);
const STEP_ROWS: usize = 512;
const STEP_BYTES: usize = 256 << 10;
/// With [`STEP_BYTES`], at most about 4 MiB/s.
const STEP_PAUSE_MIN: Duration = Duration::from_millis(60);
/// Each pause is at least this many times as long as the read before it, which bounds the scrub to 1 % of a core.
const STEP_PAUSE_FACTOR: u32 = 100;
/// Keeps one stalled read from suspending the scrub.
const STEP_PAUSE_MAX: Duration = Duration::from_secs(10);
const PASS_PAUSE_MIN: Duration = Duration::from_secs(60);
const PASS_PAUSE_MAX: Duration = Duration::from_secs(6 * 3600);
const PASS_PAUSE_FACTOR: u32 = 4;

impl Integrity {
    pub(crate) async fn scrub(self: Arc<Self>) {
        tokio::time::sleep(FIRST_PASS_DELAY).await;
        loop {
            let started = Instant::now();
            match self.scrub_pass().await {
                Ok(()) => self.results.status.lock().scrub_passes += 1,
                Err(_) if self.local.readers.damage().is_some() => return,
                Err(error) => {
                    tracing::warn!(event = "scrub_failed", %error, "could not read the local database; retrying")
                }
            }
            tokio::time::sleep((started.elapsed() * PASS_PAUSE_FACTOR).clamp(PASS_PAUSE_MIN, PASS_PAUSE_MAX)).await;
        }
    }

    /// Verifies the rows that exist when it starts; the writer may append faster than the scrub reads.
    pub(super) async fn scrub_pass(&self) -> Result<(), StartError> {
        let readers = self.local.readers.clone();
        blocking(move || readers.verify_metadata()).await??;
        let end = self.local.durable_index();
        let mut after = Position(0);
        loop {
            let readers = self.local.readers.clone();
            let step = move || {
                let started = Instant::now();
                readers.rows_after(after, STEP_ROWS, STEP_BYTES).map(|rows| (rows, started.elapsed()))
            };
            let (rows, took) = blocking(step).await??;
            let bytes: usize = rows.iter().map(|row| row.mutation.payload_bytes()).sum();
            self.results.status.lock().scrub_bytes += bytes as u64;
            let Some(last) = rows.last().filter(|row| row.index <= end) else { return Ok(()) };
            after = last.position;
            drop(rows);
            tokio::time::sleep((took * STEP_PAUSE_FACTOR).clamp(STEP_PAUSE_MIN, STEP_PAUSE_MAX)).await;
        }
    }
}
