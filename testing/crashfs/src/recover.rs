//! Undoes unsynced changes.

use super::undo::{OldBytes, read_record, undo_dir, unhex};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng};
use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The unit that a disk writes atomically.
const SECTOR_BYTES: u64 = 512;

/// How much of the unsynced data is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// All of it.
    All,
    /// A random part, which the seed determines.
    ///
    /// Each sector is lost or kept independently, as a disk may reorder writes. Length changes are lost. A random
    /// prefix of each directory's changes is kept, as on a journaling file system.
    Some {
        /// The random seed.
        seed: u64,
    },
}

/// Undoes the unsynced changes under `root`, as `loss` selects, and deletes the undo records.
///
/// No process may be using the directory. An untracked directory is left unchanged.
pub fn drop_unsynced(root: &Path, loss: Loss) -> io::Result<()> {
    let root = root.canonicalize()?;
    let undo = undo_dir(&root);
    if !undo.exists() {
        return Ok(());
    }

    let mut by_inode = HashMap::new();
    find_files(&root, &mut by_inode)?;
    find_files(&undo, &mut by_inode)?;

    let mut dirs = Vec::new();
    for item in fs::read_dir(&undo)? {
        let path = item?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if let Some(inode) = name.strip_prefix("file-").and_then(|inode| inode.parse::<u64>().ok()) {
            // A record without a file belongs to a file that was durably removed.
            if let Some(file) = by_inode.get(&inode) {
                undo_content(file, &read_record(&path)?, loss, inode)?;
            }
        } else if name.starts_with("folder-") {
            dirs.push(path);
        }
    }

    for record in dirs {
        let lines = fs::read_to_string(&record)?;
        // An unterminated line describes a change that never happened.
        let whole = lines.rsplit_once('\n').map_or("", |(whole, _)| whole);
        let lines: Vec<&str> = whole.lines().collect();

        let kept = match loss {
            Loss::All => 0,
            Loss::Some { seed } => {
                (SplitMix64::seed_from_u64(seed ^ lines.len() as u64).next_u64() % (lines.len() as u64 + 1)) as usize
            }
        };
        for line in lines[kept..].iter().rev() {
            undo_dir_change(line)?;
        }
    }

    fs::remove_dir_all(&undo)?;
    remove_shared_memory(&root)
}

fn find_files(dir: &Path, found: &mut HashMap<u64, PathBuf>) -> io::Result<()> {
    for item in fs::read_dir(dir)? {
        let item = item?;
        let kind = item.file_type()?;
        if kind.is_dir() {
            find_files(&item.path(), found)?;
        } else if kind.is_file() {
            found.insert(item.metadata()?.ino(), item.path());
        }
    }
    Ok(())
}

fn undo_content(path: &Path, records: &[OldBytes], loss: Loss, inode: u64) -> io::Result<()> {
    if records.is_empty() {
        return Ok(());
    }

    let permissions = path.metadata()?.permissions();
    if permissions.readonly() {
        let writable = fs::Permissions::from_mode(permissions.mode() | 0o600);
        fs::set_permissions(path, writable)?;
    }
    let file = File::options().read(true).write(true).open(path)?;
    file.set_permissions(permissions)?;

    let kept = match loss {
        Loss::All => Vec::new(),
        Loss::Some { seed } => sectors_kept(&file, records, seed ^ inode)?,
    };

    for record in records.iter().rev() {
        file.write_all_at(&record.bytes, record.at)?;
        file.set_len(record.length)?;
    }

    let length = file.metadata()?.len();
    for (at, bytes) in kept {
        let available = length.saturating_sub(at).min(bytes.len() as u64) as usize;
        file.write_all_at(&bytes[..available], at)?;
    }
    Ok(())
}

/// Picks the unsynced sectors that survive, and returns their current content.
fn sectors_kept(file: &File, records: &[OldBytes], seed: u64) -> io::Result<Vec<(u64, Vec<u8>)>> {
    let changed: BTreeSet<u64> = records
        .iter()
        .flat_map(|record| record.at / SECTOR_BYTES..(record.at + record.bytes.len() as u64).div_ceil(SECTOR_BYTES))
        .collect();
    let length = file.metadata()?.len();
    let mut kept = Vec::new();
    let mut random = SplitMix64::seed_from_u64(seed);
    for sector in changed {
        let at = sector * SECTOR_BYTES;
        if random.next_u64() & 1 == 0 || at >= length {
            continue;
        }
        let mut bytes = vec![0; SECTOR_BYTES.min(length - at) as usize];
        file.read_exact_at(&mut bytes, at)?;
        kept.push((at, bytes));
    }
    Ok(kept)
}

fn undo_dir_change(line: &str) -> io::Result<()> {
    let words: Vec<&str> = line.split(' ').collect();
    let path = |at: usize| {
        words.get(at).and_then(|word| unhex(word)).ok_or_else(|| io::Error::other(format!("undo record {line:?}")))
    };

    // The last line's change may not have happened, in which case there is nothing to undo.
    let gone_is_fine = |outcome: io::Result<()>| match outcome {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    };

    match words.first().copied().unwrap_or_default() {
        "created" => gone_is_fine(fs::remove_file(path(1)?)),
        "folder" => gone_is_fine(fs::remove_dir_all(path(1)?)),
        "removed" => gone_is_fine(fs::rename(path(2)?, path(1)?)),
        "renamed" => {
            let from = path(1)?;
            let to = path(2)?;
            if !from.exists() {
                gone_is_fine(fs::rename(&to, &from))?;
            }
            if words.get(3) == Some(&"-") { Ok(()) } else { gone_is_fine(fs::rename(path(3)?, to)) }
        }
        _ => Err(io::Error::other(format!("undo record {line:?} is not known"))),
    }
}

/// Removes SQLite's shared-memory files, which it rebuilds.
fn remove_shared_memory(root: &Path) -> io::Result<()> {
    let mut files = HashMap::new();
    find_files(root, &mut files)?;
    for path in files.values() {
        if path.to_string_lossy().ends_with("-shm") {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}
