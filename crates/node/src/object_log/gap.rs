//! Continues an object log that has lost chunks, after a gap (R29).
//!
//! The lost chunks are not written again, because compaction may have deleted their entries. The Primary seals beyond them,
//! and its check of the bucket then covers the gap with a snapshot. Until then, a successor that the Elector chooses has the
//! missing entries in its own log.

use super::loader::{LoadEvents, Loader, fact};
use super::rules;
use crate::error::StartError;
use crate::host::blocking;
use crate::log::progress::point_at;
use netsy_api::ids::{ChunkSeq, LogIndex, Session, Term, UnixMillis};
use netsy_bucket::control::reach::LogReach;
use netsy_bucket::encryption::lacks_key;
use netsy_bucket::format::{ChunkFile, ChunkMeta, LogPoint};
use netsy_bucket::log::ObjectLog;
use netsy_bucket::read::ReadError;
use netsy_bucket::snapshot::newest_snapshot;
use netsy_bucket::snapshot::restore::RestoreError;
use netsy_localdb::{Readers, Uploaded};
use netsy_objects::BucketError;
use netsy_protocol::event::BucketResult;
use std::collections::HashSet;

/// Chunk numbers that are skipped, for the chunks of an earlier Primary that this node never learned of. A longer gap would
/// keep a log that someone else continues from ever reaching a seal that arrives late.
const GAP_CHUNKS: u64 = 64;

/// Whether a load shows that the bucket has lost objects. `reach` was known before it began.
pub(super) fn has_lost_objects(loaded: &Result<LogPoint, StartError>, reach: Option<LogReach>) -> bool {
    match loaded {
        Ok(end) => reach.is_some_and(|reach| end.last_index < reach.last_index),
        Err(
            StartError::Read(error)
            | StartError::Restore(RestoreError::Read(error) | RestoreError::NoWay { bad: error, .. }),
        ) => is_damage(error),
        Err(error) => matches!(error, StartError::Diverged(_)),
    }
}

fn is_damage(error: &ReadError) -> bool {
    matches!(error, ReadError::Bad { .. } | ReadError::Missing { .. } | ReadError::Gap { .. })
}

/// The term of an entry in the local log.
type TermAt<'a> = &'a (dyn Fn(LogIndex) -> Option<Term> + Sync);

/// Whether the local log lacks the entry at `index`, which is of term `of` if that is known.
fn lacks(term_at: TermAt<'_>, index: LogIndex, of: Option<Term>) -> bool {
    index.0 > 0 && term_at(index).is_none_or(|own| of.is_some_and(|of| of != own))
}

/// Whether `chunk` is from a successor or a rival of the process `session` in `term`, or has an entry that the local log lacks.
fn is_ahead(chunk: &ChunkFile, (term, session): (Term, Session), term_at: TermAt<'_>) -> bool {
    let is_later = chunk.meta.term > term;
    let is_from_rival = chunk.meta.term == term && chunk.meta.session != session;
    is_later || is_from_rival || lacks(term_at, chunk.meta.last_index, chunk.entries.last().map(|entry| entry.term))
}

/// What is left of the object log.
pub(crate) struct Remains {
    /// The greatest chunk number that an object mentions.
    pub(crate) seq: ChunkSeq,
    /// An object with a later term, or with an entry that the Primary lacks.
    pub(crate) ahead: Option<String>,
    has_snapshot: bool,
}

impl Remains {
    /// Compares the newest chunk and the newest snapshot with the log of the process `session`, which leads in `term`.
    /// An object that is damaged, or whose key is permanently unavailable, counts as absent.
    pub(crate) async fn read(
        log: &ObjectLog,
        readers: &Readers,
        (term, session): (Term, Session),
        term_at: TermAt<'_>,
    ) -> Result<Self, StartError> {
        let listing = log.list(ChunkSeq(0)).await?;
        let chunk = match listing.chunks.last() {
            Some(newest) => unless_lost(log.read_chunk(newest.seq).await)?,
            None => None,
        };
        let snapshot =
            unless_lost(newest_snapshot(log.bucket(), log.cluster_id()).await)?.map(|manifest| manifest.covers());

        let is_term_reused = match chunk.as_ref().and_then(|chunk| chunk.entries.last()) {
            Some(last) => has_other_time(readers.clone(), last.index, last.time).await?,
            None => false,
        };
        let chunk = chunk.filter(|chunk| is_term_reused || is_ahead(chunk, (term, session), term_at));

        let describe = |what, index, term| format!("{what} ends at entry {index}, and was written in term {term}");
        let ahead = match (chunk, snapshot) {
            (Some(chunk), _) => Some(describe("the newest chunk", chunk.meta.last_index, chunk.meta.term)),
            (None, Some(at)) if at.term > term || lacks(term_at, at.last_index, Some(at.last_term)) => {
                Some(describe("the newest snapshot", at.last_index, at.term))
            }
            (None, _) => None,
        };
        let seq = listing.end().max(snapshot.map_or(ChunkSeq(0), |at| at.seq));
        Ok(Self { seq, ahead, has_snapshot: snapshot.is_some() })
    }
}

/// R22: an entry has the same time in every log, so another time exposes a reused term. A compacted entry exposes nothing.
async fn has_other_time(readers: Readers, index: LogIndex, time: UnixMillis) -> Result<bool, StartError> {
    Ok(blocking(move || readers.time_of(index)).await??.is_some_and(|own| own != time))
}

/// An object that nobody can read any more is evidence of nothing.
fn unless_lost<T>(read: Result<Option<T>, ReadError>) -> Result<Option<T>, ReadError> {
    let is_keyless = |error: &BucketError| lacks_key(error) && !error.is_retryable();
    match read {
        Err(ReadError::Store(error)) if is_keyless(&error) => Ok(None),
        Err(error) if is_damage(&error) => Ok(None),
        read => read,
    }
}

/// R29: the seal after the object log's last gap, if a node may adopt the log from there. It must have the entry that the seal
/// follows, so that both logs are equal up to there (R7), and no earlier chunk may be ahead of the seal.
pub(super) async fn crossable_seal(log: &ObjectLog, term_at: TermAt<'_>) -> Result<Option<ChunkMeta>, StartError> {
    let listing = log.list(ChunkSeq(0)).await?;
    let before_gap = listing.chunks.partition_point(|chunk| listing.plan(chunk.seq, &HashSet::new()).is_err());
    let Some(first) = listing.chunks.get(before_gap) else { return Ok(None) };
    let Some(ChunkFile { meta: seal, entries, .. }) = log.read_chunk(first.seq).await? else { return Ok(None) };
    if !entries.is_empty() || !rules::may_cross_gap(term_at(seal.last_index), seal.term) {
        return Ok(None);
    }

    // The seal may have arrived late, after a successor had continued the log below it. That successor's own seal is never
    // deleted, and is void unless it preceded this one (R4). So a listing that begins now shows it.
    let listing = log.list_chunks(ChunkSeq(0)).await?;
    for earlier in listing.chunks.iter().rev().filter(|chunk| chunk.seq < seal.seq) {
        let chunk = log.read_chunk(earlier.seq).await?;
        if chunk.is_some_and(|chunk| is_ahead(&chunk, (seal.term, seal.session), term_at)) {
            return Ok(None);
        }
    }
    Ok(Some(seal))
}

impl Loader {
    /// Makes the next load start after the object log's last gap, if this node may cross that. Returns whether it may.
    pub(super) async fn cross_gap(&self, driver: &dyn LoadEvents) -> Result<bool, StartError> {
        let Some(seal) = crossable_seal(&self.object_log, &|index| driver.term_at(index)).await? else {
            return Ok(false);
        };

        let end = Uploaded { seq: seal.seq, term: seal.term, index: seal.last_index };
        let readers = self.local.readers.clone();
        let point = self.log_thread.with(move |db| point_at(db, &readers, end)).await??;
        let Some(point) = point.filter(|point| point.next_position == seal.first_position) else { return Ok(false) };

        self.local.observe_uploaded(point);
        self.registry.store.guard.damaged.notify_one();
        Ok(true)
    }

    /// Reports an end of the object log that lies beyond all its chunks and covers the applied entries. The engine seals there.
    pub(super) async fn continue_after_gap(
        &self,
        term: Term,
        driver: &dyn LoadEvents,
    ) -> Result<BucketResult, StartError> {
        // Until then, an earlier Primary may have uploaded more than this node has applied.
        if !driver.serves() {
            return Ok(BucketResult::Unknown);
        }

        let term_at = |index| driver.term_at(index);
        let remains =
            Remains::read(&self.object_log, &self.local.readers, (term, self.registry.me.session), &term_at).await?;
        // Fails if those were another cluster's objects.
        self.registry.store.read().await?;
        if let Some(object_ahead) = remains.ahead {
            driver.bucket_is_ahead(term, &object_ahead);
            return Ok(BucketResult::Unknown);
        }

        // R31: the load may have preceded the first snapshot. A gap after that snapshot would be damage, so load again.
        let store = &self.registry.store;
        if store.awaits_snapshot() && remains.has_snapshot {
            store.observe_first_snapshot();
            return Ok(BucketResult::Unknown);
        }

        let seq = ChunkSeq(remains.seq.max(self.local.uploaded().seq).0 + GAP_CHUNKS);
        let applied = self.state.applied_index();
        let readers = self.local.readers.clone();
        // No chunk has this number, so its term only has to be one that does not depose this node.
        let end_at = move |index| Uploaded { seq, term: Term(term.0 - 1), index };
        let point =
            self.log_thread.with(move |db| point_at(db, &readers, end_at(applied.min(db.end().index)))).await??;
        let Some(point) = point else { return Ok(BucketResult::Unknown) };

        let revision = point.revision.0;
        if store.awaits_snapshot() {
            tracing::info!(
                event = "new_log_begun",
                revision,
                "the object log of the new bucket begins at this revision"
            );
        } else {
            tracing::warn!(
                event = "log_gap_skipped",
                revision,
                "the object log has lost chunks, and continues after a gap; some earlier revisions cannot be restored any more"
            );
        }
        *self.progress.loaded.lock() = Some(point);
        self.registry.store.guard.damaged.notify_one();
        Ok(BucketResult::Loaded(Some(fact(&point))))
    }
}
