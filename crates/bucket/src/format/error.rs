use std::fmt;

/// The kind of a [`FormatError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Bytes are missing, changed or surplus: a checksum, length or count does not match.
    Damaged,
    /// The checksums match, but the content violates the format.
    Invalid,
    /// A version or feature that this binary does not support.
    Unsupported,
    /// Exceeds this binary's size limits.
    TooLarge,
}

/// Why a file could not be encoded or decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormatError {
    /// The kind of error.
    pub fault: Fault,
    /// The details.
    pub reason: String,
}

impl FormatError {
    pub(crate) fn damaged(reason: impl fmt::Display) -> Self {
        Self { fault: Fault::Damaged, reason: reason.to_string() }
    }

    pub(crate) fn invalid(reason: impl fmt::Display) -> Self {
        Self { fault: Fault::Invalid, reason: reason.to_string() }
    }

    pub(crate) fn unsupported(reason: impl fmt::Display) -> Self {
        Self { fault: Fault::Unsupported, reason: reason.to_string() }
    }

    pub(crate) fn too_large(reason: impl fmt::Display) -> Self {
        Self { fault: Fault::TooLarge, reason: reason.to_string() }
    }
}

impl fmt::Display for FormatError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.fault {
            Fault::Damaged => "damaged",
            Fault::Invalid => "invalid",
            Fault::Unsupported => "not supported",
            Fault::TooLarge => "too large",
        };
        write!(f, "{kind}: {}", self.reason)
    }
}

impl std::error::Error for FormatError {}
