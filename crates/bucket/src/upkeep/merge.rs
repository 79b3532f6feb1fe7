//! Merges ("folds") runs of small chunks into segments, so that one chunk per write does not leave one object per
//! write.

use crate::encryption::{key_to_read, key_to_write};
use crate::format::encrypted::encrypt;
use crate::format::{ChunkFile, ChunkInfo, encode_segment};
use crate::log::reader::LogFile;
use crate::log::{ListedChunk, ListedSegment, LogListing, ObjectLog, Source, rules};
use crate::read::{ReadError, get, twice};
use crate::snapshot::{first_readable, list_snapshots};
use futures::StreamExt;
use netsy_api::ids::ChunkSeq;
use netsy_objects::layout;
use netsy_objects::layout::KeyId;
use netsy_objects::resolve::{Resolved, create_resolved};
use netsy_runtime::low_priority::spawn_throttled;
use netsy_runtime::memory;
use std::collections::HashSet;

/// How many objects may disappear during a merge before that is an error.
const RELISTS_MAX: usize = 64;

/// Which chunks to merge into segments.
#[derive(Clone, Copy, Debug)]
pub struct MergePolicy {
    /// Chunks with more stored bytes than this are not merged.
    pub chunk_bytes_max: u64,
    /// A shorter run of chunks waits for more.
    pub run_chunks_min: usize,
    /// Maximum number of chunks in a run.
    pub run_chunks_max: usize,
    /// Maximum stored bytes of a run.
    pub run_bytes_max: u64,
    /// Maximum decoded size of a segment's entries, in bytes. A larger run is split into several segments.
    pub unpacked_bytes_max: u64,
}

impl Default for MergePolicy {
    fn default() -> Self {
        Self {
            chunk_bytes_max: 256 << 10,
            run_chunks_min: 64,
            run_chunks_max: 1024,
            run_bytes_max: 16 << 20,
            unpacked_bytes_max: memory::OBJECT_WRITES.bytes() as u64,
        }
    }
}

/// Consecutive chunks to merge into a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MergeRun {
    /// The first chunk.
    pub first: ChunkSeq,
    /// The last chunk.
    pub last: ChunkSeq,
    /// Their stored bytes.
    pub bytes: u64,
}

impl MergeRun {
    fn chunks(&self) -> usize {
        usize::try_from(self.last.0 - self.first.0 + 1).unwrap_or(usize::MAX)
    }
}

/// A segment that was read back and verified, so that its chunks may be deleted, except seals and the newest chunk.
///
/// Only [`merge`] and [`check_segment`] create one.
#[derive(Clone, Debug)]
pub struct CheckedSegment {
    chunks: Vec<ChunkInfo>,
}

impl CheckedSegment {
    /// The chunks in it, in order.
    pub fn chunks(&self) -> &[ChunkInfo] {
        &self.chunks
    }
}

/// Selects the runs to merge, among the chunks after `above` that no segment covers.
///
/// Skips the newest chunk. At or below `above`, garbage collection may have left gaps into which a late seal was
/// written.
pub fn plan_merges(listing: &LogListing, above: ChunkSeq, policy: &MergePolicy) -> Vec<MergeRun> {
    let newest = listing.chunks.last().map(|chunk| chunk.seq);
    let mut runs: Vec<MergeRun> = Vec::new();
    let mut open_run: Option<MergeRun> = None;
    let mut segments = listing.segments.iter().peekable();
    let mut merged_until = ChunkSeq(0);
    for chunk in &listing.chunks {
        while let Some(segment) = segments.next_if(|segment| segment.first <= chunk.seq) {
            merged_until = merged_until.max(segment.last);
        }
        let is_eligible = chunk.seq > above
            && chunk.seq > merged_until
            && Some(chunk.seq) != newest
            && chunk.bytes <= policy.chunk_bytes_max;
        if !is_eligible {
            runs.extend(open_run.take());
            continue;
        }

        if let Some(run) = &mut open_run
            && run.last.next() == chunk.seq
            && run.chunks() < policy.run_chunks_max
            && run.bytes + chunk.bytes <= policy.run_bytes_max
        {
            run.last = chunk.seq;
            run.bytes += chunk.bytes;
        } else {
            runs.extend(open_run);
            open_run = Some(MergeRun { first: chunk.seq, last: chunk.seq, bytes: chunk.bytes });
        }
    }

    runs.extend(open_run);
    runs.retain(|run| run.chunks() >= policy.run_chunks_min.max(2));
    runs
}

/// A merge that failed at least in part.
#[derive(Debug)]
pub struct MergeError {
    /// The segments that were written nonetheless.
    pub merged: Vec<CheckedSegment>,
    /// The first error.
    pub error: ReadError,
}

/// Merges every eligible run that it can.
pub async fn merge_all(log: &ObjectLog, policy: &MergePolicy) -> Result<Vec<CheckedSegment>, MergeError> {
    let mut gone = HashSet::new();
    let mut merged = Vec::new();
    loop {
        match merge_listed(log, policy, &mut merged).await {
            Ok(None) => return Ok(merged),
            Ok(Some(error)) => return Err(MergeError { merged, error }),
            // Another node may have merged it since the listing, or a snapshot may cover it. It is really missing only
            // if it is listed again.
            Err(ReadError::Missing { key }) if gone.len() < RELISTS_MAX && gone.insert(key.clone()) => {
                tracing::debug!(%key, "an object was deleted while chunks were merged: listing again");
            }
            Err(error) => return Err(MergeError { merged, error }),
        }
    }
}

/// Lists the log and merges the eligible runs. Skips runs with a damaged chunk, and returns the first such error.
async fn merge_listed(
    log: &ObjectLog,
    policy: &MergePolicy,
    merged: &mut Vec<CheckedSegment>,
) -> Result<Option<ReadError>, ReadError> {
    let above = oldest_snapshot_seq(log).await?;
    let listing = log.list(above).await?;
    let mut first_error = None;
    for run in plan_merges(&listing, above, policy) {
        match merge(log, run, policy, merged).await {
            Ok(()) => {}
            Err(error @ (ReadError::Store(_) | ReadError::Missing { .. })) => return Err(error),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Ok(first_error)
}

/// The last chunk that the oldest snapshot covers. Garbage collection deletes unmerged chunks only up to there.
async fn oldest_snapshot_seq(log: &ObjectLog) -> Result<ChunkSeq, ReadError> {
    for index in list_snapshots(&**log.bucket()).await? {
        match first_readable(log.bucket(), log.cluster_id(), [index]).await {
            Ok(Some(manifest)) => return Ok(manifest.seq),
            // Skip unreadable snapshots: garbage collection does not rely on them either.
            Ok(None) => {}
            // The chunks that follow it need the same key.
            Err(ReadError::Store(error)) if crate::encryption::lacks_key(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(ChunkSeq(0))
}

/// Merges a run into a segment, verifies it by reading it back, and appends it to `merged`.
///
/// Writes several segments if the run's decoded size is too large for one.
pub async fn merge(
    log: &ObjectLog,
    run: MergeRun,
    policy: &MergePolicy,
    merged: &mut Vec<CheckedSegment>,
) -> Result<(), ReadError> {
    let seqs = (run.first.0..=run.last.0).map(ChunkSeq);
    let sources = seqs.map(|seq| Source::Chunk(ListedChunk { seq, bytes: policy.chunk_bytes_max })).collect();
    let mut objects = log.read_objects(sources);

    let mut chunks = Vec::new();
    let mut decoded_bytes = 0;
    let mut data_key = None;
    while let Some(read) = objects.next().await {
        let read = read?;
        let LogFile::Chunk(chunk) = read.file else { continue };

        if decoded_bytes + read.decoded_bytes > policy.unpacked_bytes_max {
            // A single chunk is left unmerged, like one with too many stored bytes.
            if chunks.len() > 1 {
                merged.push(write_segment(log, std::mem::take(&mut chunks), data_key).await?);
            }
            chunks = Vec::new();
            decoded_bytes = 0;
        }

        decoded_bytes += read.decoded_bytes;
        data_key = read.data_key.or(data_key);
        chunks.push(chunk);
    }

    // A short remainder waits for more chunks, like any short run.
    if chunks.len() >= policy.run_chunks_min.max(2) {
        merged.push(write_segment(log, chunks, data_key).await?);
    }
    Ok(())
}

/// `data_key` is that of the newest encrypted chunk. It may be newer than the one that this node takes for current.
async fn write_segment(
    log: &ObjectLog,
    chunks: Vec<ChunkFile>,
    data_key: Option<KeyId>,
) -> Result<CheckedSegment, ReadError> {
    let seq_of = |chunk: Option<&ChunkFile>| chunk.map_or(ChunkSeq(0), |chunk| chunk.meta.seq);
    let first = seq_of(chunks.first());
    let last = seq_of(chunks.last());
    let key = layout::segment(first, last);
    let infos: Vec<ChunkInfo> = chunks.iter().map(ChunkInfo::of).collect();
    // Reads the chunk after the run, to make sure that the run does not end in a void seal.
    check_continues(log, &infos).await?;

    let data_key = match log.bucket().keyring().zip(data_key) {
        Some((keyring, id)) => Some(keyring.key(id).await?),
        None => key_to_write(log.bucket(), &key).await?,
    };
    let (_, encoded) = spawn_throttled(chunks, move |chunks| encrypt(encode_segment(chunks)?, data_key.as_deref()))
        .await
        .map_err(|e| ReadError::bad(&key, format!("merging was aborted: {e}")))?;
    let encoded = encoded.map_err(|e| ReadError::bad(&key, format!("its chunks cannot be merged: {e}")))?;

    // Every node that merges this run writes the same content. The read-back below verifies whichever copy won.
    let is_mine = |found: &[u8]| found == &encoded.bytes[..];
    if let Resolved::Missing = create_resolved(&**log.bucket(), &key, encoded.bytes.clone(), &is_mine).await? {
        return Err(ReadError::Missing { key });
    }

    let listed = ListedSegment { first, last, bytes: encoded.bytes.len() as u64 };
    let checked = check_segment(log, listed).await?;
    if checked.chunks != infos {
        return Err(ReadError::bad(key, "it does not hold the chunks of this run"));
    }
    Ok(checked)
}

/// Checks that the run's last chunk belongs to the log, by checking that the next chunk continues from it.
///
/// Since the listing, another node may have merged and deleted that chunk, and a void seal may have taken its key.
/// Nothing continues from such a seal.
async fn check_continues(log: &ObjectLog, run: &[ChunkInfo]) -> Result<(), ReadError> {
    let Some(last) = rules::chunk_to_check(run) else { return Ok(()) };
    let next = last.seq.next();
    let after = match log.read_chunk(next).await? {
        Some(chunk) => Some(ChunkInfo::of(&chunk)),
        None => merged_chunk_info(log, next).await?,
    };
    let after = after.ok_or(ReadError::Missing { key: layout::chunk(next) })?;
    if after.first_index != last.last_index.next() || after.term < last.term {
        let text = format!(
            "it ends at index {} of term {}, chunk {next} begins at index {} of term {}: it does not belong to the log",
            last.last_index, last.term, after.first_index, after.term
        );
        return Err(ReadError::bad(layout::chunk(last.seq), text));
    }
    Ok(())
}

/// Looks up a chunk that has already been merged into a segment.
async fn merged_chunk_info(log: &ObjectLog, seq: ChunkSeq) -> Result<Option<ChunkInfo>, ReadError> {
    let listing = log.list(ChunkSeq(seq.0.saturating_sub(1))).await?;
    let holds = listing.segments.iter().find(|segment| segment.first <= seq && seq <= segment.last);
    let Some(segment) = holds else { return Ok(None) };
    let checked = check_segment(log, *segment).await?;
    Ok(checked.chunks.into_iter().find(|chunk| chunk.seq == seq))
}

/// Reads a whole segment back and verifies it.
pub async fn check_segment(log: &ObjectLog, listed: ListedSegment) -> Result<CheckedSegment, ReadError> {
    let key = layout::segment(listed.first, listed.last);
    let read = async || {
        let bytes = get(&**log.bucket(), &key).await?;
        let data_key = key_to_read(log.bucket(), &key, &bytes).await?;
        log.decode_segment(&listed, bytes, data_key).await
    };
    let segment = twice(read).await?;
    Ok(CheckedSegment { chunks: segment.chunks })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::ListedChunk;

    fn plan(chunks: &[(u64, u64)], segments: &[(u64, u64)], above: u64) -> Vec<(u64, u64)> {
        let listing = LogListing {
            chunks: chunks.iter().map(|&(seq, bytes)| ListedChunk { seq: ChunkSeq(seq), bytes }).collect(),
            segments: segments
                .iter()
                .map(|&(first, last)| ListedSegment { first: ChunkSeq(first), last: ChunkSeq(last), bytes: 1 })
                .collect(),
        };
        let policy = MergePolicy {
            chunk_bytes_max: 10,
            run_chunks_min: 2,
            run_chunks_max: 4,
            run_bytes_max: 30,
            ..MergePolicy::default()
        };
        plan_merges(&listing, ChunkSeq(above), &policy).iter().map(|run| (run.first.0, run.last.0)).collect()
    }

    #[test]
    fn runs_are_dense_small_and_end_before_the_newest_chunk() {
        let ones = |seqs: std::ops::RangeInclusive<u64>| seqs.map(|seq| (seq, 1)).collect::<Vec<_>>();
        assert_eq!(plan(&ones(1..=7), &[], 0), [(1, 4), (5, 6)]);
        assert_eq!(plan(&ones(1..=7), &[], 3), [(4, 6)]);
        assert_eq!(plan(&ones(1..=7), &[(1, 4)], 0), [(5, 6)]);
        assert_eq!(plan(&[(1, 1), (2, 1), (3, 99), (4, 1), (5, 1), (6, 1)], &[], 0), [(1, 2), (4, 5)]);
        assert_eq!(plan(&[(1, 1), (2, 1), (5, 1), (6, 1), (7, 1)], &[], 0), [(1, 2), (5, 6)]);
        assert_eq!(plan(&[(1, 10), (2, 10), (3, 10), (4, 10), (5, 10)], &[], 0), [(1, 3)]);
        assert_eq!(plan(&ones(1..=2), &[], 0), []);
    }
}
