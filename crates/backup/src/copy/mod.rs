//! Incremental backups.
//!
//! A backup holds the source's objects unchanged. Each run expires old points, reads back a share of the rest, and adds the
//! log since the last run. It reads that back too, and then moves the end in the backup's placeholder.

mod copier;
mod follow;
mod gap;
mod head;
mod plaintext;
mod repair;
mod retention;
mod upkeep;

pub use follow::{Followed, follow};
pub use repair::Verification;

use crate::error::{Error, Result};
use crate::point::{Gap, Moment, now};
use crate::retention::Retention;
use crate::timeline::{Base, Catalog, ReadPlan, Timeline, start_of};
use copier::Copier;
use head::Head;
use netsy_api::ids::{Revision, UnixMillis};
use netsy_bucket::control::placeholder::{BackupState, ClusterObject};
use netsy_bucket::encryption::KeyedBucket;
use netsy_bucket::format::LogPoint;
use netsy_bucket::read::ReadError;
use tokio::sync::Mutex;

/// What a run of [`backup`] added.
#[derive(Clone, Copy, Debug, Default)]
pub struct Copied {
    /// The number of objects.
    pub objects: usize,
    /// Their stored size.
    pub bytes: u64,
    /// The backup's latest revision.
    pub revision: Revision,
    /// The source's history began after the previous run's end. Only the run that met the gap has it.
    pub gap: Option<Gap>,
    /// The source's log has a gap, and the points before this revision were not copied.
    pub skipped_before: Option<Revision>,
    /// The source has unencrypted objects before this revision, whose points were not copied.
    pub plaintext_before: Option<Revision>,
    /// The backup had lost objects, and those that the source still has were copied again.
    pub repaired: bool,
}

impl Copied {
    /// What both a single run and a follower tell the operator after copying lost objects again.
    pub const REPAIRED_WARNING: &str = "the backup had lost objects, and those that the source still has were copied \
                                        again: check it for lifecycle rules, and run `netsy verify` on it";
}

/// What a run of [`backup`] did.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackedUp {
    /// What was added.
    pub copied: Copied,
    /// The backup's last entry.
    pub end: Moment,
    /// The backup holds every write that was acknowledged until then.
    pub complete_until: Option<UnixMillis>,
    /// See [`Timeline::unused_since`].
    pub source_unused_since: Option<UnixMillis>,
    /// The retention that the backup records.
    pub retention: Retention,
    /// The points before this one were deleted.
    pub expired_before: Option<Moment>,
    /// Damaged objects of the backup that were copied again.
    pub replaced_objects: usize,
    /// Damaged objects of the backup that the source no longer has.
    pub damaged_objects: usize,
}

/// Extends the backup in `target`, or starts one if that is empty. The first run copies all retained history. A
/// `retention` replaces the one that the backup records.
///
/// The caller must report [`Copied::describe_gap`] and [`Timeline::require_not_moved`].
pub async fn backup(
    source: &Timeline,
    target: KeyedBucket,
    retention: Option<Retention>,
    verification: Verification,
) -> Result<BackedUp> {
    let name = target.describe();
    run_once(source, target, retention, verification).await.map_err(|error| explain_failed_write(error, name))
}

/// A store's error does not say which of the two buckets it is from. Only the target is written to.
fn explain_failed_write(error: Error, target: String) -> Error {
    let is_write = |op| matches!(op, "create" | "swap");
    match error {
        Error::Read(ReadError::Store(error)) if is_write(error.op) => {
            Error::unusable(target, format_args!("{error}. If it is full, enlarge it or pass a shorter --retention"))
        }
        Error::AfterExpiry { error, first } => explain_failed_write(*error, target).after_expiry(Some(first)),
        other => other,
    }
}

async fn run_once(
    source: &Timeline,
    target: KeyedBucket,
    retention: Option<Retention>,
    verification: Verification,
) -> Result<BackedUp> {
    let mut head = Mutex::new(Head::claim(source, target, retention).await?);
    let expired_first = retention::expire_before_copy(&head, source, retention).await;
    let caught_up = catch_up(source, head.get_mut(), retention, verification).await;
    let (mut done, mut copier) = caught_up.map_err(|error| error.after_expiry(expired_first))?;
    // A bucket that its cluster has left may be older than the backup.
    if source.moved_to().is_none() {
        let name = head.get_mut().target().describe();
        // Copies lost objects again, and a newer snapshot if one is due. Then expires old points.
        let upkeep = upkeep::run(&mut copier, &head).await;
        done.expired_before = match (upkeep, done.copied.describe_gap()) {
            // No later run would report the gap.
            (Err(error), Some(gap)) => return Err(Error::unusable(name, format_args!("{gap}. Also: {error}"))),
            (upkeep, _) => upkeep?.or(expired_first),
        };
    }
    done.copied.objects = copier.objects;
    done.copied.bytes = copier.bytes;
    done.copied.repaired |= copier.repaired;
    Ok(done)
}

/// Only expires the points of the backup in `target`, for a store that is too full to pass its probe. Returns the backup's new
/// first point, if older ones were deleted.
pub async fn make_room(source: &Timeline, target: KeyedBucket, retention: Option<Retention>) -> Option<Moment> {
    // An empty prefix must not be claimed.
    ClusterObject::read(&*target).await.ok()??;
    let head = Head::claim(source, target, retention).await.ok()?;
    retention::expire_before_copy(&Mutex::new(head), source, retention).await
}

/// Brings the backup to the end of the source's log.
async fn catch_up<'a>(
    source: &'a Timeline,
    head: &mut Head,
    retention: Option<Retention>,
    verification: Verification,
) -> Result<(BackedUp, Copier<'a>)> {
    let mut copier = Copier::listing(source, head.target().clone()).await?;
    copier.source_seal = head.source_seal;
    // `Some` only if the cluster has left this source, and the backup already extends beyond the source's end.
    if let Some(done) = gap::fill(&mut copier, head).await? {
        return Ok((done, copier));
    }
    let mut run = Run { copier, head, done: BackedUp::default() };

    let backup = run.head.timeline(&source.progress);
    // `recover_from` succeeds only if another attempt may get further, so this loop and the next are retries.
    loop {
        match run.repair(&backup, verification).await {
            Err(Error::Read(error)) => run.copier.recover_from(error).await?,
            result => break result?,
        }
    }
    run.done.copied.repaired = run.head.state.is_some() && !run.copier.has_latest_state(&backup).await?;

    source.progress.begin("copying");
    if run.head.state.is_none() {
        // So that a backup of this backup has the same origin.
        run.copier.copy_first_seal().await?;
    }
    let state = loop {
        match run.extend().await {
            Err(Error::Read(error)) => run.copier.recover_from(error).await?,
            result => break result?,
        }
    };

    let Run { copier, head, mut done } = run;
    done.copied = Copied { objects: copier.objects, bytes: copier.bytes, revision: state.end.revision, ..done.copied };
    done.complete_until = Some(state.taken_at).filter(|time| time.0 > 0);
    done.source_unused_since = source.unused_since(done.end);
    done.retention = retention.unwrap_or(head.retention);
    head.retention = done.retention;
    head.save(Some(state)).await?;
    Ok((done, copier))
}

/// Advances the time until which the backup is complete, now that it has the source's log up to `end`.
fn vouch(state: &mut BackupState, source: &Timeline, end: Moment) {
    state.taken_at = state.taken_at.min(now()).max(source.vouches_until(end).unwrap_or_default());
}

struct Run<'a, 'b> {
    copier: Copier<'a>,
    head: &'b mut Head,
    done: BackedUp,
}

impl Run<'_, '_> {
    /// Copies and reads back what one listing of the source adds.
    async fn extend(&mut self) -> Result<BackupState> {
        self.done.copied.gap = None;
        let source = self.copier.source;
        let previous = self.head.state.clone();
        let previous = previous.as_ref();
        let catalog = source.catalog().await?;
        self.head.check_history(source, &catalog).await?;
        let (mut state, plan) = match previous.map(|previous| (previous, catalog.plan(previous.end.seq))) {
            Some((previous, plan)) if plan.gap.is_none() && !self.done.copied.repaired => (previous.clone(), plan),
            _ => self.begin_stretch(&catalog, previous).await?,
        };
        self.done.end = match self.copier.append(&mut state, plan.objects).await? {
            Some(end) => end,
            None => source.end_of(&catalog).await?.at,
        };
        vouch(&mut state, source, self.done.end);
        Ok(state)
    }

    /// Starts from the oldest base that leads to the end of the log.
    async fn begin_stretch(
        &mut self,
        catalog: &Catalog,
        previous: Option<&BackupState>,
    ) -> Result<(BackupState, ReadPlan)> {
        let source = self.copier.source;
        let mut plans = catalog.bases.iter().map(|base: &Base| (base, catalog.plan(start_of(base).seq)));
        let has_plaintext = !source.left_out.lock().is_empty();
        let Some((base, plan)) = plans.find(|(_, plan)| plan.gap.is_none()) else {
            if has_plaintext {
                return Err(plaintext::no_encrypted_snapshot(source));
            }
            let newest = catalog.bases.last().map_or(LogPoint::START, start_of);
            return Err(match catalog.plan(newest.seq).gap {
                Some(gap) => gap.into(),
                None => Error::unusable(source.name(), "its cluster has not uploaded anything yet: try again"),
            });
        };

        let start = start_of(base);
        let end_before_gap = previous.map(|previous| previous.end).filter(|end| end.seq < start.seq);
        if end_before_gap.is_some_and(|end| start.last_index < end.last_index) {
            return Err(self.head.other_history(source));
        }

        if let Some(snapshot) = base {
            self.copier.copy_snapshot(snapshot).await?;
        }

        self.done.copied.gap = end_before_gap.and_then(|end| Gap::between(end.revision, start.revision));
        if has_plaintext && base.is_some() {
            self.done.copied.plaintext_before = Some(start.revision);
        } else {
            let skips_points = previous.is_none() && catalog.bases.first() != Some(base);
            self.done.copied.skipped_before = skips_points.then_some(start.revision);
        }

        let mut stretches = previous.map(|previous| previous.stretches.clone()).unwrap_or_default();
        stretches.push((start.seq, start.seq));
        Ok((BackupState { end: start, end_checksum: None, taken_at: UnixMillis(0), stretches, log_bytes: 0 }, plan))
    }
}
