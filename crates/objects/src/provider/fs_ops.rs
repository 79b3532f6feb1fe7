//! The file provider's file operations, behind a trait.
//!
//! A test can substitute a layer that loses unsynced writes, with [`crate::open_over`]. Locks and the directories in
//! `.netsy` are not objects, and bypass the trait.
//!
//! The provider relies on these guarantees only:
//!
//! - Data survives a power loss once `NewFile::sync` has returned, under every name whose directory was then synced
//!   with `sync_dir`.
//! - `publish` is atomic and never replaces a file.
//! - `replace` is atomic.

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::fs::{CWD, RenameFlags};

/// File mode of an object whose directory entry is not yet known to be durable.
const MODE_PENDING: u32 = 0o400;
/// File mode of an object whose directory entry is durable.
const MODE_DURABLE: u32 = 0o600;
const MODE_DIR: u32 = 0o700;

/// A file's metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stat {
    pub inode: u64,
    /// Nanoseconds since 1970.
    pub modified_ns: i64,
    pub size: u64,
    pub is_file: bool,
    pub is_dir: bool,
    /// The file is visible, but a power loss could still undo its rename. Sync the directory before acting on it.
    pub is_pending: bool,
}

/// A file being written under a temporary name. Its mode marks it as pending.
pub trait NewFile: Send {
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()>;
    fn set_modified(&mut self, ns: i64) -> io::Result<()>;
    /// Makes content and attributes durable.
    fn sync(&mut self) -> io::Result<()>;
    fn stat(&self) -> io::Result<Stat>;
}

/// An open file; its content never changes.
pub trait ReadFile: Send + Sync {
    fn stat(&self) -> io::Result<Stat>;
    /// Fills `buffer` from `offset`; the count is smaller only at the end of the file.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
}

/// A directory entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirEntry {
    pub name: String,
    pub is_dir: bool,
}

/// The file operations that [this module](self) describes.
pub trait FsOps: Send + Sync + fmt::Debug {
    fn create_new(&self, path: &Path) -> io::Result<Box<dyn NewFile>>;
    /// Does not follow a symbolic link.
    fn open(&self, path: &Path) -> io::Result<Box<dyn ReadFile>>;
    /// Does not follow a symbolic link.
    fn stat(&self, path: &Path) -> io::Result<Stat>;
    /// Renames a file without replacing another. Fails with `AlreadyExists` if `to` exists.
    fn publish(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Renames a file, replacing any file at `to`.
    fn replace(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Clears [`Stat::is_pending`].
    fn mark_durable(&self, path: &Path) -> io::Result<()>;
    fn remove(&self, path: &Path) -> io::Result<()>;
    fn create_dir(&self, path: &Path) -> io::Result<()>;
    fn remove_dir(&self, path: &Path) -> io::Result<()>;
    /// Makes the directory's entries durable, and returns its inode.
    fn sync_dir(&self, path: &Path) -> io::Result<u64>;
    /// Names that are not UTF-8 are left out.
    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>>;
}

/// The operating system's file operations.
#[derive(Debug, Clone, Copy)]
pub struct HostFs;

impl FsOps for HostFs {
    fn create_new(&self, path: &Path) -> io::Result<Box<dyn NewFile>> {
        let file = OpenOptions::new().write(true).create_new(true).mode(MODE_PENDING).open(path)?;
        Ok(Box::new(HostNewFile(file)))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn ReadFile>> {
        let file = OpenOptions::new().read(true).custom_flags(O_NOFOLLOW).open(path)?;
        Ok(Box::new(HostReadFile(file)))
    }

    fn stat(&self, path: &Path) -> io::Result<Stat> {
        Ok(stat_of(&fs::symlink_metadata(path)?))
    }

    fn publish(&self, from: &Path, to: &Path) -> io::Result<()> {
        match rustix::fs::renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
            Ok(()) => Ok(()),
            // Not every file system supports `RENAME_NOREPLACE`.
            Err(rustix::io::Errno::INVAL | rustix::io::Errno::NOSYS | rustix::io::Errno::OPNOTSUPP) => {
                fs::hard_link(from, to)?;
                fs::remove_file(from)
            }
            Err(e) => Err(e.into()),
        }
    }

    fn replace(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn mark_durable(&self, path: &Path) -> io::Result<()> {
        fs::set_permissions(path, fs::Permissions::from_mode(MODE_DURABLE))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        use std::os::unix::fs::DirBuilderExt;
        fs::DirBuilder::new().mode(MODE_DIR).create(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<u64> {
        let dir = File::open(path)?;
        dir.sync_all()?;
        Ok(dir.metadata()?.ino())
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            if let Ok(name) = entry.file_name().into_string() {
                entries.push(DirEntry { name, is_dir: entry.file_type()?.is_dir() });
            }
        }
        Ok(entries)
    }
}

// Every supported Unix has this flag, but its value differs.
const O_NOFOLLOW: i32 = rustix::fs::OFlags::NOFOLLOW.bits() as i32;

struct HostNewFile(File);

impl NewFile for HostNewFile {
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }

    fn set_modified(&mut self, ns: i64) -> io::Result<()> {
        self.0.set_modified(time_of(ns))
    }

    fn sync(&mut self) -> io::Result<()> {
        // On macOS, `sync_all` issues F_FULLFSYNC, which also flushes the drive's cache.
        self.0.sync_all()
    }

    fn stat(&self) -> io::Result<Stat> {
        Ok(stat_of(&self.0.metadata()?))
    }
}

struct HostReadFile(File);

impl ReadFile for HostReadFile {
    fn stat(&self) -> io::Result<Stat> {
        Ok(stat_of(&self.0.metadata()?))
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.0.read_at(&mut buffer[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(n) => filled += n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        Ok(filled)
    }
}

fn stat_of(m: &fs::Metadata) -> Stat {
    Stat {
        inode: m.ino(),
        modified_ns: m.mtime().saturating_mul(1_000_000_000).saturating_add(m.mtime_nsec()),
        size: m.size(),
        is_file: m.is_file(),
        is_dir: m.is_dir(),
        is_pending: m.mode() & 0o777 == MODE_PENDING,
    }
}

fn time_of(ns: i64) -> SystemTime {
    let magnitude = Duration::from_nanos(ns.unsigned_abs());
    if ns >= 0 { UNIX_EPOCH + magnitude } else { UNIX_EPOCH - magnitude }
}

/// Reads a small file, bypassing [`FsOps`]. Only for files that power-loss tests need not see.
#[cfg_attr(not(target_os = "linux"), allow(dead_code))]
pub(crate) fn read_text(path: &Path) -> io::Result<String> {
    let mut text = String::new();
    File::open(path)?.read_to_string(&mut text)?;
    Ok(text)
}
