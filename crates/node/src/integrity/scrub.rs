//! Reads every row in the background, so that damage to cold data is found while other copies exist.

use crate::error::StartError;
use crate::host::blocking;
use crate::integrity::Integrity;
use crate::integrity::pace::pause_after;
use netsy_api::ids::{LogIndex, Position};
use netsy_localdb::Readers;
use std::sync::Arc;
use std::time::Duration;

const FIRST_PASS_DELAY: Duration = Duration::from_secs(3);
const STEP_ROWS: u64 = 1_024;
const STEP_BYTES: u64 = 512 << 10;
const PASS_PAUSE: Duration = Duration::from_secs(60);

/// What a step has verified.
#[derive(Default)]
struct Verified {
    rows: u64,
    bytes: u64,
    last: Option<(Position, LogIndex)>,
}

impl Integrity {
    pub(crate) async fn scrub(self: Arc<Self>) {
        tokio::time::sleep(FIRST_PASS_DELAY).await;
        loop {
            match self.scrub_pass().await {
                Ok(()) => self.results.status.lock().scrub_passes += 1,
                Err(_) if self.local.readers.damage().is_some() => return,
                Err(error) => {
                    tracing::warn!(event = "scrub_failed", %error, "could not read the local database; retrying")
                }
            }
            tokio::time::sleep(PASS_PAUSE).await;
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
            let Verified { rows, bytes, last } = blocking(move || verify_step(&readers, after)).await??;
            self.results.status.lock().scrub_bytes += bytes;

            let Some((position, _)) = last.filter(|(_, index)| *index <= end) else { return Ok(()) };
            after = position;
            tokio::time::sleep(pause_after(rows, bytes)).await;
        }
    }
}

/// Reading a row verifies it.
fn verify_step(readers: &Readers, after: Position) -> Result<Verified, netsy_localdb::Error> {
    readers.collect_after(after, Verified::default, |step, row| {
        step.rows += 1;
        step.bytes += row.what.payload_bytes() as u64;
        step.last = Some((row.position, row.index));
        step.rows < STEP_ROWS && step.bytes < STEP_BYTES
    })
}
