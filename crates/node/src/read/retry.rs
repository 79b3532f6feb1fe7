//! Reads that a snapshot got in the way of.
//!
//! A snapshot takes the local database's place first, and its state is shown once it is loaded. In between the state in
//! memory names rows that the snapshot's compaction let go: whoever misses one waits for the new state and begins again.

use crate::apply::store::Generation;
use crate::error::NodeError;
use crate::read::Reader;

/// Why a read came to nothing.
pub(crate) enum ReadFailure {
    /// Another state took the place of the one that it began in.
    Replaced,
    /// A row that the state names cannot be read: an error, unless a snapshot has taken the database's place.
    RowMissing { state: Generation, error: NodeError },
    /// It would fail again.
    Failed(NodeError),
}

impl ReadFailure {
    /// An error of the state machine, which reads values, too.
    pub(crate) fn of(error: netsy_mvcc::Error, state: Generation) -> Self {
        match error {
            netsy_mvcc::Error::ValueUnreadable { .. } => Self::RowMissing { state, error: error.into() },
            other => Self::Failed(other.into()),
        }
    }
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
    /// Waits until a read that came to nothing may be begun again. Error: there is no use in that.
    pub(crate) async fn may_read_again(&self, unread: ReadFailure) -> Result<(), NodeError> {
        match unread {
            ReadFailure::Replaced => Ok(()),
            ReadFailure::RowMissing { state, .. } if self.state.store.is_replaced(state) => {
                self.state.wait_installed().await
            }
            ReadFailure::RowMissing { error, .. } | ReadFailure::Failed(error) => Err(error),
        }
    }
}
