//! Syncs a file bit by bit while it is being filled.
//!
//! A gigabyte that is written first and synced at the end keeps the disk busy for seconds, and whoever syncs a few bytes on
//! the same disk meanwhile, another node's log for one, waits for all of it. With this it waits for about one step.

use crate::{Error, files};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

/// What is added before a sync is due.
const STEP_BYTES: usize = if cfg!(feature = "crashfs") { 16 << 10 } else { 64 << 10 };
/// Steps that may be due while others are synced. The next sync is of all of them, so that a disk on which each takes long
/// gets fewer and larger ones.
const STEPS_DUE_MAX: usize = if cfg!(feature = "crashfs") { 1 } else { 32 };
/// About what a row takes beside keys and values.
const ROW_BYTES: usize = 64;

/// Whoever fills the file says how much it added; another thread syncs. Little of it is not durable at any time.
///
/// Dropped, it waits for nothing, and the thread ends by itself: a restore may be given up by a task that must not block, in
/// the middle of an election.
pub(crate) struct SteadySync {
    path: PathBuf,
    since: usize,
    steps: Option<SyncSender<()>>,
    thread: Option<JoinHandle<io::Result<()>>>,
}

impl SteadySync {
    pub(crate) fn start(path: &Path) -> Result<Self, Error> {
        let file = files::File::open_rw(path).map_err(|e| Error::io(path, "opening", e))?;
        let (steps, due) = sync_channel(STEPS_DUE_MAX);
        let work = move || {
            while due.recv().is_ok() {
                due.try_iter().take(STEPS_DUE_MAX).for_each(drop);
                file.sync()?;
            }
            // All of it, now that nobody adds any more. After an error no later sync would tell what was lost.
            file.sync()
        };
        let thread = std::thread::Builder::new()
            .name("db-restore-sync".to_string())
            .spawn(work)
            .map_err(|e| Error::io(path, "starting the sync thread for", e))?;
        Ok(Self { path: path.to_path_buf(), since: 0, steps: Some(steps), thread: Some(thread) })
    }

    /// A row with so many bytes of keys and values was added. Whether the next [`step`](Self::step) is due.
    pub(crate) fn added(&mut self, bytes: usize) -> bool {
        self.since += bytes + ROW_BYTES;
        self.since >= STEP_BYTES
    }

    /// Has what is in the file by now synced. Waits where syncing does not keep up.
    pub(crate) fn step(&mut self) -> Result<(), Error> {
        self.since = 0;
        match self.steps.as_ref().map(|steps| steps.send(())) {
            Some(Ok(())) => Ok(()),
            // The thread ended, with an error.
            _ => self.end(),
        }
    }

    /// Everything that is in the file is durable.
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
    fn giving_up_waits_for_no_sync() {
        let (steps, due) = sync_channel(STEPS_DUE_MAX);
        let (disk, answer) = channel::<()>();
        // A sync that hangs.
        let thread = std::thread::spawn(move || {
            let _ = answer.recv();
            drop(due);
            Ok(())
        });
        let syncs = SteadySync { path: PathBuf::new(), since: 0, steps: Some(steps), thread: Some(thread) };
        let (done, given_up) = channel();
        std::thread::spawn(move || {
            drop(syncs);
            done.send(())
        });
        assert!(given_up.recv_timeout(Duration::from_secs(10)).is_ok(), "it waits for the disk");
        drop(disk);
    }
}
