//! Lists and appends to the object log, and checks after a seal that nothing follows it (R4).

pub mod reader;
pub(crate) mod rules;

use crate::encryption::{KeyedBucket, key_to_read, key_to_write};
use crate::format::chunk::decode_chunk_with;
use crate::format::encrypted::encrypt;
use crate::format::{ChunkFile, ChunkMeta, EncodedFile, encode_chunk};
use crate::read::{ReadError, get, twice};
use bytes::Bytes;
use netsy_api::ids::ChunkSeq;
use netsy_api::log::Entry;
use netsy_objects::bucket::BucketError;
use netsy_objects::layout;
use netsy_objects::resolve::{Resolved, create_hedged};
use netsy_objects::retry::list_all;
use netsy_runtime::memory;
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::Arc;

/// A larger chunk is encrypted off the async threads.
const ENCRYPT_INLINE_BYTES: usize = 128 << 10;

/// A chunk ready to be created.
#[derive(Clone, Debug)]
pub struct NewChunk {
    /// Its header.
    pub meta: ChunkMeta,
    /// Its bytes, which are identical in every attempt (R3).
    pub file: EncodedFile,
}

impl NewChunk {
    /// Encodes a chunk; without entries it is a seal. `last_index` and `last_position` of `meta` are set here.
    pub fn encode(meta: ChunkMeta, entries: &[Arc<Entry>]) -> Result<Self, crate::format::FormatError> {
        let meta = meta.covering(entries);
        let file = encode_chunk(&meta, entries)?;
        Ok(Self { meta, file })
    }
}

/// The outcome of creating a chunk (R3).
#[derive(Clone, Debug)]
pub enum Created {
    /// Uploaded: the chunk is in the log, and everything up to its end is committed (R5 b).
    Landed,
    /// Another chunk has this number. The caller is deposed (R3) or, if it is sealing, adopts that chunk and continues
    /// (R4).
    Taken(Box<ChunkFile>),
    /// The number was taken by a chunk that has since been garbage-collected. List the log again.
    CleanedUp,
}

/// A chunk in a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListedChunk {
    /// Its number.
    pub seq: ChunkSeq,
    /// Its stored size.
    pub bytes: u64,
}

/// A segment in a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListedSegment {
    /// The first chunk in it.
    pub first: ChunkSeq,
    /// The last chunk in it.
    pub last: ChunkSeq,
    /// Its stored size.
    pub bytes: u64,
}

/// An object to read entries from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// A chunk.
    Chunk(ListedChunk),
    /// A segment.
    Segment(ListedSegment),
}

impl Source {
    /// The object's key.
    pub fn key(&self) -> String {
        match self {
            Source::Chunk(chunk) => layout::chunk(chunk.seq),
            Source::Segment(segment) => layout::segment(segment.first, segment.last),
        }
    }

    /// Its stored size as listed.
    pub fn bytes(&self) -> u64 {
        match self {
            Source::Chunk(chunk) => chunk.bytes,
            Source::Segment(segment) => segment.bytes,
        }
    }
}

/// The chunks and segments that a listing returned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogListing {
    /// Ascending.
    pub chunks: Vec<ListedChunk>,
    /// Ascending by first chunk.
    pub segments: Vec<ListedSegment>,
}

impl LogListing {
    /// The greatest chunk number listed, or 0. Segments count too, although a later chunk follows each of them.
    pub fn end(&self) -> ChunkSeq {
        let chunk = self.chunks.last().map_or(ChunkSeq(0), |chunk| chunk.seq);
        let segment = self.segments.iter().map(|segment| segment.last).max().unwrap_or(ChunkSeq(0));
        chunk.max(segment)
    }

    /// Chooses the objects that cover the log from after chunk `after` to its end, avoiding the keys in `without`.
    ///
    /// Segments take precedence: a chunk within a segment's range may be a void seal, written into a gap that garbage
    /// collection left (R4).
    pub fn plan(&self, after: ChunkSeq, without: &HashSet<String>) -> Result<Vec<Source>, ReadError> {
        let end = self.end();
        let is_usable = |source: &Source| without.is_empty() || !without.contains(&source.key());

        let mut segments = self.segments.iter().peekable();
        let mut furthest: Option<ListedSegment> = None;
        let mut plan = Vec::new();
        let mut covered = after;
        while covered < end {
            let next = covered.next();
            // Among the segments that start at or before `next`, find the one that reaches furthest.
            while let Some(&segment) = segments.next_if(|segment| segment.first <= next) {
                if furthest.is_none_or(|best| best.last < segment.last) && is_usable(&Source::Segment(segment)) {
                    furthest = Some(segment);
                }
            }
            if let Some(segment) = furthest.filter(|segment| segment.last >= next) {
                covered = segment.last;
                plan.push(Source::Segment(segment));
                continue;
            }

            let position = self.chunks.binary_search_by_key(&next, |chunk| chunk.seq).ok();
            let chunk = position.map(|position| Source::Chunk(self.chunks[position])).filter(is_usable);
            let Some(chunk) = chunk else { return Err(self.gap_at(next, end)) };
            covered = next;
            plan.push(chunk);
        }
        Ok(plan)
    }

    fn gap_at(&self, first: ChunkSeq, end: ChunkSeq) -> ReadError {
        let known = self.chunks.iter().map(|chunk| chunk.seq).chain(self.segments.iter().map(|segment| segment.first));
        let resumes = known.filter(|&seq| seq > first).min().unwrap_or(end.next());
        ReadError::Gap { first, last: ChunkSeq(resumes.0 - 1) }
    }
}

/// The object log in a bucket.
#[derive(Clone, Debug)]
pub struct ObjectLog {
    bucket: KeyedBucket,
    cluster_id: Arc<str>,
    unresolved: Arc<Mutex<Option<Unresolved>>>,
    /// Limit on the memory of the objects that a read has decoded ahead, in bytes.
    pub(crate) decoded_bytes_max: u64,
}

/// The chunk whose creation has no outcome yet.
#[derive(Debug)]
struct Unresolved {
    /// Its number, and its checksum before encryption.
    chunk: (ChunkSeq, u64),
    /// What every attempt sends, even if the data key changes meanwhile (R3).
    file: EncodedFile,
}

impl ObjectLog {
    /// The log of `cluster_id`. Reading an object of another cluster is an error.
    pub fn new(bucket: KeyedBucket, cluster_id: &str) -> Self {
        let decoded_bytes_max = memory::READ_AHEAD.bytes() as u64;
        Self { bucket, cluster_id: cluster_id.into(), unresolved: Arc::default(), decoded_bytes_max }
    }

    /// Lowers the limit on the memory of decoded objects that have not been dropped. A larger object is admitted alone.
    /// Objects that are not decoded yet may take half as much again.
    pub fn limit_read_ahead(&mut self, decoded_bytes_max: u64) {
        self.decoded_bytes_max = self.decoded_bytes_max.min(decoded_bytes_max);
    }

    /// The bucket it is in.
    pub fn bucket(&self) -> &KeyedBucket {
        &self.bucket
    }

    /// The cluster it belongs to.
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// Lists the log from after chunk `after` to its end (R4).
    ///
    /// The greatest chunk returned was the log's end at some moment after the call started.
    pub async fn list(&self, after: ChunkSeq) -> Result<LogListing, BucketError> {
        // List chunks before segments: a chunk is deleted only after its segment exists, so none is missed.
        let mut listing = self.list_chunks(after).await?;
        self.list_segments(after, &mut listing).await?;
        Ok(listing)
    }

    /// Lists only the chunks after `after`. That suffices if none of them has been merged and deleted.
    pub async fn list_chunks(&self, after: ChunkSeq) -> Result<LogListing, BucketError> {
        let after_key = (after.0 > 0).then(|| layout::chunk(after));
        let listed = list_all(&*self.bucket, layout::LOG, after_key.as_deref()).await?;
        let chunks = listed
            .iter()
            .filter_map(|listed| Some(ListedChunk { seq: layout::parse_chunk(&listed.key)?, bytes: listed.size }));
        Ok(LogListing { chunks: chunks.collect(), segments: vec![] })
    }

    /// Adds the segments to an earlier listing of chunks.
    pub(crate) async fn list_segments(&self, after: ChunkSeq, listing: &mut LogListing) -> Result<(), BucketError> {
        let listed = list_all(&*self.bucket, layout::SEGMENTS, None).await?;
        let segments = listed.iter().filter_map(|listed| {
            let (first, last) = layout::parse_segment(&listed.key)?;
            Some(ListedSegment { first, last, bytes: listed.size })
        });
        listing.segments = segments.filter(|segment| segment.last > after).collect();
        Ok(())
    }

    /// Whether a chunk above `seq` exists: the second LIST of R4.
    ///
    /// If one follows the caller's own seal, that seal was written into a gap left by garbage collection and is void.
    pub async fn anything_after(&self, seq: ChunkSeq) -> Result<bool, BucketError> {
        // Ignore foreign keys, such as a manual copy of a chunk. Otherwise one of them would void every seal.
        Ok(!self.list_chunks(seq).await?.chunks.is_empty())
    }

    /// Creates a chunk or a seal. The caller must know that its number follows the log's end (R3).
    ///
    /// Retries with the same bytes while the outcome is unknown. If it fails with `Unclear` at the end of the retry
    /// policy, the only safe step is to call it again with the same chunk. If a conflicting chunk is unreadable, the
    /// error names it.
    pub async fn create(&self, chunk: &NewChunk) -> Result<Created, ReadError> {
        if chunk.meta.is_seal() || self.bucket.keyring().is_none() {
            return self.create_as_is(chunk).await;
        }
        let id = (chunk.meta.seq, chunk.file.checksum);
        let sent = self.unresolved.lock().as_ref().filter(|sent| sent.chunk == id).map(|sent| sent.file.clone());
        let file = match sent {
            Some(file) => file,
            None => self.encrypt(chunk).await?,
        };
        *self.unresolved.lock() = Some(Unresolved { chunk: id, file: file.clone() });
        let created = self.create_as_is(&NewChunk { meta: chunk.meta.clone(), file }).await?;
        self.unresolved.lock().take_if(|sent| sent.chunk == id);
        Ok(created)
    }

    /// Encrypts the chunk if the cluster has a data key.
    async fn encrypt(&self, chunk: &NewChunk) -> Result<EncodedFile, ReadError> {
        let name = layout::chunk(chunk.meta.seq);
        let file = chunk.file.clone();
        let key = key_to_write(&self.bucket, &name).await?;
        let encrypted = if key.is_none() || file.bytes.len() <= ENCRYPT_INLINE_BYTES {
            encrypt(file, key.as_deref())
        } else {
            let encrypted = netsy_runtime::spawn_blocking(move || encrypt(file, key.as_deref())).await;
            encrypted.map_err(|error| BucketError::unavailable("create", &name, error))?
        };
        Ok(encrypted.map_err(|error| BucketError::unavailable("create", &name, error.reason))?)
    }

    /// Creates the chunk with the bytes that it has. On a conflict, the stored chunk decides the outcome (R3).
    async fn create_as_is(&self, chunk: &NewChunk) -> Result<Created, ReadError> {
        let key = layout::chunk(chunk.meta.seq);
        let is_mine = |bytes: &[u8]| bytes == &chunk.file.bytes[..];
        match create_hedged(&*self.bucket, &key, chunk.file.bytes.clone(), &is_mine).await? {
            Resolved::Mine(_) => Ok(Created::Landed),
            Resolved::Missing => Ok(Created::CleanedUp),
            // Only the simulator's mutant that breaks R3 takes this arm.
            Resolved::Theirs(_) if let Some(seq) = rules::seq_after_conflict(chunk.meta.seq) => {
                let ours = self.decode(&key, chunk.meta.seq, &chunk.file.bytes).await?;
                let next = NewChunk::encode(ChunkMeta { seq, ..ours.meta }, &ours.entries);
                let next = next.map_err(|e| ReadError::format(&key, &e))?;
                self.bucket.create(&layout::chunk(next.meta.seq), next.file.bytes).await?;
                Ok(Created::Landed)
            }
            Resolved::Theirs(theirs) => {
                let stored = match self.decode(&key, chunk.meta.seq, &theirs.object.bytes).await {
                    Ok(stored) => stored,
                    // It may have been corrupted in transit.
                    Err(_) => match self.read_chunk(chunk.meta.seq).await? {
                        Some(stored) => stored,
                        None => return Ok(Created::CleanedUp),
                    },
                };

                // R3: the same term, session and checksum identify our own write.
                let ours = &chunk.meta;
                let theirs = &stored.meta;
                if (ours.term, ours.session, chunk.file.checksum) == (theirs.term, theirs.session, stored.checksum) {
                    return Ok(Created::Landed);
                }
                Ok(Created::Taken(Box::new(stored)))
            }
        }
    }

    /// Reads a chunk. Returns `None` if it does not exist or has been deleted.
    pub async fn read_chunk(&self, seq: ChunkSeq) -> Result<Option<ChunkFile>, ReadError> {
        let key = layout::chunk(seq);
        let read = twice(async || self.decode(&key, seq, &get(&*self.bucket, &key).await?).await).await;
        match read {
            Err(ReadError::Missing { .. }) => Ok(None),
            read => read.map(Some),
        }
    }

    async fn decode(&self, key: &str, seq: ChunkSeq, bytes: &Bytes) -> Result<ChunkFile, ReadError> {
        let data_key = key_to_read(&self.bucket, key, bytes).await?;
        let chunk = decode_chunk_with(bytes, data_key.as_deref()).map_err(|e| ReadError::format(key, &e))?;
        self.check_chunk(key, seq, &chunk)?;
        Ok(chunk)
    }

    pub(crate) fn check_chunk(&self, key: &str, seq: ChunkSeq, chunk: &ChunkFile) -> Result<(), ReadError> {
        self.check_cluster(key, &chunk.meta.cluster_id)?;
        if chunk.meta.seq != seq {
            return Err(ReadError::bad(key, format!("it is chunk {}", chunk.meta.seq)));
        }
        Ok(())
    }

    pub(crate) fn check_cluster(&self, key: &str, cluster_id: &str) -> Result<(), ReadError> {
        if cluster_id == &*self.cluster_id {
            return Ok(());
        }
        Err(ReadError::bad(
            key,
            format!("it belongs to cluster {cluster_id}, this is {}: use another storage.key_prefix", self.cluster_id),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(chunks: &[u64], segments: &[(u64, u64)]) -> LogListing {
        LogListing {
            chunks: chunks.iter().map(|&seq| ListedChunk { seq: ChunkSeq(seq), bytes: 1 }).collect(),
            segments: segments
                .iter()
                .map(|&(first, last)| ListedSegment { first: ChunkSeq(first), last: ChunkSeq(last), bytes: 1 })
                .collect(),
        }
    }

    fn keys_of(plan: Vec<Source>) -> Vec<String> {
        plan.iter().map(Source::key).collect()
    }

    #[test]
    fn segments_are_preferred_to_chunks() {
        let listing = listing(&[2, 5, 6], &[(1, 3), (2, 4)]);
        assert_eq!(listing.end(), ChunkSeq(6));
        let plan = listing.plan(ChunkSeq(0), &HashSet::new()).unwrap();
        let expected = [
            layout::segment(ChunkSeq(1), ChunkSeq(3)),
            layout::segment(ChunkSeq(2), ChunkSeq(4)),
            layout::chunk(ChunkSeq(5)),
            layout::chunk(ChunkSeq(6)),
        ];
        assert_eq!(keys_of(plan), expected);
    }

    #[test]
    fn a_missing_number_below_the_end_is_a_gap_and_not_the_end() {
        let gap = |after, listing: &LogListing| match listing.plan(ChunkSeq(after), &HashSet::new()) {
            Err(ReadError::Gap { first, last }) => Some((first.0, last.0)),
            _ => None,
        };
        let listing = listing(&[1, 2, 5], &[(7, 9)]);
        assert_eq!(gap(0, &listing), Some((3, 4)));
        assert_eq!(gap(4, &listing), Some((6, 6)));
        assert_eq!(gap(6, &listing), None);
        assert!(listing.plan(ChunkSeq(9), &HashSet::new()).unwrap().is_empty());
    }

    #[test]
    fn a_plan_avoids_objects_known_to_be_bad() {
        let listing = listing(&[1, 2, 3], &[(1, 2)]);
        let without = HashSet::from([layout::segment(ChunkSeq(1), ChunkSeq(2))]);
        let plan = keys_of(listing.plan(ChunkSeq(0), &without).unwrap());
        assert_eq!(plan, [1, 2, 3].map(|seq| layout::chunk(ChunkSeq(seq))));
        let without = HashSet::from([layout::chunk(ChunkSeq(3))]);
        assert!(matches!(listing.plan(ChunkSeq(0), &without), Err(ReadError::Gap { first: ChunkSeq(3), .. })));
    }
}
