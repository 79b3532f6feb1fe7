//! SIGTERM and SIGINT: they end the process at once, unless a command has taken them over for a graceful stop.

#![allow(unsafe_code, reason = "installs a signal handler")]

use anyhow::Context;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Tokio's handler also calls the one that it has replaced, which must then do nothing.
static IS_TAKEN_OVER: AtomicBool = AtomicBool::new(false);

/// The signals of a command that stops gracefully.
pub struct StopSignals {
    pub terminate: Signal,
    pub interrupt: Signal,
}

/// Takes both signals over for the rest of the process's life. Must be called within a runtime.
pub fn take_over() -> anyhow::Result<StopSignals> {
    let terminate = signal(SignalKind::terminate()).context("listening for SIGTERM")?;
    let interrupt = signal(SignalKind::interrupt()).context("listening for SIGINT")?;
    IS_TAKEN_OVER.store(true, Ordering::SeqCst);
    Ok(StopSignals { terminate, interrupt })
}

/// Makes both signals end PID 1, as a container's entry point is, like any other process. The kernel discards a signal to
/// PID 1 that has no handler.
pub fn end_pid_1_by_default() {
    if std::process::id() != 1 {
        return;
    }
    for number in [libc::SIGTERM, libc::SIGINT] {
        // SAFETY: the handler is async-signal-safe.
        unsafe { libc::signal(number, exit_unless_taken_over as extern "C" fn(libc::c_int) as libc::sighandler_t) };
    }
}

/// Exits with the status that a shell reports for a process that the signal has killed.
extern "C" fn exit_unless_taken_over(number: libc::c_int) {
    if !IS_TAKEN_OVER.load(Ordering::SeqCst) {
        // SAFETY: `_exit` is async-signal-safe.
        unsafe { libc::_exit(128 + number) };
    }
}
