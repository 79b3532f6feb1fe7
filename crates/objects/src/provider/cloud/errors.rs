//! Classifies `object_store`'s errors for the caller, which branches on [`ErrorKind`] and on the predicates here.

use http::StatusCode;
use object_store::Error;

use super::symptom::{OTHER_DENIALS, Symptom, Symptoms};
use super::wire::{Outcome, OutcomeSlot, chain};
use super::xml::element;
use crate::bucket::{BucketError, ErrorKind};
use crate::credentials;

/// Precedes the body of a 404 that [`Wire`](super::Wire) has turned into a 502.
pub(super) const FOREIGN_404: &str = "404 Not Found without an object store's error code";

/// Why a conditional write did not succeed.
pub(crate) enum NotWritten {
    /// The precondition failed.
    Condition,
    Error(BucketError),
}

/// Classifies the error of a conditional write, which is sent only once.
pub(crate) fn classify_conditional(op: &'static str, key: &str, e: &Error, outcome: &OutcomeSlot) -> NotWritten {
    let failure = Failure::of(e);
    let has = |symptom| failure.symptoms.has(symptom);
    let error = |kind| NotWritten::Error(BucketError::new(kind, op, key, failure.explain()));

    let status = match outcome.get() {
        // Never sent: no connection, or no credentials.
        None | Some(Outcome::NotSent) => return error(failure.credentials.unwrap_or(ErrorKind::Unavailable)),
        Some(Outcome::NoResponse) => return error(ErrorKind::Unclear),
        Some(Outcome::Responded(status)) => status,
    };

    match status {
        // Azure reports these as 409 or 412, although no other writer won.
        _ if has(Symptom::BlobLocked) => error(ErrorKind::Refused),
        StatusCode::CONFLICT if has(Symptom::BlobExists) => NotWritten::Condition,
        StatusCode::PRECONDITION_FAILED | StatusCode::NOT_MODIFIED => NotWritten::Condition,
        // S3: another conditional write of the key was in progress, and nothing was written.
        StatusCode::CONFLICT => error(ErrorKind::Unavailable),
        // Throttled before it was processed.
        StatusCode::TOO_MANY_REQUESTS => error(ErrorKind::Unavailable),
        // Nothing there that could be replaced.
        StatusCode::NOT_FOUND if op == "swap" && has(Symptom::NoObject) => NotWritten::Condition,
        StatusCode::REQUEST_TIMEOUT => error(ErrorKind::Unclear),
        _ if has(Symptom::BodyTimeout) => error(ErrorKind::Unclear),
        s if s.is_client_error() && failure.is_transient() => error(ErrorKind::Unavailable),
        // Written, but the response lacks the version. Reading the object will provide it.
        s if s.is_success() => error(ErrorKind::Unclear),
        StatusCode::NOT_IMPLEMENTED => error(ErrorKind::Refused),
        // The server may have failed after applying the write.
        s if s.is_server_error() => error(ErrorKind::Unclear),
        _ => error(ErrorKind::Refused),
    }
}

/// Classifies the error of any other call. `timeout_kind` is the kind to use if there was no definite response.
pub(crate) fn classify(op: &'static str, key: &str, e: &Error, timeout_kind: ErrorKind) -> BucketError {
    let failure = Failure::of(e);
    if op == "list" && failure.symptoms.has(Symptom::NoObject) {
        let remedy = "the store took the bucket's name for an object's: remove the bucket's name from storage.endpoint";
        return BucketError::refused(op, key, format_args!("{remedy} ({})", failure.text));
    }
    let kind = match e {
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } if failure.is_transient() => {
            ErrorKind::Unavailable
        }
        Error::PermissionDenied { .. }
        | Error::Unauthenticated { .. }
        | Error::NotFound { .. }
        | Error::InvalidPath { .. } => ErrorKind::Refused,
        Error::NotImplemented { .. } | Error::NotSupported { .. } | Error::UnknownConfigurationKey { .. } => {
            ErrorKind::Refused
        }
        _ => return failure.classify(op, key, timeout_kind),
    };
    BucketError::new(kind, op, key, failure.explain())
}

/// Whether the store responded with 429 Too Many Requests.
pub(crate) fn is_throttled(error: &BucketError) -> bool {
    Symptoms::of(&error.reason).has(Symptom::Throttled)
}

/// Whether the request timed out, or its connection to the store failed.
pub(crate) fn is_silence(error: &BucketError) -> bool {
    let symptoms = Symptoms::of(&error.reason);
    symptoms.has(Symptom::Transport) && !symptoms.has_any(&[Symptom::ErrorResponse, Symptom::NoCredentials])
}

/// Whether the store responded with 501, as those without conditional writes do.
pub(crate) fn is_not_implemented(error: &BucketError) -> bool {
    Symptoms::of(&error.reason).has(Symptom::NotImplemented)
}

/// Whether the store accepted the credentials, and denied them this request for lack of a permission.
pub(crate) fn is_denied(error: &BucketError) -> bool {
    let symptoms = Symptoms::of(&error.reason);
    error.kind == ErrorKind::Refused && symptoms.has(Symptom::AccessDenied) && !symptoms.has_any(&OTHER_DENIALS)
}

pub(super) fn no_object(text: &str) -> bool {
    Symptoms::of(text).has(Symptom::NoObject)
}

/// Whether the body of a 404 comes from an object store, and not from a proxy in front of it.
pub(super) fn is_stores_404(body: &str) -> bool {
    Symptoms::of(body).has_any(&[Symptom::NoObject, Symptom::NoBucket, Symptom::NoResource])
}

/// Whether the body of an error response reports throttling.
pub(super) fn has_throttling_code(body: &str) -> bool {
    Symptoms::of(body).has(Symptom::ThrottlingCode)
}

/// What is known about a failed call.
pub(super) struct Failure {
    /// Only quoted in messages.
    text: String,
    symptoms: Symptoms,
    /// The error's kind, if the call was not sent because it had no credentials.
    credentials: Option<ErrorKind>,
}

impl Failure {
    pub(super) fn of(error: &(dyn std::error::Error + 'static)) -> Self {
        Self { credentials: credentials::failure_kind(error), ..Self::of_text(chain(error)) }
    }

    /// An error response to a request that did not go through `object_store`.
    pub(super) fn of_response(status: StatusCode, body: &str) -> Self {
        Self::of_text(format!("status code: {status}: {body}"))
    }

    fn of_text(text: String) -> Self {
        Self { symptoms: Symptoms::of(&text), text, credentials: None }
    }

    /// [`classify`] for an error whose type does not show its kind.
    pub(super) fn classify(&self, op: &'static str, key: &str, timeout_kind: ErrorKind) -> BucketError {
        let has = |symptom| self.symptoms.has(symptom);
        let permanent = (has(Symptom::ClientError) && !self.is_transient()) || has(Symptom::BareRedirect);
        let kind = self.credentials.unwrap_or(if permanent { ErrorKind::Refused } else { timeout_kind });
        BucketError::new(kind, op, key, self.explain())
    }

    /// Whether a 4xx response is transient, as for credentials that are being replaced or a request that arrived too
    /// slowly.
    fn is_transient(&self) -> bool {
        self.symptoms.has_any(&[
            Symptom::TokenExpired,
            Symptom::CorruptedInTransit,
            Symptom::BodyTimeout,
            Symptom::Throttled,
            Symptom::ThrottlingCode,
            Symptom::OtherTransient,
        ])
    }

    /// Prefixes the remedy, for errors that have a common one.
    fn explain(&self) -> String {
        let text = &self.text;
        let has = |symptom| self.symptoms.has(symptom);
        if has(Symptom::Foreign404) {
            let received = text.replacen(&format!("{}: ", StatusCode::BAD_GATEWAY), "", 1);
            return format!("the store is down behind a proxy, or storage.endpoint is wrong ({received})");
        }

        let remedy = if has(Symptom::NoBucket) {
            "the bucket does not exist: create it, or correct storage.bucket_name"
        } else if has(Symptom::UntrustedCertificate) {
            "the server's certificate is not trusted: add it, or its CA if it is not marked as a CA itself, to \
             SSL_CERT_FILE or, for S3, to AWS_CA_BUNDLE"
        } else if has(Symptom::NotTls) {
            "the server does not speak TLS: correct the port in storage.endpoint, or use http:// with storage.allow_http"
        } else if has(Symptom::NetworkRule) {
            "a network rule refuses this machine: allow it in the storage account's firewall, or use its private endpoint"
        } else if has(Symptom::AccountKeysOff) {
            "the storage account does not accept account keys: use a managed or workload identity, or allow shared key access"
        } else if has(Symptom::ScopeMissing) {
            "the VM's access scopes do not allow this: give it the scope cloud-platform or storage-rw"
        } else if has(Symptom::KmsKeyDenied) {
            "the bucket's KMS key cannot be used: enable it, and let the project's Cloud Storage service agent encrypt and \
             decrypt with it"
        } else if has(Symptom::Retained) {
            "the bucket has a retention policy or a hold, and netsy must replace and delete objects: use a bucket without"
        } else if has(Symptom::ExplicitDeny) {
            "a policy denies this explicitly, so no grant helps: meet its conditions, such as storage.encryption, or change it"
        } else if has(Symptom::ClockSkew) {
            "this machine's clock is wrong: set it"
        } else if has(Symptom::WrongKeys) {
            "the credentials are wrong for this store: check them, and storage.region"
        } else if has(Symptom::AzureAuthenticationFailed) {
            "Azure rejected the credentials: check the account key or the SAS token's expiry, and this machine's clock"
        } else if has(Symptom::BlobLocked) {
            "the blob has a lease, a legal hold or an immutability policy: remove it"
        } else if has(Symptom::NoAccessTiers) {
            "this Azure account has no access tiers: set storage.class to \"PREMIUM\""
        } else if has(Symptom::ObjectLock) && has(Symptom::ContentMd5) {
            "Object Lock requires upload checksums: set AWS_CHECKSUM_ALGORITHM=sha256"
        } else if has(Symptom::NotImplemented) {
            "the store does not implement this request: netsy needs conditional writes (If-None-Match and If-Match)"
        } else if has(Symptom::TokenExpired) {
            "the store rejected the token: it has expired, was revoked, or is of another tenant"
        } else if has(Symptom::AccessDenied) && self.credentials.is_none() {
            "the credentials lack the permission: reading, writing, listing and deleting objects are needed"
        } else if has(Symptom::MetadataService) {
            "no credentials in the environment, in a profile or from the machine's metadata service: provide them"
        } else if has(Symptom::PermanentRedirect) || has(Symptom::BareRedirect) {
            let region = element(text, "Region").map(|region| format!(" to {region:?}")).unwrap_or_default();
            return format!("the bucket is in another region: correct storage.region{region} ({text})");
        } else {
            return text.clone();
        };
        format!("{remedy} ({text})")
    }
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
    // For this code, Azure's detail names the token's tenant. For others, it echoes the signature.
    let detail = (element(body, "Code") == Some("InvalidAuthenticationInfo")).then_some("AuthenticationErrorDetail");
    let quote = |name: &str| Some(format!("<{name}>{}</{name}>", element(body, name)?));
    let mut quoted = if body.contains("<Error") {
        format!("<Error>{}</Error>", QUOTED_ELEMENTS.into_iter().chain(detail).filter_map(quote).collect::<String>())
    } else {
        body.to_owned()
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
        let explained = Failure::of_text(quoted).explain();
        assert!(explained.starts_with("the credentials are wrong"), "the remedy survives redaction");
    }

    #[test]
    fn a_key_that_reads_like_a_credential_failure_does_not_change_the_kind() {
        let body = "<Error><Code>InvalidRequest</Code><Key>cannot obtain credentials</Key></Error>";
        let error = Failure::of_response(StatusCode::BAD_REQUEST, body).classify("get", "k", ErrorKind::Unavailable);
        assert_eq!(error.kind, ErrorKind::Refused);
    }

    #[test]
    fn only_the_code_for_a_missing_permission_blames_one_whatever_names_the_error_quotes() {
        for (code, message, remedy) in [
            ("AccessDenied", "Access Denied", "the credentials lack"),
            ("AuthorizationPermissionMismatch", "", "the credentials lack"),
            ("AuthorizationFailure", "", "a network rule"),
            ("KeyBasedAuthenticationNotPermitted", "", "the storage account does not"),
            ("AccessDenied", "Provided scope(s) are not authorized", "the VM's"),
            ("AccessDenied", "Permission denied on Cloud KMS key", "the bucket's KMS key"),
            ("AccessDenied", "no s3:PutObject with an explicit deny", "a policy denies"),
            ("RetentionPolicyNotMet", "", "the bucket has a retention"),
            ("AccountProblem", "", "status code"),
        ] {
            for key in ["k", "AccessDenied", "SlowDown", "ExpiredToken", "explicit deny", "status code: 501"] {
                let body = format!("<Error><Code>{code}</Code><Message>{message}</Message><Key>{key}</Key></Error>");
                let error =
                    Failure::of_response(StatusCode::FORBIDDEN, &body).classify("get", key, ErrorKind::Unavailable);
                assert!(error.kind == ErrorKind::Refused && error.reason.starts_with(remedy), "{error}");
                assert_eq!(is_denied(&error), remedy == "the credentials lack", "{error}");
            }
        }
    }

    #[test]
    fn other_bodies_are_quoted_verbatim_up_to_a_limit() {
        assert_eq!(redacted("{\"error\":\"invalid_grant\"}"), "{\"error\":\"invalid_grant\"}");
        assert_eq!(redacted(""), "");
        let long = redacted(&"é".repeat(QUOTED_BYTES_MAX));
        assert_eq!(long.len(), QUOTED_BYTES_MAX);
    }
}
