//! What the checks last found, the verdict that follows from it, and the log lines for its changes.

use crate::telemetry::conditions::{Found, messages};
use crate::upkeep::check::{BucketChecker, BucketStatus, lost_commits};
use crate::upkeep::verdict::{self, Evidence, Restorability, RestoreState};
use netsy_bucket::verify::unwrap_check::KeyFaults;
use std::time::Duration;
use tokio::time::Instant;

#[derive(Default)]
pub(super) struct CheckResults {
    pub(super) status: BucketStatus,
    /// When this node last became the Primary.
    pub(super) elected_at: Option<Instant>,
    /// When the latest check of the objects that had a result in this term began.
    pub(super) objects_at: Option<Instant>,
    pub(super) is_inconclusive: bool,
    /// What is wrong with the manifest or a registration.
    pub(super) control: Option<String>,
    /// The last node has begun its check before it stops.
    pub(super) is_last_stop: bool,
    pub(super) keys: KeyFaults,
    /// When the check that found `keys` began.
    pub(super) keys_at: Option<Instant>,
    /// Damage for which `bucket_repaired` has not been logged yet.
    pub(super) awaited_repair: Option<String>,
    /// The problems in the last `bucket_not_restorable`, until `bucket_restorable`.
    logged_problems: Option<String>,
    /// The last `durability` line, if the program logs one.
    logged_durability: Option<String>,
}

impl BucketChecker {
    pub(crate) fn status(&self) -> BucketStatus {
        let verdict = self.verdict();
        let results = self.checks.results.lock();
        let mut status = results.status.clone();
        status.failing_wrapping_keys = results.keys.failing.len();
        drop(results);
        status.lost_commit_reports = self.lost_commit_reports.lock().clone();
        if !self.driver.role().is_primary() || self.is_moving() {
            status.damage = None;
            status.conditions_ignored = None;
            status.history_start = None;
        }
        if !matches!(verdict.state, RestoreState::Restorable | RestoreState::Behind) {
            status.history_start = None;
        }
        status.verdict = verdict;
        status
    }

    /// This node's verdict. A replica knows only about its own keys and the manifest.
    pub(crate) fn verdict(&self) -> Restorability {
        self.with_evidence(|evidence| evidence.judge())
    }

    /// The problems of [`BucketStatus::problems`], with their kinds.
    pub(crate) fn problems(&self) -> Found {
        let mut found = self.with_evidence(|evidence| evidence.problems());
        found.extend(lost_commits(&self.lost_commit_reports.lock()));
        found
    }

    /// Calls `read` with the evidence that counts in this node's role.
    fn with_evidence<T>(&self, read: impl FnOnce(Evidence<'_>) -> T) -> T {
        let mismatch = self.mismatch();
        let Some(primary) = self.driver.role().primary() else {
            let results = self.checks.results.lock();
            let node = self.config.node_id.as_str();
            let control = mismatch.as_deref();
            let is_moving = self.is_moving();
            return read(Evidence { node, control, is_moving, keys: Some(&results.keys), ..Evidence::default() });
        };

        let backlog = primary.uploads.backlog(self.local.uploaded().last_index);
        let upload_delay = backlog.age.saturating_sub(self.config.chunk_age);
        let results = self.checks.results.lock();
        read(Evidence { upload_delay, ..self.evidence(&results, mismatch.as_deref()) })
    }

    /// What the checks found that would make a restore or a restart fail, whatever this node's role.
    pub(super) fn obstacles(&self) -> Vec<String> {
        let mismatch = self.mismatch();
        let results = self.checks.results.lock();
        messages(self.evidence(&results, mismatch.as_deref()).obstacles())
    }

    /// No check runs during a mismatch (R19), so earlier results say nothing.
    fn mismatch(&self) -> Option<String> {
        self.snapshotter.registry.store.guard.problem()
    }

    fn is_moving(&self) -> bool {
        self.snapshotter.registry.store.guard.mismatch().is_some_and(|mismatch| mismatch.is_move())
    }

    fn evidence<'a>(&'a self, results: &'a CheckResults, mismatch: Option<&'a str>) -> Evidence<'a> {
        let encrypts = self.snapshotter.registry.store.keyring.current().is_some();
        // `None` is less than any time.
        let oldest = if encrypts { results.objects_at.min(results.keys_at) } else { results.objects_at };
        // The faults of a bucket that the cluster has left no longer matter.
        let is_moving = self.is_moving();
        let damage = if is_moving { None } else { results.status.damage.as_deref() };
        let conditions_ignored = if is_moving { None } else { results.status.conditions_ignored.as_deref() };
        Evidence {
            node: self.config.node_id.as_str(),
            damage,
            control: mismatch.or(results.control.as_deref()),
            is_moving,
            conditions_ignored,
            keys: Some(&results.keys),
            age: oldest.map(|at| at.elapsed()),
            in_office: results.elected_at.map_or(Duration::ZERO, |at| at.elapsed()),
            is_inconclusive: results.is_inconclusive,
            upload_delay: Duration::ZERO,
        }
    }

    /// What an acknowledged write survives under this verdict; `None` if the manifest is not known yet.
    pub(crate) fn durability(&self, state: RestoreState) -> Option<String> {
        let manifest = self.snapshotter.registry.manifest()?;
        let bucket = self.object_log.bucket().describe();
        let is_primary = self.driver.role().is_primary();
        Some(verdict::durability(&manifest, &bucket, &self.config.data_dir, self.config.chunk_age, state, is_primary))
    }

    /// Returns the `durability` line for the caller to log. [`log_changes`](Self::log_changes) logs the later ones.
    pub(crate) fn first_durability(&self) -> String {
        let line = self.durability(self.verdict().state).unwrap_or_default();
        self.checks.results.lock().logged_durability = Some(line.clone());
        line
    }

    /// The bucket has lost objects, so what earlier checks found no longer holds.
    pub(crate) fn forget_checks(&self) {
        self.checks.results.lock().objects_at = None;
    }

    /// Logs how the verdict has changed since the last call. Does no I/O.
    pub(crate) fn log_changes(&self) {
        let verdict = self.verdict();
        let durability = self.durability(verdict.state);
        let mut results = self.checks.results.lock();

        if verdict.state.needs_disks() && self.driver.role().is_primary() {
            let problems = verdict.problems.join("; ");
            if results.logged_problems.as_ref() != Some(&problems) {
                tracing::warn!(
                    event = "bucket_not_restorable",
                    state = verdict.state.name(),
                    %problems,
                    "a new node may be unable to restore the current state"
                );
                results.logged_problems = Some(problems);
            }
        }

        // A check may have found damage since the verdict was taken.
        if verdict.state == RestoreState::Restorable && results.status.damage.is_none() {
            if let Some(damage) = results.awaited_repair.take() {
                results.status.repairs += 1;
                tracing::info!(event = "bucket_repaired", %damage, "the bucket is restorable again");
            }
            if results.logged_problems.take().is_some() {
                tracing::info!(event = "bucket_restorable", "a new node could restore the current state again");
            }
        }

        if let (Some(logged), Some(line)) = (&mut results.logged_durability, durability)
            && *logged != line
        {
            tracing::info!(event = "durability", "durability: {}", line);
            *logged = line;
        }
    }
}
