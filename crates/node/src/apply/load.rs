//! Builds the state machine from the local database. No value is loaded: reads and writes fill the cache.

use crate::config::NodeConfig;
use crate::error::StartError;
use crate::host::blocking;
use crate::log::entries::before_entry;
use netsy_api::ids::{LogIndex, Position};
use netsy_localdb as localdb;
use netsy_localdb::{RowMeta, RowMutation, ScanOptions};
use netsy_mvcc::{LoadEnd, PrefixQuota, Store, StoreConfig};
use netsy_runtime::low_priority::{at_low_priority, helper_yield_point, is_starved, yield_point};
use tokio::time::Instant;

/// Threads that read the database while this one builds the index.
const SCAN_THREADS: usize = 2;
/// Rows between checks for CPU starvation.
const STARVATION_CHECK_ROWS: u64 = 1_024;

/// Loads the applied state from the database (R8).
pub(crate) async fn load(
    db: localdb::Writer,
    readers: localdb::Readers,
    config: &NodeConfig,
    quotas: &[PrefixQuota],
) -> Result<(localdb::Writer, Store), StartError> {
    let config = store_config(config);
    let quotas = quotas.to_vec();
    blocking(move || {
        let store = load_rows(applied_end(&db, &readers)?, &readers, config, &quotas)?;
        Ok((db, store))
    })
    .await?
}

pub(crate) fn store_config(config: &NodeConfig) -> StoreConfig {
    StoreConfig {
        value_cache_bytes_max: config.value_cache_bytes_max,
        txn_ops_max: config.txn_ops_max,
        ..StoreConfig::default()
    }
}

/// Loads the state of an installed snapshot that ends at `end`, at low priority.
pub(crate) fn load_snapshot(
    end: localdb::LogEnd,
    readers: &localdb::Readers,
    config: StoreConfig,
    quotas: &[PrefixQuota],
) -> Result<Store, StartError> {
    let load = || load_rows(end, readers, config, quotas);
    match at_low_priority(load).map_err(StartError::Thread)? {
        // It was starved, so retry at normal priority.
        Err(StartError::LeftOut) => load(),
        loaded => loaded,
    }
}

/// The end of the applied log, where a restart resumes (R8).
fn applied_end(db: &localdb::Writer, readers: &localdb::Readers) -> Result<localdb::LogEnd, StartError> {
    let progress = db.progress();
    // Only applied rows are compacted, and a snapshot contains only committed entries.
    end_at(db, readers, progress.visible_index.max(progress.partial_through))
}

/// The log's end as if `visible` were its last entry.
fn end_at(db: &localdb::Writer, readers: &localdb::Readers, visible: LogIndex) -> Result<localdb::LogEnd, StartError> {
    let end = db.end();
    if visible >= end.index {
        return Ok(end);
    }
    let next = readers.entries_from(visible.next(), 1)?;
    let Some((first, entry)) = next.first() else {
        return Err(StartError::Local(format!("local database: entry {} is missing", visible.next())));
    };
    let (next_position, revision) = before_entry(*first, entry);
    Ok(localdb::LogEnd {
        index: visible,
        term: db.term_at(visible).unwrap_or_default(),
        position: Position(next_position.0 - 1),
        revision,
    })
}

/// Builds the in-memory state from the rows through `end`. A throttled caller scans with a single thread. Fails with
/// `LeftOut` if the scan runs at idle priority and gets too little CPU.
fn load_rows(
    end: localdb::LogEnd,
    readers: &localdb::Readers,
    config: StoreConfig,
    quotas: &[PrefixQuota],
) -> Result<Store, StartError> {
    let started = Instant::now();
    let mut store = Store::new(config).with_prefix_quotas(quotas);

    let throttle = helper_yield_point();
    let options = ScanOptions {
        threads: if throttle.is_some() { 1 } else { SCAN_THREADS },
        after_row: throttle.as_ref().map(|throttle| throttle as &(dyn Fn() + Sync)),
        ..ScanOptions::default()
    };

    let mut rows_seen = 0_u64;
    let scanned = readers.scan(options, |row| {
        rows_seen += 1;
        yield_point();
        if rows_seen.is_multiple_of(STARVATION_CHECK_ROWS) && is_starved() {
            // The caller retries at normal priority.
            return Err(StartError::LeftOut);
        }
        if row.index > end.index { Ok(()) } else { load_row(&mut store, row) }
    })?;

    store
        .finish_load(LoadEnd {
            last_index: end.index,
            last_term: end.term,
            next_position: end.position.next(),
            revision: end.revision,
            // The newest compaction's row is never deleted.
            compact_revision: store.compact_revision(),
        })
        .map_err(|e| StartError::Local(format!("local database: {e}")))?;

    tracing::info!(
        event = "index_built",
        rows = scanned.rows,
        keys = store.live_key_count(),
        revision = end.revision.0,
        seconds = started.elapsed().as_secs_f64(),
        "index built from the local database"
    );
    Ok(store)
}

fn load_row(store: &mut Store, row: RowMeta<'_>) -> Result<(), StartError> {
    match row.what {
        RowMutation::Put { key, value_bytes, .. } => store.charge_loaded_row(row.position, key, value_bytes as usize),
        RowMutation::Delete { key } => store.charge_loaded_row(row.position, key, 0),
        RowMutation::Other(_) => {}
    }
    store.load_row(row, None).map_err(|e| StartError::Local(format!("local database, row {}: {e}", row.position)))
}
