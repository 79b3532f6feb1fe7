//! The Primary's check that the bucket can be restored from. Only the Primary knows where the object log must end.

use super::repair::repair_or_log;
use crate::node::Inner;
use crate::primary::Primary;
use netsy_objects::snapshot::{Auditor, ScrubBudget, Verdict};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The interval starts short, because nothing checked the bucket while there was no Primary, and then doubles.
const INTERVAL_MIN: Duration = Duration::from_secs(5);
const INTERVAL_MAX: Duration = Duration::from_secs(60);
const PERIODIC_BUDGET: ScrubBudget = ScrubBudget { objects: 32, bytes: 4 << 20, time: Duration::from_secs(60) };
/// Repairs per check. One can be overtaken by a replica's snapshot that reuses the damaged part.
const REPAIRS_MAX: usize = 3;

/// Checks the bucket periodically until the term of `primary` ends.
pub(crate) async fn run(node: Arc<Inner>, primary: Arc<Primary>) {
    let checks = async {
        // The result of an earlier term may be days old.
        node.driver.archive.status.lock().history_start = None;
        let mut interval = INTERVAL_MIN;
        loop {
            tokio::time::sleep(interval).await;
            interval = (interval * 2).min(INTERVAL_MAX);
            if !matches!(check_and_repair(&node, PERIODIC_BUDGET).await, Verdict::Intact { .. }) {
                node.metrics.background_failures.fetch_add(1, Ordering::Relaxed);
            }
        }
    };
    tokio::select! {
        biased;
        () = node.stopping() => {}
        () = primary.ended() => {}
        () = checks => {}
    }
}

/// Checks the bucket and, on the Primary, repairs it. Returns the verdict of the last check.
pub(super) async fn check_and_repair(node: &Arc<Inner>, budget: ScrubBudget) -> Verdict {
    let mut auditor = node.driver.archive.auditor.lock().await;
    let mut verdict = check(node, &mut auditor, budget).await;
    for _ in 0..REPAIRS_MAX {
        if !matches!(verdict, Verdict::Damaged(_)) || !node.leads() {
            break;
        }
        repair_or_log(node).await;
        verdict = check(node, &mut auditor, budget).await;
    }
    verdict
}

async fn check(node: &Inner, auditor: &mut Auditor, budget: ScrubBudget) -> Verdict {
    let verdict = auditor.check(&node.log, node.tail(), budget).await;
    let mut status = node.driver.archive.status.lock();
    status.history_start = auditor.history_start();
    match &verdict {
        Verdict::Intact { .. } => {
            status.checks_intact += 1;
            if let Some(damage) = status.damage.take() {
                status.repairs += 1;
                tracing::info!(event = "bucket_repaired", %damage, "the bucket is restorable again");
            }
        }
        Verdict::Damaged(error) => {
            status.checks_damaged += 1;
            let damage = error.to_string();
            if status.damage.as_ref() != Some(&damage) {
                tracing::error!(event = "bucket_damaged", %damage, "an object that a restore reads is missing or damaged");
            }
            status.damage = Some(damage);
        }
        Verdict::Inconclusive(error) => {
            status.checks_failed += 1;
            tracing::warn!(event = "bucket_check_failed", %error, "the bucket could not be checked");
        }
    }
    verdict
}
