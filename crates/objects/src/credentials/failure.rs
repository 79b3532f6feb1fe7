//! Distinguishes rejected credentials from an outage of the service that issues them.
//!
//! The store's rules do not apply here: these services report throttling with status 400, and a restart with 404. The
//! libraries expose their errors only as text, so the verdict travels in the text too.

use crate::bucket::ErrorKind;
use crate::provider::chain;

const REJECTED: &str = "the credential service rejected this identity: check the role, its trust policy and the secret";
const UNAVAILABLE: &str = "cannot obtain credentials";

/// Azure's identity endpoint responds with 404 and 410 while it is updated, as does a proxy without a backend.
const TRANSIENT_STATUSES: [u16; 4] = [404, 408, 410, 429];

/// Error codes that are transient with any status.
const TRANSIENT_CODES: [&str; 13] = [
    // AWS. The first also matches ThrottlingException, and the second RequestThrottled.
    "Throttling",
    "Throttled",
    "TooManyRequests",
    "RequestLimitExceeded",
    "SlowDown",
    "RequestTimeout",
    "IDPCommunicationError",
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

/// Marks a credential provider's error for [`failure_kind`].
pub(super) fn classified(error: &object_store::Error) -> object_store::Error {
    let text = chain(error);
    let verdict = if is_rejection(&text) { REJECTED } else { UNAVAILABLE };
    object_store::Error::Generic { store: "credentials", source: format!("{verdict}: {text}").into() }
}

fn is_rejection(text: &str) -> bool {
    let Some((_, response)) = text.split_once("status code: ") else { return false };
    let status = response.get(..3).and_then(|status| status.parse::<u16>().ok());
    status.is_some_and(|status| (400..500).contains(&status) && !TRANSIENT_STATUSES.contains(&status))
        && !TRANSIENT_CODES.iter().any(|code| response.contains(code))
}

/// The kind of a call's error, if the call was not sent because it had no credentials.
pub(crate) fn failure_kind(text: &str) -> Option<ErrorKind> {
    if text.contains(REJECTED) {
        return Some(ErrorKind::Refused);
    }
    text.contains(UNAVAILABLE).then_some(ErrorKind::Unavailable)
}
