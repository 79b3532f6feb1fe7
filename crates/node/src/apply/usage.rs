//! What fills the database. The key index has no sizes, so this scans the rows, without their values.

use crate::apply::AppliedState;
use crate::apply::store::SharedStore;
use crate::apply::usage_tally::UsageTally;
use crate::error::{NodeError, StartError};
use crate::host::blocking;
use crate::log::LocalLog;
use netsy_api::ids::{LogIndex, Position, Revision};
use netsy_api::operator::{PrefixSize, UsageRequest, UsageResponse};
use netsy_localdb::{Readers, RowMutation, ScanOptions};
use netsy_runtime::low_priority::{SLEEP_MIN, with_sleeps, yield_point};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The rows that are looked up in the index under one lock, which a write may have to wait for.
const BATCH_ROWS: usize = 64;
/// The scan holds a connection. The installation of a snapshot waits for that, and the lock's holder may wait for the
/// installation, so waiting for the lock without a limit could deadlock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a scan has no result.
#[derive(Debug, thiserror::Error)]
pub enum UsageError {
    #[error("a snapshot replaced the database during the scan: try again")]
    Replaced,
    #[error("the key index is busy: try again")]
    Busy,
    #[error("the scan was abandoned")]
    Abandoned,
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error(transparent)]
    Database(#[from] netsy_localdb::Error),
    #[error(transparent)]
    Task(#[from] StartError),
}

/// Measures the keys at the applied revision. Dropping the future ends the scan.
pub(crate) async fn measure(
    state: &AppliedState,
    local: &LocalLog,
    request: &UsageRequest,
) -> Result<UsageResponse, UsageError> {
    let installed = state.store.installed();
    let (pin, revision, index, generation) = {
        let store = state.store.read();
        let revision = store.visible_revision();
        (store.pin(revision), revision, store.visible_index(), store.generation())
    };
    let _pin = pin.map_err(NodeError::Mvcc)?;

    // Applied entries may not be in the local database yet.
    local.wait_durable(index).await?;

    // A blocking task cannot be cancelled, so the scan stops itself once `caller` is dropped.
    let caller = Arc::new(());
    let scan = Scan {
        store: state.store.clone(),
        revision,
        installed,
        caller: Arc::downgrade(&caller),
        tally: UsageTally::new(request),
        keys: Vec::new(),
        puts: Vec::new(),
    };
    let readers = local.readers.clone();
    let scanned = blocking(move || with_sleeps(SLEEP_MIN, || scan.run(&readers))).await;
    drop(caller);

    let usage = scanned??;
    if state.store.is_replaced(generation) { Err(UsageError::Replaced) } else { Ok(usage) }
}

/// The three largest prefixes, for a log line.
pub(crate) async fn describe_largest(state: &AppliedState, local: &LocalLog) -> Result<String, UsageError> {
    let usage = measure(state, local, &UsageRequest { limit: 3, ..UsageRequest::default() }).await?;
    let describe = |size: &PrefixSize| {
        let prefix = size.prefix.escape_ascii().to_string();
        let prefix = if prefix.is_empty() { "no prefix" } else { prefix.as_str() };
        format!("{prefix} ({} bytes, {} of them history)", size.all_bytes(), size.history_bytes)
    };
    Ok(usage.prefixes.iter().map(describe).collect::<Vec<_>>().join(", "))
}

struct Scan {
    store: SharedStore,
    revision: Revision,
    installed: LogIndex,
    caller: Weak<()>,
    tally: UsageTally,
    /// The keys of `puts`.
    keys: Vec<u8>,
    puts: Vec<Put>,
}

/// A row that has yet to be looked up in the index.
struct Put {
    key: Range<usize>,
    position: Position,
    value_bytes: u32,
    is_live: bool,
}

impl Scan {
    fn run(mut self, readers: &Readers) -> Result<UsageResponse, UsageError> {
        let mut rows = 0;
        readers.scan::<UsageError>(ScanOptions { threads: 1, ..ScanOptions::default() }, |row| {
            if row.revision <= self.revision {
                self.add(row.position, row.what);
            }
            rows += 1;
            if rows == BATCH_ROWS {
                rows = 0;
                self.end_batch()?;
            }
            Ok(())
        })?;
        self.end_batch()?;
        Ok(self.tally.finish(self.revision.0))
    }

    fn add(&mut self, position: Position, mutation: RowMutation<'_>) {
        match mutation {
            RowMutation::Put { key, value_bytes, .. } if self.tally.covers(key) => {
                let start = self.keys.len();
                self.keys.extend_from_slice(key);
                self.puts.push(Put { key: start..self.keys.len(), position, value_bytes, is_live: false });
            }
            RowMutation::Delete { key } if self.tally.covers(key) => self.tally.add(key, 0, false),
            _ => {}
        }
    }

    fn end_batch(&mut self) -> Result<(), UsageError> {
        if self.caller.strong_count() == 0 {
            return Err(UsageError::Abandoned);
        }
        if self.store.installed() != self.installed {
            return Err(UsageError::Replaced);
        }
        let Some(store) = self.store.try_read_for(LOCK_TIMEOUT) else {
            return Err(UsageError::Busy);
        };
        for put in &mut self.puts {
            put.is_live = store.is_live_at(&self.keys[put.key.clone()], put.position, self.revision);
        }
        drop(store);
        for put in self.puts.drain(..) {
            self.tally.add(&self.keys[put.key], put.value_bytes, put.is_live);
        }
        self.keys.clear();
        yield_point();
        Ok(())
    }
}
