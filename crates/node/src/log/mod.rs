//! The local log as seen from outside the log thread: how far it is durable and uploaded, and its readers.

pub(crate) mod commit_marker;
pub(crate) mod disk_reads;
pub(crate) mod entries;
pub(crate) mod progress;
pub(crate) mod quota;
pub(crate) mod term_starts;

use crate::error::NodeError;
use crate::host::{Host, blocking};
use crate::telemetry::metrics::Metrics;
use disk_reads::DiskReads;
use netsy_api::ids::LogIndex;
use netsy_bucket::format::LogPoint;
use netsy_localdb as localdb;
use netsy_runtime::simulation;
use parking_lot::Mutex;
use quota::Usage;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use term_starts::TermStarts;
use tokio::sync::{Mutex as AsyncMutex, watch};

/// The read side of the local database. Only the log thread writes.
pub(crate) struct LocalLog {
    pub(crate) readers: localdb::Readers,
    pub(crate) client_reads: DiskReads,
    pub(crate) status_reads: DiskReads,
    /// Held to keep compaction from deleting rows during a read, or while a stable scan begins.
    pub(crate) deletions: AsyncMutex<()>,
    durable: watch::Sender<LogIndex>,
    end: Mutex<localdb::LogEnd>,
    uploaded: watch::Sender<LogPoint>,
    runs: Mutex<Vec<localdb::TermRun>>,
    pub(crate) term_starts: TermStarts,
    /// The usage that is checked against the quota.
    pub(crate) usage: Arc<Usage>,
    host: Arc<Host>,
    pub(crate) metrics: Arc<Metrics>,
}

impl LocalLog {
    /// The object log is known to equal the database up to `uploaded`.
    pub(crate) fn new(
        db: &localdb::Writer,
        readers: localdb::Readers,
        uploaded: LogPoint,
        term_starts: TermStarts,
        host: Arc<Host>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self {
            client_reads: DiskReads::for_clients(readers.clone()),
            status_reads: DiskReads::for_status(readers.clone()),
            readers,
            deletions: AsyncMutex::default(),
            durable: watch::Sender::new(db.end().index),
            end: Mutex::new(db.end()),
            uploaded: watch::Sender::new(uploaded),
            runs: Mutex::new(db.term_runs().to_vec()),
            term_starts,
            usage: Arc::default(),
            host,
            metrics,
        }
    }

    /// Publishes the log's end after a change to the database.
    pub(crate) fn observe_database(&self, db: &localdb::Writer) {
        {
            let mut known = self.runs.lock();
            let runs = db.term_runs();
            if known.len() != runs.len() || known.last() != runs.last() {
                *known = runs.to_vec();
            }
        }
        *self.end.lock() = db.end();
        let end = db.end().index;
        self.durable.send_if_modified(|durable| std::mem::replace(durable, end) != end);
    }

    /// The last entry in the local database.
    pub(crate) fn durable_index(&self) -> LogIndex {
        *self.durable.borrow()
    }

    /// Like [`durable_index`](Self::durable_index), with that entry's last position.
    pub(crate) fn durable_end(&self) -> localdb::LogEnd {
        *self.end.lock()
    }

    pub(crate) async fn wait_durable(&self, index: LogIndex) -> Result<(), NodeError> {
        Ok(self.host.wait_for(&self.durable, |durable| *durable >= index).await?)
    }

    /// The end of the object log, as far as this node knows.
    pub(crate) fn uploaded(&self) -> LogPoint {
        *self.uploaded.borrow()
    }

    pub(crate) fn watch_uploaded(&self) -> watch::Receiver<LogPoint> {
        self.uploaded.subscribe()
    }

    /// Records that the object log reaches `point`. Its known end moves back only in a later term.
    pub(crate) fn observe_uploaded(&self, point: LogPoint) {
        self.uploaded.send_if_modified(|known| {
            let newer = progress::supersedes(&point, known.seq, known.term);
            if newer {
                *known = point;
            }
            newer
        });
    }

    /// The term runs up to `covers`, a point of the object log that the local database reaches.
    pub(crate) fn runs_through(&self, covers: &LogPoint) -> Vec<netsy_bucket::control::manifest::TermRun> {
        entries::runs_through(&self.runs.lock(), covers)
    }

    /// Replaces the estimate of the usage with a measurement, for a write that the estimate would refuse.
    pub(crate) async fn measure_usage(&self) -> Result<(), NodeError> {
        let measuring = self.usage.begin();
        let usage = self.usage.clone();
        let in_use = self.client_reads.run(move |readers| usage.in_use(readers)).await?;
        self.usage.measured(measuring, in_use.counted);
        Ok(())
    }

    /// Updates the database's size in the metrics and the quota.
    pub(crate) async fn measure_size(&self) {
        let measuring = self.usage.begin();
        let readers = self.readers.clone();
        let usage = self.usage.clone();
        let sizes = blocking(move || {
            // A shrink takes effect only at a checkpoint, on whose thread a simulation must not depend.
            let file_bytes = if simulation::is_active() { 0 } else { file_bytes_or_zero(&readers) };
            Ok((readers.size_bytes()?.max(file_bytes), usage.in_use(&readers)?))
        });
        match sizes.await.flatten() {
            Ok((size, in_use)) => {
                self.metrics.db_bytes.store(size, Ordering::Relaxed);
                self.metrics.db_bytes_in_use.store(in_use.counted, Ordering::Relaxed);
                self.metrics.compaction_backlog_bytes.store(in_use.backlog, Ordering::Relaxed);
                self.usage.measured(measuring, in_use.counted);
            }
            Err(error) => {
                tracing::warn!(event = "database_size_unreadable", %error, "the size of the local database could not be read");
            }
        }
    }
}

/// The length of the database file, or 0 if it is unknown. The open database keeps working if its path is gone or
/// unreadable, and so must the quota.
fn file_bytes_or_zero(readers: &localdb::Readers) -> u64 {
    match readers.file_bytes() {
        Ok(bytes) => bytes,
        Err(localdb::Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound => 0,
        Err(error) => {
            tracing::warn!(event = "database_size_unreadable", %error, "the size of the local database could not be read");
            0
        }
    }
}
