//! The newest snapshots in the bucket, listed on demand for the status page.

use crate::api::Components;
use netsy_api::ids::{LogIndex, NodeId, Revision, UnixMillis};
use netsy_objects::read::ReadError;
use netsy_objects::snapshot::{list_snapshots, read_snapshot_manifest};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Snapshots that are shown.
const SNAPSHOTS_MAX: usize = 5;
/// The bucket is asked for snapshots this often, while somebody looks.
const SNAPSHOTS_EVERY: Duration = Duration::from_secs(30);
/// Who looks first waits this long for what the bucket says.
const FIRST_LOOK_MAX: Duration = Duration::from_secs(1);

/// A snapshot in the bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotSeen {
    /// The last entry it covers.
    pub index: LogIndex,
    /// The revision there.
    pub revision: Revision,
    /// Its rows.
    pub rows: u64,
    /// Who wrote it.
    pub node_id: NodeId,
    /// When it was begun, by the writer's clock.
    pub at: UnixMillis,
}

#[derive(Default)]
pub(super) struct SnapshotList {
    listed_at: Mutex<Option<Instant>>,
    /// `None` until the bucket has responded.
    snapshots: watch::Sender<Option<Arc<Vec<SnapshotSeen>>>>,
}

/// The newest snapshots in the bucket, the newest first, as it said half a minute ago at most where it answers; `None`: it
/// has not said yet.
pub(crate) async fn snapshots(node: &Arc<Components>) -> Option<Arc<Vec<SnapshotSeen>>> {
    let list = &node.status_cache.snapshots;
    let due = {
        let mut listed_at = list.listed_at.lock();
        listed_at.take_if(|at| at.elapsed() >= SNAPSHOTS_EVERY);
        let due = listed_at.is_none();
        listed_at.get_or_insert_with(Instant::now);
        due
    };
    if due {
        let mut told = list.snapshots.subscribe();
        let looking = node.clone();
        node.host.spawn("a look at the snapshots", async move {
            tokio::select! {
                () = looking.host.wait_ended() => {}
                found = newest(&looking) => match found {
                    Ok(found) => {
                        looking.status_cache.snapshots.snapshots.send_replace(Some(Arc::new(found)));
                    }
                    // Whoever looks is told how the bucket is; the log has it from those that need it.
                    Err(error) => tracing::debug!(%error, "could not list the snapshots in the bucket"),
                },
            }
        });
        // Too late: whoever looks next sees it.
        let _ = tokio::time::timeout(FIRST_LOOK_MAX, told.changed()).await;
    }
    list.snapshots.borrow().clone()
}

async fn newest(node: &Components) -> Result<Vec<SnapshotSeen>, ReadError> {
    let known = node.status_cache.snapshots.snapshots.borrow().clone().unwrap_or_default();
    let mut found = vec![];
    for index in list_snapshots(&**node.object_log.bucket()).await?.into_iter().rev().take(SNAPSHOTS_MAX) {
        // One that is there never changes.
        if let Some(known) = known.iter().find(|known| known.index == index) {
            found.push(known.clone());
            continue;
        }
        match read_snapshot_manifest(&**node.object_log.bucket(), &node.config.cluster_id, index).await {
            Ok(manifest) => found.push(SnapshotSeen {
                index,
                revision: manifest.revision,
                rows: manifest.rows,
                node_id: manifest.node_id,
                at: manifest.created_at,
            }),
            Err(error @ ReadError::Store(_)) => return Err(error),
            // Cleaned up since, or damaged, which clean-up and restores tell of.
            Err(error) => tracing::debug!(%error, index = index.0, "could not describe a snapshot"),
        }
    }
    Ok(found)
}
