//! Syncs a file incrementally while it is being written.
//!
//! Syncing a gigabyte at the end keeps the disk busy for seconds and stalls every other sync on it, such as that of
//! another node's log. With incremental syncs, they wait for about one step.

use crate::{Error, files};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

/// The bytes added between syncs.
const STEP_BYTES: usize = if cfg!(feature = "crashfs") { 16 << 10 } else { 64 << 10 };
/// The same while this process serves no requests.
const IDLE_STEP_BYTES: usize = if cfg!(feature = "crashfs") { STEP_BYTES } else { 512 << 10 };
/// The steps that may queue up behind a running sync. The next sync covers them all, so a slow disk gets fewer and
/// larger syncs.
const STEPS_DUE_MAX: usize = if cfg!(feature = "crashfs") { 1 } else { 32 };
/// The approximate size of a row, excluding its key and value.
const ROW_BYTES: usize = 64;

/// Syncs on a background thread as the writer reports its progress, which bounds the amount of unsynced data.
///
/// Dropping it does not wait for the thread, which exits by itself. A task that must not block may abandon a restore,
/// for example during an election.
pub(crate) struct IncrementalSync {
    path: PathBuf,
    since: usize,
    steps: Option<SyncSender<()>>,
    thread: Option<JoinHandle<io::Result<()>>>,
}

impl IncrementalSync {
    pub(crate) fn start(path: &Path) -> Result<Self, Error> {
        let file = files::File::open_rw(path).map_err(|e| Error::io(path, "opening", e))?;
        let (steps, due) = sync_channel(STEPS_DUE_MAX);
        let work = move || {
            while due.recv().is_ok() {
                due.try_iter().take(STEPS_DUE_MAX).for_each(drop);
                file.sync()?;
            }
            // The final sync. An earlier error has ended the thread, because a later sync would not report the loss.
            file.sync()
        };
        let thread = std::thread::Builder::new()
            .name("db-restore-sync".to_string())
            .spawn(work)
            .map_err(|e| Error::io(path, "starting the sync thread for", e))?;
        Ok(Self { path: path.to_path_buf(), since: 0, steps: Some(steps), thread: Some(thread) })
    }

    /// Counts a row with `bytes` bytes of key and value. Returns whether a [`step`](Self::step) is due.
    pub(crate) fn added(&mut self, bytes: usize) -> bool {
        self.since += bytes + ROW_BYTES;
        self.since >= STEP_BYTES && (self.since >= IDLE_STEP_BYTES || !netsy_runtime::activity::is_idle())
    }

    /// Requests a sync of what has been written. Blocks if the sync thread is too far behind.
    pub(crate) fn step(&mut self) -> Result<(), Error> {
        self.since = 0;
        match self.steps.as_ref().map(|steps| steps.send(())) {
            Some(Ok(())) => Ok(()),
            // The thread has exited with an error.
            _ => self.end(),
        }
    }

    /// Waits until everything written to the file is durable.
    pub(crate) fn finish(mut self) -> Result<(), Error> {
        self.end()
    }

    fn end(&mut self) -> Result<(), Error> {
        self.steps = None;
        let ended = match self.thread.take().map(JoinHandle::join) {
            Some(Ok(ended)) => ended,
            Some(Err(_)) => Err(io::Error::other("the sync thread panicked")),
            None => Err(io::Error::other("an earlier sync failed")),
        };
        ended.map_err(|e| Error::io(&self.path, "syncing", e))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;
    use std::time::Duration;

    #[test]
    fn dropping_does_not_wait_for_a_sync() {
        let (steps, due) = sync_channel(STEPS_DUE_MAX);
        let (disk, sync_done) = channel::<()>();
        // A sync that hangs.
        let thread = std::thread::spawn(move || {
            let _ = sync_done.recv();
            drop(due);
            Ok(())
        });
        let syncs = IncrementalSync { path: PathBuf::new(), since: 0, steps: Some(steps), thread: Some(thread) };
        let (done, given_up) = channel();
        std::thread::spawn(move || {
            drop(syncs);
            done.send(())
        });
        assert!(given_up.recv_timeout(Duration::from_secs(10)).is_ok(), "it waits for the disk");
        drop(disk);
    }
}
