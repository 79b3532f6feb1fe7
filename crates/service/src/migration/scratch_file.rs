//! A large temporary file on the database's disk.
//!
//! It is synced and freed in steps, because the database's own syncs would wait for one large writeback or deletion.

use super::blocking;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const STEP_BYTES: u64 = 8 << 20;
const FREE_PAUSE: Duration = Duration::from_millis(10);

/// It has no name, so a crash leaves nothing behind. One task appends, and others may read meanwhile.
pub(super) struct ScratchFile {
    file: Arc<File>,
    len: AtomicU64,
}

impl ScratchFile {
    pub(super) async fn create(directory: &Path) -> io::Result<Self> {
        let parent = directory.to_owned();
        let file = blocking(move || tempfile::tempfile_in(parent))
            .await
            .map_err(|error| io::Error::other(format!("cannot create a file in {}: {error}", directory.display())))?;
        Ok(Self { file: Arc::new(file), len: AtomicU64::new(0) })
    }

    /// The bytes of the appends that succeeded.
    pub(super) fn len(&self) -> u64 {
        self.len.load(Ordering::Acquire)
    }

    pub(super) async fn append(&self, bytes: Vec<u8>) -> io::Result<()> {
        let file = self.file.clone();
        let start = self.len();
        let end = start + bytes.len() as u64;
        blocking(move || {
            file.write_all_at(&bytes, start)?;
            if end / STEP_BYTES > start / STEP_BYTES { file.sync_data() } else { Ok(()) }
        })
        .await?;
        self.len.store(end, Ordering::Release);
        Ok(())
    }

    /// Runs `read` on a blocking thread. A clone of the file is readable until `self` is dropped.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&File) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let file = self.file.clone();
        blocking(move || read(&file)).await
    }

    /// Like a drop, but waits until the disk space is free.
    pub(super) async fn free(self) {
        drop(self.start_freeing().await);
    }

    /// Closing the file frees whatever an error leaves.
    #[allow(clippy::disallowed_methods, reason = "not simulated")]
    fn start_freeing(&self) -> impl Future<Output = io::Result<()>> {
        let file = self.file.clone();
        let steps = self.len.swap(0, Ordering::AcqRel) / STEP_BYTES;
        blocking(move || {
            (0..steps).rev().try_for_each(|step| {
                std::thread::sleep(FREE_PAUSE);
                file.set_len(step * STEP_BYTES)
            })
        })
    }
}

impl Drop for ScratchFile {
    fn drop(&mut self) {
        drop(self.start_freeing());
    }
}
