//! Whether this cluster could take every write that etcd takes, and keep it.

use super::error::{MigrationError, refuse};
use crate::{Service, cluster_status};
use netsy_api::operator::UsageRequest;
use netsy_api::printable;
use netsy_node::{Depth, Node, RestoreState};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A new Primary begins its first check of the bucket after five seconds.
const VERDICT_WAIT_MAX: Duration = Duration::from_secs(20);
const VERDICT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A rehearsal may dial for five seconds in each direction.
const RESTART_CHECK_WAIT_MAX: Duration = Duration::from_secs(15);

pub(super) async fn check(service: &Service) -> Result<(), MigrationError> {
    let node = service.node();
    let requested = Instant::now();

    // These come first, because their errors name the remedy for a migration.
    check_nodes(node).await?;
    check_limits(node).await?;
    check_bucket(node).await?;

    check_conditions(service, requested).await
}

/// Refuses the conditions that fail `netsy status --check`. Only rehearsals that began after the cutover was
/// `requested` count, and each request for the status makes the nodes begin another one.
async fn check_conditions(service: &Service, requested: Instant) -> Result<(), MigrationError> {
    let began = Instant::now();
    let status = loop {
        let age_max = requested.elapsed();
        let status = cluster_status::of(service, Depth::Bucket).await;
        let unchecked = status.without_recent_restart_check(age_max).first().map(|node| node.name.clone());
        let Some(name) = unchecked else { break status };

        if began.elapsed() >= RESTART_CHECK_WAIT_MAX {
            return refuse(format!(
                "the rehearsal of a restart has no recent result on netsy's node {name}: see `netsy status --check`"
            ));
        }
        sleep(VERDICT_POLL_INTERVAL).await;
    };

    let Some(problem) = status.conditions.iter().find(|condition| condition.is_problem()) else { return Ok(()) };
    let report = format!("netsy's node {} reports: {}", problem.node, problem.sentence());
    refuse(format!("{}: see `netsy status --check`", printable::line(&report)))
}

async fn check_nodes(node: &Node) -> Result<(), MigrationError> {
    let status = node.status();
    if let Some(why) = status.unready {
        return Err(MigrationError::Refused(why));
    }
    if !status.alarms.is_empty() {
        return refuse("netsy has an alarm: see `netsy status`");
    }
    super::preflight::check_quota(node, "the copy", status.db_size_in_use)?;
    match node.health_of_nodes(Depth::Machine).await.into_iter().find_map(|(name, health)| Some((name, health.unfit?)))
    {
        Some((name, why)) => refuse(format!("netsy's node {name} is not healthy ({why}): see `netsy status`")),
        None => Ok(()),
    }
}

/// The copy was exempt from them.
async fn check_limits(node: &Node) -> Result<(), MigrationError> {
    if let Some(usage) = node.quota_usage().iter().find(|usage| usage.bytes > usage.quota.bytes_max) {
        return refuse(format!(
            "a prefix {:?} holds {} bytes, and its quota is {}: raise limits.prefix_bytes_max",
            usage.quota.pattern, usage.bytes, usage.quota.bytes_max
        ));
    }
    let usage = node.usage(&UsageRequest::default()).await.or_else(|why| refuse(why.to_string()))?;
    let limit = node.config().request_bytes_max as u64;
    match usage.largest_keys.iter().find(|largest| largest.live_bytes > limit) {
        Some(largest) => refuse(format!(
            "a key holds {} bytes (see `netsy usage`), and netsy refuses writes above {limit}: raise \
             limits.request_bytes_max or --max-request-bytes",
            largest.live_bytes
        )),
        None => Ok(()),
    }
}

async fn check_bucket(node: &Node) -> Result<(), MigrationError> {
    let began = Instant::now();
    let unusable = |why| refuse(format!("netsy cannot use its bucket ({why}): see `netsy config check --live`"));
    loop {
        if let Some(fault) = node.bucket_fault() {
            return unusable(fault);
        }
        let verdict = node.restorability().await;
        match verdict.state {
            RestoreState::Restorable => return node.test_bucket().await.or_else(|error| unusable(error.to_string())),
            RestoreState::Unknown if began.elapsed() < VERDICT_WAIT_MAX => sleep(VERDICT_POLL_INTERVAL).await,
            RestoreState::Unknown => return refuse("netsy's bucket has not been checked: see `netsy status --check`"),
            _ => return refuse(format!("netsy's bucket is not restorable: {}", verdict.problems.join("; "))),
        }
    }
}
