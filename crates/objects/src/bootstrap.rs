//! What a brand-new cluster begins with: `bootstrap.netsy`, which an operator puts into the bucket before the first start.
//!
//! It is a chunk of no cluster yet. Whoever makes the cluster first makes it chunk 1 of the object log, under the cluster's
//! name: from there on it is the log's beginning like any other, and the file is not looked at again. The same file gives the
//! same chunk, so that it does not matter who does it, how often, or how late. Another one that took its place before the
//! cluster was made is refused, and not passed over.

use crate::bucket::Bucket;
use crate::format::file::unpacked_bytes;
use crate::format::{CHUNK_HEADER_READ_BYTES, ChunkMeta, FormatError, decode_chunk, read_chunk_meta};
use crate::keys;
use crate::object_log::{Created, NewChunk, ObjectLog};
use crate::read::{ReadError, get, retried, twice};
use crate::snapshot::list_snapshots;
use bytes::Bytes;
use netsy_api::ids::{ChunkSeq, LogIndex, NodeId, Position, Revision, Session, Term, UnixMillis};
use netsy_api::log::Entry;
use std::sync::Arc;

/// What the file has in the place of a cluster's name, and of a node's.
const NOBODY: &str = "bootstrap";
/// Its entries are as if the first Primary had made them: no term comes before.
pub const TERM: Term = Term(1);
/// Where a file has so many bytes once it is unpacked, the log says that it is read: that takes a while, and may be the last
/// thing that a node with too little memory does.
const TOLD_FROM_BYTES: u64 = 256 << 20;

/// What a cluster begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Begun {
    /// Entries in it.
    pub entries: u64,
    /// The revision after them.
    pub revision: Revision,
}

impl Begun {
    fn with(entries: &[Arc<Entry>]) -> Self {
        Self { entries: entries.len() as u64, revision: entries.last().map_or(Revision(1), |entry| entry.revision) }
    }
}

/// How the object log of a cluster that is about to be made begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Beginning {
    /// There is neither a log nor a file.
    Nothing,
    /// With what was in the file: it is in the log.
    Keys(Begun),
    /// There is a log that is more than what such a file gives, and the cluster goes on with it.
    Log {
        /// There is a file, too, which is not used.
        file: bool,
    },
}

/// The file for these entries, which begin at index 1 and are of [`TERM`].
pub fn encode(entries: &[Arc<Entry>], created_at: UnixMillis) -> Result<Bytes, FormatError> {
    Ok(NewChunk::encode(meta(NOBODY, created_at)?, entries)?.file.bytes)
}

fn meta(cluster_id: &str, created_at: UnixMillis) -> Result<ChunkMeta, FormatError> {
    Ok(ChunkMeta {
        cluster_id: cluster_id.to_string(),
        node_id: NodeId::new(NOBODY).map_err(|e| FormatError::invalid(e.to_string()))?,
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

/// Makes the file the beginning of the object log, unless that has begun.
///
/// # Errors
/// The file cannot be used, or is not the one that the log began with: no cluster is to be made without what it was to begin
/// with.
pub async fn begin(log: &ObjectLog) -> Result<Beginning, ReadError> {
    let bucket = &**log.bucket();
    let before = begun_before(log).await?;
    if before == Before::Log {
        // Where cluster.json was lost: the file, which may be large, or damaged by now, does not count.
        let there = retried(bucket, || bucket.get_range(keys::BOOTSTRAP, 0..1)).await?.is_some();
        return Ok(Beginning::Log { file: there });
    }
    let (entries, created_at) = match twice(|| read_file(bucket)).await.map_err(advised)? {
        Some(read) => read,
        None if before == Before::Nothing => return Ok(Beginning::Nothing),
        // It was removed since: what is in the log is committed all the same (R3).
        None => {
            return Ok(match log.read_chunk(ChunkSeq(1)).await? {
                Some(chunk) => Beginning::Keys(Begun::with(&chunk.entries)),
                None => Beginning::Log { file: false },
            });
        }
    };
    let begun = Begun::with(&entries);
    let (name, content) = (log.cluster_id().to_string(), entries.clone());
    let encode = move || meta(&name, created_at).and_then(|meta| NewChunk::encode(meta, &content));
    let chunk = blocking(encode).await?.map_err(|e| ReadError::format(keys::BOOTSTRAP, &e))?;
    // Again, as reading may have taken minutes: by now there may be a cluster whose chunk 1 was folded away, and that place
    // is no free one.
    if begun_before(log).await? == Before::Log {
        return Ok(Beginning::Log { file: true });
    }
    match log.create(&chunk).await? {
        // Where another node, or an earlier start, began it with the same, that is this very chunk.
        Created::Landed => Ok(Beginning::Keys(begun)),
        // With another release of zstd the same content has other bytes.
        Created::Taken(found) if is_of_file(&found.meta) && found.entries == entries => Ok(Beginning::Keys(begun)),
        Created::Taken(found) if is_of_file(&found.meta) => Err(ReadError::bad(
            keys::BOOTSTRAP,
            format!(
                "it was replaced after an interrupted start had begun the cluster's log with the previous file: to \
                 bootstrap from this one, stop all nodes, delete object {}, and start them; to continue with the \
                 previous one, remove this one",
                keys::chunk(ChunkSeq(1))
            ),
        )),
        Created::Taken(_) | Created::CleanedUp => Ok(Beginning::Log { file: true }),
    }
}

/// What the object log holds before the cluster is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Before {
    Nothing,
    /// What a file gave, and nothing else: whoever wrote it did not come to making the cluster.
    File,
    /// More than that: there was a cluster.
    Log,
}

async fn begun_before(log: &ObjectLog) -> Result<Before, ReadError> {
    let bucket = &**log.bucket();
    let end = log.list(ChunkSeq(0)).await?.end();
    if !list_snapshots(bucket).await?.is_empty() || end > ChunkSeq(1) {
        return Ok(Before::Log);
    }
    if end == ChunkSeq(0) {
        return Ok(Before::Nothing);
    }
    let key = keys::chunk(ChunkSeq(1));
    Ok(match twice(|| read_meta(bucket, &key)).await? {
        Some(meta) if is_of_file(&meta) => Before::File,
        _ => Before::Log,
    })
}

/// What a chunk says of itself; `None`: there is none.
async fn read_meta(bucket: &dyn Bucket, key: &str) -> Result<Option<ChunkMeta>, ReadError> {
    let Some(bytes) = retried(bucket, || bucket.get_range(key, 0..CHUNK_HEADER_READ_BYTES)).await? else {
        return Ok(None);
    };
    read_chunk_meta(&bytes).map(Some).map_err(|e| ReadError::format(key, &e))
}

/// Whether [`meta`] made it: a process of a node has a session of its own.
fn is_of_file(found: &ChunkMeta) -> bool {
    found.node_id.as_str() == NOBODY && found.session == Session(0) && !found.is_seal()
}

/// The file's entries, and when it was made; `None`: there is no file.
async fn read_file(bucket: &dyn Bucket) -> Result<Option<(Vec<Arc<Entry>>, UnixMillis)>, ReadError> {
    // Its beginning first: what is no such file may be larger than the memory.
    let Some(head) = retried(bucket, || bucket.get_range(keys::BOOTSTRAP, 0..CHUNK_HEADER_READ_BYTES)).await? else {
        return Ok(None);
    };
    let damaged = |e: FormatError| ReadError::format(keys::BOOTSTRAP, &e);
    let found = read_chunk_meta(&head).map_err(damaged)?;
    if found.cluster_id != NOBODY || found.seq != ChunkSeq(1) || found.term != TERM || found.is_seal() {
        let what = format!("it is chunk {} of cluster {}, not a bootstrap file", found.seq, found.cluster_id);
        return Err(ReadError::bad(keys::BOOTSTRAP, what));
    }
    let unpacked = unpacked_bytes(&head).map_err(damaged)?;
    if unpacked >= TOLD_FROM_BYTES {
        tracing::info!(
            event = "bootstrap_read",
            unpacked,
            "reading {} to bootstrap a new cluster: this needs several times its uncompressed size in memory",
            keys::BOOTSTRAP
        );
    }
    let bytes = match get(bucket, keys::BOOTSTRAP).await {
        Err(ReadError::Missing { .. }) => return Ok(None),
        read => read?,
    };
    let chunk = blocking(move || decode_chunk(&bytes)).await?.map_err(damaged)?;
    Ok(Some((chunk.entries, chunk.meta.created_at)))
}

/// With what to do about a file that cannot be used.
fn advised(error: ReadError) -> ReadError {
    match error {
        ReadError::Bad { key, reason } => {
            let to_do = "upload the complete output of `netsy export` there, or remove it to start without it";
            ReadError::Bad { key, reason: format!("{reason}; {to_do}") }
        }
        error => error,
    }
}

/// Gigabytes are not for the async threads.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ReadError> {
    let done = netsy_runtime::spawn_blocking(work).await;
    done.map_err(|e| ReadError::bad(keys::BOOTSTRAP, format!("reading it was aborted: {e}")))
}
