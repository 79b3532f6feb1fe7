//! The errors of requests and of startup, and the reasons for which a node ends.

use netsy_localdb as localdb;
use netsy_objects::manifest::ManifestError;
use netsy_objects::read::ReadError;
use netsy_objects::restore::RestoreError;
use netsy_objects::{StoreError, probe};
use thiserror::Error;

/// Why a request was not answered with a result.
#[derive(Clone, Debug, PartialEq, Error)]
pub enum NodeError {
    /// The state machine refused it; texts and codes are etcd's.
    #[error(transparent)]
    Mvcc(#[from] netsy_mvcc::Error),
    /// Nobody can answer it now; a write that was under way may still happen.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The local database could not be read.
    #[error("local database: {0}")]
    Storage(String),
}

/// Kinds of unavailability; texts are etcd's, as clients match them.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Unavailable {
    /// This node is no Primary; nothing was done. Whoever answers clients asks the Primary instead.
    #[error("etcdserver: no leader")]
    NotPrimary,
    /// Another Primary took over, or will: the outcome of a write is unknown. Not etcd's "leader changed", which only reads
    /// get there: clients take it for the word that nothing was done, and write again.
    #[error("etcdserver: request timed out, possibly due to previous leader failure")]
    LeaderChanged,
    /// The node is stopping.
    #[error("etcdserver: server stopped")]
    Stopped,
    /// It took too long; the outcome of a write is unknown.
    #[error("etcdserver: request timed out")]
    TimedOut,
    /// Too much is waiting already; nothing was done.
    #[error("etcdserver: too many requests")]
    TooManyRequests,
    /// Object storage could not be asked whether this node is still the Primary. etcd has no such case; its
    /// text for a request that found no quorum in time is what clients know.
    #[error("etcdserver: request timed out")]
    Storage(String),
}

/// Why a node does not go on by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    /// It was stopped.
    Stopped,
    /// R12: its log holds what an operator gave up: the database is set aside, and the node starts anew.
    Rebuild(String),
    /// Something that repeating will not mend.
    Failed(String),
}

/// The log thread has exited, because the node is stopping.
#[derive(Clone, Copy, Debug, Error)]
#[error("the log thread has stopped")]
pub(crate) struct LogStopped;

impl From<LogStopped> for NodeError {
    fn from(_: LogStopped) -> Self {
        Unavailable::Stopped.into()
    }
}

/// Why the manifest or a registration could not be used.
#[derive(Debug, Error)]
pub enum ManifestStoreError {
    /// The store did not answer, or refused.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// What is there cannot be read, or what was to be written is not valid.
    #[error("{0}")]
    Invalid(#[from] ManifestError),
}

/// Why a node did not start. Each says what to do.
#[derive(Debug, Error)]
pub enum StartError {
    /// The local database cannot be used.
    #[error(transparent)]
    Database(#[from] localdb::Error),
    /// Something about local state that is no database error.
    #[error("{0}")]
    Local(String),
    /// Work that gives way was given up, to be done at the usual priority.
    #[error("starved of CPU time at low priority")]
    LeftOut,
    /// The system has no more threads.
    #[error("cannot start a restore thread: {0}")]
    Thread(std::io::Error),
    /// Object storage did not answer or refused.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// An object is wrong or missing.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// Nothing in the bucket gives the whole state.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The manifest or a registration is wrong.
    #[error(transparent)]
    Manifest(#[from] ManifestStoreError),
    /// The bucket does not do what netsy needs.
    #[error(transparent)]
    Probe(#[from] probe::ProbeFailed),
    /// The configuration does not fit what is there.
    #[error("{0}")]
    Config(String),
    /// Other nodes cannot be listened for.
    #[error("{0}")]
    Peers(String),
    /// R7: a committed entry would have to be deleted.
    #[error("halted: this node's log and the object log disagree on a committed entry: {0}")]
    Diverged(String),
    /// R11: the database is a restored backup.
    #[error("the local database is older than this node's registration")]
    Behind,
    /// The system has no randomness to give.
    #[error("cannot generate random bytes: {0}")]
    Random(String),
    /// A thread or task could not be started.
    #[error("cannot start: {0}")]
    System(#[from] std::io::Error),
}

impl StartError {
    /// Object storage could not be asked: later it may be well again. Nothing else is wrong as far as is known.
    pub fn storage_is_out(&self) -> bool {
        match self {
            Self::Probe(failed) => failed.unavailable,
            Self::Store(error) | Self::Manifest(ManifestStoreError::Store(error)) => error.is_retryable(),
            Self::Read(ReadError::Store(error)) | Self::Restore(RestoreError::Read(ReadError::Store(error))) => {
                error.is_retryable()
            }
            _ => false,
        }
    }
}

impl From<getrandom::Error> for StartError {
    fn from(error: getrandom::Error) -> Self {
        StartError::Random(error.to_string())
    }
}

impl From<LogStopped> for StartError {
    fn from(stopped: LogStopped) -> Self {
        StartError::Local(stopped.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_may_have_happened_is_not_called_undone() {
        // With etcd these two say that nothing was done, and there are clients that write again by themselves after them.
        let undone = ["etcdserver: leader changed", "etcdserver: no leader"];
        let unknown = [Unavailable::LeaderChanged, Unavailable::Stopped, Unavailable::TimedOut];
        for text in unknown.map(|reason| reason.to_string()) {
            assert!(!undone.contains(&text.as_str()), "{text}");
        }
    }
}
