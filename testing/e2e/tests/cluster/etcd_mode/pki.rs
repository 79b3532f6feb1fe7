//! Certificates without netsy's identities, as etcd's users have them.

use netsy_e2e::etcdctl::Etcdctl;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer, KeyIdMethod, KeyPair,
    SanType,
};
use std::path::PathBuf;

pub struct Ca {
    directory: tempfile::TempDir,
    issuer: Issuer<'static, KeyPair>,
    expired_cert: String,
}

impl Ca {
    pub fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let (directory, key) = (tempfile::tempdir().unwrap(), KeyPair::generate().unwrap());
        std::fs::write(directory.path().join("ca.crt"), params.self_signed(&key).unwrap().pem()).unwrap();

        let mut expired = params.clone();
        expired.not_after = rcgen::date_time_ymd(2020, 1, 1);
        let expired_cert = expired.self_signed(&key).unwrap().pem();
        Self { directory, issuer: Issuer::new(params, key), expired_cert }
    }

    /// The same CA with an end date in the past, in PEM.
    pub fn expired_cert(&self) -> &str {
        &self.expired_cert
    }

    /// A revocation list that revokes nothing, in PEM.
    pub fn empty_crl(&self) -> String {
        let list = CertificateRevocationListParams {
            this_update: rcgen::date_time_ymd(2020, 1, 1),
            next_update: rcgen::date_time_ymd(4096, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer).unwrap().pem().unwrap()
    }

    pub fn cert(&self) -> PathBuf {
        self.directory.path().join("ca.crt")
    }

    /// A certificate for 127.0.0.1, and its key.
    pub fn issue(&self, common_name: &str) -> (PathBuf, PathBuf) {
        self.issue_with(common_name, 4096, None)
    }

    pub fn issue_expired(&self, common_name: &str) -> (PathBuf, PathBuf) {
        self.issue_with(common_name, 2020, None)
    }

    /// A certificate that ends with the start of this `year`. `identity` is a `netsy://` URI.
    pub fn issue_with(&self, common_name: &str, year: i32, identity: Option<&str>) -> (PathBuf, PathBuf) {
        self.issue_for("127.0.0.1", common_name, year, identity)
    }

    /// The same for another `host`.
    pub fn issue_for(&self, host: &str, common_name: &str, year: i32, identity: Option<&str>) -> (PathBuf, PathBuf) {
        let mut params = CertificateParams::new([host.to_owned()]).unwrap();
        params.subject_alt_names.extend(identity.map(|uri| SanType::URI(uri.try_into().unwrap())));
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        params.distinguished_name.push(DnType::CommonName, common_name);
        let key = KeyPair::generate().unwrap();
        let path = |ending| self.directory.path().join(common_name).with_extension(ending);
        std::fs::write(path("crt"), params.signed_by(&key, &self.issuer).unwrap().pem()).unwrap();
        std::fs::write(path("key"), key.serialize_pem()).unwrap();
        (path("crt"), path("key"))
    }

    /// Mutual TLS for clients (`prefix` is empty) or for peers (`peer-`).
    pub fn flags(&self, prefix: &str) -> Vec<String> {
        let (cert, key) = self.issue("member");
        vec![
            format!("--{prefix}cert-file={}", cert.display()),
            format!("--{prefix}key-file={}", key.display()),
            format!("--{prefix}trusted-ca-file={}", self.cert().display()),
            format!("--{prefix}client-cert-auth"),
        ]
    }

    pub fn etcdctl(&self, endpoints: &str, common_name: &str) -> Etcdctl {
        let (cert, key) = self.issue(common_name);
        Etcdctl::with_tls(endpoints, &self.cert(), &cert, &key)
    }

    /// The flags of netsy's operator commands.
    pub fn options(&self, endpoints: &str, common_name: &str) -> Vec<String> {
        let (cert, key) = self.issue(common_name);
        vec![
            format!("--endpoints={endpoints}"),
            format!("--cacert={}", self.cert().display()),
            format!("--cert={}", cert.display()),
            format!("--key={}", key.display()),
        ]
    }
}
