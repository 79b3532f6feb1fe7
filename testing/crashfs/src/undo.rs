//! The undo records on disk.
//!
//! In `<root>.undo`:
//! - `file-<inode>`: changes to a file's content since its last sync, oldest first. A record is
//!   `offset u64, old length of the file u64, length of the old bytes u64, old bytes, checksum u64`.
//! - `folder-<inode>`: changes to a directory's entries since its last sync, one line of text each. Paths are
//!   hexadecimal, so they may contain any byte.
//! - `kept-<pid>-<n>`: hard links to files that were removed or replaced.
//! - `lock`: held while a directory change is recorded and made, and while a directory's sync is recorded.

use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

/// A tracked directory.
pub(super) struct Root {
    pub undo: PathBuf,
    lock: File,
    /// By inode, so that all handles to a file in this process share one record.
    files: Mutex<HashMap<u64, Arc<FileUndo>>>,
}

static ROOTS: LazyLock<RwLock<HashMap<PathBuf, Arc<Root>>>> = LazyLock::new(RwLock::default);
static KEPT: AtomicU64 = AtomicU64::new(0);
/// Operations left until the process aborts; negative for never.
static OPERATIONS_LEFT: AtomicI64 = AtomicI64::new(-1);

/// Aborts this process after `operations` more writes, syncs and directory changes under tracked directories.
///
/// The abort comes just before the next operation, so a test can crash at each one in turn.
pub fn abort_after(operations: u32) {
    OPERATIONS_LEFT.store(i64::from(operations), Ordering::SeqCst);
}

fn count_operation() {
    let left = OPERATIONS_LEFT.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| (left >= 0).then_some(left - 1));
    if left == Ok(0) {
        std::process::abort();
    }
}

/// Starts tracking the changes that this process makes under `root` through this layer.
///
/// Creates the directory if it is missing. Several processes may track the same directory.
pub fn enable(root: &Path) -> io::Result<()> {
    fs::create_dir_all(root)?;
    let root = root.canonicalize()?;
    let undo = undo_dir(&root);
    fs::create_dir_all(&undo)?;
    let lock = File::options().create(true).truncate(false).write(true).open(undo.join("lock"))?;
    ROOTS.write().entry(root).or_insert_with(|| Arc::new(Root { undo, lock, files: Mutex::default() }));
    Ok(())
}

/// The location of a tracked directory's undo records.
pub(super) fn undo_dir(root: &Path) -> PathBuf {
    let mut name = root.as_os_str().to_os_string();
    name.push(".undo");
    PathBuf::from(name)
}

/// The tracked directory that contains `path`, and the canonical form of `path`.
pub(super) fn root_of(path: &Path) -> io::Result<Option<(Arc<Root>, PathBuf)>> {
    let roots = ROOTS.read();
    if roots.is_empty() {
        return Ok(None);
    }
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let path = match (path.canonicalize(), path.file_name()) {
        (Ok(path), _) => path,
        (Err(_), Some(name)) => parent.canonicalize()?.join(name),
        (Err(e), None) => return Err(e),
    };
    Ok(path.ancestors().find_map(|dir| roots.get(dir)).map(|root| (Arc::clone(root), path.clone())))
}

/// A change to a directory entry.
pub(super) enum DirChange<'a> {
    /// A file was created.
    Created(&'a Path),
    /// A directory was created.
    CreatedDir(&'a Path),
    /// A file was removed; `kept` is a hard link to it.
    Removed { path: &'a Path, kept: PathBuf },
    /// A file was renamed; `kept` is a hard link to the file that it replaced.
    Renamed { from: &'a Path, to: &'a Path, kept: Option<PathBuf> },
}

pub(super) fn hex(path: &Path) -> String {
    path.as_os_str().as_bytes().iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Root {
    /// Records a change to the entries of `dir`, then makes it.
    pub(super) fn change_name<T>(
        &self,
        dir: &Path,
        change: &DirChange<'_>,
        make: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        let line = match change {
            DirChange::Created(path) => format!("created {}\n", hex(path)),
            DirChange::CreatedDir(path) => format!("folder {}\n", hex(path)),
            DirChange::Removed { path, kept } => format!("removed {} {}\n", hex(path), hex(kept)),
            DirChange::Renamed { from, to, kept } => {
                let kept = kept.as_deref().map_or("-".to_string(), hex);
                format!("renamed {} {} {kept}\n", hex(from), hex(to))
            }
        };

        self.locked(|| {
            count_operation();
            match change {
                DirChange::Removed { path, kept } | DirChange::Renamed { to: path, kept: Some(kept), .. } => {
                    fs::hard_link(path, kept)?;
                }
                _ => {}
            }

            let record = self.dir_record(dir)?;
            let mut file = File::options().create(true).append(true).open(&record)?;
            let before = file.metadata()?.len();
            file.write_all(line.as_bytes())?;

            let outcome = make();
            if outcome.is_err() {
                file.set_len(before)?;
            }
            outcome
        })
    }

    /// A new name for a hard link that preserves `path`, if `path` exists.
    pub(super) fn kept_name(&self, path: &Path) -> Option<PathBuf> {
        path.symlink_metadata().ok()?;
        let number = KEPT.fetch_add(1, Ordering::Relaxed);
        Some(self.undo.join(format!("kept-{}-{number}", std::process::id())))
    }

    /// Records that the directory's entries are durable.
    pub(super) fn dir_synced(&self, dir: &Path) -> io::Result<()> {
        self.locked(|| {
            count_operation();
            self.forget_names(&self.dir_record(dir)?)
        })
    }

    /// Removes an empty directory and its record, as its inode may be reused.
    pub(super) fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.locked(|| {
            count_operation();
            let record = self.dir_record(dir)?;
            fs::remove_dir(dir)?;
            self.forget_names(&record)
        })
    }

    fn forget_names(&self, record: &Path) -> io::Result<()> {
        let Ok(lines) = fs::read_to_string(record) else { return Ok(()) };
        fs::remove_file(record)?;
        for kept in lines.lines().filter_map(|line| line.rsplit(' ').next()).filter_map(unhex) {
            // Only some lines end with the path of a kept file.
            if kept.starts_with(&self.undo) && kept.exists() {
                let meta = kept.metadata()?;
                fs::remove_file(&kept)?;
                if meta.nlink() == 1 {
                    // That was the last link, so the inode may be reused.
                    self.files.lock().remove(&meta.ino());
                    super::files::remove_if_exists(&self.undo.join(format!("file-{}", meta.ino())))?;
                }
            }
        }
        Ok(())
    }

    fn dir_record(&self, dir: &Path) -> io::Result<PathBuf> {
        Ok(self.undo.join(format!("folder-{}", dir.metadata()?.ino())))
    }

    /// Runs `work` under a lock that excludes other threads and processes.
    fn locked<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let _threads = self.files_gate();
        self.lock.lock()?;
        let outcome = work();
        self.lock.unlock()?;
        outcome
    }

    fn files_gate(&self) -> parking_lot::MutexGuard<'static, ()> {
        static GATE: Mutex<()> = Mutex::new(());
        GATE.lock()
    }

    /// The undo record of the file with this inode; `fresh` if the file was just created.
    pub(super) fn file(&self, inode: u64, fresh: bool) -> io::Result<Arc<FileUndo>> {
        let path = self.undo.join(format!("file-{inode}"));
        let mut files = self.files.lock();
        if fresh {
            files.remove(&inode);
            super::files::remove_if_exists(&path)?;
        }
        Ok(Arc::clone(files.entry(inode).or_insert_with(|| Arc::new(FileUndo { path, record: Mutex::new(None) }))))
    }
}

pub(super) fn unhex(text: &str) -> Option<PathBuf> {
    use std::os::unix::ffi::OsStringExt;
    if !text.len().is_multiple_of(2) || !text.is_ascii() {
        return None;
    }
    let bytes: Option<Vec<u8>> =
        (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).ok()).collect();
    bytes.map(|bytes| PathBuf::from(std::ffi::OsString::from_vec(bytes)))
}

/// A file's current content, read through an existing handle.
pub(super) trait Content {
    /// The file's length.
    fn length(&self) -> io::Result<u64>;
    /// Fills `bytes` from offset `at`. The range lies within the file.
    fn read(&self, bytes: &mut [u8], at: u64) -> io::Result<()>;
}

impl Content for File {
    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read(&self, bytes: &mut [u8], at: u64) -> io::Result<()> {
        self.read_exact_at(bytes, at)
    }
}

/// The undo record of one file.
pub(super) struct FileUndo {
    path: PathBuf,
    /// Opened on first use. The lock is held from recording a change until the change is made.
    record: Mutex<Option<File>>,
}

impl FileUndo {
    /// Records the file's length and the `bytes` bytes at `at`, then runs the write.
    pub(super) fn write<T>(
        &self,
        content: &impl Content,
        at: u64,
        bytes: u64,
        write: impl FnOnce() -> T,
    ) -> io::Result<T> {
        let mut record = self.record.lock();
        self.note(&mut record, content, at, bytes)?;
        Ok(write())
    }

    /// Records the file's length and any bytes to be cut off, then runs the change of length.
    pub(super) fn set_len<T>(&self, content: &impl Content, length: u64, change: impl FnOnce() -> T) -> io::Result<T> {
        let mut record = self.record.lock();
        let cut = content.length()?.saturating_sub(length);
        self.note(&mut record, content, length, cut)?;
        Ok(change())
    }

    /// Runs the sync, and clears the record if it succeeds.
    pub(super) fn sync<T>(&self, sync: impl FnOnce() -> T, succeeded: impl FnOnce(&T) -> bool) -> io::Result<T> {
        let mut record = self.record.lock();
        count_operation();
        let outcome = sync();
        if succeeded(&outcome) {
            // Truncate rather than remove it, as another process may have it open. Close it, to avoid holding a
            // descriptor for every file.
            match record.take() {
                Some(file) => file.set_len(0)?,
                None if self.path.exists() => File::options().write(true).open(&self.path)?.set_len(0)?,
                None => {}
            }
        }
        Ok(outcome)
    }

    fn note(&self, record: &mut Option<File>, content: &impl Content, at: u64, bytes: u64) -> io::Result<()> {
        count_operation();
        let length = content.length()?;
        let mut old = vec![0; at.saturating_add(bytes).min(length).saturating_sub(at) as usize];
        content.read(&mut old, at)?;
        self.append(record, at, length, &old)
    }

    fn append(&self, record: &mut Option<File>, at: u64, length: u64, old: &[u8]) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(32 + old.len());
        for number in [at, length, old.len() as u64] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        bytes.extend_from_slice(old);
        let sum = checksum(&bytes);
        bytes.extend_from_slice(&sum.to_le_bytes());
        let file = match record {
            Some(file) => file,
            None => record.insert(File::options().create(true).append(true).open(&self.path)?),
        };
        file.write_all(&bytes)
    }
}

/// Detects a record that was torn by a kill. FNV-1a, eight bytes at a time.
fn checksum(bytes: &[u8]) -> u64 {
    let mut sum = 0xcbf2_9ce4_8422_2325_u64;
    for chunk in bytes.chunks(8) {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        sum = (sum ^ u64::from_le_bytes(word)).wrapping_mul(0x100_0000_01b3);
    }
    sum
}

/// A file's length and overwritten bytes before a change.
pub(super) struct OldBytes {
    pub at: u64,
    pub length: u64,
    pub bytes: Vec<u8>,
}

/// Reads a file's undo records, oldest first. A torn last record describes a change that never happened.
pub(super) fn read_record(path: &Path) -> io::Result<Vec<OldBytes>> {
    let all = fs::read(path)?;
    let mut rest = all.as_slice();
    let mut records = Vec::new();
    while rest.len() >= 32 {
        let number = |at: usize| rest.get(at..at + 8).and_then(|b| b.try_into().ok()).map(u64::from_le_bytes);
        let (Some(at), Some(length), Some(count)) = (number(0), number(8), number(16)) else { break };
        let end = 24_usize.saturating_add(count as usize);
        let Some(sum) = end.checked_add(8).filter(|&end| end <= rest.len()).and_then(|_| number(end)) else { break };
        if sum != checksum(&rest[..end]) {
            break;
        }
        records.push(OldBytes { at, length, bytes: rest[24..end].to_vec() });
        rest = &rest[end + 8..];
    }
    Ok(records)
}
