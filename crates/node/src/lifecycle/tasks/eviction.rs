//! Frees what the node's caches hold and nobody uses. Their size limits alone would keep them full forever.

use crate::apply::store::SharedStore;
use crate::handle::{Components, Node};
use netsy_mvcc::CacheSweep;
use netsy_runtime::simulation::limit;
use std::time::Duration;

/// Entries and events stay in memory for one to two of these, for replicas and watchers that reconnect.
const RECENT_INTERVAL: Duration = Duration::from_secs(5);
/// A value stays in the cache for one to two of these after its last use.
const VALUES_INTERVAL: Duration = Duration::from_secs(60);

/// Frees the entries and events that are no longer recent. Those that the local database lacks stay, so that a hung
/// disk delays no replica and no watcher.
pub(crate) async fn release_recent(node: Node) {
    let Components { state, local, driver, .. } = &*node.components;
    loop {
        let stored = local.durable_end();
        // A Primary that steps down takes its unapplied entries from the window.
        let index = stored.index.min(state.applied_index());
        let revision = stored.revision.min(state.store.revision());
        tokio::time::sleep(limit(RECENT_INTERVAL, Duration::from_millis(500))).await;

        if let Some(primary) = driver.role().primary() {
            primary.window.release_through(index);
        }
        state.hub.release_through(revision);
    }
}

/// Evicts the cached values that nobody uses.
pub(crate) async fn evict_unused_values(store: SharedStore) {
    loop {
        tokio::time::sleep(VALUES_INTERVAL).await;

        let mut next = Some(CacheSweep::default());
        while let Some(sweep) = next {
            store.writer_passed().await;
            next = store.write().evict_unused_values(sweep);
            tokio::task::yield_now().await;
        }
    }
}
