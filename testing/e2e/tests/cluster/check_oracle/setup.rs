//! How a cluster is set up, and the files, flags and variables of its members.

use crate::cluster::etcd_mode::pki::Ca;
use netsy_e2e::random::Random;
use netsy_e2e::{Options, Server};
use netsy_fakestore::{BUCKET, FakeStore};
use serde_json::{Value, json};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fmt, fs};

pub const MEMBERS: usize = 3;
/// etcd's default.
pub const CLUSTER_ID: &str = "etcd-cluster";
pub const HOST: &str = "127.0.0.1";
pub const VALID_UNTIL: i32 = 4096;
/// 32 bytes in base64.
const WRAPPING_KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=";

/// Every setup has three members with mutual TLS, each with its own copy of every file.
#[derive(Clone, Copy, Default)]
pub struct Setup {
    /// `netsy server` instead of `netsy etcd`.
    pub is_server: bool,
    /// A directory instead of the fake S3 store.
    pub has_file_store: bool,
    pub has_wrapping_key: bool,
    /// The access key comes from a token file instead of a variable. Every build reads those, unlike AWS profiles.
    pub has_token_file: bool,
    pub has_bucket_elections: bool,
}

/// A member's name, which is also its access key.
pub fn name(member: usize) -> String {
    format!("n{}", member + 1)
}

/// The path of one of the member's own files.
pub fn file(server: &Server, name: &str) -> PathBuf {
    server.data_dir().with_file_name(name)
}

/// The tokens for which the fake store issues the member's access key. The member starts with the first.
pub fn tokens(member: usize) -> [String; 2] {
    ["first", "second"].map(|which| format!("{which}-token-of-{}", name(member)))
}

impl Setup {
    pub fn draw(random: &mut Random) -> Self {
        let has_file_store = random.chance(25);
        Self {
            is_server: random.chance(40),
            has_file_store,
            has_wrapping_key: random.chance(35),
            has_token_file: random.chance(35) && !has_file_store,
            has_bucket_elections: false,
        }
    }

    /// A member has `STEM.crt`, `STEM.key` and `STEM-ca.crt` for each of these.
    pub fn stems(self) -> &'static [&'static str] {
        if self.is_server { &["node"] } else { &["client", "peer"] }
    }

    /// The URI in a certificate, which only `netsy server` needs.
    pub fn identity(self, role: &str, name: &str) -> Option<String> {
        self.is_server.then(|| format!("netsy://{CLUSTER_ID}/{role}/{name}"))
    }

    /// Members that are not started yet. Without a fake store, they use the directory `bucket`.
    pub fn members(self, ca: &Ca, fake: Option<&FakeStore>, bucket: &Path) -> Vec<Server> {
        let command = if self.is_server { "server" } else { "etcd" };
        let options =
            Options { template: Some((command, String::new())), obeys_permissions: true, ..Options::default() };
        let mut servers: Vec<_> = (0..MEMBERS).map(|_| Server::new(options.clone())).collect();

        let peer = |(member, server): (usize, &Server)| format!("{}=https://{}", name(member), server.peer_address());
        let initial_cluster = servers.iter().enumerate().map(peer).collect::<Vec<_>>().join(",");
        for (member, server) in servers.iter_mut().enumerate() {
            self.write_certificates(server, member, ca);
            let executable = file(server, "netsy");
            symlink(server.binary(), &executable).unwrap();
            server.set_binary(&executable).unwrap();
            fs::write(file(server, "cluster.jsonc"), format!("{:#}\n", self.cluster_file(fake, bucket))).unwrap();

            server.options_mut().env = self.variables(server, member, fake);
            server.options_mut().extra_args = if self.is_server {
                server_flags(server, member)
            } else {
                etcd_flags(server, member, &initial_cluster)
            };
        }
        servers
    }

    fn write_certificates(self, server: &Server, member: usize, ca: &Ca) {
        for stem in self.stems() {
            let identity = self.identity("peer", &name(member));
            let (cert, key) = ca.issue_with(&name(member), VALID_UNTIL, identity.as_deref());
            for (source, ending) in [(cert, ".crt"), (key, ".key"), (ca.cert(), "-ca.crt")] {
                fs::copy(source, file(server, &format!("{stem}{ending}"))).unwrap();
            }
        }
    }

    fn cluster_file(self, fake: Option<&FakeStore>, bucket: &Path) -> Value {
        let mut storage = match fake {
            None => json!({ "provider": "file", "path": bucket }),
            Some(store) => json!({
                "provider": "s3",
                "bucket_name": BUCKET,
                "endpoint": store.endpoint(),
                "allow_http": true,
                "region": "us-east-1",
                "encryption": "none",
            }),
        };
        storage["key_prefix"] = "prod".into();

        // The drill waits for three uploads.
        let mut replication = json!({ "chunk_buffer": { "threshold_age": "100ms" } });
        if self.has_bucket_elections {
            replication["elections"] = "bucket".into();
        }

        // A sweep keeps every core busy, which must not cause elections.
        json!({ "cluster_id": CLUSTER_ID, "storage": storage, "replication": replication, "heartbeat_interval": "1s" })
    }

    /// Also writes the files that the variables name.
    fn variables(self, server: &Server, member: usize, fake: Option<&FakeStore>) -> Vec<(String, String)> {
        let path = |name: &str| file(server, name).display().to_string();
        let mut variables = vec![
            ("NETSY_CONFIG", path("cluster.jsonc")),
            ("NETSY_LOG", "info".to_owned()),
            // Whatever a fault does, no member may look for credentials or a store elsewhere.
            ("HOME", path("home")),
            ("AWS_EC2_METADATA_DISABLED", "true".to_owned()),
        ];
        if self.has_wrapping_key {
            fs::write(path("wrapping.key"), WRAPPING_KEY).unwrap();
            variables.push(("NETSY_ENCRYPTION_KEYS", format!("file:{}", path("wrapping.key"))));
        }

        if let Some(store) = fake {
            variables.push(("AWS_ENDPOINT_URL", store.endpoint()));
            if self.has_token_file {
                for token in tokens(member) {
                    store.accept_token(&token, &name(member));
                }
                fs::write(path("token"), &tokens(member)[0]).unwrap();
                variables.extend([
                    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", store.credentials_url()),
                    ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", path("token")),
                ]);
            } else {
                variables.extend([("AWS_ACCESS_KEY_ID", name(member)), ("AWS_SECRET_ACCESS_KEY", "fake".to_owned())]);
            }
        }
        variables.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    }
}

fn server_flags(server: &Server, member: usize) -> Vec<String> {
    vec![
        format!("--node-id={}", name(member)),
        format!("--data-dir={}", server.data_dir().display()),
        format!("--bind-client={}", server.address()),
        format!("--bind-peer={}", server.peer_address()),
        format!("--bind-health={}", server.health_address()),
        format!("--tls-ca-cert={}", file(server, "node-ca.crt").display()),
        format!("--tls-server-cert={}", file(server, "node.crt").display()),
        format!("--tls-server-key={}", file(server, "node.key").display()),
    ]
}

/// Writes etcd's configuration file, and returns the flag that names it.
fn etcd_flags(server: &Server, member: usize, initial_cluster: &str) -> Vec<String> {
    for directory in ["logs", "run"] {
        fs::create_dir(file(server, directory)).unwrap();
    }

    // The socket's path is relative to the member's working directory, because an absolute one may be too long.
    let mut lines = vec![
        format!("name: {}", name(member)),
        format!("data-dir: {}", server.data_dir().display()),
        format!("wal-dir: {}", file(server, "wal").display()),
        format!("log-outputs: [stderr, {}]", file(server, "logs/etcd.log").display()),
        format!("listen-client-urls: https://{},unixs://run/etcd.sock", server.address()),
        format!("advertise-client-urls: https://{}", server.address()),
        format!("listen-peer-urls: https://{}", server.peer_address()),
        format!("initial-advertise-peer-urls: https://{}", server.peer_address()),
        format!("listen-metrics-urls: http://{}", server.health_address()),
        format!("initial-cluster: {initial_cluster}"),
    ];
    for stem in ["client", "peer"] {
        lines.extend([format!("{stem}-transport-security:"), "  client-cert-auth: true".to_owned()]);
        for (key, ending) in [("cert-file", ".crt"), ("key-file", ".key"), ("trusted-ca-file", "-ca.crt")] {
            lines.push(format!("  {key}: {}", file(server, &format!("{stem}{ending}")).display()));
        }
    }

    let path = file(server, "etcd.yaml");
    fs::write(&path, lines.join("\n") + "\n").unwrap();
    vec![format!("--config-file={}", path.display())]
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mode = if self.is_server { "server" } else { "etcd" };
        let store = if self.has_file_store { "a file store" } else { "S3" };
        let wrapping_key = if self.has_wrapping_key { ", wrapping key" } else { "" };
        let token_file = if self.has_token_file { ", token file" } else { "" };
        write!(f, "netsy {mode} on {store}{wrapping_key}{token_file}")
    }
}
