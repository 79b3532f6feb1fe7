//! A child process that can be restarted, and its log.

#![allow(unsafe_code, reason = "controls child processes through libc")]

use anyhow::{Context, Result, bail, ensure};
use std::fmt::Display;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Dropping it kills the process.
pub struct Process {
    name: String,
    log: PathBuf,
    /// The log's length at the latest start.
    log_start: usize,
    child: Option<Child>,
    paused: AtomicBool,
}

impl Process {
    /// Does not start it. `name` appears in errors.
    pub fn new(name: &str, log: PathBuf) -> Self {
        Self { name: name.to_owned(), log, log_start: 0, child: None, paused: AtomicBool::new(false) }
    }

    /// Runs `command` with its output appended to the log. The kernel kills it when the calling thread exits.
    pub fn start(&mut self, command: &mut Command) -> Result<()> {
        ensure!(!self.is_running(), "{} is already running", self.name);
        let log = std::fs::OpenOptions::new().create(true).append(true).open(&self.log)?;
        self.log_start = log.metadata()?.len() as usize;
        self.pass_holds(command)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // SAFETY: prctl is async-signal-safe.
        unsafe {
            command.pre_exec(|| match libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) {
                0 => Ok(()),
                _ => Err(std::io::Error::last_os_error()),
            });
        }
        self.child = Some(command.spawn().with_context(|| format!("start {}", command.get_program().display()))?);
        self.paused.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill(&mut self) -> Result<()> {
        self.await_queued_lines();
        self.paused.store(false, Ordering::Relaxed);
        if let Some(mut child) = self.child.take() {
            // An error means that it has already exited.
            let _ = child.kill();
            child.wait()?;
        }
        Ok(())
    }

    /// Sends SIGTERM and waits for the exit. After `limit` it kills the process and fails.
    pub async fn stop(&mut self, limit: Duration) -> Result<ExitStatus> {
        ensure!(self.child.is_some(), "{} is not running", self.name);
        self.terminate()?;
        self.unblock_threads()?;
        let status = self.wait(limit).await?;
        self.kill()?;
        status.with_context(|| format!("{} was still running {limit:?} after SIGTERM", self.name))
    }

    /// Sends SIGTERM without waiting.
    pub fn terminate(&mut self) -> Result<()> {
        self.signal(libc::SIGTERM)
    }

    /// Sends SIGSTOP.
    pub fn pause(&mut self) -> Result<()> {
        self.signal(libc::SIGSTOP)
    }

    /// Sends SIGCONT if it is paused.
    pub fn resume(&mut self) -> Result<()> {
        if self.paused.load(Ordering::Relaxed) { self.signal(libc::SIGCONT) } else { Ok(()) }
    }

    /// Does nothing unless it was started.
    pub fn signal(&self, signal: i32) -> Result<()> {
        let Some(pid) = self.pid() else { return Ok(()) };
        // SAFETY: kill takes two numbers; the process is our child.
        if unsafe { libc::kill(pid as i32, signal) } != 0 {
            bail!("signal {signal} to {}: {}", self.name, std::io::Error::last_os_error());
        }

        if matches!(signal, libc::SIGSTOP | libc::SIGCONT) {
            self.paused.store(signal == libc::SIGSTOP, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Whether the process runs and is not paused, so that it can respond to a request.
    pub fn can_respond(&self) -> bool {
        self.is_alive() && !self.paused.load(Ordering::Relaxed)
    }

    /// Like [`is_running`](Self::is_running), but leaves an exit status to be collected.
    pub(crate) fn is_alive(&self) -> bool {
        self.has_state(libc::WEXITED | libc::WNOHANG) == Some(false)
    }

    /// After SIGSTOP, blocks until every thread has stopped.
    pub(crate) fn block_until_paused(&self) {
        self.has_state(libc::WSTOPPED | libc::WEXITED);
    }

    /// Whether the process is in a state that these options of `waitid` select. `None` if there is no process.
    fn has_state(&self, options: i32) -> Option<bool> {
        let pid = self.pid()?;
        // SAFETY: zeroes are a valid siginfo_t, and waitid writes to nothing else.
        unsafe {
            let mut info: libc::siginfo_t = std::mem::zeroed();
            if libc::waitid(libc::P_PID, pid, &mut info, options | libc::WNOWAIT) != 0 {
                return None;
            }
            Some(info.si_pid() != 0)
        }
    }

    /// The process ID, between a start and a kill or wait.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// CPU time used so far; zero while it is not running.
    pub fn cpu_time(&self) -> Result<Duration> {
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        let Some(pid) = self.pid() else { return Ok(Duration::ZERO) };
        let mut clock = 0;
        // SAFETY: both calls write only to their arguments.
        let known = unsafe {
            libc::clock_getcpuclockid(pid as i32, &mut clock) == 0 && libc::clock_gettime(clock, &mut time) == 0
        };
        ensure!(known, "cannot read the CPU time of {}", self.name);
        Ok(Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
    }

    pub fn is_running(&mut self) -> bool {
        matches!(self.child.as_mut().map(Child::try_wait), Some(Ok(None)))
    }

    /// The status of an exit that nobody has waited for.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().ok()?
    }

    /// Fails, with the end of the log, if the process has exited and nobody has waited for it.
    pub fn check(&mut self) -> Result<()> {
        match self.exit_status() {
            Some(status) => bail!("{} exited ({status}); its log ends with:\n{}", self.name, self.log_tail()),
            None => Ok(()),
        }
    }

    /// Waits for the exit. Returns `None` after `limit`.
    pub async fn wait(&mut self, limit: Duration) -> Result<Option<ExitStatus>> {
        let start = Instant::now();
        while let Some(child) = &mut self.child {
            if let Some(status) = child.try_wait()? {
                self.child = None;
                return Ok(Some(status));
            }
            if start.elapsed() > limit {
                return Ok(None);
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(None)
    }

    /// The file with the output of every start.
    pub fn log(&self) -> &Path {
        self.await_queued_lines();
        &self.log
    }

    /// Waits until the log has what netsy has logged so far. Its thread that writes the lines is runnable until then.
    fn await_queued_lines(&self) {
        let Some(Ok(threads)) = self.pid().map(|pid| std::fs::read_dir(format!("/proc/{pid}/task"))) else { return };
        for stat in threads.flatten().map(|thread| thread.path().join("stat")) {
            let is_writing = || {
                let stat = std::fs::read_to_string(&stat).unwrap_or_default();
                stat.contains("(netsy-log-lines) R") || stat.contains("(netsy-log-lines) D")
            };
            // The log may be on a disk that hangs.
            let deadline = Instant::now() + Duration::from_secs(2);
            while is_writing() && Instant::now() < deadline {
                std::thread::sleep(Duration::from_micros(200));
            }
        }
    }

    /// The output of the latest start.
    pub fn log_since_start(&self) -> String {
        let text = std::fs::read(self.log()).unwrap_or_default();
        String::from_utf8_lossy(text.get(self.log_start..).unwrap_or_default()).into_owned()
    }

    /// The last 8 KiB of the log, for messages. The type offers no search, because an assertion must read the whole log.
    pub fn log_tail(&self) -> impl Display + use<> {
        let text = std::fs::read(self.log()).unwrap_or_default();
        String::from_utf8_lossy(&text[text.len().saturating_sub(8 << 10)..]).into_owned()
    }
}

/// Starts `command` without the capabilities with which root ignores file permissions. Other users do not have them.
pub(crate) fn obey_permissions(command: &mut Command) {
    const CAP_DAC_OVERRIDE: libc::c_ulong = 1;
    const CAP_DAC_READ_SEARCH: libc::c_ulong = 2;

    // SAFETY: geteuid and prctl are async-signal-safe, and affect only the child.
    unsafe {
        command.pre_exec(|| {
            for capability in [CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH] {
                if libc::geteuid() == 0 && libc::prctl(libc::PR_CAPBSET_DROP, capability) != 0 {
                    return Err(std::io::Error::last_os_error());
                }
            }
            Ok(())
        });
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Nothing more can be done about a process that cannot be killed.
        let _ = self.kill();
    }
}
