//! Uploads committed and pending entries to the object log, one chunk at a time (R3, R5 b).
//!
//! When only the object log commits, entries that arrive during an upload or shortly after it ([`ChunkBatching`]) form
//! the next chunk, so throughput grows with load and latency stays near one request. Otherwise a chunk is uploaded when
//! it is large enough or its oldest entry is old enough.

use crate::cluster::Registry;
use crate::cluster::peers::PeerLinks;
use crate::host::failpoint;
use crate::log::LocalLog;
use crate::log::entries::entry_cost;
use crate::object_log::batching::ChunkBatching;
use crate::object_log::chunk::ChunkWriter;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::trace::Span;
use crate::telemetry::{BucketHealth, trace};
use crate::write::LogThread;
use crate::write::primary::Primary;
use crate::write::upload_buffer::{CHUNK_BYTES_MAX, Due};
use netsy_api::ids::{LogIndex, Position, Term};
use netsy_api::log::Entry;
use netsy_bucket::format::LogPoint;
use netsy_bucket::log::{Created, NewChunk, ObjectLog};
use netsy_bucket::read::ReadError;
use netsy_runtime::simulation::{self, Point};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Chunks with more bytes of keys and values are encoded on a blocking thread.
const ENCODE_INLINE_BYTES: usize = 64 << 10;
/// Pause between checks of whether a chunk may be started.
const GATE_PAUSE: Duration = Duration::from_millis(5);
/// Pause before a failed upload is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// A Primary that cannot acknowledge writes because its uploads are rejected yields to another node after this long.
const REFUSED_MAX: Duration = Duration::from_secs(30);
/// How often a rejected upload is logged.
const REFUSED_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// What the [`Uploader`] needs from the driver.
pub(crate) trait UploadEvents: Sync {
    /// R2: false once a higher term is promised.
    fn may_start_chunk(&self, term: Term) -> bool;
    /// R15: the last entry that a chunk may hold.
    fn upload_limit(&self) -> LogIndex;
    /// An attempt failed and will be retried.
    fn chunk_failed(&self, term: Term);
    fn chunk_uploaded(&self, term: Term, end: &LogPoint);
}

pub(crate) struct Uploader {
    pub(crate) object_log: ObjectLog,
    pub(crate) local: Arc<LocalLog>,
    pub(crate) log_thread: Arc<LogThread>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) peers: Arc<PeerLinks>,
    pub(crate) health: Arc<BucketHealth>,
    pub(crate) metrics: Arc<Metrics>,
    /// A chunk is due when its oldest entry has this age.
    pub(crate) age_max: Duration,
    /// Held from the start of a chunk until its outcome is known.
    pub(crate) uploading: tokio::sync::Mutex<()>,
}

/// Why the uploader exited.
#[derive(Debug)]
pub(crate) enum UploadEnd {
    /// The buffer was stopped.
    Stopped,
    /// Another process wrote the next chunk (R3). `by` is its term, if known.
    Deposed { by: Option<Term>, why: String },
    /// A permanent failure, such as missing permissions or a corrupt local database.
    Failed(String),
}

impl Uploader {
    /// Uploads the entries of one term.
    pub(crate) async fn run(&self, primary: &Primary, driver: &dyn UploadEvents) -> UploadEnd {
        let mut batching = ChunkBatching::default();
        loop {
            let entries = match self.next_entries(primary, driver.upload_limit(), &batching).await {
                Ok(Some(entries)) => entries,
                Ok(None) => continue,
                Err(end) => return end,
            };
            if let Err(end) = self.upload(primary, entries, &mut batching, driver).await {
                primary.uploads.stop();
                return end;
            }
        }
    }

    /// Waits until a chunk is due, and takes its entries from the buffer or reads them back from the local database.
    async fn next_entries(
        &self,
        primary: &Primary,
        limit: LogIndex,
        batching: &ChunkBatching,
    ) -> Result<Option<Vec<(Position, Arc<Entry>)>>, UploadEnd> {
        if primary.uploads.is_stopped() {
            return Err(UploadEnd::Stopped);
        }
        let delay = |now, waiting, arrived| batching.wait(now, waiting, self.log_thread.queued(), arrived);
        match primary.uploads.next_chunk(self.local.uploaded().last_index, limit, self.age_max, delay) {
            Due::Entries(entries) => return Ok(Some(entries)),
            Due::Stored(from) => return self.read_back(primary, from, limit).await,
            Due::Nothing => primary.uploads.changed().await,
            Due::After(pause) => {
                // New entries and the timeout both lead to another check.
                let _ = tokio::time::timeout(pause, primary.uploads.changed()).await;
            }
        }
        Ok(None)
    }

    async fn read_back(
        &self,
        primary: &Primary,
        from: LogIndex,
        limit: LogIndex,
    ) -> Result<Option<Vec<(Position, Arc<Entry>)>>, UploadEnd> {
        let readers = self.local.readers.clone();
        let mut read = netsy_runtime::spawn_blocking(move || readers.entries_from(from, CHUNK_BYTES_MAX))
            .await
            .map_err(|e| UploadEnd::Failed(format!("reading entries from {from}: {e}")))?
            .map_err(|e| UploadEnd::Failed(format!("reading entries from {from}: {e}")))?;
        read.retain(|(_, entry)| entry.index <= limit);
        if read.is_empty() {
            // The log thread has appended the entries and is about to commit them.
            tokio::time::sleep(Duration::from_millis(5)).await;
            return Ok(None);
        }
        Ok(Some(primary.uploads.begin_stored(read)))
    }

    /// Uploads `entries` as the next chunk. Retries until the outcome is known or the uploader must exit.
    async fn upload(
        &self,
        primary: &Primary,
        entries: Vec<(Position, Arc<Entry>)>,
        batching: &mut ChunkBatching,
        driver: &dyn UploadEvents,
    ) -> Result<(), UploadEnd> {
        let tail = self.local.uploaded();
        let Some((first_position, _)) = entries.first() else {
            return Ok(());
        };
        if *first_position != tail.next_position {
            return Err(UploadEnd::Failed(format!(
                "the chunk after {} would begin at position {first_position}, not {}",
                tail.seq, tail.next_position
            )));
        }

        let entries: Vec<Arc<Entry>> = entries.into_iter().map(|(_, entry)| entry).collect();
        let entry_count = entries.len();
        let writer = ChunkWriter::new(&self.registry, primary.term);
        let next = writer.point_after(&tail, &entries);
        let meta = writer.meta_after(&tail);
        let encoded = if entries.iter().map(|entry| entry_cost(entry)).sum::<usize>() <= ENCODE_INLINE_BYTES {
            NewChunk::encode(meta, &entries)
        } else {
            netsy_runtime::spawn_blocking(move || NewChunk::encode(meta, &entries))
                .await
                .map_err(|e| UploadEnd::Failed(e.to_string()))?
        };
        let chunk = encoded.map_err(|e| UploadEnd::Failed(format!("chunk {}: {e}", next.seq)))?;
        simulation::hold_at(Point::Upload).await;
        failpoint::hit("upload.chunk-encoded");

        let started = Instant::now();
        let size = chunk.file.bytes.len() as u64;

        // No chunk may be started once a higher term is promised (R2).
        while !driver.may_start_chunk(primary.term) {
            if primary.uploads.is_stopped() {
                return Err(UploadEnd::Stopped);
            }
            tokio::time::sleep(GATE_PAUSE).await;
        }

        let _uploading = self.uploading.lock().await;
        let mut request = self.health.log.call();
        let spans = self.traced(primary, &next, entry_count, size);
        let mut refusal_logged_at = None::<Instant>;
        let mut refused_since = None::<Instant>;

        loop {
            failpoint::hit("upload.before-create");
            // Every attempt uses the same bytes, whatever the previous outcome (R3).
            match self.object_log.create(&chunk).await {
                Ok(Created::Landed) => break,
                Ok(Created::Taken(other)) => {
                    request.responded();
                    return Err(UploadEnd::Deposed {
                        by: Some(other.meta.term),
                        why: format!(
                            "chunk {} was written by {} in term {}",
                            next.seq, other.meta.node_id, other.meta.term
                        ),
                    });
                }
                // A chunk is deleted only by a node that knows of a later one, so another node has continued the log.
                Ok(Created::CleanedUp) => {
                    request.responded();
                    return Err(UploadEnd::Deposed {
                        by: None,
                        why: format!("chunk {} was written and merged by another node", next.seq),
                    });
                }
                // Rejections are retried too: credentials may be rotating, or the clock may be wrong after a suspend.
                Err(ReadError::Store(error)) => {
                    let has_peers = self.peers.any_connected();
                    let is_refused = !error.is_retryable();
                    refused_since = is_refused.then(|| refused_since.unwrap_or_else(Instant::now));
                    let is_persistent = refused_since.is_some_and(|since| since.elapsed() >= REFUSED_MAX);
                    if is_persistent && has_peers && primary.uploads.is_immediate() {
                        // No write is acknowledged without the bucket, and another node may have access.
                        return Err(UploadEnd::Failed(error.to_string()));
                    }

                    if is_refused && refusal_logged_at.is_none_or(|at| at.elapsed() >= REFUSED_LOG_INTERVAL) {
                        refusal_logged_at = Some(Instant::now());
                        tracing::error!(
                            event = "upload_refused",
                            %error,
                            "object storage rejected an upload; retrying"
                        );
                    }

                    tracing::debug!(seq = next.seq.0, %error, "object log: the chunk is not uploaded yet; retrying");
                    self.metrics.chunk_retries.fetch_add(1, Ordering::Relaxed);
                    request.failed(error.to_string());
                    driver.chunk_failed(primary.term);
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(error) => return Err(UploadEnd::Failed(error.to_string())),
            }

            if primary.uploads.is_stopped() {
                return Err(UploadEnd::Stopped);
            }
        }
        request.responded();
        drop(spans);
        failpoint::hit("upload.after-create");

        let took = started.elapsed();
        let waiting = primary.uploads.chunk_uploaded();
        tracing::debug!(seq = next.seq.0, entries = entry_count, waiting, call = ?took, "chunk uploaded");
        batching.uploaded(Instant::now(), took, entry_count, waiting);
        self.metrics.chunk_creates.observe_duration(took);
        self.metrics.chunks.fetch_add(1, Ordering::Relaxed);
        self.metrics.chunk_bytes.fetch_add(size, Ordering::Relaxed);

        self.local.observe_uploaded(next);
        driver.chunk_uploaded(primary.term, &next);
        failpoint::hit("upload.landed");
        Ok(())
    }

    /// Starts an upload span for each traced write that waits for this chunk.
    fn traced(&self, primary: &Primary, chunk: &LogPoint, entries: usize, bytes: u64) -> Vec<Span> {
        // When a quorum commits, no write waits for the object log.
        if !trace::is_on() || !primary.uploads.is_immediate() {
            return vec![];
        }
        let upload = |write: Span| {
            let chunk = ("netsy.chunk", (chunk.seq.0 as i64).into());
            let entries = (entries as i64).into();
            let bytes = (bytes as i64).into();
            write.child_span("upload", [chunk, ("netsy.entries", entries), ("netsy.bytes", bytes)])
        };
        primary.publisher.traced(chunk.last_index).into_iter().map(upload).collect()
    }
}
