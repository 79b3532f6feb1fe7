//! Classifies `object_store`'s errors for the caller.
//!
//! That crate keeps a response's status and error code in private types, so they are available only as text. This module
//! is the boundary at which that text is read; callers branch on [`ErrorKind`] and on the predicates here.

use http::StatusCode;
use object_store::Error;

use super::wire::{Outcome, OutcomeSlot, chain};
use crate::bucket::{ErrorKind, StoreError};
use crate::credentials;

/// Why a conditional write did not succeed.
pub(crate) enum NotWritten {
    /// The precondition failed.
    Condition,
    Error(StoreError),
}

/// Classifies the error of a conditional write, which is sent only once.
pub(crate) fn classify_conditional(op: &'static str, key: &str, e: &Error, note: &OutcomeSlot) -> NotWritten {
    let text = chain(e);
    let error = |kind| NotWritten::Error(StoreError::new(kind, op, key, explain(&text)));
    let status = match note.get() {
        // Never sent: no connection, or no credentials.
        None | Some(Outcome::NotSent) => {
            return error(credentials::failure_kind(&text).unwrap_or(ErrorKind::Unavailable));
        }
        Some(Outcome::NoResponse) => return error(ErrorKind::Unclear),
        Some(Outcome::Responded(status)) => status,
    };
    match status {
        // Azure reports these as 409 or 412, although no other writer won.
        _ if blob_locked(&text) => error(ErrorKind::Refused),
        StatusCode::CONFLICT if text.contains("BlobAlreadyExists") => NotWritten::Condition,
        StatusCode::PRECONDITION_FAILED | StatusCode::NOT_MODIFIED => NotWritten::Condition,
        // S3: another conditional write of the key was in progress, and nothing was written.
        StatusCode::CONFLICT => error(ErrorKind::Unavailable),
        // Throttled before it was processed.
        StatusCode::TOO_MANY_REQUESTS => error(ErrorKind::Unavailable),
        // Nothing there that could be replaced.
        StatusCode::NOT_FOUND if op == "swap" && no_object(&text) => NotWritten::Condition,
        StatusCode::REQUEST_TIMEOUT => error(ErrorKind::Unclear),
        _ if text.contains(REQUEST_TIMEOUT) => error(ErrorKind::Unclear),
        s if transient(s, &text) => error(ErrorKind::Unavailable),
        // Written, but the response lacks the version. Reading the object will provide it.
        s if s.is_success() => error(ErrorKind::Unclear),
        StatusCode::NOT_IMPLEMENTED => error(ErrorKind::Refused),
        // The server may have failed after applying the write.
        s if s.is_server_error() => error(ErrorKind::Unclear),
        _ => error(ErrorKind::Refused),
    }
}

/// Classifies the error of any other call. `timeout_kind` is the kind to use if there was no definite response.
pub(crate) fn classify(op: &'static str, key: &str, e: &Error, timeout_kind: ErrorKind) -> StoreError {
    let text = chain(e);
    let kind = match e {
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } if transient(StatusCode::FORBIDDEN, &text) => {
            ErrorKind::Unavailable
        }
        Error::PermissionDenied { .. }
        | Error::Unauthenticated { .. }
        | Error::NotFound { .. }
        | Error::InvalidPath { .. } => ErrorKind::Refused,
        Error::NotImplemented { .. } | Error::NotSupported { .. } | Error::UnknownConfigurationKey { .. } => {
            ErrorKind::Refused
        }
        _ => return classify_text(op, key, &text, timeout_kind),
    };
    StoreError::new(kind, op, key, explain(&text))
}

/// [`classify`] for an error that is only known by its message.
pub(crate) fn classify_text(op: &'static str, key: &str, text: &str, timeout_kind: ErrorKind) -> StoreError {
    let permanent = (text.contains("status code: 4") && !transient_text(text)) || text.contains(OTHER_REGION);
    let kind = credentials::failure_kind(text).unwrap_or(if permanent { ErrorKind::Refused } else { timeout_kind });
    StoreError::new(kind, op, key, explain(text))
}

/// Whether the store responded with 429 Too Many Requests.
pub(crate) fn is_throttled(error: &StoreError) -> bool {
    error.reason.contains("status code: 429")
}

/// Whether the store responded with 501, as those without conditional writes do.
pub(crate) fn is_not_implemented(error: &StoreError) -> bool {
    error.reason.contains(NOT_IMPLEMENTED)
}

const NOT_IMPLEMENTED: &str = "status code: 501";

/// The upload did not match its checksum and was discarded.
fn corrupted_in_transit(text: &str) -> bool {
    ["BadDigest", "CrcMismatch", "Md5Mismatch", "XAmzContentSHA256Mismatch"].iter().any(|code| text.contains(code))
}

fn blob_locked(text: &str) -> bool {
    text.contains("<Code>LeaseIdMissing") || text.contains("<Code>BlobImmutable")
}

/// Whether a 4xx response is transient, as for credentials that are being replaced or a request that arrived too
/// slowly.
fn transient(status: StatusCode, text: &str) -> bool {
    status.is_client_error() && transient_text(text)
}

fn transient_text(text: &str) -> bool {
    token_expired(text)
        || corrupted_in_transit(text)
        || [REQUEST_TIMEOUT, "ExpiredToken", "TokenRefreshRequired", "SlowDown", "status code: 408", "status code: 429"]
            .iter()
            .any(|code| text.contains(code))
}

/// Google's error codes, with status 401, for a token that is no longer valid. The next token may work. S3-compatible
/// stores use other codes for wrong keys, which are permanent errors.
fn token_expired(text: &str) -> bool {
    text.contains("AuthenticationRequired") || text.contains("InvalidAuthentication")
}

/// S3's error code, with status 400, for a request body that did not arrive in time.
const REQUEST_TIMEOUT: &str = "RequestTimeout";

/// `object_store`'s message for a redirect without a location. S3 sends one if the bucket is in another region, which
/// is a permanent error.
const OTHER_REGION: &str = "incorrectly configured region";

/// Precedes the body of a 404 that [`Wire`](super::Wire) has turned into a 502.
pub(super) const FOREIGN_404: &str = "404 Not Found without an object store's error code";

fn has_code(text: &str, codes: &[&str]) -> bool {
    codes.iter().any(|code| text.contains(&format!("<Code>{code}</Code>")))
}

pub(super) fn no_object(text: &str) -> bool {
    has_code(text, &["NoSuchKey", "BlobNotFound"])
}

fn no_bucket(text: &str) -> bool {
    has_code(text, &["NoSuchBucket", "ContainerNotFound"])
}

/// Whether the body of a 404 comes from an object store, and not from a proxy in front of it.
pub(super) fn is_stores_404(body: &str) -> bool {
    no_object(body) || no_bucket(body) || has_code(body, &["NoSuchUpload", "ResourceNotFound"])
}

/// Prefixes the remedy, for errors that have a common one.
fn explain(text: &str) -> String {
    if text.contains(FOREIGN_404) {
        let received = text.replacen(&format!("{}: ", StatusCode::BAD_GATEWAY), "", 1);
        return format!("the store is down behind a proxy, or storage.endpoint is wrong ({received})");
    }
    let from_store = credentials::failure_kind(text).is_none();
    let remedy = if no_bucket(text) {
        "the bucket does not exist: create it, or correct storage.bucket_name"
    } else if text.contains("UnknownIssuer") || text.contains("CaUsedAsEndEntity") {
        "the server's certificate is not trusted: add it, or its CA if it is not marked as a CA itself, to SSL_CERT_FILE \
         or, for S3, to AWS_CA_BUNDLE"
    } else if text.contains("RequestTimeTooSkewed") {
        "this machine's clock is wrong: set it"
    } else if text.contains("InvalidAccessKeyId") || text.contains("SignatureDoesNotMatch") {
        "the credentials are wrong for this store: check them, and storage.region"
    } else if text.contains("AuthenticationFailed") {
        "Azure rejected the credentials: check the account key or the SAS token's expiry, and this machine's clock"
    } else if blob_locked(text) {
        "the blob has a lease, a legal hold or an immutability policy: remove it"
    } else if text.contains("AccessTierNotSupported") || text.contains("x-ms-access-tier") {
        "this Azure account has no access tiers: set storage.class to \"PREMIUM\""
    } else if text.contains("Object Lock") && text.contains("Content-MD5") {
        "Object Lock requires upload checksums: set AWS_CHECKSUM_ALGORITHM=sha256"
    } else if text.contains(NOT_IMPLEMENTED) {
        "the store does not implement this request: netsy needs conditional writes (If-None-Match and If-Match)"
    } else if token_expired(text) {
        "the store rejected the token: it has expired or was revoked"
    } else if from_store && (text.contains("AccessDenied") || text.contains("status code: 403")) {
        "the credentials lack the permission: reading, writing, listing and deleting objects are needed"
    } else if text.contains("169.254.169.254") || text.contains("metadata.google.internal") {
        "no credentials in the environment, in a profile or from the machine's metadata service: provide them"
    } else if text.contains("PermanentRedirect") || text.contains(OTHER_REGION) {
        "the bucket is in another region: correct storage.region"
    } else {
        return text.to_string();
    };
    format!("{remedy} ({text})")
}

/// The most bytes of an error body that a message quotes.
const QUOTED_BYTES_MAX: usize = 4 * 1024;

/// The elements of an XML error that messages may quote. The others echo the request, including its signature and
/// session token, and messages reach the log and the health endpoint.
const QUOTED_ELEMENTS: [&str; 12] = [
    "Code",
    "Message",
    "Details",
    "BucketName",
    "Key",
    "Resource",
    "Region",
    "Endpoint",
    "Condition",
    "RequestId",
    "HostId",
    "HeaderName",
];

/// Redacts and truncates an error body for use in messages.
pub(crate) fn redacted(body: &str) -> String {
    let element = |name: &&str| {
        let end = format!("</{name}>");
        let from = body.find(&format!("<{name}>"))?;
        let to = from + body[from..].find(&end)? + end.len();
        Some(&body[from..to])
    };
    let mut quoted = match body.contains("<Error") {
        true => format!("<Error>{}</Error>", QUOTED_ELEMENTS.iter().filter_map(element).collect::<String>()),
        false => body.to_owned(),
    };
    quoted.truncate(quoted.floor_char_boundary(QUOTED_BYTES_MAX));
    // Azure's messages span several lines.
    quoted.replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_omit_the_request_that_a_store_echoes() {
        let body = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<Error><Code>SignatureDoesNotMatch</Code><Message>The \
                    signature does not match.</Message><AWSAccessKeyId>ASIA1</AWSAccessKeyId><SignatureProvided>5ec7e7\
                    </SignatureProvided><CanonicalRequest>PUT\n/b/k\n\nx-amz-security-token:5ec7e7\n</CanonicalRequest>\
                    <Token-0>5ec7e7</Token-0><RequestId>R1</RequestId></Error>";
        let quoted = redacted(body);
        let known = "<Error><Code>SignatureDoesNotMatch</Code><Message>The signature does not match.</Message>\
                     <RequestId>R1</RequestId></Error>";
        assert_eq!(quoted, known);
        assert!(explain(&quoted).starts_with("the credentials are wrong"), "the remedy survives redaction");
    }

    #[test]
    fn other_bodies_are_quoted_verbatim_up_to_a_limit() {
        assert_eq!(redacted("{\"error\":\"invalid_grant\"}"), "{\"error\":\"invalid_grant\"}");
        assert_eq!(redacted(""), "");
        let long = redacted(&"é".repeat(QUOTED_BYTES_MAX));
        assert_eq!(long.len(), QUOTED_BYTES_MAX);
    }
}
