//! Gaps in a backup's history, and how the bucket that a cluster has left fills one.

use super::copier::Copier;
use super::head::Head;
use super::{BackedUp, Copied};
use crate::error::{Error, Result};
use crate::timeline::{Timeline, start_of};
use netsy_api::ids::ChunkSeq;
use netsy_bucket::control::placeholder::BackupState;

impl Copied {
    /// What both a single run and a follower tell the operator about a new gap.
    pub fn describe_gap(&self) -> Option<String> {
        let gap = self.gap?;
        let remedy = if self.plaintext_before.is_some() {
            "The source has them only in plaintext, from before its cluster began to encrypt, so no backup can copy them"
        } else {
            "If the cluster has moved, run this backup once on its old bucket, which may have them. Otherwise the source has \
             lost or deleted them. If the cluster has logged history_shortened, limits.history_bytes_max deleted them: raise it, \
             or use --follow. If not, back up more often than snapshot.retention"
        };
        Some(format!("the backup has the latest state, but lacks {gap}. Only this run reports that. {remedy}"))
    }
}

/// Adds the tail of a bucket that its cluster has left to a backup that has already continued from the new bucket. `None`
/// for any other source or backup.
pub(super) async fn fill(copier: &mut Copier<'_>, head: &mut Head) -> Result<Option<BackedUp>> {
    let source = copier.source;
    if source.moved_to().is_none() {
        return Ok(None);
    }

    let Some(mut state) = head.state.clone() else { return Ok(None) };
    let source_end = source.catalog().await?.end;
    if source_end >= state.end.seq {
        return Ok(None);
    }

    // Extends the stretch in which the source's log ends, if that stretch stops short of it.
    let backup = head.timeline(&source.progress);
    if let Some((_, last)) = state.stretches.iter_mut().rfind(|(after, _)| *after <= source_end)
        && *last < source_end
    {
        source.progress.begin("copying");
        *last = loop {
            match extend_stretch(copier, &backup, *last).await {
                Err(Error::Read(error)) => copier.recover_from(error).await?,
                reached => break reached?,
            }
        };
        head.save(Some(state.clone())).await?;
    }

    let copied =
        Copied { objects: copier.objects, bytes: copier.bytes, revision: state.end.revision, ..Copied::default() };
    let complete_until = Some(state.taken_at).filter(|time| time.0 > 0);
    Ok(Some(BackedUp { copied, complete_until, retention: head.retention, ..BackedUp::default() }))
}

/// Returns the stretch's new last chunk. Reading back begins at its newest snapshot, which proves that the source's chunks
/// continue the backup's.
async fn extend_stretch(copier: &mut Copier<'_>, backup: &Timeline, last: ChunkSeq) -> Result<ChunkSeq> {
    let own = backup.catalog().await?;
    let (Some(state), Some(start)) = (&backup.backup, own.bases.iter().map(start_of).rfind(|start| start.seq <= last))
    else {
        return Ok(last);
    };

    let mut plan = own.plan(start.seq);
    plan.objects.extend(copier.source.catalog().await?.plan(plan.last).objects);
    let mut stretch = BackupState { end: start, ..state.clone() };
    copier.append(&mut stretch, plan.objects).await?;
    Ok(last.max(stretch.end.seq))
}
