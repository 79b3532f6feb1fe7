//! Checks the restore path: the newest snapshot and the log after it.
//!
//! Three listings and one manifest read find every missing object. Contents are scrubbed within a budget, and each
//! check resumes where the previous one stopped. Older snapshots and the log that the newest one covers are not scrubbed;
//! their listings only determine how far back a restore can go.

use super::allowance::Allowance;
use super::history::{History, HistoryStart, manifest_index};
use crate::control::manifest::SnapshotManifest;
use crate::format::LogPoint;
use crate::log::{LogListing, ObjectLog};
use crate::read::ReadError;
use crate::snapshot::check::check_part_sizes;
use crate::snapshot::load::{Check, load_bytes_max, read_parts, read_snapshot_manifest};
use crate::snapshot::restore::listed_after;
use futures::StreamExt;
use netsy_api::ids::{ChunkSeq, Position};
use netsy_objects::layout;
use netsy_objects::retry::list_all;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Passes that may each fail differently before a check is inconclusive.
const PASSES_MAX: usize = 8;

/// How much content one check reads. Applies to the snapshot and to the log separately.
#[derive(Clone, Copy, Debug)]
pub struct ScrubBudget {
    /// Objects to read.
    pub objects: usize,
    /// Stored bytes to read; the last object may exceed it.
    pub bytes: u64,
    /// Time to read for.
    pub time: Duration,
    /// Whether [`READ_BACK_BYTES_PER_MONTH`](super::READ_BACK_BYTES_PER_MONTH) applies as well.
    pub is_rationed: bool,
}

impl ScrubBudget {
    /// Returns whether an object of this size may be read, and pays for it in advance: a read that times out is billed too.
    fn spend(&mut self, bytes: u64, allowance: &mut Allowance) -> bool {
        let is_exhausted = self.objects == 0 || self.bytes == 0;
        let exceeds_allowance = self.is_rationed && !allowance.covers(bytes);
        if is_exhausted || exceeds_allowance {
            return false;
        }

        self.objects -= 1;
        self.bytes = self.bytes.saturating_sub(bytes);
        allowance.spend(bytes);
        true
    }
}

/// The result of a check.
#[derive(Clone, Debug)]
pub enum Verdict {
    /// No object is missing, and all content that was read is valid.
    Intact {
        /// Whether the budget covered all content.
        fully_read: bool,
    },
    /// An object is missing or damaged.
    Damaged(ReadError),
    /// Object storage failed, or kept changing during the check.
    Inconclusive(ReadError),
}

/// Checks the restore path repeatedly. Its cursors never pass a damaged object, so every check reports the damage
/// until the object is valid again or no longer needed.
#[derive(Debug, Default)]
pub struct Verifier {
    /// The last row of the part scrubbed last. Positions stay meaningful from one snapshot to the next.
    part_cursor: Option<Position>,
    /// Where the parts are read from while there is no cursor, as a fraction of their number.
    first_part: f64,
    /// The end of the log object scrubbed last.
    log_cursor: Option<LogPoint>,
    history: History,
    log_allowance: Allowance,
    part_allowance: Allowance,
    /// A pass has found a fault, and none has succeeded since. The object must be read again, whatever the allowance.
    suspects_damage: bool,
}

impl Verifier {
    /// Begins at a random part, so that a Primary that restarts more often than a round takes still reaches every part.
    pub fn at_random_part() -> Self {
        Self { first_part: netsy_runtime::jitter(), ..Self::default() }
    }

    /// The oldest restorable state. `None` before the first check, and while the bucket is damaged.
    pub fn history_start(&self) -> Option<HistoryStart> {
        self.history.start()
    }

    /// Checks that the bucket holds everything up to `tail`, a point that was uploaded before this call.
    pub async fn check(&mut self, log: &ObjectLog, tail: LogPoint, budget: ScrubBudget) -> Verdict {
        self.log_allowance.accrue(Instant::now());
        self.part_allowance.accrue(Instant::now());

        let mut seen = HashSet::new();
        loop {
            let is_rationed = budget.is_rationed && !self.suspects_damage;
            let passed = self.pass(log, tail, ScrubBudget { is_rationed, ..budget }).await;
            if !matches!(passed, Err(ReadError::Store(_))) {
                self.suspects_damage = passed.is_err();
            }

            match passed {
                Ok(fully_read) => return Verdict::Intact { fully_read },
                Err(error @ ReadError::Store(_)) => return Verdict::Inconclusive(error),
                // Garbage collection can delete an object between two requests, but the next pass then lists its
                // replacement. Only an error that repeats is damage.
                Err(error) if !seen.insert(error.to_string()) => {
                    self.history.invalidate();
                    return Verdict::Damaged(error);
                }
                Err(error) if seen.len() >= PASSES_MAX => return Verdict::Inconclusive(error),
                Err(error) => tracing::debug!(%error, "repeating the bucket check"),
            }
        }
    }

    async fn pass(&mut self, log: &ObjectLog, tail: LogPoint, budget: ScrubBudget) -> Result<bool, ReadError> {
        let listed = list_all(&**log.bucket(), layout::SNAPSHOTS, None).await?;
        let sizes: HashMap<&str, u64> = listed.iter().map(|object| (object.key.as_str(), object.size)).collect();
        let snapshot = newest_manifest(log, &sizes).await?;
        let start = snapshot.as_ref().map_or(LogPoint::START, |manifest| manifest.covers());
        check_position(&layout::snapshot_manifest(start.last_index), start, tail)?;
        let whole_log = self.history.is_due(&sizes);
        let listing = log.list(if whole_log { ChunkSeq(0) } else { listed_after(start.seq) }).await?;
        // A log that lost its newest chunks has no gap: only the caller knows where it should end.
        let end = tail.seq.max(start.seq);
        if listing.end() < end {
            return Err(ReadError::Missing { key: layout::chunk(end) });
        }
        listing.plan(start.seq, &HashSet::new())?;
        if whole_log {
            self.history.update(log, &listing, &sizes, snapshot.as_ref()).await;
        }
        let scrub = self.scrub_log(log, &listing, start, tail, budget);
        let mut fully_read = timeout(budget.time, scrub).await.unwrap_or(Ok(false))?;
        if let Some(manifest) = snapshot {
            fully_read &= timeout(budget.time, self.scrub_parts(log, manifest, budget)).await.unwrap_or(Ok(false))?;
        }
        Ok(fully_read)
    }

    /// Reads from the cursor to the end of the log, then from `start`. Returns whether the budget sufficed.
    async fn scrub_log(
        &mut self,
        log: &ObjectLog,
        listing: &LogListing,
        start: LogPoint,
        tail: LogPoint,
        mut budget: ScrubBudget,
    ) -> Result<bool, ReadError> {
        let resume = self.log_cursor.filter(|cursor| cursor.seq > start.seq);
        for mut point in resume.into_iter().chain([start]) {
            let plan = listing.plan(point.seq, &HashSet::new())?;
            let sources: Vec<_> = plan
                .iter()
                .copied()
                .take_while(|source| budget.spend(source.bytes(), &mut self.log_allowance))
                .collect();
            let reaches_end = sources.len() == plan.len();

            let mut pieces = log.read(sources);
            while let Some(piece) = pieces.next().await {
                let piece = piece?;
                point.follow(&piece)?;
                // Compares with `tail` only if the piece ends at `tail`'s chunk.
                check_position(&piece.key, point, tail)?;
                self.log_cursor = Some(point);
            }

            if !reaches_end {
                return Ok(false);
            }
            self.log_cursor = None;
        }
        Ok(true)
    }

    /// Reads parts from the cursor on, wrapping around. Returns whether the budget sufficed.
    async fn scrub_parts(
        &mut self,
        log: &ObjectLog,
        manifest: Arc<SnapshotManifest>,
        mut budget: ScrubBudget,
    ) -> Result<bool, ReadError> {
        let all = &manifest.parts;
        let first = match self.part_cursor {
            Some(cursor) => all.partition_point(|part| part.last_position <= cursor),
            None => (self.first_part * all.len() as f64) as usize,
        };
        let numbers: Vec<_> = (first..all.len())
            .chain(0..first)
            .take_while(|&n| budget.spend(all[n].bytes, &mut self.part_allowance))
            .collect();
        let fully_read = numbers.len() == all.len();
        let mut parts = read_parts(log.bucket().clone(), manifest, numbers, Check::Sha256, load_bytes_max());
        while let Some(part) = parts.next().await {
            self.part_cursor = Some(part?.summary.last_position);
        }
        Ok(fully_read)
    }
}

/// Reads the newest snapshot's manifest and checks that all its parts are listed.
async fn newest_manifest(
    log: &ObjectLog,
    sizes: &HashMap<&str, u64>,
) -> Result<Option<Arc<SnapshotManifest>>, ReadError> {
    let Some(index) = sizes.keys().filter_map(|key| manifest_index(key)).max() else { return Ok(None) };
    let manifest = read_snapshot_manifest(log.bucket(), log.cluster_id(), index).await?;
    check_part_sizes(&manifest, sizes)?;
    Ok(Some(Arc::new(manifest)))
}

/// An object that ends at the caller's newest chunk must end where that chunk did.
fn check_position(key: &str, found: LogPoint, tail: LogPoint) -> Result<(), ReadError> {
    if found.seq != tail.seq || found == tail {
        return Ok(());
    }
    let describe = |at: LogPoint| {
        format!(
            "entry {} (term {}, revision {}, next position {})",
            at.last_index, at.term, at.revision, at.next_position
        )
    };
    Err(ReadError::bad(key, format!("it ends at {}, expected {}", describe(found), describe(tail))))
}
