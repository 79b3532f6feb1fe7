//! Certificates for tests.

use netsy_net::Identity;
use netsy_net::tls::{TlsFiles, TlsStore};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SanType, date_time_ymd,
};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

pub struct Ca {
    issuer: Issuer<'static, KeyPair>,
    pub pem: String,
}

/// The contents of a certificate to issue.
pub struct Leaf {
    pub uris: Vec<String>,
    pub hosts: Vec<String>,
    /// It expires on 1 January of this year.
    pub until: i32,
    /// Delay until it becomes valid; `None`: it has long been valid.
    pub valid_in: Option<Duration>,
    pub usages: Vec<ExtendedKeyUsagePurpose>,
}

impl Leaf {
    pub fn of(identity: &str) -> Self {
        Self {
            uris: vec![identity.to_owned()],
            hosts: vec!["localhost".to_owned(), "127.0.0.1".to_owned()],
            until: 4096,
            valid_in: None,
            usages: vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
        }
    }
}

impl Ca {
    pub fn new() -> Self {
        Self::until(4096)
    }

    /// It expires on 1 January of `year`.
    pub fn until(year: i32) -> Self {
        let mut params = CertificateParams::new(vec![]).expect("valid");
        params.not_after = date_time_ymd(year, 1, 1);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        let key = KeyPair::generate().expect("a key");
        params.distinguished_name.push(DnType::CommonName, format!("test CA {:?}", &key.public_key_raw()[..8]));
        let pem = params.self_signed(&key).expect("signed").pem();
        Self { issuer: Issuer::new(params, key), pem }
    }

    /// Returns a new certificate and its key in PEM format.
    pub fn issue(&self, leaf: &Leaf) -> (String, String) {
        let mut params = CertificateParams::new(leaf.hosts.clone()).expect("valid");
        for uri in &leaf.uris {
            params.subject_alt_names.push(SanType::URI(uri.as_str().try_into().expect("ascii")));
        }
        params.extended_key_usages = leaf.usages.clone();
        if let Some(delay) = leaf.valid_in {
            params.not_before = (SystemTime::now() + delay).into();
        }
        params.not_after = date_time_ymd(leaf.until, 1, 1);
        let key = KeyPair::generate().expect("a key");
        let cert = params.signed_by(&key, &self.issuer).expect("signed");
        (cert.pem(), key.serialize_pem())
    }

    /// Writes a node's files into `dir`, with one certificate for both server and client use.
    pub fn write(&self, dir: &Path, leaf: &Leaf) -> TlsFiles {
        let (cert, key) = self.issue(leaf);
        std::fs::create_dir_all(dir).expect("a directory");
        let write = |name: &str, text: &str| {
            let path = dir.join(name);
            std::fs::write(&path, text).expect("written");
            path
        };
        let ca_cert = write("ca.crt", &self.pem);
        let server_cert = write("node.crt", &cert);
        let server_key = write("node.key", &key);
        TlsFiles { ca_cert, client_cert: server_cert.clone(), client_key: server_key.clone(), server_cert, server_key }
    }

    /// Issues and loads a node's certificates.
    pub fn node(&self, dir: &Path, cluster: &str, name: &str) -> Arc<TlsStore> {
        let id = super::node_id(name);
        let files = self.write(&dir.join(name), &Leaf::of(&Identity::peer(cluster, &id).to_string()));
        TlsStore::load(files, cluster, &id).expect("valid certificates")
    }
}
