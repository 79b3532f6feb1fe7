//! A headless Chromium for tests of the status page, driven through the DevTools protocol over two pipes.

#![allow(unsafe_code, reason = "runs code between fork and exec")]

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, PipeWriter, Write};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

/// Names of the Chromium binary. `CHROMIUM_BIN` overrides them.
const PROGRAMS: [&str; 4] = ["chromium", "chromium-browser", "google-chrome-stable", "google-chrome"];
/// The timeout for each step, generous enough for a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The file descriptors on which Chromium reads commands and writes responses.
const COMMANDS: i32 = 3;
const RESPONSES: i32 = 4;

/// A browser with one page. Dropping it kills the process.
pub struct Browser {
    child: Child,
    commands: PipeWriter,
    responses: Receiver<Value>,
    events: Vec<Value>,
    last_id: u64,
    session: Option<String>,
    _profile: tempfile::TempDir,
}

/// The path of the Chromium binary, if one is installed.
fn binary() -> Option<PathBuf> {
    if let Some(named) = std::env::var_os("CHROMIUM_BIN") {
        return Some(PathBuf::from(named));
    }
    let path = std::env::var_os("PATH")?;
    let directories: Vec<PathBuf> = std::env::split_paths(&path).collect();
    PROGRAMS
        .iter()
        .flat_map(|name| directories.iter().map(move |directory| directory.join(name)))
        .find(|path| path.is_file())
}

impl Browser {
    /// Starts a browser with an empty page. Returns `None` if Chromium is not installed.
    pub fn start() -> Option<Self> {
        let path = binary()?;
        let profile = tempfile::tempdir().expect("a folder for the browser");
        let (its_commands, commands) = std::io::pipe().expect("a pipe");
        let (responses, its_responses) = std::io::pipe().expect("a pipe");
        let (read, write) = (its_commands.as_raw_fd(), its_responses.as_raw_fd());
        let mut command = Command::new(&path);
        command
            .args(["--headless=new", "--hide-scrollbars", "--remote-debugging-pipe", "--no-first-run", "--disable-gpu"])
            // Tests run as root in containers, with little shared memory.
            .args(["--no-sandbox", "--disable-dev-shm-usage"])
            // Disables the browser's own network traffic.
            .args(["--disable-background-networking", "--disable-component-update", "--disable-sync"])
            .args(["--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1", "--force-color-profile=srgb"])
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .arg("about:blank")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        // SAFETY: fcntl, dup2 and prctl are async-signal-safe, and nothing else happens between fork and exec.
        unsafe {
            command.pre_exec(move || {
                // Move both to high numbers first, because either may currently have the other's target number.
                let high = |fd| libc::fcntl(fd, libc::F_DUPFD_CLOEXEC, 10);
                let (read, write) = (high(read), high(write));
                let placed = read >= 0
                    && write >= 0
                    && libc::dup2(read, COMMANDS) >= 0
                    && libc::dup2(write, RESPONSES) >= 0
                    && libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) == 0;
                if placed { Ok(()) } else { Err(std::io::Error::last_os_error()) }
            });
        }
        let child = command.spawn().unwrap_or_else(|error| panic!("start {}: {error}", path.display()));
        drop((its_commands, its_responses));
        let (sender, receiver) = channel();
        std::thread::spawn(move || {
            for message in BufReader::new(responses).split(0).map_while(Result::ok) {
                let message = serde_json::from_slice(&message).expect("Chromium speaks JSON");
                if sender.send(message).is_err() {
                    return;
                }
            }
        });
        let mut browser =
            Self { child, commands, responses: receiver, events: vec![], last_id: 0, session: None, _profile: profile };
        let page = browser.call("Target.createTarget", json!({ "url": "about:blank" }));
        let attached = browser.call("Target.attachToTarget", json!({ "targetId": page["targetId"], "flatten": true }));
        browser.session = Some(attached["sessionId"].as_str().expect("a session").to_owned());
        for part in ["Page", "Runtime", "Log", "Network"] {
            browser.call(&format!("{part}.enable"), json!({}));
        }
        Some(browser)
    }

    /// Sends a command and returns its result.
    fn call(&mut self, method: &str, params: Value) -> Value {
        self.last_id += 1;
        let id = self.last_id;
        let mut command = json!({ "id": id, "method": method, "params": params });
        if let Some(session) = &self.session {
            command["sessionId"] = session.as_str().into();
        }
        self.commands.write_all(format!("{command}\0").as_bytes()).expect("Chromium listens");
        loop {
            let mut message = self.responses.recv_timeout(TIMEOUT).unwrap_or_else(|_| panic!("{method}: no answer"));
            if message["id"] != id {
                self.events.push(message);
                continue;
            }
            assert!(message["error"].is_null(), "{method}: {}", message["error"]);
            return message["result"].take();
        }
    }

    /// Navigates to `url`.
    pub fn open(&mut self, url: &str) {
        let gone = self.call("Page.navigate", json!({ "url": url }));
        assert!(gone["errorText"].is_null(), "{url}: {}", gone["errorText"]);
    }

    /// Evaluates a JavaScript expression in the page.
    pub fn evaluate(&mut self, expression: &str) -> Value {
        let mut result = self
            .call("Runtime.evaluate", json!({ "expression": expression, "returnByValue": true, "awaitPromise": true }));
        assert!(result["exceptionDetails"].is_null(), "{expression}: {}", result["exceptionDetails"]);
        result["result"]["value"].take()
    }

    /// Polls an expression in the page until its value satisfies `will_do`.
    pub async fn wait_for(&mut self, expression: &str, will_do: impl Fn(&Value) -> bool) -> Value {
        crate::retry(TIMEOUT.as_secs(), async || {
            let value = self.evaluate(expression);
            if will_do(&value) { Ok(value) } else { Err(format!("{expression} stays {value:#}")) }
        })
        .await
    }

    /// Emulates a screen of this size in CSS pixels, with a light or dark colour scheme.
    pub fn emulate_screen(&mut self, width: u32, height: u32, scheme: &str) {
        let screen = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600 });
        self.call("Emulation.setDeviceMetricsOverride", screen);
        let scheme = json!([{ "name": "prefers-color-scheme", "value": scheme }]);
        self.call("Emulation.setEmulatedMedia", json!({ "features": scheme }));
    }

    /// The whole page as a PNG.
    pub fn screenshot(&mut self) -> Vec<u8> {
        let size = self.call("Page.getLayoutMetrics", json!({}))["cssContentSize"].take();
        let clip = json!({ "x": 0, "y": 0, "width": size["width"], "height": size["height"], "scale": 1 });
        let how = json!({ "format": "png", "captureBeyondViewport": true, "clip": clip });
        let shot = self.call("Page.captureScreenshot", how);
        BASE64_STANDARD.decode(shot["data"].as_str().expect("data")).expect("base64")
    }

    /// Every URL requested since the browser started.
    pub fn requested(&mut self) -> Vec<String> {
        self.drain_events();
        let sent = self.events.iter().filter(|event| event["method"] == "Network.requestWillBeSent");
        sent.map(|event| event["params"]["request"]["url"].as_str().expect("a URL").to_owned()).collect()
    }

    /// Every console error since the browser started, including Content Security Policy violations.
    pub fn console_errors(&mut self) -> Vec<String> {
        self.drain_events();
        let of = |event: &&Value| match event["method"].as_str() {
            Some("Runtime.exceptionThrown") => true,
            Some("Runtime.consoleAPICalled") => {
                ["error", "assert", "warning"].iter().any(|t| event["params"]["type"] == *t)
            }
            Some("Log.entryAdded") => event["params"]["entry"]["level"] == "error",
            _ => false,
        };
        self.events.iter().filter(of).map(|event| event["params"].to_string()).collect()
    }

    /// Collects the pending events.
    fn drain_events(&mut self) {
        // The response to this command arrives after all earlier events.
        self.evaluate("0");
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
