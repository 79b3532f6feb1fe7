//! The errors of requests, of background tasks and of startup, and the reasons for which a node ends.

use netsy_api::ids::LogIndex;
use netsy_bucket::control::manifest::ManifestError;
use netsy_bucket::format::FormatError;
use netsy_bucket::read::ReadError;
use netsy_bucket::snapshot::WriteError;
use netsy_bucket::snapshot::restore::RestoreError;
use netsy_localdb as localdb;
use netsy_objects::{BucketError, probe};
use netsy_protocol::rejection::Rejection;
use std::path::PathBuf;
use std::time::Duration;
use thiserror::Error;

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Error)]
pub enum NodeError {
    /// The state machine rejected it. Messages and codes are etcd's.
    #[error(transparent)]
    Mvcc(#[from] netsy_mvcc::Error),
    /// The request cannot be served now. A write in progress may still take effect.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The local database could not be read.
    #[error("local database: {0}")]
    Database(String),
    /// The response does not fit the memory limit. The request had no effect.
    #[error(
        "netsy: the response needs more than the {} MiB that this node's memory limit allows: \
         request fewer keys at a time, or raise the limit",
        .bytes_max >> 20
    )]
    ResponseTooLarge { bytes_max: usize },
}

/// Kinds of unavailability. The messages are etcd's, because clients match on them.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Unavailable {
    /// This node is not the Primary, and the request had no effect. The caller forwards it to the Primary.
    #[error("etcdserver: no leader")]
    NotPrimary,
    /// Another Primary has taken over, or will; a write's outcome is unknown. etcd returns "leader changed" only for
    /// reads, so it is not used here: clients would assume that the write had no effect and retry it.
    #[error("etcdserver: request timed out, possibly due to previous leader failure")]
    LeaderChanged,
    /// The node is stopping.
    #[error("etcdserver: server stopped")]
    Stopped,
    /// The request timed out; a write's outcome is unknown.
    #[error("etcdserver: request timed out")]
    TimedOut,
    /// Too many requests are queued. This one had no effect.
    #[error("etcdserver: too many requests")]
    TooManyRequests,
    /// Object storage could not confirm that this node is still the Primary. etcd has no such case, so this uses its
    /// message for a quorum timeout, which clients know.
    #[error("etcdserver: request timed out")]
    Bucket(String),
}

/// Why the Primary did not complete a change of the cluster's settings or of a migration.
#[derive(Debug, Error)]
pub enum ChangeError {
    #[error("this node is no longer Primary: see `netsy status`, and try again")]
    Deposed,
    /// The problem of each node that did not accept it.
    #[error("{}", .0.join("; "))]
    Nodes(Vec<String>),
    /// The node or the state machine rejected it.
    #[error("{0}")]
    Declined(String),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Write(#[from] NodeError),
    #[error(transparent)]
    Stopping(#[from] Stopping),
}

/// Why the engine did not carry out an operator's request.
#[derive(Debug, PartialEq, Eq, Error)]
pub enum RequestError {
    #[error(transparent)]
    Rejected(Rejection),
    #[error("the node has stopped")]
    Stopped,
}

/// Why a round of background work failed, such as a snapshot, a digest comparison or a row deletion. A later one may succeed.
#[derive(Debug, Error)]
pub(crate) enum TaskError {
    #[error(transparent)]
    Stopping(#[from] Stopping),
    #[error(transparent)]
    LogStopped(#[from] LogStopped),
    #[error(transparent)]
    Database(#[from] localdb::Error),
    #[error(transparent)]
    Node(#[from] NodeError),
    /// From code that startup shares.
    #[error(transparent)]
    Shared(#[from] StartError),
    #[error(transparent)]
    Store(#[from] BucketError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Restore(#[from] RestoreError),
    #[error(transparent)]
    Manifest(#[from] ManifestStoreError),
    #[error(transparent)]
    Format(#[from] FormatError),
    #[error(transparent)]
    PeerRequest(#[from] prost::DecodeError),
    #[error(transparent)]
    Aborted(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Access(#[from] netsy_objects::probe::NoAccess),
    #[error("the move has not begun: {0}")]
    Move(ChangeError),
    #[error("another snapshot has replaced the local database")]
    ReplacedBySnapshot,
    #[error("a restore has replaced the local database")]
    ReplacedByRestore,
    #[error("the rows read for a snapshot differ from those that were written")]
    RowsDiffer,
    #[error("this node's state digest differs from another source's")]
    DigestDiffers,
    #[error("snapshot {0}: {1}")]
    Snapshot(LogIndex, Box<WriteError>),
    /// Says what is missing, such as an entry, a peer or the state that the round began with.
    #[error("{0}")]
    Missing(String),
    #[error("timed out after {0:?}")]
    TimedOut(Duration),
    #[error("{0}: {1}")]
    InStep(&'static str, Box<TaskError>),
}

impl TaskError {
    /// For `map_err`: names the step that failed.
    pub(crate) fn in_step<E: Into<Self>>(step: &'static str) -> impl FnOnce(E) -> Self {
        move |error| Self::InStep(step, Box::new(error.into()))
    }
}

/// A wait was given up.
#[derive(Clone, Copy, Debug, Error)]
#[error("the node is stopping")]
pub struct Stopping;

/// What a graceful stop has left undone.
#[derive(Clone, Debug, Error)]
pub enum StopError {
    /// As the engine describes it.
    #[error("{0}")]
    Undone(String),
    /// The node has [failed](Ended::Failed).
    #[error("{0}")]
    Failed(String),
    #[error(
        "this node could not leave the cluster within {limit:?}; keep {data_dir}, because the bucket may lack writes"
    )]
    NotLeft { limit: Duration, data_dir: PathBuf },
    #[error("the registration is not marked as stopped")]
    NotDeregistered,
    #[error("the bucket could not be verified within drain_timeout: keep the data directory")]
    NotVerified,
    #[error("the bucket was not repaired")]
    NotRepaired,
    #[error("a new node could not restore the cluster")]
    NotRestorable,
    /// Another variant, with the known obstacles to a restore.
    #[error(
        "{undone}; {}. Keep {data_dir}, which may be the only complete copy: remove the cause, start the node again and \
         wait until `netsy status --check` passes",
        obstacles.join("; ")
    )]
    WithObstacles { undone: Box<StopError>, obstacles: Vec<String>, data_dir: PathBuf },
}

/// Why a node has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    /// It was stopped.
    Stopped,
    /// Its log has entries that an operator discarded (R12). The database is quarantined and the node restarts.
    Rebuild(String),
    /// A permanent failure.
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

/// Why the manifest or a registration could not be read or written.
#[derive(Debug, Error)]
pub enum ManifestStoreError {
    /// Object storage did not respond, or rejected the request.
    #[error(transparent)]
    Store(#[from] BucketError),
    /// The stored object cannot be decoded, or the one to be written is invalid.
    #[error("{0}")]
    Invalid(#[from] ManifestError),
}

/// Why a node did not start. Each message says what to do.
#[derive(Debug, Error)]
pub enum StartError {
    /// The local database cannot be used.
    #[error(transparent)]
    Database(#[from] localdb::Error),
    /// A problem with local state other than a database error.
    #[error("{0}")]
    Local(String),
    /// Low-priority work was starved and should be retried at normal priority.
    #[error("starved of CPU time at low priority")]
    LeftOut,
    /// A restore thread could not be started.
    #[error("cannot start a restore thread: {0}")]
    Thread(std::io::Error),
    /// Object storage did not respond, or rejected the request.
    #[error(transparent)]
    Store(#[from] BucketError),
    /// An object is corrupt or missing.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The full state cannot be restored from the bucket.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The manifest or a registration could not be used.
    #[error(transparent)]
    Manifest(#[from] ManifestStoreError),
    /// The bucket lacks behaviour that netsy requires.
    #[error(transparent)]
    Probe(#[from] probe::ProbeFailed),
    /// The configuration does not match the existing data.
    #[error("{0}")]
    Config(String),
    /// The peer listener could not be started.
    #[error("{0}")]
    Peers(String),
    /// R7: a committed entry would have to be deleted.
    #[error("halted: this node's log and the object log disagree on a committed entry: {0}")]
    Diverged(String),
    /// R11: the database is a restored backup.
    #[error("the local database is older than this node's registration")]
    Behind,
    /// The system's random source failed.
    #[error("cannot generate random bytes: {0}")]
    Random(String),
    /// A thread or task could not be started.
    #[error("cannot start: {0}")]
    System(#[from] std::io::Error),
}

impl StartError {
    /// Whether the only known problem is a transient object storage outage.
    pub fn bucket_is_out(&self) -> bool {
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

impl StartError {
    /// Whether a request to the store or the key service failed, for a transient reason or not.
    pub fn is_failed_request(&self) -> bool {
        matches!(self, Self::Probe(_) | Self::Store(_) | Self::Manifest(ManifestStoreError::Store(_)))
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
    fn errors_with_an_unknown_outcome_avoid_etcds_no_effect_messages() {
        // In etcd these two mean that the write had no effect, and some clients retry automatically.
        let undone = ["etcdserver: leader changed", "etcdserver: no leader"];
        let unknown = [Unavailable::LeaderChanged, Unavailable::Stopped, Unavailable::TimedOut];
        for text in unknown.map(|reason| reason.to_string()) {
            assert!(!undone.contains(&text.as_str()), "{text}");
        }
    }
}
