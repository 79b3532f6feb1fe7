//! The CAs of netsy's identities. webpki trusts a CA for ever, so its expiry is enforced here.

use super::files::{TlsError, certificates};
use super::material::{Use, earliest_expiry};
use super::provider::provider;
use super::verify::refused;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, Error, RootCertStore};
use std::path::Path;
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct Authorities {
    pub(super) roots: Arc<RootCertStore>,
    /// When each of `roots` expires, in seconds of Unix time.
    ends: Vec<i64>,
}

impl Authorities {
    pub(super) fn parse(path: &Path, pem: &[u8]) -> Result<Arc<Self>, TlsError> {
        let mut roots = RootCertStore::empty();
        let mut ends = vec![];
        for certificate in certificates(path, pem)? {
            ends.push(earliest_expiry(path, std::slice::from_ref(&certificate))?);
            roots.add(certificate).map_err(|e| TlsError::new(path, e))?;
        }
        Ok(Arc::new(Self { roots: Arc::new(roots), ends }))
    }

    pub(super) fn earliest_expiry(&self) -> i64 {
        self.ends.iter().copied().min().unwrap_or(i64::MAX)
    }

    /// Refuses a chain that is valid under [`roots`](Self::roots) only through a CA that has expired.
    pub(super) fn check_unexpired(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: Use,
        now: UnixTime,
    ) -> Result<(), Error> {
        let is_current = |end: i64| now.as_secs() as i64 <= end;
        if is_current(self.earliest_expiry()) {
            return Ok(());
        }
        let roots = self.roots.roots.iter().zip(&self.ends);
        let current: Vec<_> = roots.filter(|(_, end)| is_current(**end)).map(|(root, _)| root.clone()).collect();
        let purpose = match usage {
            Use::Client => webpki::KeyUsage::client_auth(),
            Use::Server => webpki::KeyUsage::server_auth(),
        };
        let algorithms = provider().signature_verification_algorithms.all;
        let leaf = webpki::EndEntityCert::try_from(leaf).map_err(|_| CertificateError::BadEncoding)?;
        let verified = leaf.verify_for_usage(algorithms, &current, intermediates, now, purpose, None, None).map(drop);
        verified.map_err(|_| refused("the certificate's CA has expired: issue a certificate from a current CA"))
    }
}
