//! The file bucket's blocking operations, and its streaming reads and writes.

use std::collections::HashSet;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use tokio::sync::Semaphore;

use super::super::fs_ops::{NewFile, ReadFile, Stat};
use super::root::Root;
use super::run_blocking;
use crate::bucket::{
    BucketError, CreateOutcome, ErrorKind, Listed, Object, Result, SwapOutcome, Tagged, Version, key_error,
};
use netsy_runtime::low_priority::{self, SLEEP_MIN, in_pieces, with_sleeps, yield_point};

/// Bytes of a large object that are written between two syncs.
const SYNCED_BYTES: usize = 256 << 10;
/// A larger object is read in a separate step, whose timeout depends on its size.
const LARGE_BYTES: u64 = 1 << 20;
/// Largest piece of a download.
const PIECE_BYTES: u64 = 1024 * 1024;

pub(crate) fn version_of(stat: &Stat) -> Version {
    Version::new(format!("{:x}-{:x}-{:x}", stat.inode, stat.modified_ns, stat.size))
}

/// Classifies the error of an operation that changed nothing.
fn unchanged_error(op: &'static str, key: &str, e: &io::Error) -> BucketError {
    use io::ErrorKind as K;
    let kind = match e.kind() {
        K::PermissionDenied | K::ReadOnlyFilesystem | K::NotADirectory | K::IsADirectory | K::CrossesDevices => {
            ErrorKind::Refused
        }
        // A symbolic link in place of an object, which could lead out of the directory.
        _ if e.raw_os_error() == Some(rustix::io::Errno::LOOP.raw_os_error()) => ErrorKind::Refused,
        _ => ErrorKind::Unavailable,
    };
    BucketError::new(kind, op, key, e)
}

fn absent(e: &io::Error) -> bool {
    // If a file occupies one of the key's parent directories, the object does not exist either.
    matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Opens an object, and ensures that it will survive a power loss.
pub(crate) fn open_durable(root: &Root, op: &'static str, key: &str) -> Result<Option<(Box<dyn ReadFile>, Stat)>> {
    let path = root.path_of(key);
    match root.check_dirs_of(&path) {
        Ok(()) => {}
        Err(e) if absent(&e) => return Ok(None),
        Err(e) => return Err(unchanged_error(op, key, &e)),
    }
    let file = match root.fs.open(&path) {
        Ok(file) => file,
        Err(e) if absent(&e) => return Ok(None),
        Err(e) => return Err(unchanged_error(op, key, &e)),
    };
    let stat = file.stat().map_err(|e| unchanged_error(op, key, &e))?;
    if !stat.is_file {
        return Ok(None); // a directory, not an object
    }
    if stat.is_pending {
        make_durable(root, &path).map_err(|e| unchanged_error(op, key, &e))?;
    }
    Ok(Some((file, stat)))
}

/// Syncs an object's directory entry, and clears its pending mode.
fn make_durable(root: &Root, path: &Path) -> io::Result<()> {
    root.sync_name(path)?;
    // Only an optimization: it saves the next reader a sync.
    if !root.is_read_only()
        && let Err(e) = root.fs.mark_durable(path)
        && !absent(&e)
    {
        tracing::debug!(path = %path.display(), error = %e, "cannot mark an object as durable");
    }
    Ok(())
}

/// Writes in pieces, yielding and syncing in between.
///
/// Writing megabytes at once would hog the CPU. Syncing them at once would delay small syncs on the same disk, such as
/// those of a node's log, and so all its writes, by up to half a second.
fn write_in_pieces(file: &mut dyn NewFile, bytes: &[u8]) -> io::Result<()> {
    let mut unsynced = 0;
    with_sleeps(SLEEP_MIN, || {
        in_pieces(bytes).try_for_each(|piece| {
            file.write_all(piece)?;
            unsynced += piece.len();
            if unsynced >= SYNCED_BYTES && low_priority::is_throttled() && !netsy_runtime::activity::is_idle() {
                file.sync()?;
                unsynced = 0;
            }
            Ok(())
        })
    })
}

fn read_exactly(file: &dyn ReadFile, offset: u64, len: u64) -> io::Result<Bytes> {
    let len = usize::try_from(len).map_err(io::Error::other)?;
    let mut buffer = Vec::with_capacity(len);
    with_sleeps(SLEEP_MIN, || {
        while buffer.len() < len {
            let got = buffer.len();
            buffer.resize(len.min(got + low_priority::PIECE_BYTES), 0);
            let piece = &mut buffer[got..];
            let read = file.read_at(piece, offset + got as u64)?;
            if read < piece.len() {
                let got = got + read;
                let cut = format!("the file is truncated: {got} of {len} bytes");
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, cut));
            }
            yield_point();
        }
        Ok(())
    })?;
    Ok(buffer.into())
}

/// An existing object.
pub(crate) enum Found {
    Whole(Object),
    /// Opened, but still to be [`read`].
    Large(Box<dyn ReadFile>, Stat),
}

pub(crate) fn get(root: &Root, key: &str) -> Result<Option<Found>> {
    let Some((file, stat)) = open_durable(root, "get", key)? else { return Ok(None) };
    if stat.size > LARGE_BYTES {
        return Ok(Some(Found::Large(file, stat)));
    }
    Ok(Some(Found::Whole(read(key, &*file, &stat)?)))
}

pub(crate) fn read(key: &str, file: &dyn ReadFile, stat: &Stat) -> Result<Object> {
    let bytes = read_exactly(file, 0, stat.size).map_err(|e| unchanged_error("get", key, &e))?;
    Ok(Object { bytes, version: version_of(stat) })
}

pub(crate) fn get_range(root: &Root, key: &str, range: Range<u64>) -> Result<Option<Bytes>> {
    let Some((file, stat)) = open_durable(root, "get", key)? else { return Ok(None) };
    let start = range.start.min(stat.size);
    let end = range.end.min(stat.size);
    let bytes = read_exactly(&*file, start, end.saturating_sub(start)).map_err(|e| unchanged_error("get", key, &e))?;
    Ok(Some(bytes))
}

/// A finished file under a temporary name.
struct Written {
    path: PathBuf,
    version: Version,
}

fn write_temporary(root: &Root, bytes: &[u8], before: Option<i64>) -> io::Result<Written> {
    let path = root.new_temporary();
    let written = (|| {
        let mut file = root.fs.create_new(&path)?;
        write_in_pieces(&mut *file, bytes)?;
        finish_file(root, &mut *file, before)
    })();
    match written {
        Ok(version) => Ok(Written { path, version }),
        Err(e) => {
            discard(root, &path);
            Err(e)
        }
    }
}

fn finish_file(root: &Root, file: &mut dyn NewFile, before: Option<i64>) -> io::Result<Version> {
    file.set_modified(root.next_modified(before))?;
    file.sync()?;
    Ok(version_of(&file.stat()?))
}

fn discard(root: &Root, temporary: &Path) {
    if let Err(e) = root.fs.remove(temporary)
        && !absent(&e)
    {
        tracing::debug!(path = %temporary.display(), error = %e, "temporary file not removed");
    }
}

pub(crate) fn create(root: &Root, key: &str, bytes: &[u8]) -> Result<CreateOutcome> {
    let path = root.path_of(key);
    let not_written = |e: io::Error| unchanged_error("create", key, &e);
    root.prepare_write().map_err(not_written)?;

    // Fast path that avoids the write. The rename below is authoritative.
    if exists_durably(root, key, &path)? {
        return Ok(CreateOutcome::Exists);
    }

    root.ensure_dir_of(&path).map_err(not_written)?;
    let written = write_temporary(root, bytes, None).map_err(not_written)?;

    // A rename that fails with `AlreadyExists` instead of replacing a file.
    let mut published = root.fs.publish(&written.path, &path);
    if matches!(&published, Err(e) if e.kind() == io::ErrorKind::NotFound)
        && let Some(dir) = path.parent()
    {
        // A concurrent delete emptied the directory and removed it.
        published = root.recreate_dir(dir).and_then(|()| root.fs.publish(&written.path, &path));
    }
    if let Err(e) = published {
        discard(root, &written.path);
        if e.kind() == io::ErrorKind::AlreadyExists {
            // Report `Exists` even if it has been deleted since.
            exists_durably(root, key, &path)?;
            return Ok(CreateOutcome::Exists);
        }
        return Err(not_written(e));
    }

    make_durable(root, &path).map_err(|e| {
        BucketError::outcome_unknown("create", key, format_args!("its directory cannot be synced: {e}"))
    })?;
    Ok(CreateOutcome::Created(written.version))
}

/// Whether the object exists. If so, ensures that it will survive a power loss.
fn exists_durably(root: &Root, key: &str, path: &Path) -> Result<bool> {
    match root.fs.stat(path) {
        Err(e) if absent(&e) => Ok(false),
        Err(e) => Err(unchanged_error("create", key, &e)),
        Ok(stat) if stat.is_dir => Err(BucketError::refused(
            "create",
            key,
            "other keys have this key and a '/' as their prefix, which a file system cannot represent",
        )),
        Ok(stat) => {
            if stat.is_pending {
                make_durable(root, path).map_err(|e| unchanged_error("create", key, &e))?;
            }
            Ok(true)
        }
    }
}

pub(crate) fn swap(
    root: &Root,
    key: &str,
    expected: &Version,
    bytes: &[u8],
    lock_timeout: Duration,
) -> Result<SwapOutcome> {
    let path = root.path_of(key);
    let not_written = |e: io::Error| unchanged_error("swap", key, &e);

    root.prepare_write().map_err(not_written)?;
    let _lock = root.lock(key, lock_timeout).map_err(not_written)?;
    let current = match root.fs.stat(&path) {
        Ok(stat) if stat.is_file && version_of(&stat) == *expected => stat,
        Err(e) if !absent(&e) => return Err(not_written(e)),
        _ => return Ok(SwapOutcome::Conflict),
    };

    let written = write_temporary(root, bytes, Some(current.modified_ns)).map_err(not_written)?;
    if let Err(e) = root.fs.replace(&written.path, &path) {
        discard(root, &written.path);
        return Err(not_written(e));
    }

    make_durable(root, &path)
        .map_err(|e| BucketError::outcome_unknown("swap", key, format_args!("its directory cannot be synced: {e}")))?;
    Ok(SwapOutcome::Swapped(written.version))
}

pub(crate) fn delete(root: &Root, keys: &[String], lock_timeout: Duration) -> Result<()> {
    let mut dirs: HashSet<PathBuf> = HashSet::new();
    for key in keys {
        root.prepare_write().map_err(|e| BucketError::outcome_unknown("delete", key, e))?;
        let path = root.path_of(key);
        // Without the lock, a swap that has passed its comparison could recreate the deleted object.
        let _lock = root.lock(key, lock_timeout).map_err(|e| BucketError::outcome_unknown("delete", key, e))?;
        // An earlier attempt may have removed the file and failed before the sync, so an absent file is synced too.
        dirs.extend(path.parent().map(Path::to_path_buf));
        match root.fs.stat(&path) {
            Ok(stat) if stat.is_dir => continue,
            Err(e) if absent(&e) => continue,
            _ => {}
        }
        match root.fs.remove(&path) {
            Ok(()) => {}
            Err(e) if absent(&e) => {}
            Err(e) => return Err(BucketError { kind: ErrorKind::Unclear, ..unchanged_error("delete", key, &e) }),
        }
    }

    for dir in &dirs {
        match root.fs.sync_dir(dir) {
            Ok(_) => {}
            Err(e) if absent(&e) => {}
            Err(e) => return Err(BucketError::outcome_unknown("delete", keys[0].as_str(), e)),
        }
    }

    for key in keys {
        root.remove_empty_dirs(&root.path_of(key));
    }
    Ok(())
}

pub(crate) fn list(root: &Root, prefix: &str, after: Option<&str>, limit: usize) -> Result<Vec<Tagged>> {
    let mut keys = Vec::new();
    let start = root.path_of(prefix.trim_end_matches('/'));
    walk(root, &start, prefix, after, &mut keys).map_err(|e| unchanged_error("list", prefix, &e))?;
    keys.sort_unstable();

    let mut listed = Vec::with_capacity(limit.min(keys.len()));
    let mut synced: HashSet<PathBuf> = HashSet::new();
    for key in keys {
        if listed.len() == limit {
            break;
        }

        let path = root.path_of(&key);
        let stat = match root.fs.stat(&path) {
            Ok(stat) => stat,
            Err(e) if absent(&e) => continue, // removed since
            Err(e) => return Err(unchanged_error("list", &key, &e)),
        };
        if !stat.is_file {
            continue;
        }

        // A power loss could still undo a pending file's rename, so make it durable before listing it.
        if stat.is_pending
            && let Some(dir) = path.parent()
            && synced.insert(dir.to_path_buf())
        {
            root.sync_name(&path).map_err(|e| unchanged_error("list", &key, &e))?;
        }

        let tag = version_of(&stat).as_str().to_owned();
        listed.push((Listed { key, size: stat.size, stored_at: None }, Some(tag)));
    }
    Ok(listed)
}

/// Collects the keys under `dir`, whose own key is `prefix`, that sort after `after`.
fn walk(root: &Root, dir: &Path, prefix: &str, after: Option<&str>, keys: &mut Vec<String>) -> io::Result<()> {
    let entries = match root.fs.read_dir(dir) {
        Ok(entries) => entries,
        Err(e) if absent(&e) => return Ok(()),
        Err(e) => return Err(e),
    };
    for entry in entries {
        // Skip `.netsy` and foreign files.
        if key_error(&entry.name).is_some() {
            continue;
        }
        let key = format!("{prefix}{}", entry.name);
        if entry.is_dir {
            let below = format!("{key}/");
            // Skip the directory if all its keys sort before `after`. `0` is the character after `/`.
            if after.is_none_or(|a| a < format!("{key}0").as_str()) {
                walk(root, &dir.join(&entry.name), &below, after, keys)?;
            }
        } else if after.is_none_or(|a| key.as_str() > a) {
            keys.push(key);
        }
    }
    Ok(())
}

/// A streaming read.
pub(crate) struct FileDownload {
    key: String,
    file: Arc<dyn ReadFile>,
    offset: u64,
    size: u64,
    ops: Arc<Semaphore>,
    timeout: Duration,
}

impl FileDownload {
    pub fn new(key: &str, file: Box<dyn ReadFile>, size: u64, ops: Arc<Semaphore>, timeout: Duration) -> Self {
        FileDownload { key: key.to_string(), file: Arc::from(file), offset: 0, size, ops, timeout }
    }

    pub fn into_stream(self) -> impl Stream<Item = Result<Bytes>> + Send {
        futures::stream::unfold(Some(self), |state| async move {
            let mut this = state.filter(|s| s.offset < s.size)?;
            let offset = this.offset;
            let len = PIECE_BYTES.min(this.size - this.offset);
            let file = Arc::clone(&this.file);
            let key = this.key.clone();
            let piece =
                run_blocking(&this.ops, this.timeout, "download", &this.key, ErrorKind::Unavailable, move || {
                    read_exactly(&*file, offset, len).map_err(|e| unchanged_error("download", &key, &e))
                });
            match piece.await {
                Ok(bytes) => {
                    this.offset += len;
                    Some((Ok(bytes), Some(this)))
                }
                Err(e) => Some((Err(e), None)),
            }
        })
    }
}
