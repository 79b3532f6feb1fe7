//! The Primary's check that the bucket can be restored from. Only the Primary knows where the object log must end.

use crate::apply::AppliedState;
use crate::config::NodeConfig;
use crate::driver::Driver;
use crate::host::report_files::ReportNames;
use crate::log::LocalLog;
use crate::propose::Proposer;
use crate::telemetry::conditions::{Found, Kind, Occurrence, messages};
use crate::telemetry::metrics::Metrics;
use crate::upkeep::Snapshotter;
use crate::upkeep::results::CheckResults;
use crate::upkeep::verdict::Restorability;
use crate::write::primary::Primary;
use netsy_bucket::log::ObjectLog;
use netsy_bucket::read::ReadError;
use netsy_bucket::snapshot::list_snapshots;
use netsy_bucket::verify::unwrap_check::{Tried, UnwrapCheck};
use netsy_bucket::verify::{HistoryStart, ScrubBudget, Verdict, Verifier};
use netsy_objects::BucketError;
use netsy_objects::probe::ConditionCheck;
use netsy_runtime::hold;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// The interval starts short, because nothing checked the bucket while there was no Primary, and then doubles.
pub(super) const INTERVAL_MIN: Duration = Duration::from_secs(5);
pub const INTERVAL_MAX: Duration = Duration::from_secs(60);
const PERIODIC_BUDGET: ScrubBudget =
    ScrubBudget { objects: 32, bytes: 4 << 20, time: Duration::from_secs(60), is_rationed: true };
/// For a cluster that has uploaded nothing since the last check. Its listings still find every missing object.
const IDLE_BUDGET: ScrubBudget = ScrubBudget { objects: 2, ..PERIODIC_BUDGET };
/// An idle cluster tests the store's write conditions in one check of this many, because that costs PUTs.
const IDLE_CHECKS_PER_CONDITION_CHECK: u32 = 10;
/// Repairs per check. One can be overtaken by a replica's snapshot that reuses the damaged part.
const REPAIRS_MAX: usize = 3;

/// What a node knows about damage to the bucket and about lost commits.
#[derive(Clone, Debug, Default)]
pub struct BucketStatus {
    /// The missing or damaged object that is not repaired yet. Only the Primary reports it.
    pub damage: Option<String>,
    /// The fault and its remedy, while the store ignores write conditions. Only the Primary reports it.
    pub conditions_ignored: Option<String>,
    /// The oldest restorable state. Only the Primary reports it, while its checks pass.
    pub history_start: Option<HistoryStart>,
    /// Bucket checks that found no damage.
    pub checks_intact: u64,
    /// Bucket checks that found damage.
    pub checks_damaged: u64,
    /// Bucket checks that could not be completed.
    pub checks_failed: u64,
    /// Times that damage was found and the bucket became restorable again.
    pub repairs: u64,
    /// File names of the lost-commit reports in the data directory.
    pub lost_commit_reports: Vec<String>,
    /// This node's verdict. A replica's covers only its own keys.
    pub verdict: Restorability,
    /// This node's wrapping keys that did not unwrap the current data key.
    pub failing_wrapping_keys: usize,
}

impl BucketStatus {
    /// One sentence for each problem that needs an operator's attention.
    pub fn problems(&self) -> Vec<String> {
        let lost = messages(lost_commits(&self.lost_commit_reports));
        self.verdict.problems.iter().cloned().chain(lost).collect()
    }
}

/// An occurrence for each of these report files.
pub(super) fn lost_commits(reports: &[String]) -> Found {
    let mut found = Vec::new();
    for name in reports {
        let message = format!(
            "the cluster lost committed writes, and this node quarantined its copy: read {name} in its data \
             directory, then delete that file"
        );
        found.push((Kind::CommitsLost, Occurrence::new(name, message)));
    }
    found
}

pub(crate) struct BucketChecker {
    pub(crate) config: Arc<NodeConfig>,
    pub(crate) state: Arc<AppliedState>,
    pub(crate) local: Arc<LocalLog>,
    pub(crate) object_log: ObjectLog,
    pub(crate) driver: Arc<Driver>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) snapshotter: Arc<Snapshotter>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) lost_commit_reports: ReportNames,
    pub(crate) checks: CheckState,
}

#[derive(Default)]
pub(crate) struct CheckState {
    pub(super) results: Mutex<CheckResults>,
    /// Locked for a whole check and its repair.
    verifier: tokio::sync::Mutex<Option<Verifier>>,
    conditions: tokio::sync::Mutex<ConditionCheck>,
    /// This node could not write the first snapshot of a move's destination, so the lack of it is a fault.
    pub(super) has_first_snapshot_failed: AtomicBool,
}

impl BucketChecker {
    /// Checks the bucket periodically until the term of `primary` ends.
    pub(crate) async fn run(&self, primary: &Primary) {
        let checks = async {
            self.begin_term();
            let mut interval = INTERVAL_MIN;
            let mut last_checked_end = None;
            let mut checks_since_conditions_verified = 0;
            loop {
                let damaged = self.snapshotter.registry.store.guard.damaged.notified();
                let trigger = hold::round("bucket-check", tokio::time::timeout(interval, damaged)).await;
                let is_damage_suspected = matches!(trigger, Some(Ok(())));
                if is_damage_suspected {
                    // If this check cannot complete, the next one follows soon.
                    interval = INTERVAL_MIN;
                }
                let uploaded = Some(self.local.uploaded());
                let has_new_chunks = std::mem::replace(&mut last_checked_end, uploaded) != uploaded;
                let is_idle = !has_new_chunks && interval == INTERVAL_MAX;
                interval = (interval * 2).min(INTERVAL_MAX);

                // A Primary that the manifest names has just read the control objects, for its start or its election.
                let is_in_manifest =
                    self.snapshotter.registry.manifest().is_some_and(|known| known.term == primary.term);
                let with_control = interval == INTERVAL_MAX || !is_in_manifest;
                let budget = if is_idle { IDLE_BUDGET } else { PERIODIC_BUDGET };
                let verdict = self.check_and_repair(budget, with_control).await;
                let mut passed = matches!(verdict, Verdict::Intact { .. });

                checks_since_conditions_verified += 1;
                let are_conditions_due =
                    !is_idle || checks_since_conditions_verified >= IDLE_CHECKS_PER_CONDITION_CHECK;
                if are_conditions_due && !matches!(verdict, Verdict::Inconclusive(_)) {
                    let conditions_hold = self.check_conditions().await;
                    // After a failure, the next check repeats it.
                    checks_since_conditions_verified =
                        if conditions_hold { 0 } else { IDLE_CHECKS_PER_CONDITION_CHECK };
                    passed &= conditions_hold;
                }
                if !passed {
                    self.metrics.background_failures.fetch_add(1, Ordering::Relaxed);
                }
            }
        };
        tokio::select! {
            biased;

            () = primary.ended() => {}
            () = checks => {}
        }
    }

    /// A pass in an earlier term may be days old.
    fn begin_term(&self) {
        let mut results = self.checks.results.lock();
        results.elected_at = Some(Instant::now());
        results.objects_at = None;
        results.status.history_start = None;
        results.status.conditions_ignored = None;
    }

    /// Returns whether the store was seen to enforce a create-only write. Enabling versioning ends that on Ceph.
    pub(super) async fn check_conditions(&self) -> bool {
        let outcome = self.checks.conditions.lock().await.run(&**self.object_log.bucket()).await;
        let mut results = self.checks.results.lock();
        let status = &mut results.status;
        match outcome {
            Ok(None) => {
                if status.conditions_ignored.take().is_some() {
                    tracing::info!(event = "bucket_conditions_enforced", "the store enforces write conditions again");
                }
                return true;
            }
            Ok(Some(occurrence)) => {
                if status.conditions_ignored.is_none() {
                    tracing::error!(event = "bucket_conditions_ignored", finding = %occurrence, "the store ignores write conditions");
                }
                status.conditions_ignored = Some(occurrence);
            }
            Err(error) => {
                status.checks_failed += 1;
                tracing::warn!(event = "bucket_check_failed", %error, "the bucket could not be checked");
            }
        }
        false
    }

    /// Checks the bucket and, on the Primary, repairs it. Returns the result of the last check of the data objects.
    /// Without `with_control`, it reads the control objects only to confirm a repair.
    pub(super) async fn check_and_repair(&self, budget: ScrubBudget, with_control: bool) -> Verdict {
        let mut verifier = self.checks.verifier.lock().await;
        let verifier = verifier.get_or_insert_with(Verifier::at_random_part);
        let mut verdict = self.check(verifier, budget, with_control).await;
        for _ in 0..REPAIRS_MAX {
            if !matches!(verdict, Verdict::Damaged(_)) || !self.driver.role().is_primary() {
                break;
            }
            self.repair_or_log().await;
            verdict = self.check(verifier, budget, with_control).await;
        }
        verdict
    }

    /// Looks for a move's first snapshot before the check does, so that its arrival meanwhile is not taken for damage.
    async fn prepare_check(&self) -> Result<(), ReadError> {
        self.repair_data_keys().await?;

        let store = &self.snapshotter.registry.store;
        if store.awaits_snapshot() && !list_snapshots(&**self.object_log.bucket()).await?.is_empty() {
            store.observe_first_snapshot();
        }
        Ok(())
    }

    /// The check reads with the keys in memory, so it would not notice that the bucket has lost them.
    async fn repair_data_keys(&self) -> Result<(), BucketError> {
        let bucket = self.object_log.bucket();
        let Some(keyring) = bucket.keyring() else { return Ok(()) };
        for key in keyring.repair(&**bucket).await? {
            tracing::warn!(event = "data_key_restored", %key, "a data key was missing or damaged; wrote it again");
        }
        Ok(())
    }

    /// Whatever damaged the data may have hit the other objects too, so a repair counts only once they are checked.
    async fn check_other_objects(&self, with_control: bool) -> Result<(), BucketError> {
        let awaits_repair = self.checks.results.lock().awaited_repair.is_some();
        let has_control_fault = self.checks.results.lock().control.is_some();
        if with_control || awaits_repair || has_control_fault {
            self.check_control_objects().await?;
        }
        if awaits_repair {
            self.check_keys(&mut UnwrapCheck::default(), Tried::Any).await;
        }
        Ok(())
    }

    /// Checks the object log, and returns the verdict. First rewrites any data key that the bucket has lost.
    /// Even without `with_control`, an intact log leads to a check of the control objects if they had a fault or a
    /// repair is pending.
    async fn check(&self, verifier: &mut Verifier, budget: ScrubBudget, with_control: bool) -> Verdict {
        let began = Instant::now();
        let mut verdict = match self.prepare_check().await {
            Ok(()) => verifier.check(&self.object_log, self.local.uploaded(), budget).await,
            Err(error) => Verdict::Inconclusive(error),
        };
        if matches!(verdict, Verdict::Intact { .. })
            && let Err(error) = self.check_other_objects(with_control).await
        {
            verdict = Verdict::Inconclusive(error.into());
        }

        let store = &self.snapshotter.registry.store;
        if store.awaits_snapshot() && matches!(verdict, Verdict::Intact { .. }) {
            store.observe_first_snapshot();
        }

        // The destination of a move has lost nothing. The repair that follows writes its first snapshot.
        let has_failed = self.checks.has_first_snapshot_failed.load(Ordering::Relaxed);
        let is_being_filled = store.awaits_snapshot() && !has_failed;
        if is_being_filled && matches!(verdict, Verdict::Damaged(_)) {
            return verdict;
        }

        self.record(&verdict, began, verifier.history_start());
        self.log_changes();
        verdict
    }

    fn record(&self, verdict: &Verdict, began: Instant, history_start: Option<HistoryStart>) {
        let mut results = self.checks.results.lock();
        results.status.history_start = history_start;
        results.is_inconclusive = matches!(verdict, Verdict::Inconclusive(_));

        match verdict {
            Verdict::Intact { .. } => {
                results.status.checks_intact += 1;
                results.status.damage = None;
                results.objects_at = Some(began);
            }
            Verdict::Damaged(error) => {
                results.status.checks_damaged += 1;
                let damage = error.to_string();
                if results.status.damage.as_ref() != Some(&damage) {
                    tracing::error!(event = "bucket_damaged", %damage, "an object that a restore reads is missing or damaged");
                }
                results.awaited_repair = Some(damage.clone());
                results.status.damage = Some(damage);
                results.objects_at = Some(began);
            }
            Verdict::Inconclusive(error) => {
                results.status.checks_failed += 1;
                tracing::warn!(event = "bucket_check_failed", %error, "the bucket could not be checked");
            }
        }
    }
}
