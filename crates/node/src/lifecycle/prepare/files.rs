//! Whether the start can use its files and directories, by their paths.
//!
//! Permissions are tested without opening a file. Closing any descriptor of a database would release SQLite's locks on it.

use super::{NextStart, Predecessor, StepFailure, StepResult};
use crate::cluster::manifest::cache::ClusterCache;
use crate::host::blocking;
use crate::telemetry::rehearsals::Step;
use netsy_localdb::LocalDb;
use rustix::fs::{Access, AtFlags, CWD, accessat};
use rustix::io::Errno;
use std::path::{Path, PathBuf};

/// Why this process could not use a path.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Denied {
    #[error("this user cannot {verb} {path} ({error}): correct its owner or permissions")]
    Access { verb: &'static str, path: PathBuf, error: std::io::Error },
    #[error("{0} is not a directory: move it away")]
    NotDirectory(PathBuf),
    #[error("{0} is a directory instead of a file: move it away, or name a file")]
    NotFile(PathBuf),
    #[error("the directory of {0} does not exist: create it")]
    NoParent(PathBuf),
    #[error("{0} no longer exists: put it back, or make sure that the next start runs another one")]
    NoExecutable(PathBuf),
    #[error(
        "{0} has etcd's files beside netsy's database, so the next start would import them or refuse: move them away, \
         unless they are a restore that is to replace the cluster"
    )]
    EtcdFilesReturned(PathBuf),
}

pub(super) fn check_certificates(next: &NextStart, predecessor: &Predecessor) -> StepResult {
    // A start has just loaded them. As in etcd, it goes on with one that has expired.
    if matches!(predecessor, Predecessor::Gone) {
        return Ok(());
    }
    Ok(next.certificates().try_for_each(|files| files.check())?)
}

pub(super) fn check_log_files(next: &NextStart, _: &Predecessor) -> StepResult {
    Ok(next.log_files.iter().try_for_each(|file| check_log_file(file))?)
}

/// Fails unless this process may write or create `file`. Blocks.
pub fn check_log_file(file: &Path) -> Result<(), StepFailure> {
    let checked = if file.exists() {
        check_file(file, Access::WRITE_OK, "write")
    } else {
        // Opening a link that leads nowhere creates its target.
        let target = file.read_link().map_or_else(|_| file.to_owned(), |target| file.with_file_name(target));
        check_directory_of(&target)
    };
    checked.map_err(|denied| StepFailure::new(Step::LogFiles, format!("--log-outputs: {denied}")))
}

pub(super) fn check_data_directory(next: &NextStart, predecessor: &Predecessor) -> StepResult {
    let Some(directory) = data_directory(next, predecessor) else { return Ok(()) };

    check_writable(directory)?;
    for file in LocalDb::files_in(directory).iter().filter(|file| file.exists()) {
        check_file(file, Access::READ_OK | Access::WRITE_OK, "read and write")?;
    }
    next.written_directories.iter().try_for_each(|written| check_writable(written))?;

    match predecessor {
        Predecessor::Gone => LocalDb::check_unlocked(directory)?,
        Predecessor::Unknown => {}
        Predecessor::Running(running) => running.node.components.local.readers.rehearse_open()?,
    }
    Ok(())
}

pub(super) fn check_etcd_files(next: &NextStart, predecessor: &Predecessor) -> StepResult {
    let (Some(files), Some(directory)) = (&next.etcd_files, data_directory(next, predecessor)) else { return Ok(()) };
    let has_database = LocalDb::is_in(directory);
    if !files.must_be_read(has_database)? {
        return Ok(());
    }

    let is_expected = match predecessor {
        // The start goes on to read them.
        Predecessor::Gone => true,
        // It is a first start, unless a node has run here.
        Predecessor::Unknown => !has_database || ClusterCache::read(directory).is_none(),
        Predecessor::Running(_) => false,
    };
    if is_expected { Ok(()) } else { Err(Denied::EtcdFilesReturned(directory.to_owned()).into()) }
}

/// Blocks.
pub(crate) fn check_executable(path: &Path) -> Result<(), Denied> {
    if !path.exists() {
        return Err(Denied::NoExecutable(path.to_owned()));
    }
    check_file(path, Access::EXEC_OK, "run")
}

/// A running node checks the directory that has its data. Another step fails if the settings name a different one.
fn data_directory<'a>(next: &'a NextStart, predecessor: &'a Predecessor) -> Option<&'a Path> {
    let own = predecessor.running().map(|running| running.node.config().data_dir.as_path());
    own.or(next.data_dir.as_deref())
}

/// Fails unless this process may create files in `directory`, and may first create that if it does not exist.
pub(super) fn check_writable(directory: &Path) -> Result<(), Denied> {
    let absolute = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
    // With a trailing slash, a file in the directory's place would seem not to exist.
    let absolute: PathBuf = absolute.components().collect();
    let existing = absolute.ancestors().find(|ancestor| ancestor.symlink_metadata().is_ok()).unwrap_or(&absolute);
    if !existing.is_dir() {
        return Err(Denied::NotDirectory(existing.to_owned()));
    }
    check_access(existing, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK, "read and write")
}

/// Fails unless this process may create `file` without creating a directory.
pub(super) fn check_directory_of(file: &Path) -> Result<(), Denied> {
    let directory = file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if !directory.is_dir() {
        return Err(Denied::NoParent(file.to_owned()));
    }
    check_access(directory, Access::WRITE_OK | Access::EXEC_OK, "create files in")
}

fn check_file(file: &Path, access: Access, verb: &'static str) -> Result<(), Denied> {
    if file.is_dir() {
        return Err(Denied::NotFile(file.to_owned()));
    }
    check_access(file, access, verb)
}

fn check_access(path: &Path, access: Access, verb: &'static str) -> Result<(), Denied> {
    let denied = |error: Errno| Denied::Access { verb, path: path.to_owned(), error: error.into() };
    match accessat(CWD, path, access, AtFlags::EACCESS) {
        // An old seccomp profile denies the system call that takes flags.
        Err(Errno::PERM) => rustix::fs::access(path, access).map_err(denied),
        tested => tested.map_err(denied),
    }
}

/// Whether the paths are equal, or lead to one directory.
pub(super) async fn is_same_directory(a: &Path, b: &Path) -> bool {
    let a = a.to_owned();
    let b = b.to_owned();
    let lead_to_one =
        |a: &Path, b: &Path| a.canonicalize().ok().zip(b.canonicalize().ok()).is_some_and(|(a, b)| a == b);
    a == b || blocking(move || lead_to_one(&a, &b)).await.unwrap_or(false)
}
