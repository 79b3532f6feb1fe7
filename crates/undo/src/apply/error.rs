//! Why a plan, or one of its keys, was not written.

use super::cluster::ClusterError;
use netsy_api::ids::Revision;
use netsy_api::printable;

pub(super) type Result<T, E = ApplyError> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Bucket(#[from] netsy_backup::Error),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// Nothing was written, because the key of this step has changed or its lease has ended.
    #[error("the plan is outdated")]
    Outdated(usize),
    /// The commits before the one with this index are written, and those after it are not.
    #[error("part {} of the plan failed", index + 1)]
    Commit { index: usize, source: Box<Self> },
    #[error("some keys may be reverted already; run the command again for the rest")]
    PartlyWritten(#[source] Box<Self>),
    #[error("the plan is written, but some objects may lack their owners")]
    NotAttached(#[source] Box<Self>),
    #[error("the response names a write that the plan does not have")]
    UnknownWrite,
    #[error("key {}", quoted(key))]
    Write { key: Box<[u8]>, source: ClusterError },
    #[error("{}", quoted(key))]
    Edit { key: Box<[u8]>, source: Box<Self> },
    #[error("{} cannot be written: {reason}", quoted(key))]
    Unwritable { key: Box<[u8]>, reason: WriteFailure },
    #[error("{} keeps changing: stop whatever writes it, and run the command again", quoted(key))]
    KeepsChanging { key: Box<[u8]> },
    #[error(
        "{} was deleted so that its controller sees it as new, and may not be back: pass that key to `netsy undelete`",
        quoted(key)
    )]
    NotRenewed { key: Box<[u8]>, source: Box<Self> },
    #[error("netsy cannot edit its encoding: set its reclaim policy to {policy} with kubectl")]
    UneditableVolume { policy: String },
    #[error("its reclaim policy cannot be set")]
    PolicyNotSet,
    #[error("its owners cannot be removed")]
    OwnersNotRemoved,
}

/// Why one key is not as planned. The other steps go on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteFailure {
    #[error("its lease has ended")]
    LeaseEnded,
    #[error("etcdserver: request is too large")]
    TooLarge,
    #[error("{message}")]
    Refused { message: String },
    #[error("revision {} overwrote a concurrent write: see `netsy history`", revision.0)]
    Overwrote { revision: Revision },
    #[error("it is back without its owners, because {0}")]
    Detached(Box<Self>),
    #[error("Kubernetes would delete it while one of them is missing")]
    OwnerMissing,
    #[error("its encoding has changed")]
    EncodingChanged,
    #[error(
        "the object that must leave is still terminating, and waits for {blockers}: check that controller, and run the command again"
    )]
    StillLeaving { blockers: String },
    #[error("it keeps changing")]
    KeepsChanging,
}

fn quoted(key: &[u8]) -> String {
    format!("\"{}\"", printable::escaped(key))
}
