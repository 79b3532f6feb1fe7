//! Distinguishes rejected credentials from an outage of the service that issues them.
//!
//! The store's rules do not apply here: these services report throttling with status 400, and a restart with 404.

use std::error::Error;

use crate::bucket::ErrorKind;
use crate::provider::chain;

/// Azure's identity endpoint responds with 404 and 410 while it is updated, as does a proxy without a backend.
const TRANSIENT_STATUSES: [u16; 4] = [404, 408, 410, 429];

/// Error codes that are transient with any status.
const TRANSIENT_CODES: [&str; 14] = [
    // AWS. The first also matches ThrottlingException, and the second RequestThrottled.
    "Throttling",
    "Throttled",
    "TooManyRequests",
    "RequestLimitExceeded",
    "SlowDown",
    "RequestTimeout",
    "IDPCommunicationError",
    // STS also reports this while it cannot fetch the issuer's keys.
    "InvalidIdentityToken",
    // The kubelet replaces the token file.
    "ExpiredToken",
    // OAuth 2.0, for Microsoft Entra ID and Google.
    "temporarily_unavailable",
    "server_error",
    "internal_failure",
    // Google's quotas.
    "rateLimitExceeded",
    "RESOURCE_EXHAUSTED",
];

pub(crate) const REJECTED: &str = "the credential service rejected this identity";
pub(crate) const UNOBTAINABLE: &str = "cannot obtain credentials";

/// A credential provider's error. It reaches the store's caller as a source of `object_store`'s error.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("{REJECTED}: check the role, its trust policy and the secret: {0}")]
    Rejected(String),
    #[error("{UNOBTAINABLE}: {0}")]
    Unavailable(String),
}

impl Failure {
    /// The only code that reads the text of a provider's error. The libraries expose the service's status and error code
    /// in no other form.
    fn of(error: &object_store::Error) -> Self {
        let text = chain(error);
        let is_rejection = text.split_once("status code: ").is_some_and(|(_, response)| {
            let status = response.get(..3).and_then(|status| status.parse::<u16>().ok());
            status.is_some_and(|status| (400..500).contains(&status) && !TRANSIENT_STATUSES.contains(&status))
                && !has_transient_code(response)
        });
        if is_rejection { Self::Rejected(text) } else { Self::Unavailable(text) }
    }
}

/// Whether an error response has a code that is transient with any status.
pub fn has_transient_code(response: &str) -> bool {
    TRANSIENT_CODES.iter().any(|code| response.contains(code))
}

/// Marks a credential provider's error for [`failure_kind`].
pub(super) fn classified(error: &object_store::Error) -> object_store::Error {
    object_store::Error::Generic { store: "credentials", source: Box::new(Failure::of(error)) }
}

/// The kind of a call's error, if the call was not sent because it had no credentials.
pub fn failure_kind(error: &(dyn Error + 'static)) -> Option<ErrorKind> {
    let mut sources = std::iter::successors(Some(error), |&error| error.source());
    Some(match sources.find_map(|source| source.downcast_ref::<Failure>())? {
        Failure::Rejected(_) => ErrorKind::Refused,
        Failure::Unavailable(_) => ErrorKind::Unavailable,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn generic(source: impl Into<Box<dyn Error + Send + Sync>>) -> object_store::Error {
        object_store::Error::Generic { store: "test", source: source.into() }
    }

    #[test]
    fn the_kind_survives_wrapping_in_other_errors() {
        let kind = |text: &str| failure_kind(&generic(classified(&generic(text))));
        assert_eq!(kind("status code: 403 Forbidden: AccessDenied"), Some(ErrorKind::Refused));
        assert_eq!(kind("status code: 400 Bad Request: Throttling"), Some(ErrorKind::Unavailable));
        assert_eq!(kind("status code: 400 Bad Request: InvalidIdentityToken"), Some(ErrorKind::Unavailable));
        assert_eq!(kind("connection refused"), Some(ErrorKind::Unavailable));
        assert_eq!(failure_kind(&generic("status code: 403 Forbidden")), None);
    }
}
