//! A running cluster of the oracle, as its operator and its clients reach it.

use super::setup::{MEMBERS, Setup, VALID_UNTIL};
use super::step::set_mode_of_directories;
use crate::cluster::etcd_mode::pki::Ca;
use netsy_e2e::ports::free_address;
use netsy_e2e::{Client, Kind, Server, http, retry};
use netsy_fakestore::{Dialect, FakeStore};
use serde_json::Value;
use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

const BUCKET_CHECK: &str = "bucket-check";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

pub struct Verdict {
    pub is_all_clear: bool,
    pub output: String,
}

pub struct Cluster {
    pub setup: Setup,
    pub servers: Vec<Server>,
    pub ca: Ca,
    pub fake: Option<FakeStore>,
    /// The file store, unless there is a fake one.
    pub bucket: TempDir,
    /// A port that another program has taken.
    pub taken: TcpListener,
    /// The certificate and key of the operator and the clients.
    credentials: (PathBuf, PathBuf),
    logs: Vec<PathBuf>,
}

impl Cluster {
    async fn new(setup: Setup) -> Self {
        let ca = Ca::new();
        let bucket = tempfile::tempdir().unwrap();
        let fake = if setup.has_file_store { None } else { Some(FakeStore::start(Dialect::S3).await.unwrap()) };
        let servers = setup.members(&ca, fake.as_ref(), bucket.path());
        let logs = servers.iter().map(|server| server.process.log().to_owned()).collect();

        let credentials = ca.issue_with("operator", VALID_UNTIL, setup.identity("operator", "tests").as_deref());
        let taken = TcpListener::bind(free_address()).unwrap();
        Self { setup, servers, ca, fake, bucket, taken, credentials, logs }
    }

    /// Returns once the check passes with three voters.
    pub async fn start(setup: Setup) -> Self {
        let mut cluster = Self::new(setup).await;
        for server in &mut cluster.servers {
            server.process.hold(BUCKET_CHECK);
            server.spawn();
        }

        retry(120, async || {
            tokio::time::sleep(Duration::from_millis(500)).await;
            assert!(cluster.servers.iter().all(|server| server.process.can_respond()), "a member has exited");
            for member in 0..MEMBERS {
                cluster.sees_every_voter(member).await?;
            }
            Ok(())
        })
        .await;

        // A step saves the five seconds before the Primary's first check of the bucket.
        let primary = retry(120, async || cluster.primary().await).await;
        cluster.servers[primary].process.step(BUCKET_CHECK).await;
        for server in &cluster.servers {
            server.process.release(BUCKET_CHECK);
        }
        cluster.await_all_clear(0).await;
        cluster
    }

    /// Runs `netsy status` with these `flags`. It tries the member `asked` first.
    pub fn verdict(&self, asked: usize, flags: &[&str]) -> Verdict {
        let endpoints: Vec<_> = (0..MEMBERS).map(|offset| self.url((asked + offset) % MEMBERS)).collect();
        let mut command = Command::new(Kind::Netsy.binary());
        command.arg("status").args(flags).arg("--endpoints").arg(endpoints.join(","));
        command.arg("--cacert").arg(self.ca.cert());
        command.arg("--cert").arg(&self.credentials.0).arg("--key").arg(&self.credentials.1);

        let ended = command.output().unwrap();
        let output = String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned();
        assert!(matches!(ended.status.code(), Some(0 | 1)), "{} is no verdict: {output}", ended.status);
        Verdict { is_all_clear: ended.status.success(), output }
    }

    pub fn check(&self, asked: usize) -> Verdict {
        self.verdict(asked, &["--check"])
    }

    pub async fn await_all_clear(&self, asked: usize) {
        retry(120, async || {
            let verdict = self.check(asked);
            if verdict.is_all_clear {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
            Err(verdict.output)
        })
        .await;
    }

    /// The member's status, from its health port.
    pub async fn status(&self, member: usize) -> Result<Value, String> {
        let response = http::get(self.servers[member].health_address(), "/status").await;
        let response = response.map_err(|error| format!("no status: {error:#}"))?;
        let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body);
        let status: Value = serde_json::from_str(body).map_err(|_| format!("no status: {response}"))?;
        if status["starting"].is_null() { Ok(status) } else { Err(status.to_string()) }
    }

    /// Fails unless the member is connected to all three voters, and each has the database that holds its vote.
    pub async fn sees_every_voter(&self, member: usize) -> Result<(), String> {
        let status = self.status(member).await?;
        let nodes = status["nodes"].as_array().unwrap();
        let votes = |node: &&Value| node["voter"] == true && node["voter_lost"] == false && node["connected"] == true;
        let voters: Vec<_> = nodes.iter().filter(votes).filter_map(|node| node["name"].as_str()).collect();
        if voters.len() == MEMBERS {
            Ok(())
        } else {
            Err(format!("{} has only the voters {voters:?}", status["seen_by"]))
        }
    }

    /// The running member that reports itself as the Primary.
    pub async fn primary(&self) -> Result<usize, String> {
        for member in 0..MEMBERS {
            if self.status(member).await.is_ok_and(|status| status["cluster"]["primary"] == status["seen_by"]) {
                return Ok(member);
            }
        }
        Err("there is no Primary".to_owned())
    }

    /// The member's client URL when the cluster started.
    pub fn url(&self, member: usize) -> String {
        format!("https://{}", self.servers[member].address())
    }

    /// Opens a new connection with the usual credentials.
    pub async fn connect(&self, url: &str) -> Result<Client, String> {
        let [ca, cert, key] =
            [&self.ca.cert(), &self.credentials.0, &self.credentials.1].map(|path| fs::read(path).unwrap());
        let tls =
            ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca)).identity(Identity::from_pem(cert, key));
        let endpoint = Endpoint::from_shared(url.to_owned()).unwrap().tls_config(tls).unwrap().timeout(REQUEST_TIMEOUT);
        match tokio::time::timeout(REQUEST_TIMEOUT, endpoint.connect()).await {
            Ok(Ok(channel)) => Ok(Client::over(channel)),
            Ok(Err(error)) => Err(format!("{url}: {error:?}")),
            Err(_) => Err(format!("{url}: no handshake")),
        }
    }

    /// The output of every start. This is cheap enough to poll, because it does not wait for queued lines.
    pub fn log(&self, member: usize) -> String {
        String::from_utf8_lossy(&fs::read(&self.logs[member]).unwrap()).into_owned()
    }

    pub fn keep_directories(&mut self) -> Vec<String> {
        self.servers.iter_mut().map(|server| server.keep_directory().display().to_string()).collect()
    }
}

impl Drop for Cluster {
    /// Only root could delete a directory whose permissions a fault has taken.
    fn drop(&mut self) {
        for server in &mut self.servers {
            server.kill();
            set_mode_of_directories(server.data_dir().parent().unwrap(), 0o700);
        }
        set_mode_of_directories(self.bucket.path(), 0o700);
    }
}
