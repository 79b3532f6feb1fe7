//! Reads certificate and key files.

use super::private_key::private_key;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use thiserror::Error;

/// Certificates and keys are a few KiB, so a larger file is the wrong file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The paths of a node's certificates and keys, all in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// `NETSY_TLS_CA_CERT`: one CA certificate, or several during a rotation.
    pub ca_cert: PathBuf,
    /// `NETSY_TLS_SERVER_CERT`: presented to clients and to peers that connect to this node.
    pub server_cert: PathBuf,
    /// `NETSY_TLS_SERVER_KEY`
    pub server_key: PathBuf,
    /// `NETSY_TLS_CLIENT_CERT`: presented to the peers that this node dials.
    pub client_cert: PathBuf,
    /// `NETSY_TLS_CLIENT_KEY`
    pub client_key: PathBuf,
}

/// Why TLS cannot be set up from these files.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{}: {why}", path.display())]
pub struct TlsError {
    /// The offending file.
    pub path: PathBuf,
    /// What is wrong with it.
    pub why: String,
}

impl TlsError {
    pub(super) fn new(path: &Path, why: impl ToString) -> Self {
        Self { path: path.to_path_buf(), why: why.to_string() }
    }
}

/// The contents of the files, which a reload compares to detect changes.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Contents {
    pub(super) ca_cert: Vec<u8>,
    pub(super) server_cert: Vec<u8>,
    pub(super) server_key: Vec<u8>,
    pub(super) client_cert: Vec<u8>,
    pub(super) client_key: Vec<u8>,
    pub(super) plain_ca: Option<Vec<u8>>,
}

impl Contents {
    pub(super) fn read(files: &TlsFiles, plain_ca: Option<&Path>) -> Result<Self, TlsError> {
        Ok(Self {
            ca_cert: read(&files.ca_cert)?,
            server_cert: read(&files.server_cert)?,
            server_key: read(&files.server_key)?,
            client_cert: read(&files.client_cert)?,
            client_key: read(&files.client_key)?,
            plain_ca: plain_ca.map(read).transpose()?,
        })
    }
}

pub(super) fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    Ok(normalize_pem(&read_bytes(path, FILE_BYTES_MAX)?).into_bytes())
}

pub(super) fn read_bytes(path: &Path, bytes_max: u64) -> Result<Vec<u8>, TlsError> {
    let failed = |error: io::Error| TlsError::new(path, error);
    let mut bytes = vec![];
    let file = File::open(path).map_err(failed)?;
    file.take(bytes_max + 1).read_to_end(&mut bytes).map_err(failed)?;
    if bytes.len() as u64 > bytes_max {
        return Err(TlsError::new(path, format!("larger than {bytes_max} bytes: check that this is the right file")));
    }
    Ok(bytes)
}

/// Makes a PEM file that a Windows tool saved readable for PEM parsers.
///
/// PEM is ASCII. Dropping all other bytes removes byte order marks, including those inside a concatenated bundle, and
/// converts UTF-16.
pub fn normalize_pem(file: &[u8]) -> String {
    file.iter().copied().filter(|byte| byte.is_ascii() && *byte != 0).map(char::from).collect()
}

/// Parses all certificates in a file, in order. Fails if there is none.
pub(super) fn certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Vec<_> = CertificateDer::pem_slice_iter(pem)
        .collect::<Result<_, _>>()
        .map_err(|e| TlsError::new(path, PemError::from(e)))?;
    if found.is_empty() {
        return Err(TlsError::new(path, "holds no certificate in PEM (-----BEGIN CERTIFICATE-----)"));
    }
    Ok(found)
}

/// Parses the private key in a file.
pub(super) fn key(path: &Path, pem: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    private_key(pem).map_err(|why| TlsError::new(path, format!("holds no usable private key in PEM: {why}")))
}

/// Why a PEM file cannot be used. It quotes nothing of the file.
#[derive(Debug, Error)]
pub enum PemError {
    #[error("a BEGIN or END line is missing or malformed: restore the file's line breaks")]
    Boundary,
    #[error("{0}")]
    Parser(pem::Error),
    #[error("provide an unencrypted key in PKCS #8, PKCS #1 or SEC 1")]
    NoKey,
}

/// Some of the parser's errors quote a line, which is the whole key if the file has lost its line breaks.
impl From<pem::Error> for PemError {
    fn from(error: pem::Error) -> Self {
        match error {
            pem::Error::MissingSectionEnd { .. } | pem::Error::IllegalSectionStart { .. } => Self::Boundary,
            other => Self::Parser(other),
        }
    }
}
