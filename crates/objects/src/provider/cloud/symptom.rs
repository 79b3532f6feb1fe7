//! What an error from `object_store`, or the body of a store's error response, reports.

use super::errors::FOREIGN_404;

/// One fact that an error reports. An error can report several.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Symptom {
    /// Any 4xx status.
    ClientError,
    /// Status 429.
    Throttled,
    /// An error code that means throttling, with any status.
    ThrottlingCode,
    /// Status 501.
    NotImplemented,
    AccessDenied,
    NoObject,
    NoBucket,
    /// Something else that a store reports with 404, such as a multipart upload.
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
    ClockSkew,
    WrongKeys,
    AzureAuthenticationFailed,
    NoAccessTiers,
    ObjectLock,
    ContentMd5,
    /// The failed request went to the machine's metadata service.
    MetadataService,
}

/// The substrings of which any one shows a symptom.
const MARKERS: &[(Symptom, &[&str])] = &[
    (Symptom::ClientError, &["status code: 4"]),
    (Symptom::Throttled, &["status code: 429"]),
    (
        Symptom::ThrottlingCode,
        &[
            "<Code>SlowDown",
            "<Code>Throttl",
            "<Code>RequestThrottled",
            "<Code>TooManyRequests",
            "<Code>RequestLimitExceeded",
            "<Code>BandwidthLimitExceeded",
            "<Code>ServerBusy",
            "RateLimitExceeded</Code>",
            "\"rateLimitExceeded\"",
        ],
    ),
    (Symptom::NotImplemented, &["status code: 501"]),
    (Symptom::AccessDenied, &["AccessDenied", "status code: 403"]),
    (Symptom::NoObject, &["<Code>NoSuchKey</Code>", "<Code>BlobNotFound</Code>"]),
    (Symptom::NoBucket, &["<Code>NoSuchBucket</Code>", "<Code>ContainerNotFound</Code>"]),
    (Symptom::NoResource, &["<Code>NoSuchUpload</Code>", "<Code>ResourceNotFound</Code>"]),
    (Symptom::Foreign404, &[FOREIGN_404]),
    (Symptom::BlobExists, &["BlobAlreadyExists"]),
    (Symptom::BlobLocked, &["<Code>LeaseIdMissing", "<Code>BlobImmutable"]),
    (Symptom::BodyTimeout, &["RequestTimeout"]),
    (Symptom::CorruptedInTransit, &["BadDigest", "CrcMismatch", "Md5Mismatch", "XAmzContentSHA256Mismatch"]),
    (Symptom::TokenExpired, &["AuthenticationRequired", "InvalidAuthentication"]),
    (Symptom::OtherTransient, &["ExpiredToken", "TokenRefreshRequired", "SlowDown", "status code: 408"]),
    (Symptom::BareRedirect, &["incorrectly configured region"]),
    (Symptom::PermanentRedirect, &["PermanentRedirect"]),
    (Symptom::UntrustedCertificate, &["UnknownIssuer", "CaUsedAsEndEntity"]),
    (Symptom::ClockSkew, &["RequestTimeTooSkewed"]),
    (Symptom::WrongKeys, &["InvalidAccessKeyId", "SignatureDoesNotMatch"]),
    (Symptom::AzureAuthenticationFailed, &["AuthenticationFailed"]),
    (Symptom::NoAccessTiers, &["AccessTierNotSupported", "x-ms-access-tier"]),
    (Symptom::ObjectLock, &["Object Lock"]),
    (Symptom::ContentMd5, &["Content-MD5"]),
    (Symptom::MetadataService, &["169.254.169.254", "metadata.google.internal"]),
];

/// All the symptoms of one error.
pub(super) struct Symptoms(Vec<Symptom>);

impl Symptoms {
    /// The only code that reads the text of a store's error. `object_store` keeps a response's status and error code in
    /// private types, and the released [`StoreError`](crate::bucket::StoreError) has no field for them.
    pub(super) fn of(text: &str) -> Self {
        let shown = MARKERS.iter().filter(|(_, markers)| markers.iter().any(|marker| text.contains(marker)));
        Self(shown.map(|(symptom, _)| *symptom).collect())
    }

    pub(super) fn has(&self, symptom: Symptom) -> bool {
        self.0.contains(&symptom)
    }

    pub(super) fn has_any(&self, symptoms: &[Symptom]) -> bool {
        symptoms.iter().any(|symptom| self.has(*symptom))
    }
}
