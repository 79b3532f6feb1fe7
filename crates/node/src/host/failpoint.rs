//! Failpoints: named places at which a test can kill the process as `kill -9` would, or hold the calling thread.
//!
//! `NETSY_FAILPOINT=name:n` kills it the n-th time that `name` is reached. `n` counts from 1 and defaults to 1. Without
//! the variable, a failpoint costs two atomic loads. A release build has none, unless the feature `failpoints` is enabled.

use netsy_runtime::hold::{self, BUILT_IN};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// Every failpoint: those of the write path in order, then those of background work and startup.
pub const NAMES: &[&str] = &[
    "write.accepted",
    "write.evaluated",
    "write.handed-to-uploader",
    "write.before-local-commit",
    "write.after-local-commit",
    "write.before-publish",
    "write.after-publish",
    "write.answered",
    "follow.before-local-commit",
    "follow.after-local-commit",
    "follow.shown",
    "upload.chunk-encoded",
    "upload.before-create",
    "upload.after-create",
    "upload.landed",
    "segment.before-fold",
    "segment.created",
    "segment.cleaned",
    "snapshot.begun",
    "snapshot.manifest-written",
    "snapshot.cleaned",
    "compaction.logged",
    "compaction.index-step",
    "compaction.before-delete",
    "compaction.after-delete",
    "lease.expired",
    "start.counted",
    "start.registered",
    "start.promised",
    "start.adopted",
    "start.sealed",
    "start.tail-uploaded",
    "start.voters-changed",
    "restore.begun",
    "restore.loaded",
    "stop.drained",
];

/// Why a failpoint cannot be armed. `text` is the value of `NETSY_FAILPOINT`.
#[derive(Debug, thiserror::Error)]
pub enum FailpointError {
    #[error("this build has no failpoints: use a debug build, or build with --features failpoints")]
    NotBuiltIn,
    #[error("NETSY_FAILPOINT={text}: {}", Self::NotBuiltIn)]
    SetButNotBuiltIn { text: String },
    #[error("NETSY_FAILPOINT={text}: {nth:?} is not a number")]
    NotNumber { text: String, nth: String },
    #[error("NETSY_FAILPOINT={text}: use one of {} and a count from 1", NAMES.join(", "))]
    Unknown { text: String },
    #[error("failpoints are armed already")]
    ArmedAlready,
}

/// Fails if this build has no failpoints.
pub fn require_built_in() -> Result<(), FailpointError> {
    BUILT_IN.then_some(()).ok_or(FailpointError::NotBuiltIn)
}

struct Armed {
    name: String,
    left: AtomicU64,
}

static ARMED: OnceLock<Option<Armed>> = OnceLock::new();

/// Reads `NETSY_FAILPOINT`. An unknown name, or any name in a build without failpoints, is an error, so that a test
/// cannot wait for a nonexistent failpoint.
pub fn arm_from_environment() -> Result<(), FailpointError> {
    let Ok(text) = std::env::var("NETSY_FAILPOINT") else {
        return Ok(());
    };
    if !BUILT_IN {
        return Err(FailpointError::SetButNotBuiltIn { text });
    }
    let (name, nth) = match text.split_once(':') {
        Some((name, nth)) => {
            let nth: u64 =
                nth.parse().map_err(|_| FailpointError::NotNumber { text: text.clone(), nth: nth.into() })?;
            (name, nth)
        }
        None => (text.as_str(), 1),
    };
    if !NAMES.contains(&name) || nth == 0 {
        return Err(FailpointError::Unknown { text });
    }
    ARMED
        .set(Some(Armed { name: name.to_string(), left: AtomicU64::new(nth) }))
        .map_err(|_| FailpointError::ArmedAlready)
}

/// Blocks while a test holds this failpoint. Then kills the process if the failpoint is armed and has been reached the
/// requested number of times.
#[inline]
pub(crate) fn hit(name: &'static str) {
    debug_assert!(NAMES.contains(&name), "{name} is not in failpoint::NAMES");
    hold::blocking_point(name);
    if BUILT_IN && let Some(Some(armed)) = ARMED.get() {
        hit_armed(armed, name);
    }
}

#[cold]
fn hit_armed(armed: &Armed, name: &str) {
    if armed.name == name && armed.left.fetch_sub(1, Ordering::SeqCst) == 1 {
        netsy_runtime::log_output::flush();

        // SIGKILL skips unwinding, destructors and buffer flushes.
        let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
        std::process::abort();
    }
}
