//! Which certificates are admitted: a matrix of forms at each place of a chain.
//!
//! With `ETCD_BIN` set to an etcd binary, the same clients are also tried on it as the control. It must be built with a
//! current Go: earlier ones lack policy constraints, and let a wildcard pass an excluded name.

use netsy_net::tls::{Allowed, EtcdTls, EtcdTlsConfig, KeyPairFiles, OperatorTls, Presented, Side};
use netsy_net::{Socket, Stream};
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, CustomExtension, DnType, DnValue,
    ExtendedKeyUsagePurpose as Purpose, GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints,
    SanType, date_time_ymd,
};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixStream};

type Change = fn(&mut CertificateParams);

/// A form, and whether etcd admits it in the leaf, in an intermediate CA and in the trusted CA.
const FORMS: &[(&str, Change, [bool; 3])] = &[
    ("plain", |_| {}, [true; 3]),
    ("expired", |p| p.not_after = date_time_ymd(2001, 1, 1), [false; 3]),
    ("not yet valid", |p| p.not_before = date_time_ymd(3000, 1, 1), [false; 3]),
    ("marked as a CA", |p| p.is_ca = IsCa::Ca(BasicConstraints::Unconstrained), [true; 3]),
    ("marked as no CA", |p| p.is_ca = IsCa::ExplicitNoCa, [true, false, false]),
    ("without constraints", |p| p.is_ca = IsCa::NoCa, [true, false, false]),
    ("path length 0", |p| p.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)), [true, true, false]),
    ("path length 1", |p| p.is_ca = IsCa::Ca(BasicConstraints::Constrained(1)), [true; 3]),
    ("only for signatures", |p| p.key_usages = vec![KeyUsagePurpose::DigitalSignature], [true, false, false]),
    ("for clients", |p| p.extended_key_usages = vec![Purpose::ClientAuth], [true; 3]),
    ("for any purpose", |p| p.extended_key_usages = vec![Purpose::Any], [true; 3]),
    ("for servers", |p| p.extended_key_usages = vec![Purpose::ServerAuth], [false; 3]),
    ("an empty list of purposes", |p| extend(p, &[2, 5, 29, 37], false, &[0x30, 0]), [true; 3]),
    ("unknown extension", |p| extend(p, &[1, 2, 3, 4], false, &[5, 0]), [true; 3]),
    ("unknown critical extension", |p| extend(p, &[1, 2, 3, 5], true, &[5, 0]), [false; 3]),
    ("critical policy", |p| extend(p, &[2, 5, 29, 32], true, &[0x30, 6, 0x30, 4, 6, 2, 0x2a, 3]), [true; 3]),
    ("inhibits any policy", |p| extend(p, &[2, 5, 29, 54], true, &[2, 1, 0]), [true; 3]),
    ("requires a policy", |p| extend(p, &[2, 5, 29, 36], true, &[0x30, 3, 0x80, 1, 0]), [false, false, true]),
    ("permits the domain", |p| permit(p, GeneralSubtree::DnsName("ETCD".into())), [true; 3]),
    ("permits a suffix", |p| permit(p, GeneralSubtree::DnsName("cd".into())), [true, false, false]),
    ("permits the network", |p| permit(p, network([10, 0, 0, 0])), [true; 3]),
    ("permits another network", |p| permit(p, network([11, 0, 0, 0])), [true, false, false]),
    ("permits the mailbox", |p| permit(p, GeneralSubtree::Rfc822Name("mail.test".into())), [true; 3]),
    ("permits another mailbox", |p| permit(p, GeneralSubtree::Rfc822Name("b@mail.test".into())), [true, false, false]),
    ("excludes another domain", |p| exclude(p, GeneralSubtree::DnsName("other".into())), [true; 3]),
    ("excludes the domain", |p| exclude(p, GeneralSubtree::DnsName(".etcd".into())), [true, false, false]),
    ("excludes a wildcard's host", |p| exclude(p, GeneralSubtree::DnsName("a.w.etcd".into())), [true, false, false]),
    ("an empty list, excludes another domain", |p| exclude_after_empty_list(p, b"else"), [true; 3]),
    ("an empty list, excludes the domain", |p| exclude_after_empty_list(p, b"etcd"), [true, false, false]),
    ("T61String", |p| name(p, DnValue::TeletexString("app_user".try_into().unwrap())), [true; 3]),
    ("BMPString", |p| name(p, DnValue::BmpString("app_user".try_into().unwrap())), [true; 3]),
];

fn extend(params: &mut CertificateParams, oid: &[u64], critical: bool, der: &[u8]) {
    let mut extension = CustomExtension::from_oid_content(oid, der.to_vec());
    extension.set_criticality(critical);
    params.custom_extensions.push(extension);
}

fn network(address: [u8; 4]) -> GeneralSubtree {
    GeneralSubtree::IpAddress(CidrSubnet::from_v4_prefix(address, 8))
}

fn permit(params: &mut CertificateParams, subtree: GeneralSubtree) {
    params.name_constraints = Some(NameConstraints { permitted_subtrees: vec![subtree], excluded_subtrees: vec![] });
}

fn exclude(params: &mut CertificateParams, subtree: GeneralSubtree) {
    params.name_constraints = Some(NameConstraints { permitted_subtrees: vec![], excluded_subtrees: vec![subtree] });
}

/// rcgen omits an empty list of permitted names.
fn exclude_after_empty_list(params: &mut CertificateParams, domain: &[u8; 4]) {
    extend(params, &[2, 5, 29, 30], true, &[&[0x30, 12, 0xa0, 0, 0xa1, 8, 0x30, 6, 0x82, 4], &domain[..]].concat());
}

fn name(params: &mut CertificateParams, value: DnValue) {
    params.distinguished_name.push(DnType::CommonName, value);
}

/// Issues chains, and collects their roots in one trusted file.
struct Pki {
    directory: tempfile::TempDir,
    roots: String,
    issued: usize,
}

impl Pki {
    fn new() -> Self {
        Self { directory: tempfile::tempdir().unwrap(), roots: String::new(), issued: 0 }
    }

    /// `changes` apply to the leaf, the CAs above it, and last the trusted certificate.
    fn issue(&mut self, hosts: &[&str], changes: &[Change]) -> KeyPairFiles {
        self.issued += 1;
        let mut issuer = None::<Issuer<'_, KeyPair>>;
        let mut chain = String::new();
        let mut key_pem = String::new();
        for (depth, change) in changes.iter().enumerate().rev() {
            let mut params = CertificateParams::default();
            let key = KeyPair::generate().unwrap();
            params.distinguished_name.push(DnType::OrganizationName, format!("{} {depth}", self.issued));
            name(&mut params, "app_user".into());
            if depth == 0 {
                params.subject_alt_names = CertificateParams::new(Vec::from_iter(hosts.iter().map(|h| h.to_string())))
                    .unwrap()
                    .subject_alt_names;
                params.subject_alt_names.push(SanType::Rfc822Name("a@mail.test".try_into().unwrap()));
            } else {
                params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            }
            change(&mut params);
            let pem = issuer.as_ref().map_or_else(|| params.self_signed(&key), |by| params.signed_by(&key, by));
            let pem = pem.unwrap().pem();
            if issuer.is_none() {
                self.roots.push_str(&pem);
            }
            if issuer.is_some() || depth == 0 {
                chain.insert_str(0, &pem);
            }
            key_pem = key.serialize_pem();
            issuer = Some(Issuer::new(params, key));
        }
        KeyPairFiles { cert: self.write("crt", &chain), key: self.write("key", &key_pem) }
    }

    fn write(&self, ending: &str, text: &str) -> PathBuf {
        let path = self.directory.path().join(format!("{}.{ending}", self.issued));
        std::fs::write(&path, text).unwrap();
        path
    }

    /// A server that trusts every root so far.
    fn server(&mut self) -> EtcdTlsConfig {
        let mut config = EtcdTlsConfig::new(Side::Clients, self.issue(&["127.0.0.1"], &[|_| {}]));
        config.trusted_ca = Some(self.write("roots", &self.roots));
        config.identifies = true;
        config
    }
}

async fn connect(own: &KeyPairFiles, stream: Stream) -> std::io::Result<Socket> {
    OperatorTls::load_by_host(None, Some(own)).unwrap().handshake("localhost", stream).await
}

async fn netsy_admits(server: &EtcdTls, own: &KeyPairFiles) -> Result<(), String> {
    let (outgoing, incoming) = UnixStream::pair().unwrap();
    let (_client, accepted) = tokio::join!(connect(own, Stream::Unix(outgoing)), server.accept(Stream::Unix(incoming)));
    let (_, presented) = accepted.map_err(|error| error.to_string())?;
    assert_eq!(presented, Some(Presented::Plain { common_name: "app_user".into() }));
    Ok(())
}

struct Etcd(Child, String);

impl Etcd {
    async fn start(config: &EtcdTlsConfig) -> Option<Self> {
        let binary = std::env::var_os("ETCD_BIN")?;
        let address = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().to_string();
        let mut command = Command::new(binary);
        command.env_clear().current_dir(config.server.cert.parent().unwrap()).stderr(Stdio::null());
        command.args(["--listen-client-urls", "--advertise-client-urls"].map(|f| format!("{f}=https://{address}")));
        command.args(["--listen-peer-urls=http://127.0.0.1:0", "--client-cert-auth"]);
        command.arg("--cert-file").arg(&config.server.cert).arg("--key-file").arg(&config.server.key);
        command.arg("--trusted-ca-file").arg(config.trusted_ca.as_ref().unwrap());
        let mut etcd = Self(command.spawn().unwrap(), address);
        while TcpStream::connect(&etcd.1).await.is_err() {
            assert_eq!(etcd.0.try_wait().unwrap(), None, "etcd exited");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Some(etcd)
    }

    /// In TLS 1.3, a client learns of its refusal only when it reads.
    async fn admits(&self, own: &KeyPairFiles) -> bool {
        let exchange = async {
            let mut socket = connect(own, Stream::Tcp(TcpStream::connect(&self.1).await?)).await?;
            socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await?;
            socket.read_u8().await
        };
        exchange.await.is_ok()
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[tokio::test]
async fn exactly_the_chains_that_etcd_admits_are_admitted() {
    let mut pki = Pki::new();
    let mut clients = vec![];
    let hosts = ["app.etcd", "*.w.etcd", "10.1.2.3"];
    for (n, &(form, change, admitted)) in FORMS.iter().enumerate() {
        for place in 0..3 {
            let mut changes: [Change; 3] = [|_| {}; 3];
            changes[place] = change;
            clients.push((format!("{form} at {place}"), pki.issue(&hosts, &changes), admitted[place]));
            // No single form lifts the restriction of another.
            let (second, change, also) = FORMS[(7 * n + 3 * place) % FORMS.len()];
            let at = (place + 1) % 3;
            changes[at] = change;
            let both = admitted[place] && also[at];
            clients.push((format!("{form} at {place}, {second} at {at}"), pki.issue(&hosts, &changes), both));
        }
        let pinned = admitted[0] || form == "requires a policy";
        clients.push((format!("{form}, itself trusted"), pki.issue(&hosts, &[change]), pinned));
    }
    let with_policy: Change = |p| extend(p, &[2, 5, 29, 32], false, &[0x30, 6, 0x30, 4, 6, 2, 0x2a, 3]);
    let requires_it: Change = |p| {
        extend(p, &[2, 5, 29, 32], false, &[0x30, 6, 0x30, 4, 6, 2, 0x2a, 3]);
        extend(p, &[2, 5, 29, 36], true, &[0x30, 3, 0x80, 1, 0]);
    };
    clients.push(("a required policy".into(), pki.issue(&hosts, &[with_policy, requires_it, |_| {}]), true));
    // Not among the forms, because etcd does not start with such a CA in its trusted file.
    let malformed: [(&str, Change); 4] = [
        ("a trailing dot", |p| exclude(p, GeneralSubtree::DnsName("other.".into()))),
        ("a space", |p| exclude(p, GeneralSubtree::DnsName(" other".into()))),
        ("no user", |p| exclude(p, GeneralSubtree::Rfc822Name("@other".into()))),
        ("an inverted mask", |p| exclude(p, GeneralSubtree::IpAddress(CidrSubnet::V4([11, 0, 0, 0], [0, 0, 0, 255])))),
    ];
    for (form, change) in malformed {
        clients.push((format!("a constraint with {form}"), pki.issue(&hosts, &[|_| {}, change, |_| {}]), false));
    }
    let config = pki.server();
    // The CAs of a second PKI have the same names, and other keys.
    let mut other = Pki::new();
    clients.push(("another CA's".into(), other.issue(&hosts, &[|_| {}, |_| {}, |_| {}]), false));

    let server = EtcdTls::load(config.clone()).unwrap();
    let control = Etcd::start(&config).await;
    let mut wrong = vec![];
    for (form, files, expected) in &clients {
        let admitted = netsy_admits(&server, files).await;
        if admitted.is_ok() != *expected {
            wrong.push(format!("netsy: {form}: {admitted:?}"));
        }
        if let Some(etcd) = &control
            && etcd.admits(files).await != *expected
        {
            wrong.push(format!("etcd: {form}: admitted is not {expected}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test]
async fn host_names_match_as_in_etcd() {
    for (name, host, matches) in [
        ("*.etcd", "etcd-0.etcd", true),
        ("*.etcd", "a.b.etcd", false),
        ("*.etcd", "etcd", false),
        ("*", "etcd", false),
        ("etcd-*.svc", "etcd-0.svc", false),
        ("ETCD_0.svc", "etcd_0.SVC.", true),
        ("etcd.svc.", "etcd.svc", false),
        ("10.1.2.3", "::ffff:10.1.2.3", true),
        ("::1", "[::1]", true),
        ("*.1.2.3", "10.1.2.3", false),
        ("other", "app_user", false),
    ] {
        let mut pki = Pki::new();
        let client = pki.issue(&[name], &[|_| {}, |_| {}]);
        let mut config = pki.server();
        config.allowed = Allowed::Hosts(vec![host.into()]);
        let admitted = netsy_admits(&EtcdTls::load(config).unwrap(), &client).await;
        assert_eq!(admitted.is_ok(), matches, "{name} for {host}: {admitted:?}");
    }
}
