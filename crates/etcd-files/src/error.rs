//! Why one of etcd's files cannot be used.

use std::fmt::Display;

pub type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
#[error("{name}: {reason}")]
pub struct Error {
    /// The path of the file or directory.
    pub name: String,
    /// What is wrong, and the remedy.
    pub reason: String,
}

impl Error {
    pub(crate) fn unusable(name: impl Display, reason: impl Display) -> Self {
        Self { name: name.to_string(), reason: reason.to_string() }
    }
}
