//! The newest snapshots in the bucket, listed on demand for the status page.

use super::report::Snapshot;
use crate::handle::Components;
use netsy_bucket::read::ReadError;
use netsy_bucket::snapshot::{list_snapshots, read_snapshot_manifest};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The number of snapshots to report.
const SNAPSHOTS_MAX: usize = 5;
/// Minimum interval between listings of the bucket. Only a status request triggers one.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// How long the request that triggers a listing waits for it.
const REFRESH_WAIT_MAX: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct SnapshotList {
    listed_at: Mutex<Option<Instant>>,
    /// `None` until the bucket has responded.
    snapshots: watch::Sender<Option<Vec<Snapshot>>>,
}

/// The newest snapshots in the bucket, newest first. The list is at most 30 seconds old while the bucket responds.
/// `None` until the first listing completes.
pub(crate) async fn snapshots(node: &Arc<Components>) -> Option<Vec<Snapshot>> {
    let list = &node.status_cache.snapshots;
    let is_due = {
        let mut listed_at = list.listed_at.lock();
        let is_due = listed_at.is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL);
        if is_due {
            *listed_at = Some(Instant::now());
        }
        is_due
    };

    if is_due {
        let mut updates = list.snapshots.subscribe();
        let task_node = node.clone();
        node.host.spawn("a look at the snapshots", async move {
            tokio::select! {
                biased;
                () = task_node.host.wait_ended() => {}
                listed = newest(&task_node) => match listed {
                    Ok(listed) => {
                        task_node.status_cache.snapshots.snapshots.send_replace(Some(listed));
                    }
                    // The status page reports the bucket's health, and the components that need the bucket log its
                    // failures.
                    Err(error) => tracing::debug!(%error, "could not list the snapshots in the bucket"),
                },
            }
        });

        // After a timeout, the next request gets the result.
        let _ = tokio::time::timeout(REFRESH_WAIT_MAX, updates.changed()).await;
    }

    list.snapshots.borrow().clone()
}

async fn newest(node: &Components) -> Result<Vec<Snapshot>, ReadError> {
    let known = node.status_cache.snapshots.snapshots.borrow().clone().unwrap_or_default();
    let mut found = vec![];
    for index in list_snapshots(&**node.object_log.bucket()).await?.into_iter().rev().take(SNAPSHOTS_MAX) {
        // Snapshots are immutable.
        if let Some(known) = known.iter().find(|known| known.last_entry == index.0) {
            found.push(known.clone());
            continue;
        }
        match read_snapshot_manifest(node.object_log.bucket(), &node.config.cluster_id, index).await {
            Ok(manifest) => found.push(Snapshot {
                last_entry: index.0,
                revision: manifest.revision.0,
                rows: manifest.rows,
                node: manifest.node_id.to_string(),
                at_ms: manifest.created_at.0,
            }),
            Err(error @ ReadError::Store(_)) => return Err(error),
            // Garbage-collected since the listing, or corrupt, which garbage collection and restores report.
            Err(error) => tracing::debug!(%error, index = index.0, "could not describe a snapshot"),
        }
    }
    Ok(found)
}
