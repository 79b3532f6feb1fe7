//! Real object stores and key services, started on loopback for a test and killed after it.
//! `scripts/tools.sh` installs them.

#![allow(unsafe_code, reason = "runs code between fork and exec")]

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::ports::free_ports;
use crate::{BUCKET, azure, signed};

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The access key ID that these servers accept.
pub const KEY_ID: &str = "test";
/// The secret for [`KEY_ID`].
pub const SECRET: &str = "testtest";
const VAULT_ROOT_TOKEN: &str = "root";

/// A running server, killed when dropped. An object store has the bucket [`BUCKET`]. The methods panic on failure.
pub struct RealServer {
    name: &'static str,
    child: Child,
    port: u16,
    /// Follows the port in the endpoint.
    path: String,
    dir: tempfile::TempDir,
    /// Unix sockets that the server leaves behind when it is killed.
    sockets: Vec<PathBuf>,
}

impl Drop for RealServer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        self.sockets.iter().for_each(|socket| _ = std::fs::remove_file(socket));
    }
}

/// The path of a server's binary, under `NETSY_TOOLS` or the repository's `.tools`. Installs it if it is missing.
fn tool(name: &str, path: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let tools = match std::env::var_os("NETSY_TOOLS") {
        Some(tools) => PathBuf::from(tools),
        None => root.join(".tools"),
    };
    // Servers run in their own directory.
    let tool = std::path::absolute(tools.join(path)).unwrap();
    if !tool.exists() {
        // If `scripts/test` is installing it right now, this waits for that.
        let installed = Command::new(root.join("scripts/tools.sh")).arg(name).stdout(Stdio::null()).status();
        assert!(installed.is_ok_and(|status| status.success()), "scripts/tools.sh failed");
    }
    assert!(
        tool.exists(),
        "{} is not there: run scripts/tools.sh, which installs the servers that this test needs, or set NETSY_TOOLS to \
         the folder they are in",
        tool.display()
    );
    tool
}

/// Runs moto with one request at a time. It checks conditions without a lock, so two concurrent writers could both win.
const MOTO: &str = "\
import sys, threading
import moto.server as server

lock, serve = threading.Lock(), server.run_simple

def one_at_a_time(app):
    def call(environ, start):
        with lock:
            return list(app(environ, start))
    return call

server.run_simple = lambda host, port, app, *more, **named: serve(host, port, one_at_a_time(app), *more, **named)
server.main(sys.argv[1:])
";

/// The command's output.
fn output(command: &mut Command) -> Result<String, String> {
    let output = command.stdin(Stdio::null()).output().unwrap();
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

impl RealServer {
    fn start(name: &'static str, port: u16, dir: tempfile::TempDir, command: &mut Command) -> RealServer {
        let log = File::create(dir.path().join("server.log")).unwrap();
        // SAFETY: prctl is async-signal-safe. The kernel kills the server when the calling thread exits.
        unsafe {
            command.pre_exec(|| match libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) {
                0 => Ok(()),
                _ => Err(std::io::Error::last_os_error()),
            });
        }
        let child = command
            .env("AWS_ACCESS_KEY_ID", KEY_ID)
            .env("AWS_SECRET_ACCESS_KEY", SECRET)
            .current_dir(dir.path())
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap_or_else(|e| panic!("{name} cannot be started: {e}"));
        let mut server = RealServer { name, child, port, path: String::new(), dir, sockets: Vec::new() };
        let give_up = Instant::now() + START_TIMEOUT;
        while TcpStream::connect_timeout(&server.address(), Duration::from_secs(1)).is_err() {
            let ended = server.child.try_wait().unwrap();
            assert!(ended.is_none() && Instant::now() < give_up, "{} does not listen: {}", server.name, server.log());
            std::thread::sleep(Duration::from_millis(50));
        }
        server
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("server.log")).unwrap_or_default()
    }

    /// Fails, with the log, if the server has exited.
    pub fn check(&mut self) -> Result<(), String> {
        match self.child.try_wait() {
            Ok(None) => Ok(()),
            status => Err(format!("{} exited ({status:?}): {}", self.name, self.log())),
        }
    }

    pub fn address(&self) -> SocketAddr {
        SocketAddr::from((Ipv4Addr::LOCALHOST, self.port))
    }

    /// `http://127.0.0.1:port`, followed by the account for Azurite.
    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}{}", self.port, self.path)
    }

    /// SeaweedFS 4.18, which needs no build. netsy refuses that version.
    pub fn seaweedfs() -> RealServer {
        Self::seaweedfs_with(&tool("seaweedfs", "bin/weed"), tempfile::tempdir().unwrap())
    }

    /// SeaweedFS 4.53, with data and a log that stay in `directory`.
    pub fn seaweedfs_in(directory: &Path) -> RealServer {
        let mut dir = tempfile::tempdir_in(directory).unwrap();
        dir.disable_cleanup(true);
        Self::seaweedfs_with(&tool("seaweedfs453", "seaweedfs453/bin/weed"), dir)
    }

    fn seaweedfs_with(weed: &Path, dir: tempfile::TempDir) -> RealServer {
        // Set every port, because concurrent tests would collide on the defaults.
        let services = ["s3", "master", "volume", "filer", "admin"];
        let flags = services.iter().flat_map(|name| [format!("{name}.port"), format!("{name}.port.grpc")]);
        let flags: Vec<String> = flags.chain(["s3.port.iceberg".to_owned()]).collect();
        let first = free_ports(flags.len() as u16);
        let mut command = Command::new(weed);
        command.args(["mini", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-admin.ui=false", "-webdav=false"]);
        command.arg(format!("-dir={}", dir.path().display()));
        command.args(flags.iter().zip(first..).map(|(flag, port)| format!("-{flag}={port}")));
        let mut server = RealServer::start("SeaweedFS", first, dir, &mut command);
        let sockets = services.iter().flat_map(|name| [name.to_string(), format!("{name}-grpc")]).zip(first..);
        server.sockets = sockets.map(|(name, port)| format!("/tmp/seaweedfs-{name}-{port}.sock").into()).collect();
        server.make_bucket();
        server
    }

    /// moto, which enforces conditional writes once its requests are serialized.
    pub fn moto() -> RealServer {
        let dir = tempfile::tempdir().unwrap();
        let port = free_ports(1);
        let mut command = Command::new(tool("moto", "venv/bin/python"));
        command.args(["-c", MOTO, "-H", "127.0.0.1", "-p", &port.to_string()]);
        let server = RealServer::start("moto", port, dir, &mut command);
        server.make_bucket();
        server
    }

    /// Runs Python in which `client(SERVICE)` is a boto3 client of this moto, and returns its output.
    pub fn run_boto(&self, script: &str) -> String {
        let client = format!(
            "import boto3\nclient = lambda name: boto3.client(name, 'us-east-1', endpoint_url='{}', \
             aws_access_key_id='{KEY_ID}', aws_secret_access_key='{SECRET}')\n",
            self.endpoint()
        );
        let mut python = Command::new(tool("moto", "venv/bin/python"));
        output(python.env_clear().env("HOME", self.dir.path()).args(["-c", &(client + script)])).unwrap()
    }

    /// Sets whether moto verifies signatures and IAM policies.
    pub fn set_moto_auth(&self, is_on: bool) {
        let unchecked_requests = if is_on { "0" } else { "inf" };
        assert_eq!(self.request_with_body("POST", "moto-api/reset-auth", unchecked_requests), Some(200));
    }

    /// Vault in dev mode, with TLS and the transit engine.
    pub fn vault() -> RealServer {
        let dir = tempfile::tempdir().unwrap();
        // The second is its cluster port.
        let port = free_ports(2);
        let mut command = Command::new(tool("vault", "bin/vault"));
        command.env_clear().env("HOME", dir.path());
        command.args(["server", "-dev-tls", "-dev-no-store-token", "-dev-root-token-id", VAULT_ROOT_TOKEN]);
        command.arg(format!("-dev-listen-address=127.0.0.1:{port}")).arg("-dev-tls-cert-dir").arg(dir.path());
        let server = RealServer::start("Vault", port, dir, &mut command);
        // It listens before it is unsealed.
        let give_up = Instant::now() + START_TIMEOUT;
        while !server.log().contains("Root Token:") {
            assert!(Instant::now() < give_up, "Vault is not ready: {}", server.log());
            std::thread::sleep(Duration::from_millis(50));
        }
        server.run_vault(&["secrets", "enable", "transit"]);
        server
    }

    /// The file with the certificate of Vault's CA.
    pub fn vault_ca(&self) -> PathBuf {
        self.dir.path().join("vault-ca.pem")
    }

    /// Runs a `vault` command as root, and returns its output.
    pub fn run_vault(&self, args: &[&str]) -> String {
        let mut vault = Command::new(tool("vault", "bin/vault"));
        vault.env_clear().env("HOME", self.dir.path()).env("VAULT_ADDR", format!("https://{}", self.address()));
        output(vault.env("VAULT_CACERT", self.vault_ca()).env("VAULT_TOKEN", VAULT_ROOT_TOKEN).args(args)).unwrap()
    }

    /// Microsoft's emulator of Azure Blob Storage. It verifies signatures and `Content-MD5`.
    pub fn azurite() -> RealServer {
        let port = free_ports(1);
        let mut command = Command::new(tool("azurite", "bin/azurite-blob"));
        command.args(["--blobHost", "127.0.0.1", "--blobPort", &port.to_string()]);
        command.args(["--disableTelemetry", "--inMemoryPersistence", "--silent"]);
        command.env("AZURITE_ACCOUNTS", format!("{}:{}", azure::ACCOUNT, azure::ACCOUNT_KEY));
        let mut server = RealServer::start("Azurite", port, tempfile::tempdir().unwrap(), &mut command);
        server.path = format!("/{}", azure::ACCOUNT);
        let container = format!("{}/{BUCKET}?restype=container&{}", azure::ACCOUNT, azure::sas_token());
        assert_eq!(server.request("PUT", &container), Some(201), "Azurite created no container: {}", server.log());
        server
    }

    /// rclone's server, which ignores conditions.
    pub fn rclone() -> RealServer {
        let dir = tempfile::tempdir().unwrap();
        let port = free_ports(1);
        std::fs::create_dir_all(dir.path().join("data").join(BUCKET)).unwrap();
        let mut command = Command::new(tool("rclone", "bin/rclone"));
        command.args(["serve", "s3", "--config", "/dev/null", "--auth-key", "test,testtest"]);
        command.args([format!("--addr=127.0.0.1:{port}"), dir.path().join("data").display().to_string()]);
        RealServer::start("rclone", port, dir, &mut command)
    }

    /// s3s-fs, whose conditional writes are not atomic.
    pub fn s3s_fs() -> RealServer {
        let dir = tempfile::tempdir().unwrap();
        let port = free_ports(1);
        std::fs::create_dir_all(dir.path().join("data").join(BUCKET)).unwrap();
        let mut command = Command::new(tool("s3s", "bin/s3s-fs-0.14.1"));
        command.args([
            "--host",
            "127.0.0.1",
            "--access-key",
            "test",
            "--secret-key",
            "testtest",
            "--port",
            &port.to_string(),
        ]);
        command.arg(dir.path().join("data"));
        RealServer::start("s3s-fs", port, dir, &mut command)
    }

    /// A request without an `Authorization` header; its status.
    fn request(&self, method: &str, path: &str) -> Option<u16> {
        self.request_with_body(method, path, "")
    }

    fn request_with_body(&self, method: &str, path: &str, body: &str) -> Option<u16> {
        use std::io::{Read, Write};
        let mut socket = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).ok()?;
        socket.set_read_timeout(Some(Duration::from_secs(10))).ok()?;
        let headers = format!("Host: 127.0.0.1\r\nContent-Length: {}\r\nConnection: close", body.len());
        socket.write_all(format!("{method} /{path} HTTP/1.1\r\n{headers}\r\n\r\n{body}").as_bytes()).ok()?;
        let mut response = String::new();
        socket.read_to_string(&mut response).ok()?;
        response.split(' ').nth(1)?.parse().ok()
    }

    /// Retries, because SeaweedFS listens before it can create a bucket, and moto loads its S3 code on the first request.
    fn make_bucket(&self) {
        let give_up = Instant::now() + START_TIMEOUT;
        while !signed::make_bucket(self.address(), BUCKET) {
            assert!(Instant::now() < give_up, "{} makes no bucket: {}", self.name, self.log());
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}
