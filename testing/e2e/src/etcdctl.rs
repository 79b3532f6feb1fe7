//! Runs the real `etcdctl` against a server.

use crate::server::{Server, find_binary};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

/// Makes a command that hangs fail its test.
const TIMEOUT_FLAG: &str = "--command-timeout=20s";

/// The binary in `ETCDCTL_BIN`, or else Debian's `etcd-client`, or else `.tools/bin/etcdctl`.
fn binary() -> PathBuf {
    find_binary("ETCDCTL_BIN", &["/usr/bin/etcdctl", "../../.tools/bin/etcdctl"], "apt-get install etcd-client")
}

/// `etcdctl` with its endpoints and TLS flags.
pub struct Etcdctl {
    /// The flags that precede every command.
    globals: Vec<String>,
}

/// The result of a finished command.
#[derive(Debug)]
pub struct Done {
    /// Whether the exit code was 0.
    pub ok: bool,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl Etcdctl {
    /// Connects to `server` without TLS.
    pub fn new(server: &Server) -> Self {
        Self { globals: vec![format!("--endpoints={}", server.address())] }
    }

    /// Connects to comma-separated endpoints with a client certificate, trusting `ca`.
    pub fn with_tls(endpoints: &str, ca: &Path, cert: &Path, key: &Path) -> Self {
        let endpoints: Vec<String> = endpoints.split(',').map(|address| format!("https://{address}")).collect();
        let globals = vec![
            format!("--endpoints={}", endpoints.join(",")),
            format!("--cacert={}", ca.display()),
            format!("--cert={}", cert.display()),
            format!("--key={}", key.display()),
        ];
        Self { globals }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(binary());
        command.args(&self.globals).arg(TIMEOUT_FLAG).args(args).env_remove("ETCDCTL_BIN");
        command
    }

    /// Runs a command that must succeed, and returns its standard output.
    pub fn run(&self, args: &[&str]) -> String {
        let done = self.try_run(args);
        assert!(done.ok, "etcdctl {args:?} failed: {done:?}");
        done.out
    }

    /// Runs a command that must fail, and returns its standard error.
    pub fn fails(&self, args: &[&str]) -> String {
        let done = self.try_run(args);
        assert!(!done.ok, "etcdctl {args:?} was to fail: {done:?}");
        done.err
    }

    /// Runs a command.
    pub fn try_run(&self, args: &[&str]) -> Done {
        done(self.command(args).stdin(Stdio::null()).output().expect("run etcdctl"))
    }

    /// Runs a long command, without the `--command-timeout` flag.
    pub fn try_run_long(&self, args: &[&str]) -> Done {
        let output = Command::new(binary())
            .args(&self.globals)
            .args(args)
            .env_remove("ETCDCTL_BIN")
            .stdin(Stdio::null())
            .output();
        done(output.expect("run etcdctl"))
    }

    /// Runs a command that reads from standard input.
    pub fn run_with_input(&self, args: &[&str], input: &str) -> Done {
        let mut child = self
            .command(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("run etcdctl");
        // A command may exit without reading its input, which its result shows.
        let _ = child.stdin.take().expect("a pipe").write_all(input.as_bytes());
        done(child.wait_with_output().expect("wait for etcdctl"))
    }

    /// Runs a command and reads its output as JSON.
    pub fn json(&self, args: &[&str]) -> serde_json::Value {
        let mut with_format = args.to_vec();
        with_format.push("--write-out=json");
        let text = self.run(&with_format);
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("etcdctl {args:?} printed {text:?}: {error}"))
    }

    /// Starts a long-running command, such as a watch or a keep-alive. Its output goes to files that can be polled.
    pub fn start(&self, args: &[&str]) -> Running {
        let file = || tempfile::NamedTempFile::new().expect("make a file for etcdctl's output");
        let (out, err) = (file(), file());
        let child = Command::new(binary())
            .args(&self.globals)
            .args(args)
            .env_remove("ETCDCTL_BIN")
            .stdin(Stdio::null())
            .stdout(out.reopen().expect("open etcdctl's output"))
            .stderr(err.reopen().expect("open etcdctl's output"))
            .spawn()
            .expect("run etcdctl");
        Running { child, out, err }
    }
}

fn done(output: Output) -> Done {
    Done {
        ok: output.status.success(),
        out: String::from_utf8_lossy(&output.stdout).into_owned(),
        err: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// A long-running command. Dropping it kills the process.
pub struct Running {
    child: Child,
    out: tempfile::NamedTempFile,
    err: tempfile::NamedTempFile,
}

impl Running {
    /// Waits until the command has printed `lines` lines, and returns its output.
    pub fn await_lines(&self, lines: usize) -> String {
        await_text(&self.out, |text| text.lines().count() >= lines)
    }

    /// Waits until standard error contains `expected`.
    pub fn await_error(&self, expected: &str) {
        await_text(&self.err, |text| text.contains(expected));
    }
}

fn await_text(file: &tempfile::NamedTempFile, enough: impl Fn(&str) -> bool) -> String {
    let start = Instant::now();
    loop {
        let text = std::fs::read_to_string(file.path()).expect("read etcdctl's output");
        if enough(&text) {
            return text;
        }
        assert!(start.elapsed() < Duration::from_secs(60), "more was to come, this came: {text:?}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
