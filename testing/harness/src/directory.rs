//! The directory of a server or cluster.

use anyhow::{Context, Result};
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// An existing directory, with an absolute path.
pub struct Directory {
    path: PathBuf,
    temporary: Option<TempDir>,
}

impl Directory {
    /// Creates a directory in `root` that is removed on drop.
    pub fn temporary_in(root: &Path) -> Result<Self> {
        let created = tempfile::Builder::new().prefix("netsy-").tempdir_in(root);
        let temporary = created.with_context(|| format!("create a directory in {}", root.display()))?;
        Ok(Self { path: temporary.path().to_owned(), temporary: Some(temporary) })
    }

    /// Creates `path` if it is missing, and never removes it.
    pub fn at(path: &Path) -> Result<Self> {
        std::fs::create_dir_all(path).with_context(|| format!("create {}", path.display()))?;
        Ok(Self { path: std::path::absolute(path)?, temporary: None })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Cancels the removal.
    pub fn keep(&mut self) -> &Path {
        if let Some(temporary) = &mut self.temporary {
            temporary.disable_cleanup(true);
        }
        &self.path
    }
}
