//! Opens the certificates and the data directory by their paths.

use super::{NextStart, RehearsalFailure, Running};
use crate::host::blocking;
use crate::telemetry::rehearsals::Step;
use netsy_localdb::LocalDb;
use rustix::fs::{Access, AtFlags, CWD, accessat};
use std::path::Path;

pub(super) async fn check_certificates(next: &NextStart) -> Result<(), RehearsalFailure> {
    let certificates = next.certificates();
    let checked = blocking(move || certificates.iter().try_for_each(|files| files.check())).await;
    let checked = checked.map_err(|error| RehearsalFailure::new(Step::Certificates, error))?;
    checked.map_err(|error| RehearsalFailure::new(Step::Certificates, error))
}

pub(super) async fn check_data_directory(next: &NextStart, running: Option<&Running>) -> Result<(), RehearsalFailure> {
    let node = running.map(|running| &*running.node.components);
    let Some(directory) = node.map(|node| &node.config.data_dir).or(next.data_dir.as_ref()).cloned() else {
        return Ok(());
    };

    let readers = node.map(|node| node.local.readers.clone());
    let open = move || {
        // Only a start without a database must create files.
        if !LocalDb::is_in(&directory) {
            check_writable(&directory)?;
        }
        let mut files = LocalDb::files_in(&directory);
        files.retain(|file| file.exists());
        files.iter().try_for_each(|file| check_writable(file))?;
        readers.map_or(Ok(()), |readers| readers.rehearse_open()).map_err(|error| Denied::Database(Box::new(error)))
    };
    let opened = blocking(open).await.map_err(|error| RehearsalFailure::new(Step::DataDirectory, error))?;
    opened.map_err(|error| RehearsalFailure::new(Step::DataDirectory, error))?;

    // A start during an outage needs this file, which only a change of the cluster would write again.
    if let Some(node) = node {
        node.cache.forget_if_lost().await;
    }
    Ok(())
}

/// Why this process could not use a path.
#[derive(Debug, thiserror::Error)]
pub(super) enum Denied {
    #[error("this user cannot read and write {path} ({error}): correct its owner or permissions")]
    Access { path: String, error: std::io::Error },
    #[error("{0} is not a directory: move it away")]
    NoDirectory(String),
    #[error(transparent)]
    Database(Box<netsy_localdb::Error>),
}

/// Fails unless this process may read and write `path` or, if that does not exist, may create it. Blocks.
pub(super) fn check_writable(path: &Path) -> Result<(), Denied> {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let existing = absolute.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(&absolute);
    if existing != absolute && !existing.is_dir() {
        return Err(Denied::NoDirectory(existing.display().to_string()));
    }

    let search = if existing.is_dir() { Access::EXEC_OK } else { Access::empty() };
    accessat(CWD, existing, Access::READ_OK | Access::WRITE_OK | search, AtFlags::EACCESS)
        .map_err(|error| Denied::Access { path: existing.display().to_string(), error: error.into() })
}

/// Whether the paths are equal, or lead to one directory.
pub(super) async fn is_same_directory(a: &Path, b: &Path) -> bool {
    let a = a.to_owned();
    let b = b.to_owned();
    let lead_to_one =
        |a: &Path, b: &Path| a.canonicalize().ok().zip(b.canonicalize().ok()).is_some_and(|(a, b)| a == b);
    a == b || blocking(move || lead_to_one(&a, &b)).await.unwrap_or(false)
}
