//! A node's local SQLite database: the rows of its log, its identity and its progress.
//!
//! - [`Writer::commit`] makes a batch of entries durable with one sync.
//! - [`Readers`] reads values, rows and entries from any thread.
//! - [`Readers::scan`] supplies the rows from which the key index is rebuilt at startup.
//! - [`Writer::begin_restore`] replaces the content from a snapshot.
//!
//! All calls block, so make them from dedicated threads.
//!
//! This crate makes no decisions. Its callers determine which entries are committed, which node is Primary and which
//! rows compaction deletes. It knows nothing of gRPC, object storage or the protocol.
//!
//! Start reading at [`LocalDb::open`]. The schema is described in docs/internals/local-database.md.

mod check;
mod checkpoint;
mod checksum;
mod coalesced_writes;
mod commit_mark;
mod connection;
mod damage;
mod data_dir;
mod data_sync;
mod digest;
mod error;
mod file_layer;
mod files;
mod footprint;
mod identity;
mod index_cache;
mod index_cache_update;
mod inventory;
mod migrate;
mod open;
mod progress;
mod read_ahead;
mod readers;
mod restore;
mod rewrite;
mod row_batch;
mod row_codec;
mod row_visitor;
mod scan;
mod scan_state;
mod schema;
mod shared;
mod stable_scan;
mod state;
mod steady_sync;
mod verified;
mod watermark;
mod writer;

pub use commit_mark::CommitMark;
pub use digest::{DigestPoint, StateDigest};
pub use error::Error;
pub use identity::Identity;
pub use netsy_api::log::RowMutation;
pub use open::{LocalDb, OpenOptions};
pub use progress::{LogEnd, Progress, TermRun, Uploaded};
pub use readers::Readers;
pub use restore::{Restore, RestoreEnd, Restored};
pub use rewrite::Rewritten;
pub use row_batch::{KeyChange, RowBatch, RowMeta};
pub use scan::{ScanEnd, ScanOptions};
pub use stable_scan::StableScan;
pub use writer::{Batch, DELETE_ROWS_MAX, VacuumStep, Writer};
