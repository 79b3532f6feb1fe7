//! The client for operator commands, which each make a gRPC call to a running node's client port.

use super::login::Login;
use super::node_connection::{CallCause, Connected, RESPONSE_TIMEOUT, RequestMessage};
use super::terminal::{format_time, quoted};
use crate::input;
use anyhow::{Context, anyhow, bail, ensure};
use bytes::Bytes;
use clap::Args;
use http::StatusCode;
use netsy_api::operator::{ClusterView, LogEnd};
use netsy_net::tls::{KeyPairFiles, OperatorTls};
use netsy_net::{Socket, Stream, Target, Url};
use prost::Message;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The timeout for each step of connecting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 5 });
/// The timeout for an HTTP GET, to which a node responds immediately.
const GET_TIMEOUT: Duration = Duration::from_secs(10);
/// The only method without a client-side timeout.
pub const RECOVER: &str = "Recover";
/// The methods that wait for a write to the bucket.
const BUCKET_CHANGES: [&str; 4] = ["SetCluster", "SetElections", "SetDataKey", "RemoveNode"];
const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";

/// Which node is asked, and who asks.
#[derive(Args, Clone, Debug, Default)]
pub struct NodeArgs {
    /// Client URLs, comma-separated; the first reachable one is used. Defaults to ETCDCTL_ENDPOINTS, then
    /// 127.0.0.1:2379.
    #[arg(long, env = "NETSY_ENDPOINTS", value_delimiter = ',', value_name = "URL")]
    endpoints: Vec<String>,
    /// CA bundle that verifies the nodes (PEM). Defaults to ETCDCTL_CACERT.
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Operator or node certificate (PEM); read-only commands accept a client's. Defaults to ETCDCTL_CERT.
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Private key of --cert. Defaults to ETCDCTL_KEY.
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// Use TLS without verifying the node, as for a member started with --auto-tls. Defaults to
    /// ETCDCTL_INSECURE_SKIP_TLS_VERIFY.
    #[arg(long, conflicts_with = "cacert")]
    insecure_skip_tls_verify: bool,
    #[command(flatten)]
    login: Login,
}

/// The files of a TLS connection. Without a CA, the node is not verified.
struct TlsFiles {
    ca: Option<PathBuf>,
    key_pair: Option<KeyPairFiles>,
}

impl TlsFiles {
    fn load(&self) -> anyhow::Result<OperatorTls> {
        let loaded = match (&self.ca, &self.key_pair) {
            (Some(ca), Some(key_pair)) => OperatorTls::load_for_any(ca, &key_pair.cert, &key_pair.key),
            (ca, key_pair) => OperatorTls::load_by_host(ca.as_deref(), key_pair.as_ref()),
        };
        loaded.map_err(|e| anyhow!("TLS: {e}"))
    }
}

impl NodeArgs {
    /// Connects to a local node without TLS.
    pub fn at(client: SocketAddr) -> Self {
        Self { endpoints: vec![client.to_string()], ..Self::default() }
    }

    /// The same credentials for other endpoints. `None` if `--endpoints` was given as well.
    pub fn with_endpoints(&self, endpoints: &str) -> Option<Self> {
        self.endpoints.is_empty().then(|| Self { endpoints: vec![endpoints.to_owned()], ..self.clone() })
    }

    /// The same credentials for the nodes at these URLs.
    pub fn for_urls(&self, client_urls: &[String]) -> Self {
        Self { endpoints: client_urls.to_vec(), ..self.clone() }
    }

    /// The same certificates for another node of the cluster, without a user.
    pub fn for_member(&self, client_urls: &[String]) -> Self {
        self.anonymous().for_urls(client_urls)
    }

    /// The same endpoints and certificates without a user.
    pub fn anonymous(&self) -> Self {
        Self { login: Login::default(), ..self.clone() }
    }

    /// Whether a flag or a variable names the endpoints.
    pub fn has_endpoints(&self) -> bool {
        !self.endpoints.is_empty() || std::env::var_os("ETCDCTL_ENDPOINTS").is_some()
    }

    fn endpoints(&self) -> Vec<String> {
        if self.endpoints.is_empty() {
            return input::items(&[std::env::var("ETCDCTL_ENDPOINTS").unwrap_or_else(|_| DEFAULT_ENDPOINT.to_owned())]);
        }
        input::items(&self.endpoints)
    }

    /// Whether TLS is configured.
    pub fn has_tls(&self) -> bool {
        self.tls_files().is_ok_and(|files| files.is_some())
    }

    fn tls_files(&self) -> anyhow::Result<Option<TlsFiles>> {
        self.tls_files_with(|name| std::env::var_os(name))
    }

    /// Resolves the CA and the key pair separately: from the flags, or else from etcdctl's variables.
    fn tls_files_with(&self, variable: impl Fn(&str) -> Option<OsString>) -> anyhow::Result<Option<TlsFiles>> {
        let path = |name: &str| variable(name).map(PathBuf::from);

        let endpoints = self.endpoints();
        let is_tls = |scheme: &str| ["https", "unixs"].iter().any(|tls| scheme.eq_ignore_ascii_case(tls));
        let has_tls_scheme = endpoints.iter().filter_map(|url| url.split_once("://")).any(|(scheme, _)| is_tls(scheme));
        let wants_tls = has_tls_scheme || self.cacert.is_some() || self.cert.is_some() || self.insecure_skip_tls_verify;
        // Credentials exported for another cluster must not turn on TLS for `--endpoints HOST:PORT`.
        let variables_decide = self.endpoints.is_empty() && endpoints.iter().any(|url| !url.contains("://"));
        if !wants_tls && !variables_decide {
            return Ok(None);
        }

        let (cert, key) = match &self.cert {
            Some(cert) => (Some(cert.clone()), self.key.clone()),
            None => (path("ETCDCTL_CERT"), path("ETCDCTL_KEY")),
        };
        let key_pair = match (cert, key) {
            (Some(cert), Some(key)) => Some(KeyPairFiles { cert, key }),
            (None, None) => None,
            _ => bail!("only one of ETCDCTL_CERT and ETCDCTL_KEY is set: set both, or pass --cert and --key"),
        };
        let ca = self.cacert.clone().or_else(|| path("ETCDCTL_CACERT"));

        let variable_skips_verify = variable("ETCDCTL_INSECURE_SKIP_TLS_VERIFY")
            .is_some_and(|value| value.to_str().and_then(input::boolean) == Some(true));
        if self.insecure_skip_tls_verify || (variable_skips_verify && self.cacert.is_none()) {
            // The variable alone does not turn on TLS.
            let uses_tls = wants_tls || ca.is_some() || key_pair.is_some();
            return Ok(uses_tls.then_some(TlsFiles { ca: None, key_pair }));
        }

        ensure!(
            ca.is_some() || key_pair.is_none(),
            "a client certificate is set without a CA: set --cacert or ETCDCTL_CACERT to the CA that signed the \
             nodes' certificates"
        );
        Ok(ca.map(|ca| TlsFiles { ca: Some(ca), key_pair }))
    }

    /// Calls an Operator method on the first node that completes a handshake. A request that was sent is never retried
    /// on another node.
    pub fn call<Response: Message + Default + 'static>(
        &self,
        method: &str,
        question: &impl RequestMessage,
    ) -> anyhow::Result<Response> {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
        runtime.block_on(self.call_async(method, question))
    }

    /// Like [`call`](Self::call), inside a runtime.
    pub async fn call_async<Response: Message + Default + 'static>(
        &self,
        method: &str,
        question: &impl RequestMessage,
    ) -> anyhow::Result<Response> {
        let node = self.connect().await?;
        let path = format!("/netsy.operator.Operator/{method}");
        let call = node.unary(&path, question);
        let response = if method == RECOVER {
            call.await
        } else {
            tokio::time::timeout(RESPONSE_TIMEOUT, call).await.unwrap_or_else(|_| {
                Err(anyhow!("no response within {RESPONSE_TIMEOUT:?}: the requested change may still be applied"))
            })
        };
        let response = response.map_err(|error| match CallCause::of(&error) {
            CallCause::TimedOut if BUCKET_CHANGES.contains(&method) => anyhow!(
                "{error:#}. The outcome is unknown. A change needs a Primary and the bucket: check both with \
                 `netsy status`"
            ),
            _ => error,
        });
        response.with_context(|| format!("node at {}", node.endpoint))
    }

    /// These options as flags, for a suggested follow-up command.
    pub fn as_options(&self) -> String {
        let mut out = format!("--endpoints {}", quoted(self.endpoints().join(",")));
        if let Ok(Some(TlsFiles { ca, key_pair })) = self.tls_files() {
            if ca.is_none() {
                out.push_str(" --insecure-skip-tls-verify");
            }
            let (cert, key) = key_pair.map(|key_pair| (key_pair.cert, key_pair.key)).unzip();
            for (name, path) in [("--cacert", ca), ("--cert", cert), ("--key", key)] {
                out.extend(path.map(|path| format!(" {name} {}", quoted(path.as_os_str().as_encoded_bytes()))));
            }
        }
        out.extend(self.login.user_flag().map(|name| format!(" --user {}", quoted(&name))));
        out
    }

    /// Sends a GET to the first node that responds, and returns its endpoint and response. Does not log in: the status
    /// needs no user, and the health port has no Auth service.
    pub async fn get(&self, path: &str) -> anyhow::Result<(String, StatusCode, Bytes)> {
        let node = self.connect_anonymously().await?;
        let response = tokio::time::timeout(GET_TIMEOUT, node.get(path))
            .await
            .with_context(|| format!("no response within {GET_TIMEOUT:?}"));
        let (status, body) = response.flatten().with_context(|| format!("node at {}", node.endpoint))?;
        Ok((node.endpoint, status, body))
    }

    /// Connects to the first node or etcd member that responds, and authenticates if a user is set.
    pub async fn connect(&self) -> anyhow::Result<Connected> {
        let mut node = self.connect_anonymously().await?;
        self.login.authenticate(&mut node).await?;
        Ok(node)
    }

    async fn connect_anonymously(&self) -> anyhow::Result<Connected> {
        let endpoints = self.endpoints();
        ensure!(!endpoints.is_empty(), "the list of endpoints is empty: set --endpoints to HOST:PORT");
        let tls = self.tls_files()?.map(|files| files.load()).transpose()?;

        let mut problems = vec![];
        for endpoint in &endpoints {
            let (scheme, address) =
                endpoint.split_once("://").unwrap_or((if tls.is_some() { "https" } else { "http" }, endpoint));
            let address = address.trim_end_matches('/');
            let Ok(url) = format!("{scheme}://{address}").parse::<Url>() else {
                problems.push(format!("{endpoint}: not an http, https or unix address: write HOST:PORT"));
                continue;
            };
            ensure!(
                !url.is_tls() || tls.is_some(),
                "endpoint {endpoint}: https needs --cacert, and usually --cert and --key"
            );

            match connect_to(endpoint, &url, address, tls.as_ref()).await {
                Ok(node) => return Ok(node),
                // Also after a TLS error: only this node's certificate may have expired, or be from another CA during a
                // rotation.
                Err(problem) => problems.push(format!("{endpoint}: {problem}")),
            }
        }
        bail!(NoNodeResponds { problems: problems.join("; ") })
    }
}

/// Connects to one `endpoint`, which parses as `url` and is `address` without its scheme. The error says what happened.
async fn connect_to(endpoint: &str, url: &Url, address: &str, tls: Option<&OperatorTls>) -> Result<Connected, String> {
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, Stream::connect(url.target()))
        .await
        .map_err(|_| format!("no connection within {CONNECT_TIMEOUT:?}"))?
        .map_err(|error| error.to_string())?;

    let socket = match tls {
        // The handshake needs a timeout, because the kernel accepts connections even for a hung process.
        Some(tls) if url.is_tls() => tokio::time::timeout(CONNECT_TIMEOUT, tls.handshake(url.server_name(), stream))
            .await
            .map_err(|_| format!("no TLS handshake within {CONNECT_TIMEOUT:?}"))?
            .map_err(|error| format!("TLS: {error}"))?,
        _ => Socket::Plain(stream),
    };

    let authority = if matches!(url.target(), Target::Unix(_)) { "localhost" } else { address };
    let origin = format!("{}://{authority}", if url.is_tls() { "https" } else { "http" });
    // A TLS port closes a plain-text connection.
    let hint = if url.is_tls() { "" } else { " (if it serves with TLS, pass --cacert, --cert and --key)" };
    tokio::time::timeout(CONNECT_TIMEOUT, Connected::open(endpoint, &origin, socket))
        .await
        .map_err(|_| format!("no response within {CONNECT_TIMEOUT:?}"))?
        .map_err(|error| format!("{error:#}{hint}"))
}

/// None of the endpoints could be reached.
#[derive(Debug, thiserror::Error)]
#[error("no node responds: {problems}; set --endpoints to a running node")]
pub struct NoNodeResponds {
    /// What happened at each endpoint.
    pub problems: String,
}

/// Formats the end of a log.
pub fn log_end(end: &LogEnd) -> String {
    let mut out = format!("entry {}", end.index);
    if end.revision != 0 {
        out.push_str(&format!(", revision {}", end.revision));
    }
    if end.time_ms != 0 {
        out.push_str(&format!(", created at {}", format_time(end.time_ms)));
    }
    out
}

/// Abbreviates an incarnation. Its first digits are enough to distinguish it.
pub fn short(database: &str) -> &str {
    database.get(..8).unwrap_or(database)
}

/// Summarizes the cluster in a few lines.
pub fn describe_cluster(view: &ClusterView) -> String {
    let or = |text: &str, none: &str| if text.is_empty() { none.to_string() } else { text.to_string() };
    let mut out = format!(
        "cluster {}, term {}, as {} sees it: Primary {}, Elector {}\nquorum {}, copies_min {}: {}\n",
        view.cluster_id,
        view.term,
        view.seen_by,
        or(&view.primary, "none"),
        or(&view.elector, "none"),
        view.quorum,
        view.copies_min,
        or(&view.survives, "not known yet")
    );
    if !view.quorum_lost.is_empty() {
        out.push_str(&format!("\n{}\n", view.quorum_lost));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::super::certs::{self, CertsCommand};
    use super::*;
    use clap::Parser;
    use netsy_api::operator::{ClusterRequest, RecoverRequest, RecoverResponse};

    #[derive(Parser)]
    struct Certs {
        #[command(subcommand)]
        command: CertsCommand,
    }

    /// A listener that behaves like a hung node: the kernel accepts connections, but nothing responds.
    fn hangs() -> (std::net::TcpListener, SocketAddr) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("its address");
        (listener, address)
    }

    #[test]
    fn a_command_times_out_on_a_hung_node() {
        let (_listener, address) = hangs();
        let asked = NodeArgs::at(address).call::<ClusterView>("Cluster", &ClusterRequest {});
        let error = format!("{:#}", asked.expect_err("no node responds"));
        assert!(error.contains(&address.to_string()) && error.contains("no response within"), "{error}");
    }

    /// Arguments for an operator with TLS. Creates the certificates in `directory`.
    fn with_tls(directory: &tempfile::TempDir, endpoints: [SocketAddr; 2]) -> NodeArgs {
        let dir = directory.path().to_str().expect("a path of text");
        for command in [&["ca", "--cluster-id", "c"][..], &["operator", "me"]] {
            let line = [&["certs"][..], command, &["--dir", dir]].concat();
            certs::run(Certs::parse_from(line).command).expect("certificates");
        }
        let file = |name: &str| Some(directory.path().join(name));
        NodeArgs {
            endpoints: endpoints.iter().map(SocketAddr::to_string).collect(),
            cacert: file("ca.crt"),
            cert: file("operator-me.crt"),
            key: file("operator-me.key"),
            ..NodeArgs::default()
        }
    }

    #[test]
    fn the_next_endpoint_is_tried_after_a_handshake_timeout() {
        let directory = tempfile::tempdir().expect("a directory");
        let (_first, first) = hangs();
        let (_second, second) = hangs();
        let asked = with_tls(&directory, [first, second]).call::<ClusterView>("Cluster", &ClusterRequest {});
        let error = format!("{:#}", asked.expect_err("no node responds"));
        assert!(error.contains(&first.to_string()) && error.contains(&second.to_string()), "{error}");
    }

    #[test]
    fn the_next_endpoint_is_tried_after_a_failed_handshake() {
        let directory = tempfile::tempdir().expect("a directory");
        let (listener, first) = hangs();
        let (_second, second) = hangs();
        let closes = std::thread::spawn(move || drop(listener.accept()));
        let asked = with_tls(&directory, [first, second]).call::<ClusterView>("Cluster", &ClusterRequest {});
        closes.join().expect("it was connected to");
        let error = format!("{:#}", asked.expect_err("no node responds"));
        assert!(error.contains(&format!("{first}: TLS: ")) && error.contains(&second.to_string()), "{error}");
    }

    #[test]
    fn without_tls_a_recovery_tries_the_next_endpoint_after_a_hung_node() {
        let (_first, first) = hangs();
        let (_second, second) = hangs();
        let node = NodeArgs { endpoints: vec![first.to_string(), second.to_string()], ..NodeArgs::at(first) };
        let asked = node.call::<RecoverResponse>(RECOVER, &RecoverRequest::default());
        let error = format!("{:#}", asked.expect_err("no node responds"));
        assert!(error.contains(&first.to_string()) && error.contains(&second.to_string()), "{error}");
    }

    #[test]
    fn a_closed_plain_connection_suggests_the_tls_flags() {
        let (listener, address) = hangs();
        let closes = std::thread::spawn(move || drop(listener.accept()));
        let asked = NodeArgs::at(address).call::<ClusterView>("Cluster", &ClusterRequest {});
        closes.join().expect("it was connected to");
        let error = format!("{:#}", asked.expect_err("it closes"));
        assert!(error.contains("pass --cacert, --cert and --key"), "{error}");
    }

    #[test]
    fn the_error_for_an_endpoint_without_a_port_gives_the_syntax() {
        let node = NodeArgs { endpoints: vec!["n1".into()], ..NodeArgs::default() };
        let asked = node.call::<ClusterView>("Cluster", &ClusterRequest {});
        let error = format!("{:#}", asked.expect_err("no port"));
        assert!(error.contains("n1: ") && error.contains("write HOST:PORT"), "{error}");
    }

    #[test]
    fn options_for_the_next_command_are_quoted_for_the_shell() {
        let node = NodeArgs {
            endpoints: vec!["[::1]:2379".into(), "n2:2379".into()],
            cacert: Some("/etc/netsy/ca.crt".into()),
            cert: Some("/home/me/My certs/operator-me.crt".into()),
            key: Some("it's.key".into()),
            ..NodeArgs::default()
        };
        let options = [
            "--endpoints '[::1]:2379,n2:2379'",
            "--cacert /etc/netsy/ca.crt",
            "--cert '/home/me/My certs/operator-me.crt'",
            r"--key 'it'\''s.key'",
        ];
        assert_eq!(node.as_options(), options.join(" "));
        assert_eq!(quoted(""), "''");
    }

    /// The CA and certificate that a command uses, with `-` for none.
    fn resolved(node: &NodeArgs, variables: &[(&str, &str)]) -> String {
        let variable = |name: &str| variables.iter().find(|pair| pair.0 == name).map(|pair| OsString::from(pair.1));
        let name = |path: Option<PathBuf>| path.map_or_else(|| "-".to_owned(), |path| path.display().to_string());
        match node.tls_files_with(variable) {
            Ok(Some(TlsFiles { ca, key_pair })) => {
                format!("{} {}", name(ca), name(key_pair.map(|key_pair| key_pair.cert)))
            }
            Ok(None) => "no TLS".to_owned(),
            Err(error) => error.to_string(),
        }
    }

    fn endpoint(url: &str) -> NodeArgs {
        NodeArgs { endpoints: vec![url.to_owned()], ..NodeArgs::default() }
    }

    #[test]
    fn the_ca_and_the_key_pair_each_fall_back_to_their_own_variables() {
        let all = [("ETCDCTL_CACERT", "env-ca"), ("ETCDCTL_CERT", "env-cert"), ("ETCDCTL_KEY", "env-key")];
        let ca = NodeArgs { cacert: Some("ca".into()), ..endpoint("n1:2379") };
        let pair = NodeArgs { cert: Some("cert".into()), key: Some("key".into()), ..endpoint("n1:2379") };
        let unverified = NodeArgs { insecure_skip_tls_verify: true, ..endpoint("n1:2379") };
        assert_eq!(resolved(&ca, &all), "ca env-cert");
        assert_eq!(resolved(&pair, &all), "env-ca cert");
        assert_eq!(resolved(&pair, &all[..2]), "env-ca cert");
        assert_eq!(resolved(&unverified, &all), "- env-cert");
        assert_eq!(resolved(&endpoint("https://n1:2379"), &all), "env-ca env-cert");
        assert_eq!(resolved(&endpoint("n1:2379"), &all), "no TLS");
        assert!(resolved(&ca, &all[..2]).contains("ETCDCTL_KEY"));
        assert!(resolved(&pair, &[]).contains("set --cacert or ETCDCTL_CACERT"));
    }

    #[test]
    fn the_variable_that_skips_verification_yields_to_the_ca_flag_and_does_not_turn_on_tls() {
        let skip = |value: &'static str| [("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", value), ("ETCDCTL_CACERT", "env-ca")];
        let https = endpoint("https://n1:2379");
        assert_eq!(resolved(&https, &skip("true")), "- -");
        assert_eq!(resolved(&https, &skip("true")[..1]), "- -");
        assert_eq!(resolved(&https, &skip("false")), "env-ca -");
        assert_eq!(resolved(&NodeArgs { cacert: Some("ca".into()), ..https }, &skip("true")), "ca -");
        assert_eq!(resolved(&endpoint("n1:2379"), &skip("true")), "no TLS");
    }
}
