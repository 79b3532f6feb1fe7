//! Simulates power loss in tests. All of a node's file writes go through a layer that records unsynced changes, and
//! `crashfs-recover` undoes them after a kill.
//!
//! `NETSY_CRASHFS=1` enables it. With `NETSY_CRASHFS_SEED`, a random subset of the changes survives, as a disk may
//! reorder writes.

use anyhow::{Context, anyhow, ensure};
use netsy_crashfs::{Loss, files};
use netsy_objects::fs_ops::{DirEntry, FsOps, HostFs, NewFile, ReadFile, Stat};
use netsy_objects::{BucketConfig, Buckets, Provider};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

/// Seeds the choice of unsynced writes that survive. If it is unset or empty, none does.
const SEED_VARIABLE: &str = "NETSY_CRASHFS_SEED";

/// Undoes the tracked, unsynced writes in `dir` and its immediate subdirectories.
pub fn recover(dir: &Path) -> anyhow::Result<()> {
    let loss = match std::env::var(SEED_VARIABLE) {
        Ok(text) if !text.is_empty() => {
            let seed =
                text.parse::<u64>().map_err(|_| anyhow!("{SEED_VARIABLE}={text:?}: give a number from 0 to 2^64-1"))?;
            Loss::Some { seed }
        }
        _ => Loss::All,
    };
    let dir = dir.canonicalize().with_context(|| format!("directory {}", dir.display()))?;
    let mut directories = vec![dir.clone()];
    for item in fs::read_dir(&dir).with_context(|| format!("directory {}", dir.display()))? {
        let path = item?.path();
        // A tracked directory's undo records are beside it, and are deleted once they are applied.
        if path.is_dir() && path.extension().is_none_or(|extension| extension != "undo") {
            directories.push(path);
        }
    }
    for directory in directories {
        netsy_crashfs::drop_unsynced(&directory, loss)
            .with_context(|| format!("discarding unsynced writes in {}", directory.display()))?;
    }
    Ok(())
}

/// Starts tracking the data directory. Returns the name of the SQLite VFS to use.
pub fn track(data_dir: &Path) -> anyhow::Result<String> {
    netsy_crashfs::enable(data_dir).with_context(|| format!("tracking {}", data_dir.display()))?;
    let name = netsy_crashfs::register().context("registering the VFS with SQLite")?;
    Ok(name.to_string())
}

/// Opens the bucket, with tracking if it uses the `file` provider.
pub async fn open(storage: &BucketConfig) -> anyhow::Result<Buckets> {
    if storage.provider != Provider::File {
        return Ok(netsy_objects::open(storage).await?);
    }
    ensure!(storage.extra_latency.is_zero(), "an object store delay cannot be combined with NETSY_CRASHFS");
    netsy_crashfs::enable(&storage.path).with_context(|| format!("tracking {}", storage.path.display()))?;
    Ok(netsy_objects::open_over(storage, Arc::new(CrashFs)).await?)
}

/// File operations that write an undo record for each change. Reads go straight to the host's file system.
#[derive(Debug)]
struct CrashFs;

impl FsOps for CrashFs {
    fn create_new(&self, path: &Path) -> io::Result<Box<dyn NewFile>> {
        let file = files::File::create_new(path)?;
        // The file still has its temporary name, so no reader sees it before the mode is set.
        file.plain().set_permissions(Permissions::from_mode(MODE_PENDING))?;
        Ok(Box::new(CrashFile { file, path: path.to_path_buf() }))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn ReadFile>> {
        HostFs.open(path)
    }

    fn stat(&self, path: &Path) -> io::Result<Stat> {
        HostFs.stat(path)
    }

    fn publish(&self, from: &Path, to: &Path) -> io::Result<()> {
        files::rename_to_free(from, to, |from, to| HostFs.publish(from, to))
    }

    fn replace(&self, from: &Path, to: &Path) -> io::Result<()> {
        files::rename(from, to)
    }

    fn mark_durable(&self, path: &Path) -> io::Result<()> {
        HostFs.mark_durable(path)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        files::remove_file(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        files::create_dir(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        files::remove_dir(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<u64> {
        // Read the inode first. If the directory is replaced meanwhile, the stale number only causes another sync.
        let inode = fs::metadata(path)?.ino();
        files::sync_dir(path)?;
        Ok(inode)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        HostFs.read_dir(path)
    }
}

/// The file mode that [`Stat::is_pending`] is derived from.
const MODE_PENDING: u32 = 0o400;

struct CrashFile {
    file: files::File,
    path: PathBuf,
}

impl NewFile for CrashFile {
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.append(bytes)
    }

    fn set_modified(&mut self, ns: i64) -> io::Result<()> {
        let magnitude = Duration::from_nanos(ns.unsigned_abs());
        self.file.plain().set_modified(if ns >= 0 { UNIX_EPOCH + magnitude } else { UNIX_EPOCH - magnitude })
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file.sync()
    }

    fn stat(&self) -> io::Result<Stat> {
        // The file has not been renamed yet.
        HostFs.stat(&self.path)
    }
}
