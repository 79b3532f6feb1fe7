//! Converts errors to the status codes and texts that etcd clients match.

use crate::metrics::Metrics;
use crate::rpc::Rpc;
use crate::status::{Code, Status};
use netsy_mvcc::ErrorKind;
use netsy_mvcc::auth::AuthError;
use netsy_node::{NodeError, Unavailable};

const NOT_PRIMARY: &str = "etcdserver: no leader (this node is not the Primary)";

/// The causes of a failure that forwarding acts on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StatusCause {
    /// The request was not executed, because this node is not the Primary.
    NotPrimary,
    /// The revision is already compacted.
    Compacted,
    Other,
}

impl StatusCause {
    /// The inverse of [`status`], and the only code that reads a status's text. A status has only a code and a text,
    /// and each of these causes shares its code with others.
    pub(crate) fn of(status: &Status) -> Self {
        match status.code {
            Code::Unavailable if status.message == NOT_PRIMARY => Self::NotPrimary,
            Code::OutOfRange if status.message == netsy_mvcc::Error::Compacted.to_string() => Self::Compacted,
            _ => Self::Other,
        }
    }
}

/// Reports a handler's panic, which ends only its call. The panic hook has logged the message.
pub fn panicked(metrics: &Metrics, rpc: Rpc) -> Status {
    metrics.panicked();
    tracing::error!(event = "handler_panicked", rpc = rpc.method(), "a handler panicked: please report this");
    Status::internal("netsy: internal error: the handler panicked")
}

/// The status for a node error.
pub fn status(error: NodeError) -> Status {
    match error {
        NodeError::Mvcc(error) => {
            let code = match error.kind() {
                ErrorKind::InvalidArgument => Code::InvalidArgument,
                ErrorKind::OutOfRange => Code::OutOfRange,
                ErrorKind::ResourceExhausted => Code::ResourceExhausted,
                ErrorKind::NotFound => Code::NotFound,
                ErrorKind::FailedPrecondition => Code::FailedPrecondition,
                ErrorKind::DataLoss => Code::DataLoss,
                ErrorKind::Unavailable => Code::Unavailable,
            };
            Status::new(code, error.to_string())
        }
        // etcd sends this error with code Unknown, and clients recognize it by its text.
        NodeError::Unavailable(Unavailable::TooManyRequests) => {
            Status::new(Code::Unknown, "etcdserver: too many requests")
        }
        NodeError::Unavailable(Unavailable::NotPrimary) => Status::new(Code::Unavailable, NOT_PRIMARY),
        NodeError::Unavailable(reason) => Status::new(Code::Unavailable, reason.to_string()),
        NodeError::ResponseTooLarge { .. } => Status::new(Code::ResourceExhausted, error.to_string()),
        // Another node can serve the request, and clients retry only this code.
        NodeError::Database(_) => Status::new(Code::Unavailable, error.to_string()),
    }
}

/// The status for a refused caller or auth change.
pub fn refused(error: AuthError) -> Status {
    use AuthError::*;
    let code = match error {
        UserEmpty | RoleEmpty | AuthFailed | PermissionNotGiven | InvalidManagement => Code::InvalidArgument,
        PermissionDenied => Code::PermissionDenied,
        InvalidToken => Code::Unauthenticated,
        NoPasswordUser => Code::Unknown,
        _ => Code::FailedPrecondition,
    };
    Status::new(code, error.to_string())
}

/// The client has abandoned the call.
pub fn cancelled() -> Status {
    Status::new(Code::Cancelled, "context canceled")
}

/// Ends a stream or a wait when the server drains.
pub fn server_stopped() -> Status {
    Status::new(Code::Unavailable, "etcdserver: server stopped")
}

/// The node cannot apply, and did not execute the request.
pub(crate) fn stalled(reason: &str) -> Status {
    Status::new(Code::Unavailable, format!("netsy: this member cannot serve because {reason}: use another member"))
}

/// The node started with an empty database, and has not caught up yet.
pub(crate) fn no_data() -> Status {
    let message =
        "netsy: this member started without data and has not caught up yet: use another member, or see `netsy status`";
    Status::new(Code::Unavailable, message)
}

/// The client ended a call without sending its request.
pub fn no_message() -> Status {
    Status::internal("the request holds no message: send one length-prefixed message")
}

/// The server's or the client's deadline has passed.
pub fn timed_out() -> Status {
    Status::new(Code::Unavailable, "etcdserver: request timed out")
}

/// The request exceeds the size limit, and was not executed.
pub fn request_too_large() -> Status {
    Status::new(Code::InvalidArgument, "etcdserver: request is too large")
}

/// There is no Primary.
pub fn no_leader() -> Status {
    Status::new(Code::Unavailable, "etcdserver: no leader")
}

/// The `client-api-version` header is not valid UTF-8.
pub fn invalid_client_api_version() -> Status {
    Status::new(Code::InvalidArgument, "etcdserver: invalid client api version")
}

/// The node's result does not match the type of the request, which is a bug.
pub fn wrong_outcome(what: &'static str) -> Status {
    Status::internal(format!("netsy: internal error: the node's response does not match a {what}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_survives_the_conversion_to_a_status() {
        let cause = |error: NodeError| StatusCause::of(&status(error));
        assert_eq!(cause(Unavailable::NotPrimary.into()), StatusCause::NotPrimary);
        assert_eq!(cause(NodeError::Mvcc(netsy_mvcc::Error::Compacted)), StatusCause::Compacted);
        assert_eq!(cause(NodeError::Mvcc(netsy_mvcc::Error::FutureRevision)), StatusCause::Other);
        assert_eq!(StatusCause::of(&no_leader()), StatusCause::Other);
    }
}
