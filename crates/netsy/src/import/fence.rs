//! Keeps etcd from starting on a data directory that netsy uses, where it would serve outdated keys or none.
//!
//! ```text
//! DATA_DIR/member        a symbolic link that leads nowhere, and whose target says why
//! DATA_DIR/member.etcd   what etcd had in `member`, unchanged
//! ```
//!
//! etcd exits if it cannot create `member/snap`, before it opens its WAL, wherever that is. On a file system without
//! symbolic links, `member` is a regular file that says why. Elsewhere it must be the link, because netsy 0.6, to which a
//! cluster must be able to roll back, does not start beside that file.

use super::error::{ImportError, Result};
use netsy_etcd_files::EtcdPaths;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::Path;

const MEMBER: &str = "member";
const RETIRED: &str = "member.etcd";
/// The link's target, or the file's content. Every release must recognize it, so it cannot change.
const NOTICE: &str = "netsy has replaced etcd here, and has the current data: see docs/replace-etcd.md, Roll back";

/// Whether etcd cannot start on `data_dir`.
pub fn is_raised(data_dir: &Path) -> bool {
    is_fence(&data_dir.join(MEMBER))
}

/// Where etcd's files are now, given the values of its flags.
pub fn etcd_paths(data_dir: &Path, wal_dir: Option<&Path>) -> EtcdPaths {
    let name = if is_raised(data_dir) { RETIRED } else { MEMBER };
    EtcdPaths::at(data_dir.join(name), wal_dir)
}

/// Idempotent. After a crash, `member` is either still etcd's or already the fence.
pub fn raise(data_dir: &Path) -> Result<()> {
    let failed = |source| ImportError::Fence { member: data_dir.join(MEMBER), source };
    if !is_raised(data_dir) {
        replace_member(data_dir, link_or_file).map_err(failed)?;
    }
    // An earlier process may have been killed before its sync.
    File::open(data_dir).and_then(|directory| directory.sync_all()).map_err(failed)
}

/// Fails if [`raise`] could not rename `member`. Changes nothing.
pub fn check(data_dir: &Path) -> Result<()> {
    let member = data_dir.join(MEMBER);
    if is_mount_point(&member) {
        return Err(ImportError::Fence { member, source: Errno::BUSY.into() });
    }
    Ok(())
}

#[cfg(target_os = "linux")]
fn is_mount_point(path: &Path) -> bool {
    use rustix::fs::{AtFlags, StatxAttributes, StatxFlags, statx};
    let found = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty());
    found.is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

#[cfg(not(target_os = "linux"))]
fn is_mount_point(_: &Path) -> bool {
    false
}

/// File systems without symbolic links fail with various errors, and any other obstacle stops the file too.
fn link_or_file(path: &Path) -> io::Result<()> {
    symlink(NOTICE, path).or_else(|_| file(path))
}

fn file(path: &Path) -> io::Result<()> {
    File::create_new(path)?.write_all(NOTICE.as_bytes())
}

fn replace_member(data_dir: &Path, create_fence: fn(&Path) -> io::Result<()>) -> io::Result<()> {
    let member = data_dir.join(MEMBER);
    if !is_taken(&member) {
        DirBuilder::new().recursive(true).mode(0o700).create(data_dir)?;
        return create_fence(&member);
    }

    let retired = data_dir.join(RETIRED);
    if !is_fence(&retired) {
        keep_earlier(&retired)?;
        create_fence(&retired)?;
    }
    match renameat_with(CWD, &member, CWD, &retired, RenameFlags::EXCHANGE) {
        // The file system cannot exchange. After a crash between these steps, the next start creates the fence.
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            fs::remove_file(&retired)?;
            fs::rename(&member, &retired)?;
            create_fence(&member)
        }
        exchanged => Ok(exchanged?),
    }
}

/// Renames what an earlier import has left, to the first free name of `member.etcd.1`, `member.etcd.2` and so on.
fn keep_earlier(retired: &Path) -> io::Result<()> {
    if !is_taken(retired) {
        return Ok(());
    }
    let mut names = (1..=u16::MAX).map(|number| retired.with_file_name(format!("{RETIRED}.{number}")));
    fs::rename(retired, names.find(|name| !is_taken(name)).ok_or(io::ErrorKind::AlreadyExists)?)
}

fn is_fence(path: &Path) -> bool {
    let Ok(found) = path.symlink_metadata() else { return false };
    if found.is_file() && found.len() <= NOTICE.len() as u64 {
        // A crash may have cut it short.
        return fs::read(path).is_ok_and(|content| NOTICE.as_bytes().starts_with(&content));
    }
    path.read_link().is_ok_and(|target| target == Path::new(NOTICE))
}

fn is_taken(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_member(data_dir: &Path, database: &str) {
        fs::create_dir_all(data_dir.join("member/snap")).unwrap();
        fs::write(data_dir.join("member/snap/db"), database).unwrap();
    }

    fn assert_fenced(data_dir: &Path, database: &str) {
        assert!(fs::create_dir_all(data_dir.join("member/snap")).is_err(), "etcd could start");
        assert_eq!(fs::read_to_string(etcd_paths(data_dir, None).member.join("snap/db")).unwrap(), database);
    }

    #[test]
    fn a_start_finishes_what_a_crash_has_interrupted() {
        let crashes: [fn(&Path); 4] = [
            |_| {},
            |data_dir| symlink(NOTICE, data_dir.join(RETIRED)).unwrap(),
            |data_dir| fs::rename(data_dir.join(MEMBER), data_dir.join(RETIRED)).unwrap(),
            |data_dir| raise(data_dir).unwrap(),
        ];
        for crash in crashes {
            let directory = tempfile::tempdir().unwrap();
            with_member(directory.path(), "etcd's");
            crash(directory.path());
            raise(directory.path()).unwrap();
            assert_fenced(directory.path(), "etcd's");
            // What netsy 0.6 needs.
            assert!(directory.path().join(MEMBER).is_symlink());
        }
    }

    #[test]
    fn a_file_is_the_fence_where_links_do_not_exist() {
        let crashes: [fn(&Path); 3] = [
            |_| {},
            |data_dir| fs::write(data_dir.join(RETIRED), "").unwrap(),
            |data_dir| fs::rename(data_dir.join(MEMBER), data_dir.join(RETIRED)).unwrap(),
        ];
        for crash in crashes {
            let directory = tempfile::tempdir().unwrap();
            let data_dir = directory.path();
            with_member(data_dir, "etcd's");
            crash(data_dir);
            replace_member(data_dir, file).unwrap();
            assert!(is_raised(data_dir) && data_dir.join(MEMBER).is_file());
            assert_fenced(data_dir, "etcd's");
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn only_a_mount_point_fails_the_check() {
        let directory = tempfile::tempdir().unwrap();
        with_member(directory.path(), "etcd's");
        check(directory.path()).unwrap();
        assert!(is_mount_point(Path::new("/proc")));
    }

    #[test]
    fn the_files_of_an_earlier_import_are_kept() {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = directory.path();
        with_member(data_dir, "first");
        raise(data_dir).unwrap();

        fs::remove_file(data_dir.join(MEMBER)).unwrap();
        with_member(data_dir, "second");
        raise(data_dir).unwrap();
        assert_fenced(data_dir, "second");
        assert_eq!(fs::read_to_string(data_dir.join("member.etcd.1/snap/db")).unwrap(), "first");
    }
}
