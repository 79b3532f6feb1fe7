//! Streams a source's rows, in log order, to one consumer.

use crate::error::{Error, Result};
use crate::point::Moment;
use netsy_api::ids::Position;
use netsy_api::log::{Entry, Row};
use netsy_bucket::control::manifest::SnapshotManifest;
use netsy_runtime::progress::Progress;
use std::sync::Arc;
use tokio::sync::mpsc;

const QUEUE_BATCHES_MAX: usize = 2;
/// A batch is consumed while it is still in the CPU's cache.
const BATCH_ROWS_MAX: usize = 2 << 10;
const BATCH_BYTES_MAX: usize = 512 << 10;

/// Keys and values may be slices of large buffers: a consumer copies what it keeps.
pub enum Batch {
    /// The scan starts, or starts again, from this snapshot or from nothing. Positions are the same each time.
    Begin(Option<Arc<SnapshotManifest>>),
    Rows(Vec<Row>),
    /// Whole entries, and the position of the first.
    Entries(Position, Vec<Arc<Entry>>),
}

impl Batch {
    pub fn into_rows(self) -> Vec<Row> {
        match self {
            Self::Begin(_) => vec![],
            Self::Rows(rows) => rows,
            Self::Entries(first, entries) => entries.iter().fold(vec![], |mut rows, entry| {
                rows.extend(entry.rows(Position(first.0 + rows.len() as u64)));
                rows
            }),
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Begin(_) => 0,
            Self::Rows(rows) => rows.iter().map(|row| row.mutation.payload_bytes()).sum(),
            Self::Entries(_, entries) => entries.iter().map(|entry| entry.payload_bytes()).sum(),
        }
    }
}

/// The producer's end of a scan.
pub struct Output(mpsc::Sender<Batch>);

impl Output {
    pub(crate) async fn send(&self, batch: Batch) -> Result<()> {
        self.0.send(batch).await.map_err(|_| Error::Cancelled)
    }

    /// Sends the rows of a snapshot part in small batches, so that the queue keeps no further parts in memory.
    pub(crate) async fn send_rows(&self, rows: Vec<Row>) -> Result<()> {
        let mut batch = vec![];
        let mut bytes = 0;
        for row in rows {
            bytes += row.mutation.payload_bytes();
            batch.push(row);
            if batch.len() >= BATCH_ROWS_MAX || bytes >= BATCH_BYTES_MAX {
                bytes = 0;
                self.send(Batch::Rows(std::mem::take(&mut batch))).await?;
            }
        }
        self.send(Batch::Rows(batch)).await
    }

    /// Runs a producer that blocks.
    pub(crate) async fn blocking(
        self,
        produce: impl FnOnce(&mut BlockingOutput) -> Result<Moment> + Send + 'static,
    ) -> Result<Moment> {
        let run = move || {
            let mut output = BlockingOutput { sender: self.0, rows: vec![], bytes: 0 };
            let end = produce(&mut output)?;
            output.flush().map(|()| end)
        };
        tokio::task::spawn_blocking(run).await.map_err(std::io::Error::other)?
    }
}

/// Batches single rows.
pub(crate) struct BlockingOutput {
    sender: mpsc::Sender<Batch>,
    rows: Vec<Row>,
    bytes: usize,
}

impl BlockingOutput {
    pub(crate) fn push(&mut self, row: Row) -> Result<()> {
        self.bytes += row.mutation.payload_bytes();
        self.rows.push(row);
        if self.rows.len() >= BATCH_ROWS_MAX || self.bytes >= BATCH_BYTES_MAX { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<()> {
        self.bytes = 0;
        self.sender.blocking_send(Batch::Rows(std::mem::take(&mut self.rows))).map_err(|_| Error::Cancelled)
    }
}

/// Runs both ends until they finish or one fails.
pub async fn scan<T>(
    progress: &Progress,
    produce: impl AsyncFnOnce(Output) -> Result<T>,
    mut consume: impl AsyncFnMut(Batch) -> Result<()>,
) -> Result<T> {
    let (sender, mut receiver) = mpsc::channel::<Batch>(QUEUE_BATCHES_MAX);
    let consumer = async {
        while let Some(batch) = receiver.recv().await {
            progress.add(batch.bytes());
            consume(batch).await?;
        }
        Ok(())
    };
    Ok(tokio::try_join!(produce(Output(sender)), consumer)?.0)
}
