//! Initial data for a new cluster: `bootstrap.netsy`, which `netsy export` wrote up to release 0.5.0, and which an operator
//! uploads before the first start.
//!
//! The file is a chunk that belongs to no cluster yet. Before a node creates the cluster, it writes the file's entries
//! as chunk 1 of the object log, under the cluster's ID. From then on that is an ordinary chunk and the file is
//! ignored. The same file always yields the same chunk, so the step is idempotent: any node may do it, repeatedly or
//! late. Replacing the file between that step and the cluster's creation is an error.

use crate::format::file::decoded_size;
use crate::format::{CHUNK_HEADER_READ_BYTES, ChunkMeta, FormatError, decode_chunk, read_chunk_meta};
use crate::log::{Created, NewChunk, ObjectLog};
use crate::read::{ReadError, get, twice};
use crate::snapshot::list_snapshots;
use netsy_api::ids::{ChunkSeq, LogIndex, NodeId, Position, Revision, Session, Term, UnixMillis};
use netsy_api::log::Entry;
use netsy_objects::bucket::Bucket;
use netsy_objects::layout;
use netsy_objects::retry::retried;
use std::sync::Arc;

/// The file's placeholder for both the cluster ID and the node ID.
const PLACEHOLDER_ID: &str = "bootstrap";
/// The term of the file's entries. No term is earlier, so they appear to come from the first Primary.
const TERM: Term = Term(1);
/// Uncompressed size from which reading the file is logged. The read is slow, and a node may run out of memory in it.
const LOG_READ_FROM_BYTES: u64 = 256 << 20;

/// A summary of a cluster's initial data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InitialData {
    /// Number of entries.
    pub entries: u64,
    /// The revision after the last entry.
    pub revision: Revision,
}

impl InitialData {
    fn with(entries: &[Arc<Entry>]) -> Self {
        Self { entries: entries.len() as u64, revision: entries.last().map_or(Revision(1), |entry| entry.revision) }
    }
}

/// How the object log starts, for a cluster that is about to be created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogStart {
    /// There is neither a log nor a bootstrap file.
    Nothing,
    /// The log holds the bootstrap file's entries.
    Keys(InitialData),
    /// A log exists that holds more than a bootstrap file produces. The cluster continues from it.
    Log {
        /// Whether there is also a bootstrap file, which is ignored.
        file: bool,
    },
}

fn meta(cluster_id: &str, created_at: UnixMillis) -> Result<ChunkMeta, FormatError> {
    Ok(ChunkMeta {
        cluster_id: cluster_id.to_string(),
        node_id: NodeId::new(PLACEHOLDER_ID).map_err(|e| FormatError::invalid(e.to_string()))?,
        session: Session(0),
        seq: ChunkSeq(1),
        term: TERM,
        first_index: LogIndex(1),
        last_index: LogIndex(0),
        first_position: Position(1),
        last_position: Position(0),
        created_at,
    })
}

/// Writes the bootstrap file as chunk 1, unless the object log has already started.
///
/// # Errors
/// Fails if the file is unusable, or differs from the one that the log started with. A cluster must not be created
/// without its intended initial data.
pub async fn begin(log: &ObjectLog) -> Result<LogStart, ReadError> {
    let bucket = &**log.bucket();
    // A lone bootstrap chunk from an interrupted start is `File`. A snapshot or any other chunk makes it `Log`.
    let existing = existing_log(log).await?;
    if existing == ExistingLog::Log {
        // `cluster.json` was lost. The file is irrelevant, and may be large or damaged by now, so do not read it.
        let has_file = retried(bucket, || bucket.get_range(layout::BOOTSTRAP, 0..1)).await?.is_some();
        return Ok(LogStart::Log { file: has_file });
    }

    let (entries, created_at) = match twice(|| read_file(bucket)).await.map_err(with_remedy)? {
        Some(read) => read,
        None if existing == ExistingLog::Nothing => return Ok(LogStart::Nothing),
        // The file has been removed, but what is in the log stays committed (R3).
        None => {
            return Ok(match log.read_chunk(ChunkSeq(1)).await? {
                Some(chunk) => LogStart::Keys(InitialData::with(&chunk.entries)),
                None => LogStart::Log { file: false },
            });
        }
    };

    let initial_data = InitialData::with(&entries);
    let cluster_id = log.cluster_id().to_string();
    let content = entries.clone();
    let encode = move || meta(&cluster_id, created_at).and_then(|meta| NewChunk::encode(meta, &content));
    let chunk = blocking(encode).await?.map_err(|e| ReadError::format(layout::BOOTSTRAP, &e))?;

    // Check again, as the read may have taken minutes. A cluster may exist by now and have merged chunk 1 into a
    // segment, and the vacated key must not be reused.
    if existing_log(log).await? == ExistingLog::Log {
        return Ok(LogStart::Log { file: true });
    }

    match log.create(&chunk).await? {
        // Also the result if another node, or an earlier start, wrote the identical chunk.
        Created::Landed => Ok(LogStart::Keys(initial_data)),
        // Another zstd release may compress the same content to different bytes.
        Created::Taken(stored) if is_bootstrap_chunk(&stored.meta) && stored.entries == entries => {
            Ok(LogStart::Keys(initial_data))
        }
        Created::Taken(stored) if is_bootstrap_chunk(&stored.meta) => Err(ReadError::bad(
            layout::BOOTSTRAP,
            format!(
                "it was replaced after an interrupted start had begun the cluster's log with the previous file: to \
                 bootstrap from this one, stop all nodes, delete object {}, and start them; to continue with the \
                 previous one, remove this one",
                layout::chunk(ChunkSeq(1))
            ),
        )),
        Created::Taken(_) | Created::CleanedUp => Ok(LogStart::Log { file: true }),
    }
}

/// What the object log holds before the cluster is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExistingLog {
    Nothing,
    /// Only a bootstrap chunk, whose writer did not get as far as creating the cluster.
    File,
    /// More than that, so a cluster has existed.
    Log,
}

async fn existing_log(log: &ObjectLog) -> Result<ExistingLog, ReadError> {
    let bucket = &**log.bucket();
    let end = log.list(ChunkSeq(0)).await?.end();
    if !list_snapshots(bucket).await?.is_empty() || end > ChunkSeq(1) {
        return Ok(ExistingLog::Log);
    }
    if end == ChunkSeq(0) {
        return Ok(ExistingLog::Nothing);
    }
    let key = layout::chunk(ChunkSeq(1));
    Ok(match twice(|| read_meta(bucket, &key)).await? {
        Some(meta) if is_bootstrap_chunk(&meta) => ExistingLog::File,
        _ => ExistingLog::Log,
    })
}

/// Reads a chunk's header. Returns `None` if the chunk does not exist.
async fn read_meta(bucket: &dyn Bucket, key: &str) -> Result<Option<ChunkMeta>, ReadError> {
    let Some(bytes) = retried(bucket, || bucket.get_range(key, 0..CHUNK_HEADER_READ_BYTES)).await? else {
        return Ok(None);
    };
    read_chunk_meta(&bytes).map(Some).map_err(|e| ReadError::format(key, &e))
}

/// Whether the header came from [`meta`]. A real node has a random session.
fn is_bootstrap_chunk(found: &ChunkMeta) -> bool {
    found.node_id.as_str() == PLACEHOLDER_ID && found.session == Session(0) && !found.is_seal()
}

/// Returns the file's entries and creation time, or `None` if there is no file.
async fn read_file(bucket: &dyn Bucket) -> Result<Option<(Vec<Arc<Entry>>, UnixMillis)>, ReadError> {
    // Read the header first: an unrelated file may not fit in memory.
    let Some(head) = retried(bucket, || bucket.get_range(layout::BOOTSTRAP, 0..CHUNK_HEADER_READ_BYTES)).await? else {
        return Ok(None);
    };
    let damaged = |e: FormatError| ReadError::format(layout::BOOTSTRAP, &e);
    let header = read_chunk_meta(&head).map_err(damaged)?;
    if header.cluster_id != PLACEHOLDER_ID || header.seq != ChunkSeq(1) || header.term != TERM || header.is_seal() {
        let reason = format!("it is chunk {} of cluster {}, not a bootstrap file", header.seq, header.cluster_id);
        return Err(ReadError::bad(layout::BOOTSTRAP, reason));
    }

    let decoded_bytes = decoded_size(&head).map_err(damaged)?;
    if decoded_bytes >= LOG_READ_FROM_BYTES {
        tracing::info!(
            event = "bootstrap_read",
            unpacked = decoded_bytes,
            "reading {} to bootstrap a new cluster: this needs several times its uncompressed size in memory",
            layout::BOOTSTRAP
        );
    }

    let bytes = match get(bucket, layout::BOOTSTRAP).await {
        Err(ReadError::Missing { .. }) => return Ok(None),
        read => read?,
    };
    let chunk = blocking(move || decode_chunk(&bytes)).await?.map_err(damaged)?;
    Ok(Some((chunk.entries, chunk.meta.created_at)))
}

/// Adds the remedy to an error about an unusable file.
fn with_remedy(error: ReadError) -> ReadError {
    match error {
        ReadError::Bad { key, reason } => {
            let to_do = "upload the complete file, or remove it and fill the bucket with `netsy restore`";
            ReadError::Bad { key, reason: format!("{reason}; {to_do}") }
        }
        error => error,
    }
}

/// Keeps work on gigabytes off the async threads.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ReadError> {
    let done = netsy_runtime::spawn_blocking(work).await;
    done.map_err(|e| ReadError::bad(layout::BOOTSTRAP, format!("reading it was aborted: {e}")))
}
