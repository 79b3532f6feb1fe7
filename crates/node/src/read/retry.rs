//! Retries reads that a snapshot installation interrupted.
//!
//! A snapshot first replaces the local database, and its state becomes visible once it is loaded. In between, the
//! in-memory state refers to rows that the snapshot's compaction removed. A read that misses such a row waits for the
//! new state and restarts.

use crate::apply::store::Generation;
use crate::error::NodeError;
use crate::read::Reader;

/// Why a read attempt failed.
pub(crate) enum ReadFailure {
    /// The state in which the read began was replaced.
    Replaced,
    /// A row that the state refers to is unreadable. This is an error unless a snapshot has replaced the database.
    RowMissing { state: Generation, error: NodeError },
    /// The read used the reserve for short responses, and cannot finish there.
    Outgrown,
    /// A retry would fail too.
    Failed(NodeError),
}

impl From<NodeError> for ReadFailure {
    fn from(error: NodeError) -> Self {
        Self::Failed(error)
    }
}

impl From<netsy_mvcc::Error> for ReadFailure {
    fn from(error: netsy_mvcc::Error) -> Self {
        Self::Failed(error.into())
    }
}

impl Reader {
    /// Waits until a failed read can be retried. Returns the error if a retry would not help.
    pub(crate) async fn may_read_again(&self, failure: ReadFailure) -> Result<(), NodeError> {
        match failure {
            ReadFailure::Replaced | ReadFailure::Outgrown => Ok(()),
            ReadFailure::RowMissing { state, .. } if self.state.store.is_replaced(state) => {
                self.state.wait_installed().await
            }
            ReadFailure::RowMissing { error, .. } | ReadFailure::Failed(error) => Err(error),
        }
    }
}
