//! The source of watch replay: committed events from the local database, and previous versions from the index.

use crate::apply::replay_read::Request;
use crate::apply::store::SharedStore;
use crate::log::disk_reads::{DiskReadError, ThreadReads};
use bytes::Bytes;
use netsy_api::ids::{Position, Revision};
use netsy_localdb::Readers;
use netsy_mvcc::{KeyRange, KvRef, OpResult, Outcome, TxnResult, ValueError, ValueRef, ValueSource};
use netsy_watch::{History, HistoryBatch, HistoryError};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The watch hub's view of the node.
pub(crate) struct StoreHistory {
    store: SharedStore,
    /// For the replay thread.
    events: ThreadReads,
    /// For the thread that reads the values of waiting events.
    values: ThreadReads,
    disk_hangs: Arc<AtomicBool>,
}

impl StoreHistory {
    pub(crate) fn new(store: SharedStore, readers: Readers, disk_hangs: Arc<AtomicBool>) -> Self {
        Self { store, events: ThreadReads::new(readers.clone()), values: ThreadReads::new(readers), disk_hangs }
    }
}

impl History for StoreHistory {
    fn visible_revision(&self) -> Revision {
        self.store.read().visible_revision()
    }

    fn compact_revision(&self) -> Revision {
        self.store.read().compact_revision()
    }

    fn is_whole(&self) -> bool {
        self.store.matches_database()
    }

    fn read(
        &self,
        from: Revision,
        until: Revision,
        ranges: &[KeyRange],
        bytes_max: usize,
    ) -> Result<HistoryBatch, HistoryError> {
        let request = Request { from, until, ranges: ranges.to_vec(), bytes_max };
        let store = self.store.clone();
        let batch = self.events.run(move |readers| request.read(&store, readers))??;
        if batch.through < from && self.disk_hangs.load(Ordering::Relaxed) {
            return Err(HistoryError(format!(
                "the disk hangs, and has yet to store revision {from}: use another node"
            )));
        }
        Ok(batch)
    }

    fn previous(&self, wanted: &[(Bytes, Revision)]) -> Result<Vec<Option<KvRef>>, HistoryError> {
        let (mut found, _epoch) = {
            let store = self.store.read();
            // A compacted version is treated as one that never existed.
            let found: Vec<Option<KvRef>> =
                wanted.iter().map(|(key, revision)| store.get(key, *revision).ok().flatten()).collect();
            (found, store.epoch())
        };
        let stored: Vec<Position> = found.iter().flatten().filter_map(stored_at).collect();
        if !stored.is_empty() {
            let values = self.events.run(move |readers| readers.values(&stored, usize::MAX));
            let mut values = values?.into_iter();
            for kv in &mut found {
                if kv.as_ref().and_then(stored_at).is_some() {
                    let value = values.next().flatten();
                    *kv = kv.take().zip(value).map(|(kv, value)| KvRef { value: ValueRef::Here(value), ..kv });
                }
            }
        }
        Ok(found)
    }

    fn values(&self, at: &[Position]) -> Result<Vec<Option<Bytes>>, HistoryError> {
        let at = at.to_vec();
        Ok(self.values.run(move |readers| readers.values(&at, usize::MAX))?)
    }
}

impl From<DiskReadError> for HistoryError {
    fn from(error: DiskReadError) -> Self {
        Self(error.to_string())
    }
}

pub(crate) fn stored_at(kv: &KvRef) -> Option<Position> {
    match kv.value {
        ValueRef::Stored(at) => Some(at),
        ValueRef::Here(_) | ValueRef::Omitted => None,
    }
}

/// Reads evicted values from the local database, for the simulator's recount of the quotas.
pub(crate) struct StoredValues<'a>(pub(crate) &'a Readers);

impl ValueSource for StoredValues<'_> {
    fn value(&self, at: Position) -> Result<Bytes, ValueError> {
        match self.0.value(at) {
            Ok(Some(value)) => Ok(value),
            Ok(None) => Err(ValueError::NoRow(at)),
            Err(e) => Err(ValueError::Database(e.to_string())),
        }
    }
}

/// Whether an outcome refers to values that are not in memory.
pub(crate) fn has_stored_values(outcome: &Outcome) -> bool {
    let stored = |kv: &KvRef| stored_at(kv).is_some();
    match outcome {
        Outcome::Put { prev } => prev.as_ref().is_some_and(stored),
        Outcome::DeleteRange { prevs, .. } => prevs.iter().any(stored),
        Outcome::Txn(result) => txn_has_stored_values(result),
        _ => false,
    }
}

fn txn_has_stored_values(result: &TxnResult) -> bool {
    let stored = |kv: &KvRef| stored_at(kv).is_some();
    result.responses.iter().any(|response| match response {
        OpResult::Range(range) => range.kvs.iter().any(stored),
        OpResult::Put { prev, .. } => prev.as_ref().is_some_and(stored),
        OpResult::DeleteRange { prevs, .. } => prevs.iter().any(stored),
        OpResult::Txn(nested) => txn_has_stored_values(nested),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::{LeaseId, LogIndex, Term, UnixMillis};
    use netsy_api::log::{Entry, Mutation, Row};
    use netsy_localdb::{Batch, LocalDb, LogEnd, OpenOptions, RestoreEnd, TermRun, Uploaded};
    use netsy_mvcc::{Store, StoreConfig};
    use netsy_watch::{NewWatch, WatchHub, WatchItem, WatchOptions};
    use std::collections::VecDeque;
    use std::task::{Context, Waker};
    use std::time::Instant;

    /// Entry `n` puts one key at revision `n + 1`. Entry 4 puts `j`, and all others put `k`.
    fn entry(n: u64) -> Arc<Entry> {
        let value = Bytes::from(format!("{n}"));
        let revision = Revision(n as i64 + 1);
        let (key, create_revision, version) = match n {
            4 => (Bytes::from_static(b"j"), revision, 1),
            _ => (Bytes::from_static(b"k"), Revision(2), n as i64 - i64::from(n > 4)),
        };
        let mutations = vec![Mutation::Put { key, value, create_revision, version, lease: LeaseId(0) }];
        Arc::new(Entry { index: LogIndex(n), term: Term(1), time: UnixMillis(1), revision, mutations })
    }

    fn compaction(index: u64, at: i64, revision: i64) -> Arc<Entry> {
        let mutations = vec![Mutation::Compact { revision: Revision(at) }];
        let revision = Revision(revision);
        Arc::new(Entry { index: LogIndex(index), term: Term(1), time: UnixMillis(1), revision, mutations })
    }

    fn state(entries: &[Arc<Entry>]) -> Store {
        let mut store = Store::new(StoreConfig::default());
        for entry in entries {
            store.apply(entry.clone()).expect("applies");
            store.set_visible(entry.index);
        }
        store
    }

    /// Drains a stream with one watch. Returns the events' revisions, and the compact revision if that canceled the
    /// watch.
    fn received(hub: &WatchHub, stream: &netsy_watch::WatchStream) -> (Vec<i64>, Option<i64>) {
        let mut revisions = vec![];
        let mut compacted = None;
        for _ in 0..20 {
            hub.step(Instant::now());
            let mut items = VecDeque::new();
            let _ = stream.poll_items(&mut Context::from_waker(Waker::noop()), &mut items, usize::MAX);
            for item in items {
                match item {
                    WatchItem::Replayed(replayed) => {
                        revisions.extend(replayed.parts.iter().map(|(events, _)| events.revision().0));
                    }
                    WatchItem::Canceled { compacted: at, .. } => compacted = at.map(|at| at.0),
                    WatchItem::Created { .. } => {}
                    _ => panic!("neither events nor an end"),
                }
            }
        }
        (revisions, compacted)
    }

    #[test]
    fn an_installed_snapshot_is_not_replayed_before_it_is_applied() {
        let directory = tempfile::tempdir().expect("a directory");
        let (mut db, readers, _) = LocalDb::open(directory.path(), &OpenOptions::new("test")).expect("opens");
        let old: Vec<_> = (1..=5).map(entry).collect();
        let placed: Vec<_> = old.iter().map(|e| (Position(e.index.0), e.clone())).collect();
        db.commit(&Batch { entries: &placed, ..Batch::default() }).expect("commits");
        let store = SharedStore::new(state(&old));

        let history = StoreHistory::new(store.clone(), readers, Arc::default());
        let hub = WatchHub::without_threads(Arc::new(history), Revision(6), WatchOptions::default());

        // A snapshot of entries 1 to 9, compacted at revision 8. Of the first six puts, only the fourth remains.
        let new: Vec<_> = (1..=8).map(entry).chain([compaction(9, 8, 9)]).collect();
        let mut built = db.begin_restore().expect("begins");
        let rows: Vec<Row> = std::iter::once(&new[3])
            .chain(&new[6..])
            .map(|e| Row {
                position: Position(e.index.0),
                index: e.index,
                term: e.term,
                time: e.time,
                revision: e.revision,
                sub: 0,
                mutation: e.mutations[0].clone(),
            })
            .collect();
        built.push_rows(&rows).expect("rows");
        let end = LogEnd { index: LogIndex(9), term: Term(1), position: Position(9), revision: Revision(9) };
        built.end_snapshot(end, vec![TermRun { term: Term(1), first_index: LogIndex(1) }]).expect("ends");
        store.set_installed(LogIndex(9));
        let visible_index = store.read().visible_index();
        db.finish_restore(built, &RestoreEnd { visible_index, uploaded: Uploaded::default() }).expect("installs");

        let from = |start_revision| {
            let key = Bytes::from_static(b"j");
            let range_end = Bytes::from_static(b"l");
            NewWatch { key, range_end, start_revision, ..NewWatch::default() }
        };
        let stream = hub.open(false);
        stream.create(from(3));
        assert_eq!(received(&hub, &stream), (vec![], None), "it waits");

        **store.write() = state(&new);
        hub.skip_to(Revision(9));
        assert_eq!(received(&hub, &stream), (vec![], Some(8)));
        let stream = hub.open(false);
        stream.create(from(8));
        assert_eq!(received(&hub, &stream), (vec![8, 9], None));
    }
}
