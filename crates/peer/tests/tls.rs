//! Validation of a node's own certificates, and their reloading while it runs.

use crate::support;

use bytes::Bytes;
use netsy_net::tls::{CertificateFiles, Expiry, OperatorTls, Reload, TlsFiles, TlsStore};
use netsy_peer::{Direction, PeerEvent};
use rcgen::ExtendedKeyUsagePurpose;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use support::pki::{Ca, Leaf};
use support::{CLUSTER, Setup, node_id};
use tempfile::TempDir;

fn load(files: TlsFiles) -> Result<(), String> {
    TlsStore::load(files, CLUSTER, &node_id("a")).map(|_| ()).map_err(|e| e.to_string())
}

#[test]
fn certificates_that_peers_would_reject_fail_to_load() {
    let dir = TempDir::new().expect("a directory");
    let ca = Ca::new();
    let sound = || Leaf::of("netsy://test/peer/a");
    assert_eq!(load(ca.write(dir.path(), &sound())), Ok(()));
    let cases = [
        ("netsy://test/peer/b, but this node is netsy://test/peer/a", Leaf::of("netsy://test/peer/b")),
        ("netsy://other/peer/a", Leaf::of("netsy://other/peer/a")),
        ("netsy://test/client/a", Leaf::of("netsy://test/client/a")),
        ("no URI", Leaf { uris: vec![], ..sound() }),
        ("expired", Leaf { until: 2021, ..sound() }),
        ("as a client", Leaf { usages: vec![ExtendedKeyUsagePurpose::ServerAuth], ..sound() }),
        ("as a server", Leaf { usages: vec![ExtendedKeyUsagePurpose::ClientAuth], ..sound() }),
    ];
    for (part, leaf) in cases {
        let error = load(ca.write(dir.path(), &leaf)).expect_err(part);
        assert!(error.contains(part) && error.contains("node.crt"), "{part:?} is not in {error:?}");
    }
    let sound_files = || ca.write(dir.path(), &sound());
    let files = sound_files();
    std::fs::write(&files.ca_cert, Ca::new().pem).expect("written");
    let error = load(files).expect_err("another CA");
    assert!(error.contains("UnknownIssuer"), "{error}");
    let files = sound_files();
    std::fs::write(&files.server_key, ca.issue(&sound()).1).expect("written");
    let error = load(files).expect_err("another key");
    assert!(error.contains("node.key") && error.contains("does not match"), "{error}");
    for (name, content) in [("node.key", ""), ("node.crt", "nothing"), ("ca.crt", "-----BEGIN"), ("ca.crt", "")] {
        let files = sound_files();
        std::fs::write(dir.path().join(name), content).expect("written");
        let error = load(files).expect_err(name);
        assert!(error.contains(name), "{error}");
    }
    let files = sound_files();
    std::fs::remove_file(&files.client_key).expect("removed");
    let error = load(files).expect_err("no key");
    assert!(error.contains("node.key"), "{error}");
    let files = sound_files();
    std::fs::write(&files.ca_cert, vec![b'x'; 2 << 20]).expect("written");
    assert!(load(files).expect_err("too large").contains("ca.crt"));
}

#[test]
fn the_check_of_a_running_nodes_files_fails_whenever_a_start_would() {
    let dir = TempDir::new().expect("a directory");
    let ca = Ca::new();
    let sound = || Leaf::of("netsy://test/peer/a");
    let store = TlsStore::load(ca.write(dir.path(), &sound()), CLUSTER, &node_id("a")).expect("valid");
    let assert_agrees = |files: TlsFiles, starts: bool| {
        let started = load(files);
        assert_eq!(started.is_ok(), starts, "{started:?}");
        assert_eq!(store.check().map_err(|error| error.to_string()), started);
    };

    for leaf in [Leaf { until: 2021, ..sound() }, Leaf::of("netsy://test/peer/b")] {
        assert_agrees(ca.write(dir.path(), &leaf), false);
    }
    for name in ["ca.crt", "node.crt", "node.key"] {
        let path = dir.path().join(name);
        let files = ca.write(dir.path(), &sound());
        assert_agrees(files.clone(), true);

        for contents in [String::new(), "malformed".to_owned(), Ca::new().pem] {
            std::fs::write(&path, contents).expect("written");
            assert_agrees(files.clone(), false);
        }
        std::fs::remove_file(&path).expect("removed");
        assert_agrees(files.clone(), false);

        // Root reads any file, so a directory stands for an unreadable file.
        std::fs::create_dir(&path).expect("created");
        assert_agrees(files, false);
        std::fs::remove_dir(&path).expect("removed");
    }
}

#[test]
fn the_error_about_a_key_without_line_breaks_does_not_quote_the_key() {
    let dir = TempDir::new().expect("a directory");
    let files = Ca::new().write(dir.path(), &Leaf::of("netsy://test/peer/a"));
    let key = std::fs::read_to_string(&files.server_key).expect("read");
    let secret = &key.lines().nth(2).expect("a line of the key")[..8];
    let as_numbers = format!("{:?}", secret.as_bytes());

    for damaged in [key.replace('\n', " "), key.replacen('\n', " ", 3)] {
        std::fs::write(&files.server_key, damaged).expect("written");
        let error = load(files.clone()).expect_err("no key");
        assert!(!error.contains(secret) && !error.contains(as_numbers.trim_matches(['[', ']'])), "{error}");
    }
}

#[test]
fn covers_matches_the_host_names_in_the_certificate() {
    let dir = TempDir::new().expect("a directory");
    let files = Ca::new().write(dir.path(), &Leaf::of("netsy://test/peer/a"));
    let store = TlsStore::load(files, CLUSTER, &node_id("a")).expect("valid");
    for (host, covered) in
        [("localhost", true), ("127.0.0.1", true), ("127.0.0.2", false), ("example.com", false), ("", false)]
    {
        assert_eq!(store.covers(host), covered, "{host}");
    }
}

/// etcd's clients verify servers the same way.
#[tokio::test]
async fn a_server_without_an_identity_is_verified_by_host_name() {
    let dir = TempDir::new().expect("a directory");
    let ca = Ca::new();
    let plain = || Leaf { uris: vec![], ..Leaf::of("") };
    let (cert, key) = ca.issue(&plain());
    let config = rustls::ServerConfig::builder_with_provider(netsy_net::tls::provider())
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(
            vec![CertificateDer::from_pem_slice(cert.as_bytes()).expect("a certificate")],
            PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("a key"),
        )
        .expect("a pair");
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("its address");
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let server = tokio::spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            drop(acceptor.accept(tcp).await);
        }
    });
    let files = ca.write(dir.path(), &plain());
    let nodes_only = OperatorTls::load(&files.ca_cert, &files.client_cert, &files.client_key);
    assert!(nodes_only.is_err_and(|e| e.to_string().contains("no URI")));
    let tls = OperatorTls::load_for_any(&files.ca_cert, &files.client_cert, &files.client_key).expect("any will do");
    for (host, taken) in [("localhost", true), ("127.0.0.1", true), ("example.com", false)] {
        let tcp = tokio::net::TcpStream::connect(address).await.expect("it listens");
        let established = tls.connect_to(&format!("{host}:{}", address.port()), tcp).await;
        assert_eq!(established.is_ok(), taken, "{host}");
    }
    server.abort();
}

#[test]
fn the_earliest_expiry_in_a_file_is_reported_and_updated_on_reload() {
    const YEAR_2090: i64 = 3_786_912_000;
    const YEAR_2100: i64 = 4_102_444_800;
    let dir = TempDir::new().expect("a directory");
    let ca = Ca::new();
    let other = Ca::new();
    let leaf = |until| Leaf { until, ..Leaf::of("netsy://test/peer/a") };
    let files = ca.write(dir.path(), &leaf(2100));
    std::fs::write(&files.ca_cert, format!("{}{}", ca.pem, other.issue(&leaf(2090)).0)).expect("written");
    let store = TlsStore::load(files.clone(), CLUSTER, &node_id("a")).expect("valid");
    assert_eq!(store.expiry(), Expiry { server: YEAR_2100, client: YEAR_2100, ca: YEAR_2090 });
    let (cert, key) = ca.issue(&leaf(2090));
    std::fs::write(&files.server_key, key).expect("written");
    std::fs::write(&files.server_cert, cert + &other.pem).expect("written");
    assert_eq!(store.reload(), Reload::Replaced);
    assert_eq!(store.expiry(), Expiry { server: YEAR_2090, client: YEAR_2090, ca: YEAR_2090 });
}

#[test]
fn a_loaded_certificate_causes_a_warning_before_it_expires() {
    const YEAR_2100: i64 = 4_102_444_800;
    const DAY: i64 = 86_400;
    let dir = TempDir::new().expect("a directory");
    let files = Ca::new().write(dir.path(), &Leaf { until: 2100, ..Leaf::of("netsy://test/peer/a") });
    let store = TlsStore::load(files, CLUSTER, &node_id("a")).expect("valid");
    assert!(store.warnings(YEAR_2100 - 8 * DAY).is_empty());
    for (now, part) in [(YEAR_2100 - 6 * DAY, "expires within 7 days"), (YEAR_2100 + DAY, "has expired")] {
        let warnings = store.warnings(now);
        assert!(warnings.len() == 1 && warnings[0].contains("node.crt") && warnings[0].contains(part), "{warnings:?}");
    }
}

#[tokio::test]
async fn an_expired_ca_in_the_bundle_is_reported_and_vouches_for_nobody() {
    const YEAR_2100: i64 = 4_102_444_800;
    const DAY: i64 = 86_400;
    let dir = TempDir::new().expect("a directory");
    let expired = Ca::until(2020);
    let current = Ca::until(2100);
    let issue = |ca: &Ca, name: &str, identity: &str| {
        let files = ca.write(&dir.path().join(name), &Leaf::of(identity));
        std::fs::write(&files.ca_cert, format!("{}{}", expired.pem, current.pem)).expect("written");
        files
    };
    let error = load(issue(&expired, "old", "netsy://test/peer/a")).expect_err("its own CA has expired");
    assert!(error.contains("CA has expired"), "{error}");

    let files = issue(&current, "node", "netsy://test/peer/a");
    let store = TlsStore::load(files.clone(), CLUSTER, &node_id("a")).expect("valid");
    assert!(matches!(&store.warnings(YEAR_2100)[..], [only] if only.contains("ca.crt: a trusted CA has expired")));
    for (ca, admitted) in [(&current, true), (&expired, false)] {
        let own = issue(ca, "client", "netsy://test/client/c");
        let client = OperatorTls::load(&own.ca_cert, &own.client_cert, &own.client_key).expect("valid");
        let (outgoing, incoming) = tokio::net::UnixStream::pair().expect("sockets");
        let server = store.clients();
        let stream = netsy_net::Stream::Unix;
        let (_client, accepted) =
            tokio::join!(client.handshake("a", stream(outgoing)), server.handshake(stream(incoming)));
        assert_eq!(accepted.is_ok(), admitted);
    }
    std::fs::write(&files.ca_cert, &current.pem).expect("written");
    assert_eq!(store.reload(), Reload::Replaced);
    assert_eq!([31, 29].map(|days| store.warnings(YEAR_2100 - days * DAY).len()), [0, 1]);
}

/// Overwrites the files with new ones, one at a time, as an operator's tool would.
fn replace(ca: &Ca, into: &Path, leaf: &Leaf) {
    ca.write(into, leaf);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_change_without_a_restart_and_without_losing_a_connection() {
    let dir = TempDir::new().expect("a directory");
    let old = Ca::new();
    let new = Ca::new();
    let store_a = old.node(dir.path(), CLUSTER, "a");
    let store_b = old.node(dir.path(), CLUSTER, "b");
    let a = Setup { tls: Some(store_a.clone()), ..Setup::new("a") }.start().await;
    let b = Setup { tls: Some(store_b.clone()), ..Setup::new("b") }.start().await;
    a.dials(&[&b]);
    a.up(Direction::Outgoing).await;
    b.up(Direction::Incoming).await;
    assert_eq!((store_a.reload(), store_b.reload()), (Reload::Unchanged, Reload::Unchanged));

    // An invalid key is rejected, and the old files stay in use.
    let key = dir.path().join("b/node.key");
    let sound_key = std::fs::read(&key).expect("there");
    std::fs::write(&key, "half a ke").expect("written");
    assert!(matches!(store_b.reload(), Reload::Rejected(_)));
    assert!(matches!(store_b.reload(), Reload::Rejected(_)));
    let c = Setup { tls: Some(old.node(dir.path(), CLUSTER, "c")), ..Setup::new("c") }.start().await;
    c.dials(&[&b]);
    c.up(Direction::Outgoing).await;
    std::fs::write(&key, sound_key).expect("written");
    assert_eq!(store_b.reload(), Reload::Unchanged);

    // b moves to another CA. Its open connections stay up, and new ones are verified against the new CA.
    replace(&new, &dir.path().join("b"), &Leaf::of("netsy://test/peer/b"));
    assert_eq!(store_b.reload(), Reload::Replaced);
    assert_eq!(store_b.reload(), Reload::Unchanged);
    for (from, to) in [(&a, &b), (&b, &a), (&c, &b)] {
        from.peers.send_engine(&to.id, Bytes::from_static(b"still")).expect("connected");
        assert_eq!(to.message().await.1, "still");
    }
    let d = Setup { tls: Some(old.node(dir.path(), CLUSTER, "d")), ..Setup::new("d") }.start().await;
    d.dials(&[&b]);
    d.event(|event| matches!(event, PeerEvent::Unreachable { .. }).then_some(())).await;
    // d moves to the new CA too, and can then connect.
    replace(&new, &dir.path().join("d"), &Leaf::of("netsy://test/peer/d"));
    let store_d =
        TlsStore::load(new.write(&dir.path().join("d"), &Leaf::of("netsy://test/peer/d")), CLUSTER, &node_id("d"));
    assert!(store_d.is_ok());
    let d = Setup { tls: Some(store_d.expect("valid")), ..Setup::new("d") }.start().await;
    d.dials(&[&b]);
    d.up(Direction::Outgoing).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_files_are_reloaded_automatically() {
    let dir = TempDir::new().expect("a directory");
    let old = Ca::new();
    let new = Ca::new();
    let store_a = old.node(dir.path(), CLUSTER, "a");
    let b = Setup { tls: Some(new.node(dir.path(), CLUSTER, "b")), ..Setup::new("b") }.start().await;
    let a = Setup { tls: Some(store_a.clone()), ..Setup::new("a") }.start().await;
    let watching = tokio::spawn(store_a.watch(Duration::from_millis(20)));
    a.dials(&[&b]);
    a.event(|event| matches!(event, PeerEvent::Unreachable { .. }).then_some(())).await;
    replace(&new, &dir.path().join("a"), &Leaf::of("netsy://test/peer/a"));
    a.up(Direction::Outgoing).await;
    watching.abort();
}

/// Files made by `fixtures/tls/generate`, whose CA and node keys are both on `curve`.
fn ecdsa_fixture(curve: u32, hash: u32, key_format: &str) -> TlsFiles {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/tls");
    let file = |name: &str| dir.join(format!("p{curve}-{name}"));
    let cert = file(&format!("sha{hash}.crt"));
    let key = file(&format!("{key_format}.key"));
    TlsFiles {
        ca_cert: file("ca.crt"),
        server_cert: cert.clone(),
        server_key: key.clone(),
        client_cert: cert,
        client_key: key,
    }
}

/// The pairs of curve and hash that ring does not support.
const ECDSA_VARIANTS: [(u32, u32); 5] = [(256, 512), (384, 512), (521, 256), (521, 384), (521, 512)];

#[tokio::test]
async fn p521_and_sha512_certificates_complete_a_mutual_handshake() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let pkcs8 = ECDSA_VARIANTS.map(|(curve, hash)| ecdsa_fixture(curve, hash, "pkcs8"));
    for files in pkcs8.into_iter().chain([ecdsa_fixture(521, 512, "sec1")]) {
        let server = TlsStore::load(files.clone(), CLUSTER, &node_id("a")).expect("valid").clients();
        let client = OperatorTls::load(&files.ca_cert, &files.client_cert, &files.client_key).expect("valid");
        let outgoing = tokio::net::TcpStream::connect(listener.local_addr().expect("bound")).await.expect("connected");
        let (incoming, _) = listener.accept().await.expect("accepted");
        let handshake = tokio::try_join!(client.connect(outgoing), server.accept(incoming));
        let (_, (_, identity)) = handshake.unwrap_or_else(|error| panic!("{files:?}: {error}"));
        assert_eq!(identity.to_string(), "netsy://test/peer/a");
    }
}

#[test]
fn p521_and_sha512_certificates_are_rejected_with_a_wrong_signature_or_key() {
    let dir = TempDir::new().expect("a directory");
    for (curve, hash) in ECDSA_VARIANTS {
        let files = ecdsa_fixture(curve, hash, "pkcs8");
        let mut pem = std::fs::read_to_string(&files.server_cert).expect("a fixture").into_bytes();
        // The signature is the last field of a certificate.
        let digit = pem.iter_mut().rev().skip(40).find(|byte| byte.is_ascii_alphabetic()).expect("base64");
        *digit ^= b'a' ^ b'A';
        let server_cert = dir.path().join("damaged.crt");
        std::fs::write(&server_cert, pem).expect("written");
        let error = load(TlsFiles { server_cert, ..files }).expect_err("a wrong signature");
        assert!(error.contains("BadSignature"), "{error}");
    }
    let server_key = ecdsa_fixture(521, 512, "pkcs8").server_key;
    let error = load(TlsFiles { server_key, ..ecdsa_fixture(256, 512, "pkcs8") }).expect_err("another key");
    assert!(error.contains("KeyMismatch"), "{error}");
}

#[test]
fn pem_files_may_have_byte_order_marks_crlf_and_utf16() {
    let dir = TempDir::new().expect("a directory");
    let encodings: [fn(&str) -> Vec<u8>; 3] = [
        |text| text.into(),
        |text| text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |text| text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ];
    for encode in encodings {
        let ca = Ca::new();
        let files = ca.write(dir.path(), &Leaf::of("netsy://test/peer/a"));
        std::fs::write(&files.ca_cert, Ca::new().pem + &ca.pem).expect("written");
        for path in [&files.ca_cert, &files.server_cert, &files.server_key] {
            let text = std::fs::read_to_string(path).expect("read");
            let text = text.replace('\n', "\r\n").replace("-----BEGIN", "\u{feff}-----BEGIN");
            std::fs::write(path, encode(&text)).expect("written");
        }
        assert_eq!(load(files), Ok(()));
    }
}

#[test]
fn a_certificate_that_is_about_to_become_valid_is_waited_for() {
    let dir = TempDir::new().expect("a directory");
    let ca = Ca::new();
    let issue = |seconds| {
        ca.write(dir.path(), &Leaf { valid_in: Some(Duration::from_secs(seconds)), ..Leaf::of("netsy://test/peer/a") })
    };
    let store = TlsStore::load(issue(2), CLUSTER, &node_id("a")).expect("valid after the wait");
    issue(25);
    assert_eq!(store.reload(), Reload::Unchanged);
    let error = load(issue(3_600)).expect_err("too far ahead");
    assert!(error.contains("node.crt") && error.contains("check the clocks"), "{error}");
    assert!(matches!(store.reload(), Reload::Rejected(_)));
}
