//! Clusters of three, whose last node has its own copy of every file that a start can read.

use super::faults::Restart::{Fails, LeavesItsData, Succeeds};
use super::faults::{Fault, Table};
use crate::cluster::etcd_mode::members::{await_log, member_at};
use crate::cluster::etcd_mode::pki::Ca;
use netsy_e2e::ports::free_address;
use netsy_e2e::{Options, Server};
use tempfile::TempDir;

pub const READY: &str = "ready to serve client requests";

/// Two wrapping keys: 32 bytes in base64.
const WRAPPING_KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=";
const OTHER_WRAPPING_KEY: &str = "AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=";

pub struct Cluster {
    /// n1, n2 and n3.
    servers: Vec<Server>,
    /// Where n1 serves its status without TLS.
    status_address: String,
    ca: Ca,
    _directory: TempDir,
}

impl Cluster {
    pub fn of_etcd_members() -> (Self, Vec<Fault>) {
        let directory = tempfile::tempdir().unwrap();
        let mut table = Table::new(directory.path());
        let ca = Ca::new();

        let peer_urls = [(); 3].map(|()| format!("https://{}", free_address()));
        let initial_cluster = format!("n1={},n2={},n3={}", peer_urls[0], peer_urls[1], peer_urls[2]);
        let mut servers = vec![];
        for (name, peer_url) in ["n1", "n2", "n3"].into_iter().zip(&peer_urls) {
            let mut server = member_at(name, "http", peer_url, &[&format!("--initial-cluster={initial_cluster}")]);
            let options = server.options_mut();
            options.extra_args.extend(ca.flags("peer-"));
            options.env.push(("NETSY_STORAGE_URL".into(), format!("file://{}", table.path("bucket"))));
            servers.push(server);
        }

        let last = &mut servers[2];
        let settings = etcd_settings(&mut table, &ca, last, &peer_urls[2], &initial_cluster);
        last.options_mut().extra_args = vec![format!("--config-file={}", table.file("etcd.yaml", &settings))];
        for (fault, restart, old, new) in [
            ("names another member", Fails, "name: n3", "name: n2"),
            ("names another data directory", LeavesItsData, "/data\n", "/other\n"),
            ("names a missing certificate", Fails, "/peer.crt", "/other.crt"),
        ] {
            assert!(settings.contains(old), "{old}");
            table.rewritten("etcd.yaml", fault, restart, settings.replace(old, new));
        }
        table.renamed("etcd.yaml", &settings, "peer-ca.crt");

        last.options_mut().env.push(("NETSY_CONFIG".into(), table.file("cluster.jsonc", "{}")));
        table.rewritten("cluster.jsonc", "names another cluster", Fails, r#"{ "cluster_id": "other" }"#);

        add_variables(&mut table, &ca, &mut servers);
        let status_address = servers[0].address().to_owned();
        (Self { servers, status_address, ca, _directory: directory }, table.faults)
    }

    pub fn of_servers() -> (Self, Vec<Fault>) {
        let directory = tempfile::tempdir().unwrap();
        let mut table = Table::new(directory.path());
        let ca = Ca::new();

        let storage = format!(r#"{{ "provider": "file", "path": {:?} }}"#, table.path("bucket"));
        let settings = format!(r#"{{ "cluster_id": "e2e", "storage": {storage} }}"#);
        let shared_file = table.path("shared.jsonc");
        std::fs::write(&shared_file, &settings).unwrap();

        let mut servers = Vec::from(["n1", "n2", "n3"].map(server));
        for (name, server) in ["n1", "n2"].into_iter().zip(&mut servers) {
            let (cert, key) = ca.issue_with(name, 4096, Some(&format!("netsy://e2e/peer/{name}")));
            server.options_mut().extra_args.extend([
                format!("--config={shared_file}"),
                format!("--tls-ca-cert={}", ca.cert().display()),
                format!("--tls-server-cert={}", cert.display()),
                format!("--tls-server-key={}", key.display()),
            ]);
        }

        table.key_pairs(&["server"], &ca, Some("netsy://e2e/peer/n3"));
        table.key_pairs(&["client"], &ca, Some("netsy://e2e/peer/n3"));
        servers[2].options_mut().extra_args.extend([
            format!("--config={}", table.file("cluster.jsonc", &settings)),
            format!("--auth-token={}", auth_token(&mut table)),
            format!("--tls-ca-cert={}", table.authority("ca.crt", &ca, Fails)),
            format!("--tls-server-cert={}", table.path("server.crt")),
            format!("--tls-server-key={}", table.path("server.key")),
            format!("--tls-client-cert={}", table.path("client.crt")),
            format!("--tls-client-key={}", table.path("client.key")),
            "--tls-plain-certs".to_owned(),
            // Only clients without an identity depend on this CA.
            format!("--tls-plain-certs-ca={}", table.authority("plain-ca.crt", &ca, Succeeds)),
        ]);
        table.rewritten("cluster.jsonc", "names another cluster", Fails, settings.replace("\"e2e\"", "\"other\""));
        table.rewritten("cluster.jsonc", "names another bucket", LeavesItsData, settings.replace("/bucket", "/other"));

        add_variables(&mut table, &ca, &mut servers);
        let status_address = servers[0].health_address().to_owned();
        (Self { servers, status_address, ca, _directory: directory }, table.faults)
    }

    pub async fn start(&mut self) {
        self.servers.iter_mut().for_each(Server::spawn);
        for server in &mut self.servers {
            await_log(server, READY).await;
        }
    }

    pub fn last(&mut self) -> &mut Server {
        &mut self.servers[2]
    }

    pub fn status(&self, flags: &[&str]) -> Result<String, String> {
        self.servers[0].command(&[&["status", "--endpoints", &self.status_address], flags].concat())
    }

    pub fn can_stop_last(&self) -> Result<String, String> {
        self.status(&["--can-stop", "n3"])
    }

    /// Whether the last node has exited, or shows that it cannot do its work.
    pub fn last_has_failed(&mut self) -> bool {
        let log = self.last().log_since_start();
        if !self.last().is_running() || log.contains("needs the wrapping key") {
            return true;
        }
        if !log.contains(READY) {
            return log.contains("peer_connection_refused");
        }

        let options = self.ca.options(&format!("https://{}", self.servers[2].address()), "operator");
        let arguments: Vec<_> = ["status", "--json"].into_iter().chain(options.iter().map(String::as_str)).collect();
        self.servers[0].command(&arguments).is_err()
    }
}

/// A node of `netsy server` that lacks only its files.
fn server(name: &str) -> Server {
    let mut server = Server::new(Options { template: Some(("server", String::new())), ..Options::default() });
    let arguments = vec![
        format!("--node-id={name}"),
        format!("--data-dir={}", server.data_dir().display()),
        format!("--bind-client={}", server.address()),
        format!("--bind-peer={}", server.peer_address()),
        format!("--bind-health={}", server.health_address()),
    ];
    server.options_mut().extra_args = arguments;
    server
}

/// etcd's configuration file for the `last` member.
fn etcd_settings(table: &mut Table, ca: &Ca, last: &Server, peer_url: &str, initial_cluster: &str) -> String {
    // The clients have the member's own CA, so a change of either file alone locks them out.
    table.key_pairs(&["client"], ca, None);
    let client_ca = table.authority("client-ca.crt", ca, Fails);
    table.key_pairs(&["peer", "outgoing"], ca, None);
    let peer_ca = table.authority("peer-ca.crt", ca, Fails);

    let lines = [
        "name: n3".to_owned(),
        format!("data-dir: {}", last.data_dir().display()),
        format!("listen-client-urls: https://{}", last.address()),
        format!("advertise-client-urls: https://{}", last.address()),
        format!("listen-peer-urls: {peer_url}"),
        format!("initial-advertise-peer-urls: {peer_url}"),
        format!("initial-cluster: {initial_cluster}"),
        format!("auth-token: {}", auth_token(table)),
        "client-transport-security:".to_owned(),
        format!("  cert-file: {}", table.path("client.crt")),
        format!("  key-file: {}", table.path("client.key")),
        format!("  trusted-ca-file: {client_ca}"),
        format!("  client-crl-file: {}", table.file("client.crl", ca.empty_crl())),
        "peer-transport-security:".to_owned(),
        format!("  cert-file: {}", table.path("peer.crt")),
        format!("  key-file: {}", table.path("peer.key")),
        format!("  client-cert-file: {}", table.path("outgoing.crt")),
        format!("  client-key-file: {}", table.path("outgoing.key")),
        format!("  trusted-ca-file: {peer_ca}"),
        format!("  crl-file: {}", table.file("peer.crl", ca.empty_crl())),
    ];
    lines.join("\n") + "\n"
}

fn auth_token(table: &mut Table) -> String {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let public = table.file("jwt.pub", key.public_key_pem());
    let private = table.file("jwt.key", key.serialize_pem());
    format!("jwt,pub-key={public},priv-key={private},sign-method=ES256")
}

/// Adds the files that variables name in both modes.
fn add_variables(table: &mut Table, ca: &Ca, servers: &mut [Server]) {
    let [first, second, last] = servers else { unreachable!() };
    let shared_key = table.path("shared-wrapping.key");
    std::fs::write(&shared_key, WRAPPING_KEY).unwrap();
    for server in [first, second] {
        server.options_mut().env.push(("NETSY_ENCRYPTION_KEYS".into(), format!("file:{shared_key}")));
    }

    let own_key = table.file("wrapping.key", WRAPPING_KEY);
    table.rewritten("wrapping.key", "is replaced", Fails, OTHER_WRAPPING_KEY);

    // The exporter ignores what is not PEM, and a node serves without its collector.
    let collector_ca = table.file_with("collector-ca.crt", std::fs::read(ca.cert()).unwrap(), Succeeds);
    last.options_mut().env.extend([
        ("NETSY_ENCRYPTION_KEYS".into(), format!("file:{own_key}")),
        ("OTEL_EXPORTER_OTLP_ENDPOINT".into(), format!("https://{}", free_address())),
        ("OTEL_EXPORTER_OTLP_CERTIFICATE".into(), collector_ca),
    ]);
}
