//! What an error from `object_store`, or the body of a store's error response, reports.

use super::errors::FOREIGN_404;
use super::xml::element;
use crate::credentials::{REJECTED, UNOBTAINABLE};

/// One fact that an error reports. An error can report several.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Symptom {
    /// The store responded with an error, to this request or to the last one before the retry budget was spent.
    ErrorResponse,
    /// The HTTP client got no response, or did not send the request.
    Transport,
    /// Any 4xx status.
    ClientError,
    /// Status 429.
    Throttled,
    /// An error code that means throttling, with any status.
    ThrottlingCode,
    /// Status 501.
    NotImplemented,
    /// The code with which a store denies a request. Only without one of [`OTHER_DENIALS`] does it mean a missing permission.
    AccessDenied,
    /// The request was not sent. Any status and code are those of the credential service.
    NoCredentials,
    ExplicitDeny,
    NetworkRule,
    AccountKeysOff,
    ScopeMissing,
    KmsKeyDenied,
    Retained,
    NoObject,
    NoBucket,
    /// Something else that a store reports with 404.
    NoResource,
    /// A 404 that does not come from an object store.
    Foreign404,
    BlobExists,
    /// The blob has a lease, a legal hold or an immutability policy.
    BlobLocked,
    /// S3's error, with status 400, for a request body that did not arrive in time.
    BodyTimeout,
    /// The upload did not match its checksum and was discarded.
    CorruptedInTransit,
    /// Google's errors, with status 401, for a token that is no longer valid. The next token may work. S3-compatible
    /// stores use other codes for wrong keys, which are permanent errors.
    TokenExpired,
    /// Any other 4xx response that a retry may not get again.
    OtherTransient,
    /// A redirect without a location. S3 sends one if the bucket is in another region, which is a permanent error.
    BareRedirect,
    PermanentRedirect,
    UntrustedCertificate,
    /// The server responded to the TLS handshake with something else.
    NotTls,
    ClockSkew,
    WrongKeys,
    AzureAuthenticationFailed,
    NoAccessTiers,
    ObjectLock,
    ContentMd5,
    /// The failed request went to the machine's metadata service.
    MetadataService,
}

/// Causes of a 403 that granting a permission does not fix.
pub(super) const OTHER_DENIALS: [Symptom; 5] =
    [Symptom::NoCredentials, Symptom::ExplicitDeny, Symptom::ScopeMissing, Symptom::KmsKeyDenied, Symptom::Retained];

type Table = &'static [(Symptom, &'static [&'static str])];

/// By the start of the error's code.
const CODES: Table = &[
    (
        Symptom::ThrottlingCode,
        &[
            "SlowDown",
            "Throttl",
            "RequestThrottled",
            "TooManyRequests",
            "RequestLimitExceeded",
            "BandwidthLimitExceeded",
            "ServerBusy",
        ],
    ),
    (Symptom::AccessDenied, &["AccessDenied", "AuthorizationPermissionMismatch"]),
    (Symptom::NetworkRule, &["AuthorizationFailure", "AuthorizationSourceIPMismatch"]),
    (Symptom::AccountKeysOff, &["KeyBasedAuthenticationNotPermitted"]),
    (Symptom::Retained, &["RetentionPolicyNotMet", "ObjectUnderActiveHold"]),
    (Symptom::NoObject, &["NoSuchKey", "BlobNotFound"]),
    (Symptom::NoResource, &["ResourceNotFound"]),
    (Symptom::NoBucket, &["NoSuchBucket", "ContainerNotFound"]),
    (Symptom::BlobExists, &["BlobAlreadyExists"]),
    (Symptom::BlobLocked, &["LeaseIdMissing", "BlobImmutable"]),
    (Symptom::BodyTimeout, &["RequestTimeout"]),
    (Symptom::CorruptedInTransit, &["BadDigest", "CrcMismatch", "Md5Mismatch", "XAmzContentSHA256Mismatch"]),
    (Symptom::TokenExpired, &["AuthenticationRequired", "InvalidAuthentication"]),
    (Symptom::OtherTransient, &["ExpiredToken", "TokenRefreshRequired"]),
    (Symptom::PermanentRedirect, &["PermanentRedirect"]),
    (Symptom::ClockSkew, &["RequestTimeTooSkewed"]),
    (Symptom::WrongKeys, &["InvalidAccessKeyId", "SignatureDoesNotMatch"]),
    (Symptom::AzureAuthenticationFailed, &["AuthenticationFailed"]),
    (Symptom::NoAccessTiers, &["AccessTierNotSupported", "BlobAccessTierNotSupported"]),
];

/// By a part of the error's explanation, where one code has several causes.
const EXPLANATIONS: Table = &[
    (Symptom::ExplicitDeny, &["explicit deny"]),
    (Symptom::ScopeMissing, &["scope(s) are not authorized"]),
    (Symptom::KmsKeyDenied, &["Cloud KMS"]),
    (Symptom::Retained, &["retention policy"]),
    (Symptom::NoAccessTiers, &["x-ms-access-tier"]),
    (Symptom::ObjectLock, &["Object Lock"]),
    (Symptom::ContentMd5, &["Content-MD5"]),
];

/// By a part of what is not a store's XML: the words of the libraries, of netsy and of Google's JSON.
const REMARKS: Table = &[
    (Symptom::ThrottlingCode, &["\"rateLimitExceeded\""]),
    (Symptom::NoCredentials, &[REJECTED, UNOBTAINABLE]),
    (Symptom::ErrorResponse, &["status code: ", "its last response was 4", "its last response was 5"]),
    (Symptom::Transport, &["HTTP error: "]),
    (Symptom::Foreign404, &[FOREIGN_404]),
    (Symptom::BareRedirect, &["incorrectly configured region"]),
    (Symptom::UntrustedCertificate, &["UnknownIssuer", "CaUsedAsEndEntity"]),
    (Symptom::NotTls, &["InvalidContentType"]),
    (Symptom::MetadataService, &["169.254.169.254", "metadata.google.internal"]),
];

/// All the symptoms of one error.
pub(super) struct Symptoms(Vec<Symptom>);

impl Symptoms {
    /// The only code that reads the text of a store's error. `object_store` keeps a response's status and error code in
    /// private types, and the released [`BucketError`](crate::bucket::BucketError) has no field for them.
    pub(super) fn of(text: &str) -> Self {
        let (remarks, xml) = text.split_at(text.find("<Error").or_else(|| text.find("<Code>")).unwrap_or(text.len()));
        let status = remarks.split_once("status code: ").and_then(|(_, rest)| rest.get(..3)?.parse::<u16>().ok());
        let code = element(xml, "Code").unwrap_or_default().trim();
        let explanation: String = ["Message", "Details", "HeaderName"].iter().filter_map(|n| element(xml, n)).collect();

        let mut found = vec![];
        let mut add = |table: Table, shows: &dyn Fn(&str) -> bool| {
            found.extend(table.iter().filter(|(_, all)| all.iter().any(|one| shows(one))).map(|(symptom, _)| *symptom));
        };
        add(CODES, &|start| code.starts_with(start));
        add(EXPLANATIONS, &|part| explanation.contains(part));
        add(REMARKS, &|part| remarks.contains(part));
        let others = [
            (Symptom::ClientError, matches!(status, Some(400..=499))),
            (Symptom::OtherTransient, status == Some(408)),
            (Symptom::Throttled, status == Some(429)),
            (Symptom::NotImplemented, status == Some(501)),
            (Symptom::ThrottlingCode, code.ends_with("RateLimitExceeded")),
        ];
        found.extend(others.into_iter().filter_map(|(symptom, applies)| applies.then_some(symptom)));
        Self(found)
    }

    pub(super) fn has(&self, symptom: Symptom) -> bool {
        self.0.contains(&symptom)
    }

    pub(super) fn has_any(&self, symptoms: &[Symptom]) -> bool {
        symptoms.iter().any(|symptom| self.has(*symptom))
    }
}
