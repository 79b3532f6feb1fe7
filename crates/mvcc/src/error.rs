//! Errors. Their texts must equal etcd's exactly, because clients match them as strings.

use netsy_api::ids::{LogIndex, Position, Revision, Term};

/// The gRPC status code of an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ErrorKind {
    /// The request is invalid regardless of the state.
    InvalidArgument,
    /// A revision or TTL is outside the valid range.
    OutOfRange,
    /// The space quota is exceeded.
    ResourceExhausted,
    /// The lease does not exist.
    NotFound,
    /// The lease already exists.
    FailedPrecondition,
    /// The data is damaged.
    DataLoss,
    /// This node could not execute the request; nothing was changed.
    Unavailable,
}

/// Why a request was rejected. The state is unchanged, and `Display` gives the text for the client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// An empty key.
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    /// `ignore_value` or `ignore_lease` on a key that does not exist, or an empty operation in a transaction.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// `ignore_value` together with a value.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// `ignore_lease` together with a lease.
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    /// A transaction has too many operations, or would scan too many keys.
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    /// A transaction that changes a key twice.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    /// An unknown sort order or target.
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
    /// The request's entry would exceed the limit on its size or on its number of mutations.
    #[error("etcdserver: request is too large")]
    RequestTooLarge,
    /// The revision is below the compaction revision.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// A revision that does not exist yet.
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    /// The TTL exceeds [`LEASE_TTL_SECONDS_MAX`](crate::LEASE_TTL_SECONDS_MAX).
    #[error("etcdserver: too large lease TTL")]
    LeaseTtlTooLarge,
    /// The NOSPACE alarm is active.
    #[error("etcdserver: mvcc: database space exceeded")]
    NoSpace,
    /// No such lease.
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// The lease ID is in use.
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    /// The CORRUPT alarm is active.
    #[error("etcdserver: corrupt cluster")]
    Corrupt,
    /// The local database failed to read a value that the request depends on.
    #[error("the value at row {at} could not be read: {reason}; the node's local database needs attention")]
    ValueUnreadable {
        /// The value's row.
        at: Position,
        /// The source's error.
        reason: ValueError,
    },
}

impl Error {
    /// The gRPC status code for the response.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::EmptyKey
            | Error::KeyNotFound
            | Error::ValueProvided
            | Error::LeaseProvided
            | Error::TooManyOps
            | Error::DuplicateKey
            | Error::InvalidSortOption
            | Error::RequestTooLarge => ErrorKind::InvalidArgument,
            Error::Compacted | Error::FutureRevision | Error::LeaseTtlTooLarge => ErrorKind::OutOfRange,
            Error::NoSpace => ErrorKind::ResourceExhausted,
            Error::LeaseNotFound => ErrorKind::NotFound,
            Error::LeaseExists => ErrorKind::FailedPrecondition,
            Error::Corrupt => ErrorKind::DataLoss,
            Error::ValueUnreadable { .. } => ErrorKind::Unavailable,
        }
    }
}

/// Why a [`ValueSource`](crate::ValueSource) has no value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    /// The source may not read the disk. Its caller fetches the value and evaluates again.
    #[error("it has not been fetched")]
    NotFetched,
    /// The database has no value at this position.
    #[error("no row at position {0}")]
    NoRow(Position),
    /// The text of the database's error, whose type this crate does not know.
    #[error("{0}")]
    Database(String),
}

/// Why an entry or row is inconsistent with the state, which is left unchanged.
///
/// The node must halt, because its log and state have diverged from the Primary's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// The entry does not have the next index.
    #[error("entry {got} does not follow entry {last}: load the entries between them first")]
    IndexGap {
        /// The last index in the store.
        last: LogIndex,
        /// The entry's index.
        got: LogIndex,
    },
    /// The term decreased along the log.
    #[error("entry {index} has term {got}, below term {last} of the entry before it: the log is damaged")]
    TermFell {
        /// The entry.
        index: LogIndex,
        /// The previous entry's term.
        last: Term,
        /// This entry's term.
        got: Term,
    },
    /// The entry's revision differs from the one that its mutations produce.
    #[error(
        "entry {index} claims revision {got} where the state reaches {expected}: restore this node from the bucket"
    )]
    RevisionMismatch {
        /// The entry.
        index: LogIndex,
        /// The revision that the state reaches.
        expected: Revision,
        /// The entry's revision.
        got: Revision,
    },
    /// The entry has no mutations, or too many to number.
    #[error("entry {index} has {mutations} mutations: an entry has between 1 and {max}", max = u32::MAX - 1)]
    MutationCount {
        /// The entry.
        index: LogIndex,
        /// Its number of mutations.
        mutations: usize,
    },
    /// A mutation that contradicts the state.
    #[error("entry {index}: {what}: restore this node from the bucket")]
    Diverged {
        /// The entry.
        index: LogIndex,
        /// The contradiction, with the values.
        what: String,
    },
    /// Rows were loaded out of order.
    #[error("row {got} was given after row {last}: rows are loaded in ascending order, each once")]
    RowOrder {
        /// The last position loaded.
        last: Position,
        /// The row's position.
        got: Position,
    },
    /// The loaded rows contradict the recorded end of the log.
    #[error("the stored rows end at {what}: the local database is damaged, restore this node from the bucket")]
    LoadEnd {
        /// The contradiction, with the values.
        what: String,
    },
    /// A rollback would drop entries that readers have seen (R7).
    #[error("entries after {last} cannot be dropped: {visible} is committed and was visible to readers")]
    RollbackBelowVisible {
        /// The last entry to keep.
        last: LogIndex,
        /// The visible index.
        visible: LogIndex,
    },
}
