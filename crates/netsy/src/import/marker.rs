//! The file in the data directory that says that etcd's files beside it have been imported.

use super::error::{ImportError, Result};
use netsy_bucket::control::import::{DirectorySummary, ImportRecord, ImportReport};
use netsy_bucket::control::manifest::JsonObject;
use netsy_localdb::LocalDb;
use netsy_node::{ClusterCache, StartError};
use std::io::{self, ErrorKind, Write};
use std::path::Path;

const FILE_NAME: &str = "etcd-import.json";

pub fn read(data_dir: &Path) -> Result<Option<ImportReport>> {
    let path = data_dir.join(FILE_NAME);
    let read = match std::fs::read(&path) {
        Ok(read) => read,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(ImportError::Marker { doing: "reading", path, source }),
    };
    let damaged = |source| ImportError::DamagedReport { name: path.display().to_string(), source };
    ImportReport::from_json(&read).map(Some).map_err(damaged)
}

pub fn write(data_dir: &Path, report: &ImportReport) -> Result<()> {
    let path = data_dir.join(FILE_NAME);
    let json = report.to_json()?;
    let write = || {
        std::fs::create_dir_all(data_dir)?;
        let mut file = tempfile::NamedTempFile::new_in(data_dir)?;
        file.write_all(&json)?;
        file.as_file().sync_all()?;
        // The conversion with `?` would drop the part of the message that says which step failed.
        file.persist(&path).map_err(|failed| io::Error::new(failed.error.kind(), failed))?;
        std::fs::File::open(data_dir)?.sync_all()
    };
    write().map_err(|source| ImportError::Marker { doing: "writing", path, source })
}

pub fn remove(data_dir: &Path) -> Result<()> {
    let path = data_dir.join(FILE_NAME);
    if path.exists() {
        std::fs::remove_file(&path).map_err(|source| ImportError::Marker { doing: "removing", path, source })?;
    }
    Ok(())
}

/// Whether `found` is the directory that was imported as `marked`. Fails if it is unclear which data the operator wants.
pub fn compare(marked: Option<&DirectorySummary>, found: &DirectorySummary, data_dir: &Path) -> Result<bool> {
    let Some(marked) = marked else { return Ok(false) };
    let is_same =
        (marked.cluster_id, marked.member_id, &marked.contents) == (found.cluster_id, found.member_id, &found.contents);
    match (is_same, found.restored) {
        (true, true) if marked.written_at != found.written_at => {
            Err(ImportError::SnapshotRewritten { data_dir: data_dir.into(), marker: data_dir.join(FILE_NAME) })
        }
        (false, false) => Err(ImportError::EtcdRanSince { data_dir: data_dir.into() }),
        _ => Ok(is_same),
    }
}

/// Quarantines netsy's database, unless it belongs to the cluster that `import` created.
pub fn retire_database(data_dir: &Path, import: &ImportRecord) -> Result<()> {
    let known = ClusterCache::read(data_dir).and_then(|cache| ImportRecord::of(&cache.manifest));
    if known.is_some_and(|known| known.id == import.id) {
        return Ok(());
    }
    let aside = data_dir.join(format!("set-aside-{}", super::nonce()?));
    tracing::warn!(
        event = "database_set_aside",
        folder = %aside.display(),
        "quarantined the local database; restoring from the bucket"
    );
    Ok(LocalDb::quarantine(data_dir, &aside).map_err(StartError::Database)?)
}
