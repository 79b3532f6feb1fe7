//! How a call ends: a gRPC code and a text that clients match by string.

use netsy_net::framing::BadPrefix;
use std::borrow::Cow;

/// gRPC's status codes, with their wire values.
pub use tonic::Code;

/// The status of a failed call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The gRPC status code.
    pub code: Code,
    /// What a client sees; etcd's exact texts where etcd has one.
    pub message: Cow<'static, str>,
}

impl Status {
    /// A status of any code.
    pub fn new(code: Code, message: impl Into<Cow<'static, str>>) -> Self {
        Self { code, message: message.into() }
    }

    /// An internal server error.
    pub fn internal(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(Code::Internal, message)
    }

    /// The server does not implement the call.
    pub fn unimplemented(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(Code::Unimplemented, message)
    }
}

impl std::fmt::Display for Status {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", code_name(self.code), self.message)
    }
}

impl std::error::Error for Status {}

impl From<tonic::Status> for Status {
    fn from(status: tonic::Status) -> Self {
        Self::new(status.code(), status.message().to_owned())
    }
}

impl From<BadPrefix> for Status {
    fn from(bad: BadPrefix) -> Self {
        match bad {
            BadPrefix::Flag(flag) => Self::internal(format!("grpc: received unexpected payload format {flag}")),
            BadPrefix::TooLong { length, max } => Self::new(
                Code::ResourceExhausted,
                format!("grpc: received message larger than max ({length} vs. {max})"),
            ),
        }
    }
}

/// The name that metrics and health texts use.
pub fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "Canceled",
        Code::Unknown => "Unknown",
        Code::InvalidArgument => "InvalidArgument",
        Code::DeadlineExceeded => "DeadlineExceeded",
        Code::NotFound => "NotFound",
        Code::AlreadyExists => "AlreadyExists",
        Code::PermissionDenied => "PermissionDenied",
        Code::ResourceExhausted => "ResourceExhausted",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::Aborted => "Aborted",
        Code::OutOfRange => "OutOfRange",
        Code::Unimplemented => "Unimplemented",
        Code::Internal => "Internal",
        Code::Unavailable => "Unavailable",
        Code::DataLoss => "DataLoss",
        Code::Unauthenticated => "Unauthenticated",
    }
}
