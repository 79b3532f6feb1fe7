//! Keeps a backup within seconds of its source.
//!
//! A full run lists both buckets, so it happens only at the start, after a surprise, and to read back a share. In between, a pass lists only the
//! chunks after the backup's end. Upkeep runs beside the passes, because copying a snapshot can take minutes.

use super::copier::Copier;
use super::head::Head;
use super::{BackedUp, Copied, Verification, catch_up, retention, upkeep, vouch};
use crate::error::{Error, Result};
use crate::point::Moment;
use crate::retention::Retention;
use crate::timeline::Timeline;
use netsy_api::ids::{ChunkSeq, Revision, UnixMillis};
use netsy_bucket::encryption::KeyedBucket;
use netsy_bucket::log::Source;
use netsy_bucket::read::ReadError;
use netsy_runtime::progress::Progress;
use std::cell::Cell;
use std::collections::HashSet;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tokio::time::sleep;

/// Also keeps the placeholder below Google Cloud Storage's limit of one write a second to an object.
const PASS_INTERVAL: Duration = Duration::from_secs(2);
const UPKEEP_INTERVAL: Duration = Duration::from_secs(300);
/// Each share is 64 MiB, which makes 8 GB a month.
const READ_BACK_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// The interval of upkeep while a data key of the backup cannot be unwrapped.
const KEY_RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Without new chunks, the placeholder is rewritten once it can vouch for this much more time.
const IDLE_SAVE_INTERVAL_MS: i64 = 60_000;

/// What [`follow`] reports.
#[derive(Debug)]
pub enum Followed {
    /// A full run has finished.
    CaughtUp(BackedUp),
    /// The backup has everything that the source had at `as_of`.
    Synced {
        /// When the pass began.
        as_of: Instant,
        /// The backup's latest revision.
        revision: Revision,
        /// The backup holds every write that was acknowledged until then.
        complete_until: UnixMillis,
        /// No cluster uses the source now.
        is_unused: bool,
    },
    /// The points before this one were deleted.
    Expired(Moment),
    /// A step failed and will be retried.
    Failed(Error),
}

/// Extends the backup in `target` until the future is dropped, which is safe at any time. A `retention` replaces the one
/// that the backup records.
///
/// Fails before its first run has finished, but not for a store's outage, and once it has the tail of a bucket that its
/// cluster has left. Nothing else that happens to the source ends it or harms the backup, and a backup that is emptied is
/// filled again.
pub async fn follow(
    source: KeyedBucket,
    target: KeyedBucket,
    retention: Option<Retention>,
    progress: &Progress,
    report: &dyn Fn(Followed),
) -> Result<!> {
    let follower = Follower {
        source,
        target,
        report,
        lacks_key: Cell::new(false),
        is_unused: Cell::new(false),
        read_back_at: Cell::new(None),
    };
    let mut last_head: Option<Mutex<Head>> = None;
    loop {
        let caught_up = follower.catch_up(last_head.as_mut().map(Mutex::get_mut), retention, progress).await;
        let ended = match caught_up {
            Ok(head) => {
                let head = &*last_head.insert(Mutex::new(head));
                tokio::select! {
                    ended = follower.pass_repeatedly(head) => ended,
                    () = follower.upkeep_repeatedly(head) => Ok(()),
                }
            }
            Err(error) => Err(error),
        };

        let is_first_run = last_head.is_none();
        match ended {
            Err(Error::Read(ReadError::Store(error))) if error.is_retryable() => report(Followed::Failed(error.into())),
            Err(error) if is_first_run => return Err(error),
            Err(Error::Left { name, departure }) if departure.is_certain => {
                return Err(Error::Left { name, departure });
            }
            Err(error) => report(Followed::Failed(error)),
            Ok(()) => {}
        }

        sleep(PASS_INTERVAL).await;
    }
}

/// The outcome of a pass or of upkeep.
enum Next {
    Continue,
    FullRun,
}

struct Follower<'a> {
    source: KeyedBucket,
    target: KeyedBucket,
    report: &'a dyn Fn(Followed),
    /// A data key of the backup cannot be unwrapped. Copying continues, but the backup does not count as up to date.
    lacks_key: Cell<bool>,
    /// No cluster used the source at the last pass.
    is_unused: Cell<bool>,
    /// When a full run last began to read back a share of the backup.
    read_back_at: Cell<Option<Instant>>,
}

impl Follower<'_> {
    /// Runs a full backup, reports it and returns the new head. If the cluster has left the source, fails with
    /// `Error::Left` after copying its tail.
    /// `last` is the head after the previous run.
    async fn catch_up(
        &self,
        last: Option<&mut Head>,
        retention: Option<Retention>,
        progress: &Progress,
    ) -> Result<Head> {
        if let Some(last) = last {
            // Writes the placeholder again only if it was deleted.
            last.reinstate().await?;
        }
        let as_of = Instant::now();
        let source = Timeline::open(self.source.clone(), progress).await?;
        source.require_known_end()?;
        let head = Mutex::new(Head::claim(&source, self.target.clone(), retention).await?);
        if let Some(first) = retention::expire_before_copy(&head, &source, retention).await {
            (self.report)(Followed::Expired(first));
        }

        let mut verification = Verification::Suspects;
        if self.is_read_back_due() {
            self.read_back_at.set(Some(as_of));
            verification = Verification::Share;
        }
        let mut head = head.into_inner();
        let (done, _) = catch_up(&source, &mut head, retention, verification).await?;
        self.is_unused.set(done.source_unused_since.is_some());
        (self.report)(Followed::CaughtUp(done));
        source.require_not_moved()?;
        self.report_synced(&head, as_of);
        Ok(head)
    }

    fn is_read_back_due(&self) -> bool {
        self.read_back_at.get().is_none_or(|at| at.elapsed() >= READ_BACK_INTERVAL)
    }

    fn report_synced(&self, head: &Head, as_of: Instant) {
        if let Some(state) = &head.state
            && !self.lacks_key.get()
        {
            (self.report)(Followed::Synced {
                as_of,
                revision: state.end.revision,
                complete_until: state.taken_at,
                is_unused: self.is_unused.get(),
            });
        }
    }

    fn unrestorable(&self, why: &str) -> Error {
        Error::unusable(self.target.describe(), format_args!("the backup is no longer restorable: {why}"))
    }

    /// Returns when a full run is needed.
    async fn pass_repeatedly(&self, head: &Mutex<Head>) -> Result<()> {
        loop {
            sleep(PASS_INTERVAL).await;
            let as_of = Instant::now();
            let mut head = head.lock().await;
            match self.pass(&mut head).await {
                Ok(Next::Continue) => self.report_synced(&head, as_of),
                Ok(Next::FullRun) => return Ok(()),
                Err(error @ Error::Read(ReadError::Store(_))) => (self.report)(Followed::Failed(error)),
                Err(error) => return Err(error),
            }
        }
    }

    /// A full run is needed if the source's log does not continue the backup's, or its cluster has left it.
    async fn pass(&self, head: &mut Head) -> Result<Next> {
        if head.is_gone().await? {
            return Err(self.unrestorable("its cluster.json was deleted"));
        }
        let source = Timeline::open_unchecked(self.source.clone(), &Progress::default()).await?;
        if source.moved_to().is_some() {
            return Ok(Next::FullRun);
        }
        let saved_replication = head.details.replication;
        // Fails if the source holds another cluster. Otherwise updates `head.details` from the source.
        head.adopt_identity(&source)?;
        let Some(saved) = head.state.clone() else { return Ok(Next::FullRun) };
        let mut copier = Copier::new(&source, head.target().clone());
        let (mut state, last_appended) = loop {
            let Some(objects) = objects_after(&source, saved.end.seq).await? else { return Ok(Next::FullRun) };
            let mut state = saved.clone();
            match copier.append(&mut state, objects).await {
                // Merged into a segment since the listing.
                Err(Error::Read(error @ ReadError::Missing { .. })) => _ = source.record_failed_read(error)?,
                appended => break (state, appended?),
            }
        };
        if source.claims.reach.is_some_and(|reach| state.end.last_index < reach.last_index) {
            return Ok(Next::FullRun);
        }
        vouch(&mut state, &source, last_appended.unwrap_or_default());
        self.is_unused.set(source.unused_since(last_appended.unwrap_or_default()).is_some());

        let has_changed = state.end != saved.end || head.details.replication != saved_replication;
        if has_changed || state.taken_at.0.saturating_sub(saved.taken_at.0) >= IDLE_SAVE_INTERVAL_MS {
            head.save(Some(state)).await?;
        }
        Ok(Next::Continue)
    }

    /// Returns when the backup has lost objects, which a full run copies again, or when one is due to read back a share.
    async fn upkeep_repeatedly(&self, head: &Mutex<Head>) {
        loop {
            match self.upkeep(head).await {
                Ok(Next::Continue) => {}
                Ok(Next::FullRun) => {
                    (self.report)(Followed::Failed(self.unrestorable("it has lost objects")));
                    return;
                }
                Err(error) => (self.report)(Followed::Failed(error)),
            }
            sleep(if self.lacks_key.get() { KEY_RECHECK_INTERVAL } else { UPKEEP_INTERVAL }).await;
            if self.is_read_back_due() {
                return;
            }
        }
    }

    /// A full run is needed if the backup has lost objects of its latest state.
    async fn upkeep(&self, head: &Mutex<Head>) -> Result<Next> {
        let source = Timeline::open_unchecked(self.source.clone(), &Progress::default()).await?;
        let backup = {
            let mut head = head.lock().await;
            head.adopt_identity(&source)?;
            head.timeline(&source.progress)
        };

        let mut copier = Copier::listing(&source, backup.log.bucket().clone()).await?;
        self.check_keys().await?;
        if !copier.has_latest_state(&backup).await? {
            return Ok(Next::FullRun);
        }

        // A full target fails the merge, and needs the expiry all the more.
        let merged = upkeep::merge_chunks(&mut copier, &backup).await;
        // `upkeep::run` also copies lost objects again, and a newer snapshot if one is due.
        if let Some(first) = upkeep::run(&mut copier, head).await? {
            (self.report)(Followed::Expired(first));
        }
        merged?;
        if copier.repaired {
            (self.report)(Followed::Failed(Error::unusable(self.target.describe(), Copied::REPAIRED_WARNING)));
        }
        Ok(Next::Continue)
    }

    /// The passes read back with keys in memory, which a restore will not have.
    async fn check_keys(&self) -> Result<()> {
        let Some(keyring) = self.source.keyring() else { return Ok(()) };
        match keyring.check_copies(&*self.target).await {
            Ok(()) => {
                self.lacks_key.set(false);
                Ok(())
            }
            Err(error) if error.is_retryable() => Err(error.into()),
            Err(error) => {
                self.lacks_key.set(true);
                let reason = format!("the backup is no longer restorable with these wrapping keys: {}", error.reason);
                Err(Error::unusable(self.target.describe(), reason))
            }
        }
    }
}

/// `None` if the source's log has a gap after chunk `end`, or ends before it.
async fn objects_after(source: &Timeline, end: ChunkSeq) -> Result<Option<Vec<Source>>> {
    // A cluster never deletes its newest chunk, so an empty listing means that the log is lost.
    let listing = source.finished(source.log.list_chunks(ChunkSeq(end.0.saturating_sub(1))).await?);
    let source_end = source.backup.as_ref().map_or(listing.end(), |backup| backup.end.seq);
    if source_end < end {
        return Ok(None);
    }

    let chunks_reach_end = listing.end().max(end) == source_end;
    if chunks_reach_end && let Ok(objects) = listing.plan(end, &HashSet::new()) {
        return Ok(Some(objects));
    }

    // The missing chunks may have been merged into segments.
    let listing = source.finished(source.log.list(end).await?);
    if listing.end() < source_end {
        return Ok(None);
    }
    Ok(listing.plan(end, &HashSet::new()).ok())
}
