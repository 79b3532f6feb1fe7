//! The size and free space of the disk that holds the data directory.

use std::io;
use std::path::Path;

/// Sizes in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Disk {
    pub(crate) size: u64,
    /// Free space for a process without privileges.
    pub(crate) available: u64,
}

impl Disk {
    pub(crate) async fn of(directory: &Path) -> io::Result<Self> {
        let directory = directory.to_owned();
        let found = netsy_runtime::spawn_blocking(move || rustix::fs::statvfs(directory)).await??;
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        Ok(Self { size: bytes(found.f_blocks), available: bytes(found.f_bavail) })
    }

    /// A file system without a limit reports size 0.
    pub(crate) fn lacks(self, bytes: u64) -> bool {
        self.size > 0 && self.available < bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_disk_has_a_size_and_a_missing_one_an_error() {
        let directory = tempfile::tempdir().expect("a directory");
        let disk = Disk::of(directory.path()).await.expect("its disk");
        assert!(disk.size > 1 << 20 && disk.available <= disk.size, "{disk:?}");
        assert!(Disk::of(&directory.path().join("missing")).await.is_err());
    }
}
