//! Holds: named places at which a test stops background work, or runs it one round at a time.
//!
//! The test and the process share the directory in `NETSY_TEST_HOLDS`. Unlike a socket, files let a test hold work before
//! the process starts, and in a command that serves nothing.
//!
//! | file | created by | meaning |
//! |---|---|---|
//! | `NAME` | the test | The work is held. |
//! | `NAME.waiting` | the process | The work waits at its hold. The test removes this marker to let the work pass once. |
//! | `.names` | the process | Every name that can be held. |
//! | `.stopping` | the test | The process must exit, so no hold may block a thread. |
//!
//! Only builds with failpoints have holds. Without the variable, a hold costs one atomic load and never yields.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;
use std::{fs, io};
use tokio::runtime::{Handle, RuntimeFlavor};

const VARIABLE: &str = "NETSY_TEST_HOLDS";
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Every hold, apart from the failpoints.
const NAMES: &[&str] = &[
    // Rounds.
    "bucket-check",
    "cluster-cache",
    "digest-comparison",
    "key-check",
    "refill",
    "snapshots",
    // Points.
    "garbage-collection",
    "import.claimed",
    "import.copied",
    "import.moved",
    "lock.leaving",
    "restore.claimed",
    "restore.sealed",
    "restore.snapshot-written",
    "snapshot.parts-written",
    "undelete.written",
    "undo.protected",
    "undo.revived",
    // Time limits.
    "member-copy-timeout",
    "revision-wait",
];

/// Whether this build has holds and failpoints. If not, the optimizer removes them.
pub const BUILT_IN: bool = cfg!(any(debug_assertions, feature = "failpoints"));

static DIRECTORY: OnceLock<PathBuf> = OnceLock::new();

/// Why the holds in a directory cannot be enabled.
#[derive(Debug, thiserror::Error)]
pub enum HoldError {
    #[error("{VARIABLE}={0}: this build has no holds: use a debug build, or build with --features failpoints")]
    NotBuiltIn(PathBuf),
    #[error("{VARIABLE}={0}: {1}")]
    Directory(PathBuf, io::Error),
}

/// Reads `NETSY_TEST_HOLDS`. Fails in a build without holds, and if an unknown name is held, so that no test relies on a hold
/// that has no effect.
pub fn enable_from_environment(failpoints: &[&str]) -> Result<(), HoldError> {
    let Some(directory) = std::env::var_os(VARIABLE).map(PathBuf::from) else { return Ok(()) };
    if !BUILT_IN {
        return Err(HoldError::NotBuiltIn(directory));
    }

    publish_and_check_names(&directory, &[NAMES, failpoints].concat())
        .map_err(|error| HoldError::Directory(directory.clone(), error))?;
    DIRECTORY.get_or_init(|| directory);
    Ok(())
}

/// Checks the names that are held already. The test checks later holds against the published list.
fn publish_and_check_names(directory: &Path, names: &[&str]) -> io::Result<()> {
    let list = names.join(", ");
    let draft = directory.join(".names.new");
    fs::write(&draft, &list)?;
    fs::rename(draft, directory.join(".names"))?;

    for entry in fs::read_dir(directory)? {
        let file_name = entry?.file_name();
        let name = file_name.to_string_lossy();
        let is_hold = !name.starts_with('.') && !name.ends_with(".waiting");
        if is_hold && !names.contains(&&*name) {
            return Err(io::Error::other(format!("{name:?} cannot be held: use one of {list}")));
        }
    }
    Ok(())
}

/// Waits for `trigger`, the timer or notification that begins a loop's next round, and returns its output.
///
/// While a test holds `name`, the test's step begins the round instead, and the result is `None`.
pub async fn round<T>(name: &'static str, trigger: impl Future<Output = T>) -> Option<T> {
    let Some(hold) = Hold::listed(name) else { return Some(trigger.await) };

    let mut trigger = std::pin::pin!(trigger);
    loop {
        if let Some(waiting) = hold.arrive() {
            waiting.until_passed().await;
            let is_step = hold.is_held();
            if is_step {
                return None;
            }
        }

        // The test may begin to hold the round while the trigger is pending.
        if let Ok(output) = tokio::time::timeout(POLL_INTERVAL, &mut trigger).await {
            return Some(output);
        }
    }
}

/// Pauses the calling task while a test holds `name`.
pub async fn point(name: &'static str) {
    if let Some(waiting) = Hold::listed(name).and_then(Hold::arrive) {
        waiting.until_passed().await;
    }
}

/// Returns `limit`, or no limit while a test holds `name`. A stalled machine then cannot make the work time out.
pub fn time_limit(name: &'static str, limit: Duration) -> Duration {
    if Hold::listed(name).is_some_and(Hold::is_held) { Duration::MAX } else { limit }
}

/// Like [`point`], for a failpoint. Blocks the calling thread, which keeps its locks.
#[inline]
pub fn blocking_point(name: &'static str) {
    if let Some(waiting) = Hold::named(name).and_then(Hold::arrive) {
        waiting.block_until_passed();
    }
}

#[derive(Clone, Copy)]
struct Hold {
    directory: &'static Path,
    name: &'static str,
}

impl Hold {
    /// `None` unless a test controls this process.
    #[inline]
    fn named(name: &'static str) -> Option<Self> {
        if !BUILT_IN {
            return None;
        }
        Some(Self { directory: DIRECTORY.get()?, name })
    }

    /// Like [`named`](Self::named), for one of [`NAMES`].
    fn listed(name: &'static str) -> Option<Self> {
        debug_assert!(NAMES.contains(&name), "{name} is not in hold::NAMES");
        Self::named(name)
    }

    fn is_held(self) -> bool {
        self.directory.join(self.name).exists()
    }

    /// If the work is held, reports to the test that the work is waiting.
    fn arrive(self) -> Option<Waiting> {
        if !self.is_held() {
            return None;
        }

        let marker = self.directory.join(format!("{}.waiting", self.name));
        // A test that has ended has deleted the directory, and holds nothing.
        fs::write(&marker, "").ok()?;
        Some(Waiting { hold: self, marker })
    }
}

/// Work that waits at a hold. Dropping this removes the marker, so that a cancelled task does not seem to wait.
struct Waiting {
    hold: Hold,
    marker: PathBuf,
}

impl Waiting {
    /// Whether the test has stepped or released the work.
    fn may_pass(&self) -> bool {
        !self.marker.exists() || !self.hold.is_held()
    }

    async fn until_passed(self) {
        while !self.may_pass() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    #[cold]
    fn block_until_passed(self) {
        // A stop cancels a waiting task, but cannot cancel a blocked thread.
        let stopping = self.hold.directory.join(".stopping");
        let block = || {
            while !self.may_pass() && !stopping.exists() {
                std::thread::sleep(POLL_INTERVAL);
            }
        };

        // A worker must hand its other tasks to another thread. The main thread runs local tasks, which cannot move.
        let has_workers =
            Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
        let is_main_thread = std::thread::current().name() == Some("main");
        if has_workers && !is_main_thread {
            // Another thread takes over as the worker, and this one joins the blocking pool.
            crate::serving::set(false);
            tokio::task::block_in_place(block);
        } else {
            block();
        }
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        // After a step, the test has removed the marker already.
        let _ = fs::remove_file(&self.marker);
    }
}
