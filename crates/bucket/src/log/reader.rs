//! Reads the object log: fetches objects concurrently, and yields them in order.
//!
//! The reader does not check that each object follows the last. A caller does that with [`LogPoint::follow`].

use crate::encryption::key_to_read;
use crate::format::chunk::decode_chunk_with;
use crate::format::file::decoded_size;
use crate::format::segment::decode_segment_with;
use crate::format::{ChunkFile, ChunkInfo, DataKey, FILE_BYTES_MAX, LogPoint, SegmentFile};
use crate::log::{ListedSegment, ObjectLog, Source};
use crate::read::{ReadError, decode_twice, get};
use bytes::Bytes;
use futures::stream::{self, BoxStream, Stream, StreamExt};
use netsy_api::ids::{LogIndex, Position};
use netsy_api::log::Entry;
use netsy_objects::layout;
use netsy_objects::layout::KeyId;
use netsy_runtime::low_priority::spawn_low_priority;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinError;

/// Objects fetched concurrently, and decoded concurrently.
pub const READ_PARALLEL: usize = 32;
/// Limit on the stored bytes of objects that are fetched but not yet decoded. A larger object is admitted alone.
pub const READ_BYTES_MAX: u64 = 64 << 20;
/// Objects whose decoded size exceeds this many bytes are decoded off the async threads.
const DECODE_INLINE_BYTES: u64 = 128 << 10;

const PERMIT_BYTES: u64 = 1 << 10;

/// Bounds the memory used by read-ahead.
#[derive(Clone)]
pub(crate) struct ReadBudget {
    permits: Arc<Semaphore>,
    permits_max: u32,
}

impl ReadBudget {
    pub(crate) fn new(bytes_max: u64) -> Self {
        let permits_max = u32::try_from(bytes_max / PERMIT_BYTES).unwrap_or(u32::MAX >> 4).max(1);
        Self { permits: Arc::new(Semaphore::new(permits_max as usize)), permits_max }
    }

    /// Waits for a memory permit. Call it in consumption order, before starting the fetch, so that the first object in
    /// line never waits for permits that later ones hold.
    pub(crate) async fn acquire(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let permits = u32::try_from(bytes / PERMIT_BYTES).unwrap_or(u32::MAX).clamp(1, self.permits_max);
        // The semaphore is never closed. If it were, the read would continue without a bound.
        self.permits.clone().acquire_many_owned(permits).await.ok()
    }
}

/// Runs a decoder without stalling other tasks. Large input goes to a low-priority thread, unless the read is
/// [`Urgent`](netsy_runtime::low_priority::Urgent).
pub(crate) async fn decode<T: Send + 'static>(
    bytes: Bytes,
    decoder: impl Fn(&Bytes) -> T + Send + Sync + 'static,
) -> Result<T, JoinError> {
    // Text can expand a hundredfold, so use the decoded size. The decoder reports an unreadable header.
    if decoded_size(&bytes).unwrap_or(0).max(bytes.len() as u64) <= DECODE_INLINE_BYTES {
        // Inline, so that small objects do not queue for a low-priority thread.
        return Ok(decoder(&bytes));
    }
    let decoded = spawn_low_priority(bytes, move |bytes| decoder(bytes)).await;
    decoded.map(|(_, decoded)| decoded)
}

/// Yields `reads` up to and including the first error.
pub(crate) fn end_after_error<T: Send + 'static>(
    reads: impl Stream<Item = Result<T, ReadError>> + Send + 'static,
) -> BoxStream<'static, Result<T, ReadError>> {
    let mut failed = false;
    let until_error = reads.take_while(move |read| {
        let proceed = !failed;
        failed = read.is_err();
        std::future::ready(proceed)
    });
    until_error.boxed()
}

/// A decoded chunk or segment.
#[derive(Debug)]
pub struct LogPiece {
    /// The object's key.
    pub key: String,
    /// The chunks it holds, in order; never empty.
    pub chunks: Vec<ChunkInfo>,
    /// Position of the first mutation.
    pub first_position: Position,
    /// Position of the last mutation.
    pub last_position: Position,
    /// All entries.
    pub entries: Vec<Arc<Entry>>,
    // Returned to the budget when the piece is dropped.
    _permit: Option<OwnedSemaphorePermit>,
}

impl LogPiece {
    /// Wraps a chunk, such as one found at the key intended for a seal (R4).
    pub fn from_chunk(key: String, chunk: ChunkFile) -> Self {
        Self {
            key,
            chunks: vec![ChunkInfo::of(&chunk)],
            first_position: chunk.meta.first_position,
            last_position: chunk.meta.last_position,
            entries: chunk.entries,
            _permit: None,
        }
    }

    fn from_segment(key: String, segment: SegmentFile) -> Self {
        Self {
            key,
            chunks: segment.chunks,
            first_position: segment.first_position,
            last_position: segment.last_position,
            entries: segment.entries,
            _permit: None,
        }
    }

    fn of(read: ReadObject) -> Self {
        let piece = match read.file {
            LogFile::Chunk(chunk) => Self::from_chunk(read.key, chunk),
            LogFile::Segment(segment) => Self::from_segment(read.key, segment),
        };
        Self { _permit: read.permit, ..piece }
    }
}

/// The content of a log object.
pub(crate) enum LogFile {
    Chunk(ChunkFile),
    Segment(SegmentFile),
}

/// A decoded log object and its memory permit.
pub(crate) struct ReadObject {
    key: String,
    pub(crate) file: LogFile,
    pub(crate) data_key: Option<KeyId>,
    /// The memory that its entries use, in bytes.
    pub(crate) decoded_bytes: u64,
    /// The permit for `decoded_bytes`. A caller that accumulates several objects must release it, or the next read may
    /// wait for it forever.
    permit: Option<OwnedSemaphorePermit>,
}

impl ObjectLog {
    /// Reads `sources`, [`READ_PARALLEL`] at a time, and yields them in order. The stream ends after its first error.
    pub fn read(&self, sources: Vec<Source>) -> BoxStream<'static, Result<LogPiece, ReadError>> {
        self.read_objects(sources).map(|read| read.map(LogPiece::of)).boxed()
    }

    /// Like [`Self::read`], with each object as it was stored.
    pub(crate) fn read_objects(&self, sources: Vec<Source>) -> BoxStream<'static, Result<ReadObject, ReadError>> {
        // A limit on the decoded objects also limits the fetched ones, to half as many bytes.
        let stored_budget = ReadBudget::new(READ_BYTES_MAX.min(self.decoded_bytes_max / 2));
        let decoded_budget = ReadBudget::new(self.decoded_bytes_max);
        let fetcher = self.clone();
        let decoder = self.clone();

        // Memory permits are acquired in order. The fetches are yielded as futures and then run concurrently.
        #[allow(clippy::async_yields_async)]
        let fetched = stream::iter(sources).then(move |source| {
            let log = fetcher.clone();
            let stored_budget = stored_budget.clone();
            async move {
                let permit = stored_budget.acquire(source.bytes()).await;
                async move { log.fetch(&source).await.map(|bytes| (source, bytes, permit)) }
            }
        });

        // A second round of permits, because an object's decoded size is known only after the fetch.
        #[allow(clippy::async_yields_async)]
        let decoded = fetched.buffered(READ_PARALLEL).then(move |fetched| {
            let log = decoder.clone();
            let budget = decoded_budget.clone();
            async move {
                // The decoder reports an unreadable header.
                let decoded_bytes = fetched.as_ref().map_or(0, |(_, bytes, _)| decoded_size(bytes).unwrap_or(0));
                let permit = budget.acquire(decoded_bytes).await;
                async move {
                    let (source, bytes, _stored_permit) = fetched?;
                    // Fetches the object once more if it is invalid.
                    let (file, data_key) = log.decode_fetched(&source, bytes).await?;
                    Ok::<_, ReadError>(ReadObject { key: source.key(), file, data_key, decoded_bytes, permit })
                }
            }
        });

        end_after_error(decoded.buffered(READ_PARALLEL))
    }

    async fn fetch(&self, source: &Source) -> Result<Bytes, ReadError> {
        let key = source.key();
        if source.bytes() > FILE_BYTES_MAX {
            return Err(ReadError::bad(
                key,
                format!("it has {} bytes, at most {FILE_BYTES_MAX} are read", source.bytes()),
            ));
        }
        get(&**self.bucket(), &key).await
    }

    /// Decodes a fetched object, and fetches it again if it is invalid.
    async fn decode_fetched(&self, source: &Source, bytes: Bytes) -> Result<(LogFile, Option<KeyId>), ReadError> {
        decode_twice(bytes, || self.fetch(source), |bytes| self.decode_source(source, bytes)).await
    }

    async fn decode_source(&self, source: &Source, bytes: Bytes) -> Result<(LogFile, Option<KeyId>), ReadError> {
        let key = source.key();
        let data_key = key_to_read(self.bucket(), &key, &bytes).await?;
        let key_id = data_key.as_deref().map(DataKey::id);
        match source {
            Source::Chunk(listed) => {
                let chunk = decode(bytes, move |bytes| decode_chunk_with(bytes, data_key.as_deref())).await;
                let chunk =
                    chunk.map_err(|e| ReadError::aborted(&key, &e))?.map_err(|e| ReadError::format(&key, &e))?;
                self.check_chunk(&key, listed.seq, &chunk)?;
                Ok((LogFile::Chunk(chunk), key_id))
            }
            Source::Segment(listed) => {
                Ok((LogFile::Segment(self.decode_segment(listed, bytes, data_key).await?), key_id))
            }
        }
    }

    pub(crate) async fn decode_segment(
        &self,
        listed: &ListedSegment,
        bytes: Bytes,
        data_key: Option<Arc<DataKey>>,
    ) -> Result<SegmentFile, ReadError> {
        let key = layout::segment(listed.first, listed.last);
        let segment = decode(bytes, move |bytes| decode_segment_with(bytes, data_key.as_deref())).await;
        let segment = segment.map_err(|e| ReadError::aborted(&key, &e))?.map_err(|e| ReadError::format(&key, &e))?;
        self.check_cluster(&key, &segment.cluster_id)?;
        let ends = (segment.chunks.first().map(|c| c.seq), segment.chunks.last().map(|c| c.seq));
        if ends != (Some(listed.first), Some(listed.last)) {
            return Err(ReadError::bad(&key, "its chunks do not match its name"));
        }
        Ok(segment)
    }
}

impl LogPoint {
    /// Checks that `piece` follows this point without a gap, and advances to its end.
    ///
    /// The piece may start before the point. Returns the number of its entries that precede the point.
    pub fn follow(&mut self, piece: &LogPiece) -> Result<usize, ReadError> {
        let bad = |reason: String| ReadError::bad(&piece.key, reason);
        let (Some(first), Some(last)) = (piece.chunks.first(), piece.chunks.last()) else {
            return Err(bad("it holds no chunk".to_string()));
        };
        if first.seq > self.seq.next() || last.seq <= self.seq {
            return Err(bad(format!("chunks {} to {} do not follow chunk {}", first.seq, last.seq, self.seq)));
        }

        let overlap_end = piece.chunks.iter().take_while(|chunk| chunk.seq <= self.seq).last();
        let skip = match overlap_end {
            Some(chunk) => {
                if (chunk.seq, chunk.term, chunk.last_index) != (self.seq, self.term, self.last_index) {
                    return Err(bad(format!(
                        "its chunk {} of term {} ends at index {}, expected term {} and index {}",
                        chunk.seq, chunk.term, chunk.last_index, self.term, self.last_index
                    )));
                }
                piece.entries.partition_point(|entry| entry.index <= self.last_index)
            }
            None => {
                if first.term < self.term || first.first_index != self.last_index.next() {
                    return Err(bad(format!(
                        "it begins at index {} in term {}, chunk {} before it ended at index {} in term {}",
                        first.first_index, first.term, self.seq, self.last_index, self.term
                    )));
                }
                0
            }
        };

        let skipped_mutations: usize = piece.entries[..skip].iter().map(|entry| entry.mutations.len()).sum();
        let position = Position(piece.first_position.0.saturating_add(skipped_mutations as u64));
        if position != self.next_position {
            return Err(bad(format!("it continues at position {position}, expected position {}", self.next_position)));
        }

        if let Some(entry) = piece.entries.get(skip) {
            // The log's first entry may have any revision: see `bootstrap`.
            let begins_log = self.last_index == LogIndex(0) && entry.revision >= self.revision;
            let revision_follows = begins_log || entry.follows_revision(self.revision);
            if entry.term < self.last_term || !revision_follows {
                return Err(bad(format!(
                    "entry {} (term {}, revision {}) cannot follow entry {} (term {}, revision {})",
                    entry.index, entry.term, entry.revision, self.last_index, self.last_term, self.revision
                )));
            }
        }

        let last_entry = piece.entries.get(skip..).and_then(<[_]>::last);
        *self = LogPoint {
            seq: last.seq,
            term: last.term,
            last_index: last.last_index,
            last_term: last_entry.map_or(self.last_term, |entry| entry.term),
            next_position: piece.last_position.next(),
            revision: last_entry.map_or(self.revision, |entry| entry.revision),
        };
        Ok(skip)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::PartBuilder;
    use netsy_api::ids::{LeaseId, Revision, Term, UnixMillis};
    use netsy_api::log::{Mutation, Row};

    #[tokio::test]
    async fn small_objects_are_decoded_inline() {
        let decoded_by = |bytes: Bytes| decode(bytes, |_| std::thread::current().id());
        let here = std::thread::current().id();
        let limit = DECODE_INLINE_BYTES as usize;
        assert_eq!(decoded_by(vec![0; limit].into()).await.unwrap(), here);
        assert_ne!(decoded_by(vec![0; limit + 1].into()).await.unwrap(), here);
        let mut part = PartBuilder::new("c");
        let mutation = Mutation::Put {
            key: "k".into(),
            value: vec![b'a'; limit].into(),
            create_revision: Revision(2),
            version: 1,
            lease: LeaseId(0),
        };
        let position = Position(1);
        let index = LogIndex(1);
        let revision = Revision(2);
        let row = Row { position, index, term: Term(1), time: UnixMillis(0), revision, sub: 0, mutation };
        part.push(&row).expect("a row");
        let packed = part.finish().expect("a part").encode().file.bytes;
        assert!(packed.len() < limit / 10);
        assert_ne!(decoded_by(packed).await.unwrap(), here, "it unpacks to more");
    }
}
