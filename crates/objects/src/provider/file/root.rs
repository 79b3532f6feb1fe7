//! A file bucket's root directory: startup checks, locks and temporary files.
//!
//! ```text
//! <storage.path>/
//!   <key prefix>/<key>          objects, exactly their bytes
//!   .netsy/locks/00 .. 7f       made when needed, flock'ed for swaps and deletes
//!   .netsy/tmp/<random>/.lock   flock'ed while the process that made it lives
//!   .netsy/tmp/<random>/<n>     objects being written
//! ```

use std::collections::HashMap;
use std::fs::{File, Metadata, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;

use super::super::fs_ops::FsOps;
use super::host;
use crate::bucket::{BucketError, Result, key_error};
use crate::config::{LOCKS_DIRECTORY, TEMPORARY_DIRECTORY};

const LOCKS: u64 = 64;
/// The number of the first lock file. Release 0.5.0 takes the same ones.
const FIRST_LOCK: u64 = 64;
/// Backoff while another process or task holds a lock.
const LOCK_PAUSE_MIN: Duration = Duration::from_micros(100);
const LOCK_PAUSE_MAX: Duration = Duration::from_millis(10);
/// The coarsest timestamp resolution that can distinguish versions, in nanoseconds.
const RESOLUTION_NS_MAX: i64 = 1_000;

/// The remedy for a file system that lacks something.
const ELSEWHERE: &str = "use a bucket, or a directory on another local disk (for a node, set NETSY_STORAGE_URL to it)";

pub(crate) struct Root {
    pub fs: Arc<dyn FsOps>,
    /// The directory that keys are relative to: `storage.path` and the key prefix.
    objects: PathBuf,
    key_prefix: PathBuf,
    locks: PathBuf,
    temporary: PathBuf,
    /// `None`: the store is only read.
    claim: Option<Mutex<Claim>>,
    next_temporary: AtomicU64,
    /// The file system's timestamp resolution, in nanoseconds.
    resolution_ns: i64,
    /// Random generator state for the low bits of modification times, which separate versions within one millisecond.
    spread: AtomicU64,
    /// Directories under `objects` that are known to be durable. The inode reveals one that another process removed and
    /// recreated.
    known_dirs: Mutex<HashMap<PathBuf, u64>>,
}

/// What a process holds open for as long as it may write.
struct Claim {
    /// `storage.path`, and the directory that it led to.
    path: PathBuf,
    directory: File,
    /// The lock that keeps other processes from removing [`Root::temporary`].
    alive: File,
}

impl Root {
    /// Creates the directory if necessary, and rejects one that cannot support the provider's guarantees.
    pub fn open(path: &Path, key_prefix: &str, fs: Arc<dyn FsOps>) -> Result<Root> {
        let fail = |what: &str, e: io::Error| {
            BucketError::refused(
                "open",
                path.display().to_string(),
                format_args!("storage.path {}: {what}: {e}", path.display()),
            )
        };
        let refuse = |why: String| BucketError::refused("open", path.display().to_string(), why);

        if path.as_os_str().is_empty() {
            return Err(refuse("storage.path is empty: set the directory the cluster keeps its data in".into()));
        }
        if !key_prefix.is_empty()
            && let Some(fault) = key_error(key_prefix)
        {
            return Err(refuse(format!("storage.key_prefix {key_prefix:?}: {fault}")));
        }
        let path = std::path::absolute(path).map_err(|e| fail("cannot be made absolute", e))?;
        make_dirs(&*fs, &path).map_err(|e| fail("cannot be created", e))?;
        if let Some(kind) = host::network_file_system(&path).map_err(|e| fail("cannot be examined", e))? {
            return Err(refuse(format!(
                "storage.path {} is on a network file system ({kind}), whose locks and syncs cannot be relied on: \
                 {ELSEWHERE}",
                path.display()
            )));
        }

        let locks = path.join(LOCKS_DIRECTORY);
        let all_temporary = path.join(TEMPORARY_DIRECTORY);
        for dir in [&locks, &all_temporary] {
            std::fs::create_dir_all(dir).map_err(|e| fail("cannot hold files", e))?;
        }
        check_locking(&lock_path(&locks, 0))
            .map_err(|why| refuse(format!("storage.path {}: {why}", path.display())))?;
        let (temporary, alive) = claim_temporary(&all_temporary).map_err(|e| fail("cannot hold temporary files", e))?;
        let resolution_ns =
            timestamp_resolution(&*fs, &temporary.join("grain")).map_err(|e| fail("cannot be written", e))?;
        if resolution_ns > RESOLUTION_NS_MAX {
            return Err(refuse(format!(
                "storage.path {}: its file system has a timestamp resolution of {resolution_ns} ns, too coarse to \
                 distinguish versions of an object: {ELSEWHERE}",
                path.display()
            )));
        }
        remove_stale_temporary(&all_temporary);

        let mut seed = [0u8; 8];
        getrandom::fill(&mut seed).map_err(|e| refuse(format!("cannot generate random bytes: {e}")))?;
        let objects = if key_prefix.is_empty() { path.clone() } else { path.join(key_prefix) };
        let directory = File::open(&path).map_err(|e| fail("cannot be opened", e))?;
        let root = Root {
            fs,
            objects: objects.clone(),
            key_prefix: key_prefix.into(),
            locks,
            temporary,
            claim: Some(Mutex::new(Claim { path, directory, alive })),
            next_temporary: AtomicU64::new(0),
            resolution_ns,
            spread: AtomicU64::new(u64::from_le_bytes(seed)),
            known_dirs: Mutex::default(),
        };
        make_dirs(&*root.fs, &objects).map_err(|e| fail("cannot be created", e))?;
        Ok(root)
    }

    /// Creates nothing. Writes fail, because their lock and temporary files would lie below a device file.
    pub fn open_read_only(path: &Path, key_prefix: &str) -> Result<Root> {
        let objects = if key_prefix.is_empty() { path.to_owned() } else { path.join(key_prefix) };
        let opened = objects.read_dir().and_then(|_| std::path::absolute(&objects));
        Ok(Root {
            fs: Arc::new(super::super::fs_ops::HostFs),
            objects: opened.map_err(|error| BucketError::refused("open", objects.display().to_string(), error))?,
            key_prefix: key_prefix.into(),
            locks: "/dev/null".into(),
            temporary: "/dev/null".into(),
            claim: None,
            next_temporary: AtomicU64::new(0),
            resolution_ns: 1,
            spread: AtomicU64::new(0),
            known_dirs: Mutex::default(),
        })
    }

    pub fn is_read_only(&self) -> bool {
        self.claim.is_none()
    }

    /// Precedes every write. Creates the locks and temporary files again if someone has emptied the directory.
    ///
    /// Fails if `storage.path` is gone or leads elsewhere, as after an unmount: objects must not end up on the disk below.
    pub fn prepare_write(&self) -> io::Result<()> {
        // Only a store that was opened for reading has no claim.
        let Some(claim) = &self.claim else { return Ok(()) };
        let lock = self.temporary.join(".lock");
        let is_intact = || lock.exists() && self.locks.exists();
        if is_intact() {
            return Ok(());
        }
        let mut claim = claim.lock();
        if is_intact() {
            return Ok(());
        }

        let path = claim.path.clone();
        let gone = |why: &dyn std::fmt::Display| {
            let remedy = "mount it again, or restart to use what is there";
            io::Error::other(format!("storage.path {} is no longer the store ({why}): {remedy}", path.display()))
        };
        let directory = File::open(&path).map_err(|error| gone(&error))?;
        if !is_same_place(&claim.directory.metadata()?, &directory.metadata()?) {
            return Err(gone(&"it leads to another directory"));
        }

        self.known_dirs.lock().clear();
        make_dirs(&*self.fs, &self.objects)?;
        std::fs::create_dir_all(&self.locks)?;
        std::fs::create_dir_all(&self.temporary)?;
        // The earlier lock may still be on this file, so it is released first.
        claim.alive.unlock()?;
        let alive = open_lock(&lock)?;
        alive.try_lock()?;
        *claim = Claim { path, directory, alive };
        Ok(())
    }

    pub fn objects(&self) -> &Path {
        &self.objects
    }

    /// `key` must have been validated, so that it cannot name anything outside the root.
    pub fn path_of(&self, key: &str) -> PathBuf {
        self.objects.join(key)
    }

    pub fn new_temporary(&self) -> PathBuf {
        self.temporary.join(self.next_temporary.fetch_add(1, Ordering::Relaxed).to_string())
    }

    /// A modification time that no earlier version of the object had.
    ///
    /// It is later than `before`, whatever the clock says. Its low bits are random, so that a recreated object differs
    /// from the deleted one even if the clock went back.
    pub fn next_modified(&self, before: Option<i64>) -> i64 {
        const SPREAD_NS: u64 = 1 << 20; // about a millisecond
        let now =
            SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| i64::try_from(d.as_nanos()).unwrap_or(i64::MAX));
        let n = self.spread.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        let mixed = (n ^ (n >> 31)).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 32;
        let fresh = (now & !(SPREAD_NS as i64 - 1)) | (mixed % SPREAD_NS) as i64;
        let next = before.map_or(fresh, |b| fresh.max(b.saturating_add(self.resolution_ns)));
        next - next.rem_euclid(self.resolution_ns)
    }

    /// Serialises swaps and deletes of an object between tasks and processes.
    ///
    /// The lock is the same wherever a process has mounted the directory.
    pub fn lock(&self, key: &str, timeout: Duration) -> io::Result<File> {
        let began = Instant::now();
        let number = FIRST_LOCK + lock_number(&self.key_prefix.join(key));
        let file = open_lock(&lock_path(&self.locks, number))?;
        let mut pause = LOCK_PAUSE_MIN;
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(file),
                Err(TryLockError::Error(e)) => return Err(e),
                Err(TryLockError::WouldBlock) if began.elapsed() >= timeout => {
                    return Err(io::Error::new(
                        io::ErrorKind::TimedOut,
                        format!("another process has held its lock for {timeout:?}"),
                    ));
                }
                Err(TryLockError::WouldBlock) => std::thread::sleep(pause),
            }
            pause = (pause * 2).min(LOCK_PAUSE_MAX);
        }
    }

    /// Durably creates an object's directory.
    pub fn ensure_dir_of(&self, object: &Path) -> io::Result<()> {
        let Some(dir) = object.parent() else { return Ok(()) };
        if dir == self.objects || self.known_dirs.lock().contains_key(dir) {
            return Ok(());
        }
        self.recreate_dir(dir)
    }

    /// Durably creates the directory, even if it is cached as existing.
    pub fn recreate_dir(&self, dir: &Path) -> io::Result<()> {
        self.known_dirs.lock().remove(dir);
        make_dirs(&*self.fs, dir)?;
        self.check_dirs(dir)?;
        let inode = self.fs.sync_dir(dir)?;
        self.known_dirs.lock().insert(dir.to_path_buf(), inode);
        Ok(())
    }

    /// Checks that an object's parents are real directories: a symbolic link could lead outside the root.
    pub fn check_dirs_of(&self, object: &Path) -> io::Result<()> {
        match object.parent() {
            Some(dir) if dir != self.objects && !self.known_dirs.lock().contains_key(dir) => self.check_dirs(dir),
            _ => Ok(()),
        }
    }

    fn check_dirs(&self, dir: &Path) -> io::Result<()> {
        for above in dir.ancestors().take_while(|a| *a != self.objects && a.starts_with(&self.objects)) {
            let stat = self.fs.stat(above)?;
            if stat.is_file {
                return Err(io::ErrorKind::NotADirectory.into());
            }
            if !stat.is_dir {
                let why = format!("{} is a link, which could lead out of storage.path", above.display());
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
            }
        }
        Ok(())
    }

    /// Syncs an object's directory, and its ancestors unless this process has already made them durable.
    pub fn sync_name(&self, object: &Path) -> io::Result<()> {
        let Some(dir) = object.parent() else { return Ok(()) };
        let inode = self.fs.sync_dir(dir)?;
        if dir == self.objects || self.known_dirs.lock().get(dir) == Some(&inode) {
            return Ok(());
        }
        for above in dir.ancestors().skip(1).take_while(|a| a.starts_with(&self.objects)) {
            self.fs.sync_dir(above)?;
        }
        let mut known = self.known_dirs.lock();
        // Every snapshot has its own directory, so the cache needs a bound.
        if known.len() >= KNOWN_DIRS_MAX {
            known.clear();
        }
        known.insert(dir.to_path_buf(), inode);
        Ok(())
    }

    /// Removes directories that a delete left empty.
    pub fn remove_empty_dirs(&self, object: &Path) {
        for dir in object.ancestors().skip(1).take_while(|a| *a != self.objects && a.starts_with(&self.objects)) {
            if self.fs.remove_dir(dir).is_err() {
                return; // not empty, or in use
            }
            self.known_dirs.lock().remove(dir);
        }
    }
}

const KNOWN_DIRS_MAX: usize = 1_024;

impl std::fmt::Debug for Root {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Root").field("objects", &self.objects).finish_non_exhaustive()
    }
}

impl Drop for Root {
    fn drop(&mut self) {
        // Also removes unfinished uploads. After a crash, the next `open` does it.
        if !self.is_read_only()
            && let Err(e) = std::fs::remove_dir_all(&self.temporary)
        {
            tracing::debug!(path = %self.temporary.display(), error = %e, "temporary files not removed");
        }
    }
}

/// Whether `found` is the directory that was `opened`, or replaces it on the same file system after its deletion.
fn is_same_place(opened: &Metadata, found: &Metadata) -> bool {
    let was_deleted = opened.nlink() == 0;
    opened.dev() == found.dev() && (opened.ino() == found.ino() || was_deleted)
}

/// Like `create_dir_all`, but the new directories are durable.
fn make_dirs(fs: &dyn FsOps, dir: &Path) -> io::Result<()> {
    let mut missing = Vec::new();
    for ancestor in dir.ancestors() {
        match fs.create_dir(ancestor) {
            Ok(()) => {
                missing.push(ancestor);
                break;
            }
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => break,
            Err(e) if e.kind() == io::ErrorKind::NotFound => missing.push(ancestor),
            // It exists but could not be created, like the file system's root or a child of a read-only directory.
            Err(_) if ancestor.is_dir() => break,
            Err(e) => return Err(e),
        }
    }

    // `missing` runs from the deepest directory up. Create and sync them from the top down.
    for dir in missing.iter().rev() {
        match fs.create_dir(dir) {
            Ok(()) => {}
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
            Err(e) => return Err(e),
        }
        if let Some(parent) = dir.parent() {
            fs.sync_dir(parent)?;
        }
    }
    Ok(())
}

/// Uses FNV-1a, because every build of netsy that shares the directory must choose the same lock.
fn lock_number(name: &Path) -> u64 {
    let bytes = name.as_os_str().as_encoded_bytes().iter();
    bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)) % LOCKS
}

fn lock_path(locks: &Path, n: u64) -> PathBuf {
    locks.join(format!("{n:02x}"))
}

fn open_lock(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)
}

/// Checks that two handles of one file cannot both lock it. A lock that another process holds also shows that locking
/// works.
fn check_locking(path: &Path) -> Result<(), LockingError> {
    let open = || open_lock(path).map_err(LockingError::Open);
    let first = open()?;
    let second = open()?;
    match first.try_lock().and_then(|()| second.try_lock()) {
        Err(TryLockError::WouldBlock) => Ok(()),
        Err(TryLockError::Error(e)) => Err(LockingError::Unsupported(e)),
        Ok(()) => Err(LockingError::GrantedTwice),
    }
}

#[derive(Debug, thiserror::Error)]
enum LockingError {
    #[error("cannot hold a lock file: {0}")]
    Open(io::Error),
    #[error("its file system cannot lock files ({0}): {ELSEWHERE}")]
    Unsupported(io::Error),
    #[error("its file system grants one exclusive lock twice: {ELSEWHERE}")]
    GrantedTwice,
}

fn claim_temporary(all: &Path) -> io::Result<(PathBuf, File)> {
    loop {
        let mut raw = [0u8; 8];
        getrandom::fill(&mut raw).map_err(|e| io::Error::other(format!("cannot generate random bytes: {e}")))?;
        let dir = all.join(format!("{:016x}", u64::from_le_bytes(raw)));
        std::fs::create_dir(&dir)?;
        // Another process may remove the directory as stale before the lock is held. If so, retry.
        let Ok(alive) = open_lock(&dir.join(".lock")) else { continue };
        if alive.try_lock().is_ok() && dir.join(".lock").exists() {
            return Ok((dir, alive));
        }
    }
}

/// Removes the temporary files of processes that have exited.
fn remove_stale_temporary(all: &Path) {
    let Ok(entries) = std::fs::read_dir(all) else { return };
    for dir in entries.flatten().map(|e| e.path()) {
        // Without a lock file, its process is about to create one, or died just before. It is empty, so leave it.
        let Ok(lock) = File::open(dir.join(".lock")) else { continue };
        // Hold the lock until the directory is gone: its creator may be about to take it.
        if lock.try_lock().is_ok()
            && let Err(e) = std::fs::remove_dir_all(&dir)
        {
            tracing::warn!(
                event = "temporary_files_left",
                path = %dir.display(),
                error = %e,
                "cannot remove stale temporary files"
            );
        }
    }
}

/// The file system's timestamp resolution, in nanoseconds.
fn timestamp_resolution(fs: &dyn FsOps, scratch: &Path) -> io::Result<i64> {
    let mut file = fs.create_new(scratch)?;
    // 999,999,999 ns past an even second: the amount that is truncated reveals the resolution.
    let requested = 1_700_000_000 * 1_000_000_000 + 999_999_999;
    file.set_modified(requested)?;
    let kept = file.stat()?.modified_ns;
    fs.remove(scratch)?;
    Ok((requested - kept).saturating_add(1).max(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::provider::fs_ops::HostFs;

    fn is_locked(root: &Root, key: &str) -> bool {
        root.lock(key, Duration::ZERO).is_err_and(|error| error.kind() == io::ErrorKind::TimedOut)
    }

    #[test]
    fn a_lock_holds_under_every_path_to_the_directory() {
        let directory = tempfile::tempdir().expect("a directory");
        let open = |name| Root::open(&directory.path().join(name), "prefix", Arc::new(HostFs)).expect("a store");
        let holder = open("store");
        std::os::unix::fs::symlink("store", directory.path().join("link")).expect("a link");
        let others = ["link", "store/../store", "link/../link"].map(open);
        let _lock = holder.lock("cluster.json", Duration::from_secs(10)).expect("the lock");
        assert!(others.iter().all(|other| is_locked(other, "cluster.json")));
    }

    #[test]
    fn the_lock_that_release_0_5_takes_is_respected() {
        let directory = tempfile::tempdir().expect("a directory");
        let root = Root::open(directory.path(), "", Arc::new(HostFs)).expect("a store");
        // FNV-1a of "a" is 0xaf63dc4c8601ec8c.
        let released = open_lock(&lock_path(&root.locks, 64 + 0x0c)).expect("a lock file");
        released.lock().expect("the lock");
        assert!(is_locked(&root, "a"));
    }
}
