//! File and directory operations outside SQLite. With the `crashfs` feature they go through the layer that simulates
//! power loss.

use std::io::{self, Read};
use std::path::Path;

/// The kernel caches a file in folios as large as its writes, and each later write or sync walks a whole folio.
const STEP: usize = 32 << 10;

#[cfg(feature = "crashfs")]
pub(crate) use netsy_crashfs::files::{File, remove_file, rename, sync_dir};

#[cfg(not(feature = "crashfs"))]
pub(crate) use plain::{File, remove_file, rename, sync_dir};

#[cfg(not(feature = "crashfs"))]
mod plain {
    use std::fs;
    use std::io;
    use std::os::unix::fs::FileExt;
    use std::path::Path;

    pub(crate) use std::fs::{remove_file, rename};

    pub(crate) fn sync_dir(path: &Path) -> io::Result<()> {
        fs::File::open(path)?.sync_all()
    }

    pub(crate) struct File(fs::File);

    impl File {
        pub(crate) fn open_rw(path: &Path) -> io::Result<Self> {
            fs::OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).map(Self)
        }

        pub(crate) fn len(&self) -> io::Result<u64> {
            Ok(self.0.metadata()?.len())
        }

        pub(crate) fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
            self.0.write_all_at(bytes, at)
        }

        pub(crate) fn sync(&self) -> io::Result<()> {
            self.0.sync_all()
        }
    }
}

/// Extends the file with zeros to at least `bytes_min` and syncs it, because overwriting allocated blocks syncs faster
/// than appending. It syncs in steps, so that other syncs on the same disk wait for one step at most.
pub(crate) fn extend_with_zeros(path: &Path, bytes_min: u64) -> io::Result<()> {
    const SYNC_BYTES: u64 = 2 << 20;
    let file = File::open_rw(path)?;
    let mut at = file.len()?;
    if at >= bytes_min {
        return Ok(());
    }
    let zeros = vec![0; STEP];
    while at < bytes_min {
        let step = (bytes_min - at).min(STEP as u64 - at % STEP as u64);
        file.write_at(&zeros[..step as usize], at)?;
        at += step;
        if at == bytes_min || at.is_multiple_of(SYNC_BYTES) {
            file.sync()?;
        }
    }
    Ok(())
}

/// Makes durable what a read of the file returns, if the file exists.
///
/// After a failed write to the disk, Linux keeps the pages in its cache and marks them as clean. They are read as if
/// they were stored, and no later sync writes them.
pub(crate) fn write_again(path: &Path) -> io::Result<()> {
    let mut source = match std::fs::File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };

    let file = File::open_rw(path)?;
    let mut buffer = vec![0; STEP];
    let mut at = 0;
    loop {
        let length = source.read(&mut buffer)?;
        if length == 0 {
            return file.sync();
        }
        file.write_at(&buffer[..length], at)?;
        at += length as u64;
    }
}

/// Removes the file if it exists, and returns whether it did.
pub(crate) fn remove_if_exists(path: &Path) -> io::Result<bool> {
    match remove_file(path) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(e),
    }
}
