//! TLS with etcd's rules, and plain certificates beside netsy's identities.

use crate::support;

use netsy_net::tls::{
    Allowed, EtcdTls, EtcdTlsConfig, KeyPairFiles, OperatorTls, PeerTls, Presented, Protocols, Reload, Side, TlsStore,
    TlsVersion,
};
use netsy_net::{Socket, Stream};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyIdMethod, KeyPair, RevokedCertParams, SanType, date_time_ymd,
};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};

struct Ca {
    directory: tempfile::TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl Ca {
    /// All have the same name, so that only their signatures tell them apart.
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let directory = tempfile::tempdir().unwrap();
        let key = KeyPair::generate().unwrap();
        std::fs::write(directory.path().join("ca.crt"), params.self_signed(&key).unwrap().pem()).unwrap();
        Self { directory, issuer: Issuer::new(params, key) }
    }

    fn cert(&self) -> PathBuf {
        self.directory.path().join("ca.crt")
    }

    fn issue(&self, name: &str, hosts: &[&str]) -> KeyPairFiles {
        self.issue_with(name, hosts, |_| {})
    }

    /// The name is also the serial number.
    fn issue_with(&self, name: &str, hosts: &[&str], change: impl FnOnce(&mut CertificateParams)) -> KeyPairFiles {
        let mut params = CertificateParams::new(hosts.iter().map(|host| host.to_string()).collect::<Vec<_>>()).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.serial_number = Some(name.as_bytes().to_vec().into());
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let path = |ending| self.directory.path().join(name).with_extension(ending);
        std::fs::write(path("crt"), params.signed_by(&key, &self.issuer).unwrap().pem()).unwrap();
        std::fs::write(path("key"), key.serialize_pem()).unwrap();
        KeyPairFiles { cert: path("crt"), key: path("key") }
    }

    /// Writes a list whose next update is long overdue.
    fn revoke(&self, name: &str) -> PathBuf {
        let revoked = RevokedCertParams {
            serial_number: name.as_bytes().to_vec().into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2020, 2, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let path = self.directory.path().join("revoked.crl");
        std::fs::write(&path, list.signed_by(&self.issuer).unwrap().der()).unwrap();
        path
    }

    /// A side that requires this CA's certificates.
    fn config(&self, side: Side) -> EtcdTlsConfig {
        let mut config = EtcdTlsConfig::new(side, self.issue("server", &["localhost", "127.0.0.1"]));
        config.trusted_ca = Some(self.cert());
        config.identifies = true;
        config
    }
}

async fn pair() -> (Stream, Stream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    (Stream::Tcp(client), Stream::Tcp(listener.accept().await.unwrap().0))
}

/// What the server makes of a client that presents `own`.
async fn accepted<T>(
    accept: impl AsyncFnOnce(Stream) -> io::Result<(Socket, T)>,
    own: Option<&KeyPairFiles>,
) -> Result<T, String> {
    let client = OperatorTls::load_by_host(None, own).unwrap();
    let (outgoing, incoming) = pair().await;
    let (_client, accepted) = tokio::join!(client.handshake("localhost", outgoing), accept(incoming));
    accepted.map(|(_, presented)| presented).map_err(|e| e.to_string())
}

async fn name_of(server: &EtcdTls, own: &KeyPairFiles) -> Result<String, String> {
    match accepted(async |stream| server.accept(stream).await, Some(own)).await? {
        Some(Presented::Plain { common_name }) => Ok(common_name),
        other => panic!("{other:?}"),
    }
}

async fn connects(client: &EtcdTls, host: &str, server: &EtcdTls) -> bool {
    let (outgoing, incoming) = pair().await;
    let (connected, accepted) = tokio::join!(client.connect(host, outgoing), server.accept(incoming));
    connected.is_ok() && accepted.is_ok()
}

#[tokio::test]
async fn a_trusted_ca_requires_a_certificate_and_client_cert_auth_names_the_user() {
    let ca = Ca::new();
    let mut config = ca.config(Side::Clients);
    let app = ca.issue("app", &[]);
    let server = EtcdTls::load(config.clone()).unwrap();
    assert_eq!(name_of(&server, &app).await.unwrap(), "app");
    let other = Ca::new();
    assert!(name_of(&server, &other.issue("app", &[])).await.is_err());

    config.identifies = false;
    let server = EtcdTls::load(config.clone()).unwrap();
    assert_eq!(accepted(async |stream| server.accept(stream).await, Some(&app)).await, Ok(None));
    assert!(accepted(async |stream| server.accept(stream).await, None).await.is_err());

    config.trusted_ca = None;
    let server = EtcdTls::load(config).unwrap();
    assert_eq!(accepted(async |stream| server.accept(stream).await, None).await, Ok(None));
}

#[tokio::test]
async fn a_certificate_marked_as_a_ca_is_checked_like_any_other() {
    let ca = Ca::new();
    let other = Ca::new();
    let server = EtcdTls::load(ca.config(Side::Clients)).unwrap();
    for is_ca in [IsCa::NoCa, IsCa::Ca(BasicConstraints::Unconstrained)] {
        let issue = |ca: &Ca, change: fn(&mut CertificateParams)| {
            ca.issue_with("app", &[], |params| {
                params.is_ca = is_ca;
                change(params);
            })
        };
        assert_eq!(name_of(&server, &issue(&ca, |_| {})).await.unwrap(), "app");
        assert!(name_of(&server, &issue(&other, |_| {})).await.is_err());
        assert!(name_of(&server, &issue(&ca, |params| params.not_after = date_time_ymd(2020, 1, 1))).await.is_err());
        let for_servers = issue(&ca, |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]);
        assert!(name_of(&server, &for_servers).await.is_err());
    }
}

#[tokio::test]
async fn an_x509_version_1_client_is_accepted_in_both_protocol_versions() {
    let fixture = |name| Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/tls").join(name);
    let client = KeyPairFiles { cert: fixture("v1-client.crt"), key: fixture("v1-client.key") };
    let ca = Ca::new();
    for version in [TlsVersion::V1_2, TlsVersion::V1_3] {
        let mut config = ca.config(Side::Clients);
        config.protocols = Protocols::new(version, version, &[]).unwrap();
        assert!(name_of(&EtcdTls::load(config.clone()).unwrap(), &client).await.is_err());
        config.trusted_ca = Some(fixture("v1-ca.crt"));
        assert_eq!(name_of(&EtcdTls::load(config).unwrap(), &client).await.unwrap(), "legacy");
    }
}

#[tokio::test]
async fn a_changed_revocation_list_applies_and_a_damaged_one_does_not() {
    let ca = Ca::new();
    let mut config = ca.config(Side::Clients);
    let first = ca.issue("first", &[]);
    let second = ca.issue("second", &[]);
    config.crl = Some(ca.revoke("first"));
    let server = EtcdTls::load(config).unwrap();
    assert!(name_of(&server, &first).await.unwrap_err().contains("Revoked"));
    assert!(name_of(&server, &second).await.is_ok());
    assert_eq!(server.reload(), Reload::Unchanged);
    let list = ca.revoke("second");
    assert_eq!(server.reload(), Reload::Replaced);
    std::fs::write(list, "damaged").unwrap();
    assert!(matches!(server.reload(), Reload::Rejected(_)));
    assert!(name_of(&server, &second).await.is_err());
}

#[tokio::test]
async fn allowed_names_apply_in_both_directions() {
    let ca = Ca::new();
    let peer = |name, hosts: &[&str], allowed| {
        let mut config = ca.config(Side::Peers);
        config.server = ca.issue(name, &[hosts, &["127.0.0.1"]].concat());
        config.allowed = allowed;
        EtcdTls::load(config).unwrap()
    };
    let good = peer("good", &["good.test"], Allowed::Any);
    let bad = peer("bad", &[], Allowed::Any);
    for allowed in [Allowed::CommonNames(vec!["good".into()]), Allowed::Hosts(vec!["good.test".into()])] {
        let strict = peer("strict", &[], allowed);
        assert!(connects(&good, "127.0.0.1", &strict).await && connects(&strict, "127.0.0.1", &good).await);
        assert!(!connects(&bad, "127.0.0.1", &strict).await && !connects(&strict, "127.0.0.1", &bad).await);
    }
    assert!(!connects(&good, "other.test", &good).await, "the host in the URL is verified");
}

#[tokio::test]
async fn a_peer_must_connect_from_an_address_in_its_certificate() {
    let ca = Ca::new();
    let mut config = ca.config(Side::Peers);
    let server = EtcdTls::load(config.clone()).unwrap();
    for hosts in [&[][..], &["127.0.0.1"], &["localhost", "127.0.0.9"]] {
        assert!(name_of(&server, &ca.issue("peer", hosts)).await.is_ok(), "{hosts:?}");
    }
    let elsewhere = ca.issue("peer", &["127.0.0.9"]);
    assert!(name_of(&server, &elsewhere).await.unwrap_err().contains("does not name 127.0.0.1"));
    config.checks_remote_address = false;
    assert!(name_of(&EtcdTls::load(config).unwrap(), &elsewhere).await.is_ok());
}

#[tokio::test]
async fn a_wildcard_admits_a_peer_by_the_host_at_which_it_is_dialed() {
    let ca = Ca::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let server = EtcdTls::load(ca.config(Side::Peers)).unwrap();
    let (listeners, tls) = PeerTls::by_url(vec![(listener.into(), true)], Some(server)).unwrap();
    let node = support::Setup::new("n1").start_on(listeners, Some(tls));

    // The resolver reads 127.1 as 127.0.0.1, so that address has a second name without any DNS record.
    let mut config = ca.config(Side::Peers);
    config.outgoing = Some(ca.issue("peer", &["*.1"]));
    let (_, peer) = PeerTls::by_url(vec![], Some(EtcdTls::load(config).unwrap())).unwrap();
    let is_admitted = async || netsy_peer::probe(Some(&peer), &url, Duration::from_secs(60)).await.is_ok();
    assert!(!is_admitted().await);
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let second_name = format!("https://127.1:{}", silent.local_addr().unwrap().port());
    node.peers.set_addresses([(support::node_id("n2"), second_name)]);
    assert!(is_admitted().await);
}

#[tokio::test]
async fn members_without_a_common_version_or_suite_do_not_connect() {
    let ca = Ca::new();
    let peer = |version, suites: &[&str]| {
        let mut config = ca.config(Side::Peers);
        let suites: Vec<_> = suites.iter().map(|suite| suite.to_string()).collect();
        config.protocols = Protocols::new(version, version, &suites).unwrap();
        EtcdTls::load(config).unwrap()
    };
    let server = peer(TlsVersion::V1_2, &["TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"]);
    assert!(connects(&peer(TlsVersion::V1_2, &[]), "localhost", &server).await);
    assert!(!connects(&peer(TlsVersion::V1_3, &[]), "localhost", &server).await);
    assert!(
        !connects(&peer(TlsVersion::V1_2, &["TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"]), "localhost", &server).await
    );
}

#[test]
fn a_mismatched_key_or_a_restriction_without_a_ca_does_not_load() {
    let ca = Ca::new();
    let mut config = ca.config(Side::Clients);
    config.trusted_ca = None;
    assert!(EtcdTls::load(config).is_err_and(|error| error.why.contains("without a CA")));
    let mut config = ca.config(Side::Clients);
    config.server.key = ca.issue("other", &[]).key;
    assert!(EtcdTls::load(config).is_err_and(|error| error.why.contains("is not the key of")));
}

#[tokio::test]
async fn the_ca_of_plain_clients_cannot_issue_identities() {
    let cluster = support::pki::Ca::new();
    let clients = Ca::new();
    let directory = tempfile::tempdir().unwrap();
    let files = cluster.write(directory.path(), &support::pki::Leaf::of("netsy://test/peer/a"));
    let node = KeyPairFiles { cert: files.server_cert.clone(), key: files.server_key.clone() };
    let load = |ca| TlsStore::load_with_plain_ca(files.clone(), "test", &support::node_id("a"), ca).unwrap().clients();
    let strict = load(None);
    let lenient = load(Some(clients.cert()));
    let plain = clients.issue("app", &[]);
    let operator = clients.issue_with("operator", &[], |params| {
        params.subject_alt_names.push(SanType::URI("netsy://test/operator/me".try_into().unwrap()));
    });

    assert!(accepted(async |stream| strict.handshake(stream).await, Some(&plain)).await.is_err());
    let of = async |own| accepted(async |stream| lenient.handshake(stream).await, own).await;
    assert_eq!(of(Some(&plain)).await, Ok(Presented::Plain { common_name: "app".into() }));
    assert!(matches!(of(Some(&node)).await, Ok(Presented::Netsy(_))));
    assert!(of(Some(&operator)).await.is_err());
    assert!(of(None).await.is_err());
}
