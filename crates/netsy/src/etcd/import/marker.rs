//! The file in the data directory that says that etcd's files beside it have been imported.

use anyhow::{Context, bail};
use netsy_localdb::LocalDb;
use netsy_node::ClusterCache;
use netsy_objects::import::{DirectorySummary, ImportRecord, ImportReport};
use netsy_objects::manifest::JsonObject;
use std::io::{ErrorKind, Write};
use std::path::Path;

const FILE_NAME: &str = "etcd-import.json";

/// The remedies where a data directory has data of both servers.
pub const CHOOSE: &str = "to continue with netsy's data, move `member` out of the data directory, and any --wal-dir away; to import \
                          etcd's instead, move everything else out, and set NETSY_STORAGE_URL to an empty prefix";

pub fn read(data_dir: &Path) -> anyhow::Result<Option<ImportReport>> {
    let path = data_dir.join(FILE_NAME);
    let read = match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.with_context(|| format!("reading {}", path.display()))?,
    };
    ImportReport::from_json(&read).map(Some).with_context(|| format!("{}: delete it", path.display()))
}

pub fn write(data_dir: &Path, report: &ImportReport) -> anyhow::Result<()> {
    let write = || {
        std::fs::create_dir_all(data_dir)?;
        let mut file = tempfile::NamedTempFile::new_in(data_dir)?;
        file.write_all(&report.to_json()?)?;
        file.as_file().sync_all()?;
        file.persist(data_dir.join(FILE_NAME))?;
        anyhow::Ok(std::fs::File::open(data_dir)?.sync_all()?)
    };
    write().with_context(|| format!("writing {}", data_dir.join(FILE_NAME).display()))
}

pub fn remove(data_dir: &Path) -> anyhow::Result<()> {
    let path = data_dir.join(FILE_NAME);
    if path.exists() {
        std::fs::remove_file(&path).with_context(|| format!("removing {}", path.display()))?;
    }
    Ok(())
}

/// Whether `found` is the directory that was imported as `marked`. Fails if it is unclear which data the operator wants.
pub fn compare(marked: Option<&DirectorySummary>, found: &DirectorySummary, data_dir: &Path) -> anyhow::Result<bool> {
    let Some(marked) = marked else { return Ok(false) };
    let is_same =
        (marked.cluster_id, marked.member_id, &marked.contents) == (found.cluster_id, found.member_id, &found.contents);
    let (name, marker) = (data_dir.display(), data_dir.join(FILE_NAME));
    match (is_same, found.restored) {
        (true, true) if marked.written_at != found.written_at => bail!(
            "{name}/member holds the snapshot that netsy has already imported, but was written again or copied: to restore \
             that snapshot again, delete {}; to continue with netsy's data, move {name}/member away",
            marker.display()
        ),
        (false, false) => {
            bail!(
                "etcd has run on {name} since netsy imported it, so each may have writes that the other lacks: {CHOOSE}"
            )
        }
        _ => Ok(is_same),
    }
}

/// Quarantines netsy's database, unless it belongs to the cluster that `import` created.
pub fn retire_database(data_dir: &Path, import: &ImportRecord) -> anyhow::Result<()> {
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
    Ok(LocalDb::quarantine(data_dir, &aside)?)
}
