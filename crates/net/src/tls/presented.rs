//! What a verified client certificate says about its holder.

use crate::identity::{Identity, SCHEME};
use rustls::pki_types::CertificateDer;
use rustls::{CertificateError, Error};
use std::io;
use x509_parser::asn1_rs::Tag;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

/// The holder of a verified client certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Presented {
    /// It has a `netsy://` identity of this cluster.
    Netsy(Identity),
    /// It is only signed by a trusted CA.
    Plain {
        /// The subject's common name; empty if it has none.
        common_name: String,
    },
}

impl Presented {
    pub(super) fn plain(certificate: &CertificateDer<'_>) -> io::Result<Self> {
        Ok(Self::Plain { common_name: common_name(certificate).map_err(io::Error::other)? })
    }
}

pub(super) fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Error> {
    let parsed = x509_parser::parse_x509_certificate(certificate);
    parsed.map(|(_, parsed)| parsed).map_err(|_| CertificateError::BadEncoding.into())
}

/// Of several common names the last counts, as in etcd.
pub(super) fn common_name(certificate: &CertificateDer<'_>) -> Result<String, Error> {
    let parsed = parse(certificate)?;
    let Some(name) = parsed.subject().iter_common_name().last() else { return Ok(String::new()) };
    let bytes = name.as_slice();
    let text = match name.attr_value().tag() {
        // Issuers mean Latin-1 by it.
        Tag::TeletexString => Some(bytes.iter().copied().map(char::from).collect()),
        Tag::BmpString => match bytes.as_chunks() {
            (units, []) => {
                let units = units.strip_suffix(&[[0, 0]]).unwrap_or(units);
                units.iter().map(|unit| char::from_u32(u16::from_be_bytes(*unit).into())).collect()
            }
            _ => None,
        },
        _ => name.as_str().ok().map(str::to_owned),
    };
    text.ok_or_else(|| CertificateError::BadEncoding.into())
}

/// Whether the certificate has a `netsy://` URI, valid or not. Such a certificate is never accepted as a plain one, so
/// that another cluster's identity stays refused.
pub(super) fn claims_identity(certificate: &CertificateDer<'_>) -> bool {
    let Ok(parsed) = parse(certificate) else { return true };
    let Ok(extension) = parsed.subject_alternative_name() else { return true };
    let mut names = extension.iter().flat_map(|extension| &extension.value.general_names);
    names.any(|name| matches!(name, GeneralName::URI(uri) if uri.starts_with(SCHEME)))
}
