//! Finds out whether a start must read etcd's files, from their names and times alone.

use super::error::{ImportError, Result};
use super::{fence, marker};
use netsy_bucket::control::import::DirectorySummary;
use netsy_etcd_files::EtcdPaths;
use std::path::{Path, PathBuf};

/// What a data directory has of etcd.
pub(super) enum Found {
    Nothing,
    /// netsy's database descends from etcd's files, or has no use for them.
    Retired,
    Unread(Box<Unread>),
}

pub(super) struct Unread {
    pub(super) paths: EtcdPaths,
    pub(super) is_fenced: bool,
    /// The directory that was imported here, if any.
    pub(super) marked: Option<DirectorySummary>,
}

/// Changes nothing. `has_data` is whether netsy's database has joined a cluster.
pub(super) fn inspect(data_dir: &Path, wal_dir: Option<&Path>, has_data: bool) -> Result<Found> {
    let paths = fence::etcd_paths(data_dir, wal_dir);
    let unreadable = |source| ImportError::Unreadable { member: paths.member.clone(), source };
    if !paths.has_data().map_err(unreadable)? {
        return Ok(Found::Nothing);
    }

    // Behind the fence, etcd's files only tell a member without a database which members the cluster began with.
    let is_fenced = fence::is_raised(data_dir);
    let needs_members = !has_data && paths.member.exists();
    if is_fenced && !needs_members {
        return Ok(Found::Retired);
    }

    let marked = marker::read(data_dir)?.map(|report| report.directory);
    let written_at = paths.written_at().map_err(unreadable)?;
    if has_data && marked.as_ref().is_some_and(|marked| marked.written_at == written_at) {
        return Ok(Found::Retired);
    }
    Ok(Found::Unread(Box::new(Unread { paths, is_fenced, marked })))
}

/// The values of etcd's `--data-dir` and `--wal-dir`.
pub struct Directories {
    pub data_dir: PathBuf,
    pub wal_dir: Option<PathBuf>,
}

impl netsy_node::EtcdFiles for Directories {
    fn must_be_read(&self, has_database: bool) -> std::result::Result<bool, Box<dyn std::error::Error + Send + Sync>> {
        let found =
            fence::check(&self.data_dir).and_then(|()| inspect(&self.data_dir, self.wal_dir.as_deref(), has_database));
        let found = found.map_err(|error| format!("{:#}", anyhow::Error::from(error)))?;
        Ok(matches!(found, Found::Unread(_)))
    }
}
