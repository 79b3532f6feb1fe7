//! Why a step of a migration failed, and whether to repeat it.

use super::connection::Failure;
use netsy_node::{ChangeError, NodeError};

#[derive(Debug, thiserror::Error)]
pub(super) enum MigrationError {
    #[error(transparent)]
    Etcd(#[from] Failure),
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// A scratch file, or the snapshot in it, cannot be used.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("etcd ended the watch")]
    WatchEnded,
    /// The watch on etcd, or its recording, has failed in another way.
    #[error("{0}")]
    Watch(String),
    #[error("the migration has ended")]
    Ended,
    #[error(
        "etcd is fenced by a cutover that this cluster's log lacks, as after `netsy recover` or a restore. Do not disarm it \
         if a netsy cluster or backup has writes from after that cutover: see \"Undo\" in docs/live-migration.md"
    )]
    ForgottenFence,
    /// Only a new copy can continue.
    #[error("etcd has compacted a revision that is still needed")]
    Compacted,
    /// Only a new copy can continue.
    #[error("etcd's next changes do not fit into one watch response")]
    TooLarge,
    /// The copy differs from etcd, and no later copy can repair that.
    #[error("{0}")]
    Diverged(String),
    /// A check refused an operator's request. Only the operator repeats it.
    #[error("{0}")]
    Refused(String),
}

impl MigrationError {
    /// Whether the follower repeats the step after a pause.
    pub(super) fn is_retryable(&self) -> bool {
        !matches!(self, Self::Compacted | Self::TooLarge | Self::Diverged(_) | Self::Refused(_))
    }
}

/// Fails with [`MigrationError::Refused`].
pub(super) fn refuse<T>(why: impl Into<String>) -> Result<T, MigrationError> {
    Err(MigrationError::Refused(why.into()))
}
