//! Why a certificate chain with genuine signatures is refused.

use super::subtrees::SubtreesError;
use thiserror::Error;
use x509_parser::certificate::X509Certificate;
use x509_parser::time::ASN1Time;

#[derive(Debug, Error)]
#[error("the certificate {subject:?} {fault}")]
pub(super) struct ChainError {
    subject: String,
    fault: Fault,
}

/// What is wrong with one certificate. Each message continues a sentence about it.
#[derive(Debug, Error)]
pub(super) enum Fault {
    #[error("expired on {0}: replace it")]
    Expired(ASN1Time),
    #[error("is not valid before {0}: check the clocks")]
    NotYetValid(ASN1Time),
    #[error("has a negative serial number: issue it again")]
    NegativeSerial,
    #[error("has the extension {oid}, which is repeated, malformed, or critical and not supported: issue it without")]
    Extension { oid: String },
    #[error("is not a CA: issue it with basicConstraints=CA:TRUE")]
    NotCa,
    #[error("may not sign certificates: add keyCertSign to its key usage")]
    MayNotSign,
    #[error("allows {max} CAs below it, not {below}: shorten the chain")]
    PathTooLong { max: u32, below: usize },
    #[error("has another purpose: add {needed} to its extended key usage")]
    OtherPurpose { needed: &'static str },
    #[error("has name constraints that cannot be read, because {0}: issue it again")]
    NameConstraints(SubtreesError),
    #[error("names {name}, which the certificate {ca:?} does not allow: issue it without that name")]
    NameNotAllowed { name: String, ca: String },
    #[error("lacks a certificate policy that its chain requires: issue it with one")]
    LacksPolicy,
    #[error("maps anyPolicy: issue it without that mapping")]
    MapsAnyPolicy,
}

impl Fault {
    pub(super) fn of(self, certificate: &X509Certificate<'_>) -> ChainError {
        ChainError { subject: certificate.subject().to_string(), fault: self }
    }
}
