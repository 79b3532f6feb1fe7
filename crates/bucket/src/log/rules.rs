//! The decisions that keep the bucket restorable: the order of chunks (R3), merging and deletion (section 6).

use crate::format::{ChunkInfo, ChunkMeta};
use crate::log::LogListing;
use netsy_api::ids::ChunkSeq;
use netsy_mutants::{Mutant, is_mutant};

/// R3: a chunk whose sequence number is `taken` gets no other, because its writer is deposed.
pub(crate) fn seq_after_conflict(taken: ChunkSeq) -> Option<ChunkSeq> {
    if is_mutant(Mutant::SkipOnConflict) {
        return Some(taken.next());
    }
    None
}

/// Section 6: the last chunk of a run is merged only if the log continues from it.
pub(crate) fn chunk_to_check(run: &[ChunkInfo]) -> Option<&ChunkInfo> {
    if is_mutant(Mutant::MergeUnchecked) {
        return None;
    }
    run.last()
}

/// R4: the newest chunk is never deleted, as it marks the log's end.
pub(crate) fn kept_chunk(listing: &LogListing) -> Option<ChunkSeq> {
    if is_mutant(Mutant::GcNewest) {
        return None;
    }
    listing.chunks.last().map(|chunk| chunk.seq)
}

/// R4: a seal is never deleted, as it fences the earlier Primary.
pub(crate) fn is_kept_seal(chunk: &ChunkMeta) -> bool {
    chunk.is_seal() && !is_mutant(Mutant::SealsDeleted)
}
