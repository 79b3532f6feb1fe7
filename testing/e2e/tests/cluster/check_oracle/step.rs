//! The changes to a member's surroundings of which events consist.

use super::cluster::Cluster;
use super::setup::name;
use netsy_fakestore::Op;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

#[derive(Clone)]
pub enum Step {
    /// Creates or replaces a file atomically.
    Write(PathBuf, Vec<u8>),
    Delete(PathBuf),
    /// Removes a file or directory that the member has open, so that a copy would not repair it.
    Destroy(PathBuf),
    Rename {
        from: PathBuf,
        to: PathBuf,
    },
    Link {
        path: PathBuf,
        target: PathBuf,
    },
    /// Creates a directory, with the files of another one if there is a `source`.
    CreateDirectory {
        path: PathBuf,
        source: Option<PathBuf>,
    },
    Mode(PathBuf, u32),
    /// Sets the mode of a directory and of all directories below it.
    ModeOfDirectories(PathBuf, u32),
    Deny(usize, Op),
    Allow(usize, Op),
}

impl Step {
    /// The path that it changes.
    pub fn path(&self) -> Option<&Path> {
        match self {
            Self::Write(path, _) | Self::Delete(path) | Self::Destroy(path) | Self::Rename { from: path, .. } => {
                Some(path)
            }
            Self::Link { path, .. } | Self::CreateDirectory { path, .. } => Some(path),
            Self::Mode(path, _) | Self::ModeOfDirectories(path, _) => Some(path),
            Self::Deny(..) | Self::Allow(..) => None,
        }
    }

    pub fn is_reversible(&self) -> bool {
        !matches!(self, Self::Destroy(_) | Self::Link { .. } | Self::CreateDirectory { .. })
    }

    /// Returns the step that undoes it, if it is reversible.
    pub fn apply(&self, cluster: &Cluster) -> Option<Self> {
        let fake = || cluster.fake.as_ref().expect("a fake store");
        let restoration = |path: &PathBuf| match fs::read(path) {
            Ok(contents) => Self::Write(path.clone(), contents),
            Err(_) => Self::Delete(path.clone()),
        };

        match self {
            Self::Write(path, contents) => {
                let undo = restoration(path);
                let staged = path.with_extension("staged");
                fs::write(&staged, contents).unwrap();
                fs::rename(staged, path).unwrap();
                Some(undo)
            }
            Self::Delete(path) => {
                let undo = restoration(path);
                fs::remove_file(path).unwrap();
                Some(undo)
            }
            Self::Destroy(path) => {
                // After the rename, the member cannot add a file while the others are being removed.
                let doomed = path.with_extension("doomed");
                fs::rename(path, &doomed).unwrap();
                if doomed.is_dir() { fs::remove_dir_all(doomed) } else { fs::remove_file(doomed) }.unwrap();
                None
            }
            Self::Rename { from, to } => {
                fs::rename(from, to).unwrap();
                Some(Self::Rename { from: to.clone(), to: from.clone() })
            }
            Self::Link { path, target } => {
                symlink(target, path).unwrap();
                None
            }
            Self::CreateDirectory { path, source } => {
                fs::create_dir_all(path).unwrap();
                for original in source.iter().flat_map(|source| entries(source)) {
                    // The source's member is running, and may have faults of its own.
                    let _ = fs::copy(&original, path.join(original.file_name().unwrap()));
                }
                None
            }
            Self::Mode(path, mode) => {
                let before = fs::metadata(path).unwrap().permissions().mode();
                fs::set_permissions(path, Permissions::from_mode(*mode)).unwrap();
                Some(Self::Mode(path.clone(), before))
            }
            Self::ModeOfDirectories(path, mode) => {
                set_mode_of_directories(path, *mode);
                Some(Self::ModeOfDirectories(path.clone(), 0o700))
            }
            Self::Deny(member, op) => {
                fake().deny(&name(*member), *op);
                Some(Self::Allow(*member, *op))
            }
            Self::Allow(member, op) => {
                fake().allow(&name(*member), *op);
                Some(Self::Deny(*member, *op))
            }
        }
    }
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Skips a directory that is missing, because members delete directories too.
pub fn set_mode_of_directories(path: &Path, mode: u32) {
    if path.is_dir() && fs::set_permissions(path, Permissions::from_mode(mode)).is_ok() {
        for entry in entries(path) {
            set_mode_of_directories(&entry, mode);
        }
    }
}
