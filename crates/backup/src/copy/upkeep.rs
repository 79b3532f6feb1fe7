//! Bounds a backup's replay time, object count and age. A follower appends to the backup meanwhile, so the placeholder is
//! locked only to change it.

use super::copier::Copier;
use super::head::Head;
use super::{repair, retention};
use crate::error::{Error, Result};
use crate::point::Moment;
use crate::retention::Retention;
use crate::timeline::{Timeline, start_of};
use netsy_api::ids::ChunkSeq;
use netsy_bucket::control::placeholder::BackupState;
use netsy_bucket::upkeep::merge::check_segment;
use netsy_objects::layout;
use netsy_objects::retry::delete_all;
use tokio::sync::Mutex;

/// A shorter log never warrants a new snapshot.
const SHORT_LOG_BYTES: u64 = 64 << 20;
/// The first seal, which identifies the history, is at most this chunk.
const FIRST_SEAL_MAX: ChunkSeq = ChunkSeq(2);

/// Copies a newer snapshot if one is due, and then expires points even if that failed. Returns the backup's new first point, if
/// older ones were deleted.
pub(super) async fn run(copier: &mut Copier<'_>, head: &Mutex<Head>) -> Result<Option<Moment>> {
    let refreshed = refresh(copier, head).await;
    let retention = head.lock().await.retention;
    let expired = retention::expire(head, copier.source, Moment::default(), retention).await;
    refreshed.and(expired)
}

async fn refresh(copier: &mut Copier<'_>, head: &Mutex<Head>) -> Result<()> {
    let (backup, retention) = {
        let head = head.lock().await;
        (head.timeline(&copier.source.progress), head.retention)
    };
    let covered_bytes = loop {
        match refresh_snapshot(copier, &backup, retention).await {
            Err(Error::Read(error)) => copier.recover_from(error).await?,
            done => break done?,
        }
    };
    if let Some(covered_bytes) = covered_bytes {
        let mut head = head.lock().await;
        let shorten =
            |state: BackupState| BackupState { log_bytes: state.log_bytes.saturating_sub(covered_bytes), ..state };
        let state = head.state.clone().map(shorten);
        head.save(state).await?;
    }
    Ok(())
}

/// Random overwrites change every part of a snapshot, so a newer one is copied only once the log has outgrown it or the
/// retention needs it. Returns the size of the log that it covers. The same listings serve to replace lost objects.
async fn refresh_snapshot(copier: &mut Copier<'_>, backup: &Timeline, retention: Retention) -> Result<Option<u64>> {
    let Some(state) = &backup.backup else { return Ok(None) };
    let source = copier.source.catalog().await?;
    let own = backup.catalog().await?;
    repair::copy_lost_objects(copier, &source, &own, state).await?;
    let current = own.bases.last().cloned().flatten();
    let newest = source.bases.iter().flatten().rfind(|snapshot| snapshot.seq <= state.end.seq);
    let Some(newest) = newest.filter(|newest| newest.seq > start_of(&current).seq) else { return Ok(None) };
    let covered_bytes = state.log_bytes.saturating_sub(own.plan(newest.seq).bytes());
    let snapshot_bytes: u64 = newest.parts.iter().map(|part| part.bytes).sum();
    let is_outgrown = covered_bytes > (2 * snapshot_bytes).max(SHORT_LOG_BYTES);
    if !is_outgrown && !retention.needs_snapshot(current.map(|current| current.created_at), newest.created_at) {
        return Ok(None);
    }
    copier.source.progress.begin("copying a snapshot");
    copier.copy_snapshot(newest).await?;
    Ok(Some(covered_bytes))
}

/// Replaces chunks by the segments that the source has merged them into. A follower copies every chunk before that.
pub(super) async fn merge_chunks(copier: &mut Copier<'_>, backup: &Timeline) -> Result<()> {
    let Some(state) = &backup.backup else { return Ok(()) };
    // Lists only the chunks after `FIRST_SEAL_MAX`, so the first seal is never deleted.
    let backup_chunks = backup.log.list_chunks(FIRST_SEAL_MAX).await?.chunks;
    let segments = copier.source.log.list(ChunkSeq(0)).await?.segments;

    for segment in segments.into_iter().filter(|segment| segment.last < state.end.seq) {
        let from_first = backup_chunks.iter().skip(backup_chunks.partition_point(|chunk| chunk.seq < segment.first));
        let chunks: Vec<_> =
            from_first.take_while(|chunk| chunk.seq <= segment.last).map(|chunk| layout::chunk(chunk.seq)).collect();
        let key = layout::segment(segment.first, segment.last);
        if chunks.is_empty() || copier.source.left_out.lock().contains(&key) {
            continue;
        }

        let merge = async {
            copier.copy_small([key]).await?;
            check_segment(&copier.target, segment).await?;
            Ok(delete_all(&**copier.target.bucket(), &chunks).await?)
        };
        match merge.await {
            // The chunks stay, and a damaged copy of the segment goes.
            Err(Error::Read(error)) => copier.recover_from(error).await?,
            result => result?,
        }
    }
    Ok(())
}
