//! The applied state: what reads and watches observe (R8).

pub(crate) mod applier;
pub(crate) mod compactions;
pub(crate) mod fetched;
pub(crate) mod history;
pub(crate) mod load;
pub(crate) mod records;
mod replay_read;
pub(crate) mod rules;
pub(crate) mod stall;
pub(crate) mod store;
pub(crate) mod usage;
mod usage_tally;

use crate::apply::compactions::CompactionHistory;
use crate::apply::history::StoreHistory;
use crate::apply::stall::Stall;
use crate::apply::store::SharedStore;
use crate::config::{NodeConfig, REQUEST_TIMEOUT};
use crate::error::{NodeError, Unavailable};
use crate::host::Host;
use netsy_api::ids::{LogIndex, Revision};
use netsy_localdb as localdb;
use netsy_mvcc::Store;
use netsy_runtime::simulation::limit;
use netsy_watch::{WatchHub, WatchOptions};
use std::sync::Arc;
use tokio::sync::watch;

/// The state machine, its watchers and its applied index.
pub(crate) struct AppliedState {
    pub(crate) store: SharedStore,
    pub(crate) hub: WatchHub,
    pub(crate) compactions: CompactionHistory,
    pub(crate) stall: Stall,
    applied: watch::Sender<LogIndex>,
    /// Separate from `applied`, so that a write does not wake the compaction task.
    compacted: watch::Sender<Revision>,
    host: Arc<Host>,
}

impl AppliedState {
    /// Starts the watch hub.
    pub(crate) fn new(
        store: Store,
        readers: localdb::Readers,
        config: &NodeConfig,
        host: Arc<Host>,
    ) -> std::io::Result<Self> {
        let index = store.visible_index();
        let revision = store.visible_revision();
        let compacted = store.compact_revision();
        let store = SharedStore::new(store);

        let usual =
            WatchOptions { progress_notify_interval: config.watch_progress_interval, ..WatchOptions::default() };
        // `limit` returns the usual value, except in simulations that use the small one to provoke overflows.
        let options = WatchOptions {
            watch_backlog_bytes_max: limit(usual.watch_backlog_bytes_max, 2 << 10),
            recent_revisions_max: limit(usual.recent_revisions_max, 4),
            replay_batch_bytes_max: limit(usual.replay_batch_bytes_max, 512),
            ..usual
        };

        // `disk_hangs` is set when the engine reports a disk operation that has not finished for seconds.
        let stall = Stall::default();
        let history = Arc::new(StoreHistory::new(store.clone(), readers, stall.disk_hangs.clone()));
        Ok(Self {
            hub: WatchHub::start(history, revision, options, |thread| {
                host.spawn_thread(thread.name, thread.purpose, thread.work)
            })?,
            store,
            compactions: CompactionHistory::new(index, compacted),
            stall,
            applied: watch::Sender::new(index),
            compacted: watch::Sender::new(compacted),
            host,
        })
    }

    pub(crate) fn revision(&self) -> Revision {
        self.store.read().visible_revision()
    }

    pub(crate) fn compact_revision(&self) -> Revision {
        self.store.read().compact_revision()
    }

    pub(crate) fn applied_index(&self) -> LogIndex {
        *self.applied.borrow()
    }

    pub(crate) fn watch_applied(&self) -> watch::Receiver<LogIndex> {
        self.applied.subscribe()
    }

    pub(crate) fn watch_compact_revision(&self) -> watch::Receiver<Revision> {
        self.compacted.subscribe()
    }

    pub(crate) async fn wait_applied(&self, index: LogIndex) -> Result<(), NodeError> {
        if self.applied_index() < index {
            self.host.wait_for(&self.applied, |applied| *applied >= index).await?;
        }
        Ok(())
    }

    /// Like [`Self::wait_applied`], but fails if the node is or becomes stalled.
    pub(crate) async fn wait_readable(&self, index: LogIndex) -> Result<(), NodeError> {
        while self.applied_index() < index {
            self.check_not_stalled()?;
            self.host.wait_for(&self.applied, |applied| *applied >= index || self.stall.is_active()).await?;
        }
        Ok(())
    }

    pub(crate) fn check_not_stalled(&self) -> Result<(), NodeError> {
        self.stall.reason().map_or(Ok(()), |reason| Err(NodeError::Database(reason.to_owned())))
    }

    pub(crate) fn set_stall(&self, reason: Option<&'static str>) {
        self.stall.set(reason);
        // Wakes the requests that wait for an entry.
        self.applied.send_modify(|_| ());
    }

    /// Fails if the node is or becomes stalled.
    pub(crate) async fn wait_revision(&self, revision: Revision) -> Result<(), NodeError> {
        // Not `wait_for`: it would take the store's lock while it holds the channel's.
        let mut applied = self.watch_applied();
        while self.revision() < revision {
            self.check_not_stalled()?;
            tokio::select! {
                biased;
                changed = applied.changed() => changed.map_err(|_| Unavailable::Stopped)?,
                () = self.host.wait_ended() => return Err(Unavailable::Stopped.into()),
            }
        }
        Ok(())
    }

    /// Whether an installed snapshot still has to be applied.
    pub(crate) fn is_building(&self) -> bool {
        self.applied_index() < self.store.installed()
    }

    /// Waits until the installed snapshot is applied, so that the state matches the local database again.
    pub(crate) async fn wait_installed(&self) -> Result<(), NodeError> {
        let applied = tokio::time::timeout(REQUEST_TIMEOUT, self.wait_applied(self.store.installed())).await;
        applied.unwrap_or_else(|_| Err(Unavailable::TimedOut.into()))
    }

    /// The lowest revision that watches need from the database. While a snapshot is being applied, this includes watches
    /// that are current with the previous state.
    pub(crate) fn oldest_watched(&self) -> Option<Revision> {
        // The hub learns of a new state before its index is published, so no watch is missed in between.
        if self.is_building() { self.hub.oldest_needed_before_skip() } else { self.hub.oldest_needed() }
    }

    /// Announces that the store and the hub have reached `index`.
    pub(crate) fn publish(&self, index: LogIndex, compacted: Revision) {
        self.applied.send_replace(index);
        let changed = self.compacted.send_if_modified(|known| std::mem::replace(known, compacted) != compacted);
        // Only a revision bump compacts beyond the last event.
        if changed && compacted > self.hub.published() {
            self.hub.skip_to(compacted);
        }
    }

    /// Replaces the state with one that was loaded from an installed snapshot.
    pub(crate) fn replace(&self, store: Store) {
        let index = store.visible_index();
        let revision = store.visible_revision();
        let compacted = store.compact_revision();
        let previous = {
            let mut locked = self.store.write();
            self.compactions.begin(index, compacted);
            locked.replace(store)
        };
        // The hub first: see `oldest_watched`.
        self.hub.skip_to(revision);
        self.publish(index, compacted);
        // Freeing a large state takes long.
        drop(previous);
    }
}

#[cfg(test)]
mod tests {
    use crate::test_nodes::alone;
    use netsy_api::etcdserverpb::PutRequest;
    use netsy_mvcc::WriteRequest;
    #[tokio::test]
    async fn a_write_wakes_no_background_task() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |_| ()).await;
        let compaction = node.components.state.watch_compact_revision();
        let notified = || compaction.has_changed().expect("the node is there");
        let put = || WriteRequest::Put(PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() });
        node.write(put()).await.expect("a write");
        let revision = node.write(put()).await.expect("a write").revision;
        assert_eq!(node.components.state.applied.receiver_count(), 0, "nobody waits for an entry");
        assert!(!notified());
        node.write(WriteRequest::Compact { revision }).await.expect("compacted");
        assert!(notified());
        node.compact_wait(revision).await.expect("its rows are gone");
        node.finish().await;
    }
}
