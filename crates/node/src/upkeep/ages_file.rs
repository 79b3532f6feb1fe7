//! Keeps the snapshots' measured ages in the data directory, so that history also expires on a node that restarts often.
//!
//! Without the file, history is only kept longer. A simulated node has none.

use crate::host::blocking;
use netsy_bucket::expiry::{MeasuredAges, Uptime};
use netsy_localdb::LocalDb;
use netsy_runtime::simulation;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

const FILE_NAME: &str = "snapshot-ages.json";

/// The stored ages, advanced to the present so that this boot counts from now on.
pub(super) async fn load(data_dir: &Path) -> MeasuredAges {
    if simulation::is_active() {
        return MeasuredAges::default();
    }

    let path = data_dir.join(FILE_NAME);
    let read = move || {
        let mut ages: MeasuredAges = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
        ages.advance(Uptime::now());
        Some(ages)
    };
    blocking(read).await.ok().flatten().unwrap_or_default()
}

pub(super) async fn save(data_dir: &Path, ages: MeasuredAges) {
    if simulation::is_active() || ages.is_empty() {
        return;
    }

    let data_dir = data_dir.to_owned();
    if let Ok(Err(error)) = blocking(move || write(&data_dir, &ages)).await {
        tracing::debug!(%error, "could not write {FILE_NAME}");
    }
}

fn write(data_dir: &Path, ages: &MeasuredAges) -> io::Result<()> {
    let path = data_dir.join(FILE_NAME);
    let temporary = path.with_added_extension("new");
    let mut file = File::create(&temporary)?;
    file.write_all(&serde_json::to_vec(ages)?)?;
    file.sync_all()?;
    fs::rename(temporary, &path)?;

    // `kubeadm reset` empties the directory under a running node, and `kubeadm join` needs it to stay empty.
    if LocalDb::is_in(data_dir) { Ok(()) } else { fs::remove_file(path) }
}
