//! What the writer and the readers of one database share.

use crate::Error;
use crate::checkpoint::CheckpointErrors;
use crate::data_dir::{DAMAGE_SUFFIX, DataDir};
use crate::index_cache::IndexCache;
use crate::inventory::Inventory;
use crate::scan_state::ScanState;
use parking_lot::{Mutex, RwLock};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};
use tokio::sync::Notify;

/// State shared by the writer and the readers.
pub(crate) struct Shared {
    pub dir: DataDir,
    pub vfs: Option<String>,
    pub inventory: RwLock<Inventory>,
    /// Held from the start of a transaction that deletes rows until the inventory reflects it.
    pub deleting: Mutex<()>,
    /// Locked after `deleting`, and before `inventory`.
    pub index_cache: Mutex<IndexCache>,
    pub damage: OnceLock<String>,
    pub damage_found: Notify,
    pub scans: Mutex<Vec<Weak<ScanState>>>,
    /// Bytes written to the write-ahead log since the database was opened.
    pub wal_bytes: Arc<AtomicU64>,
    pub checkpoint_errors: Arc<CheckpointErrors>,
}

impl Shared {
    /// Records `error` if it means that the database is damaged.
    pub(crate) fn record_if_damage(&self, error: Error) -> Error {
        let Some(detail) = error.damage() else { return error };
        self.record_damage(detail);
        Error::damaged(self.dir.database(), detail)
    }

    /// Keeps the first damage, also in a file: opening reads no values, so a restart would not find it again.
    pub(crate) fn record_damage(&self, detail: &str) {
        self.damage.get_or_init(|| {
            if let Err(error) = std::fs::write(DataDir::companion(self.dir.database(), DAMAGE_SUFFIX), detail) {
                // The next read of the damaged row reports it again.
                tracing::debug!(%error, "could not write the damage marker");
            }
            detail.to_owned()
        });
        self.damage_found.notify_waiters();
    }
}
