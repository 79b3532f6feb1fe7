//! Decides when a running node rehearses its restart, and reports the outcome as conditions.

use super::{NextStart, RehearsalFailure, Running, StartSettings, bucket, take_steps};
use crate::handle::Node;
use crate::host::blocking;
use crate::host::clock::unix_millis;
use crate::telemetry::conditions::{Kind, Occurrence};
use crate::telemetry::rehearsals::{Depth, Step};
use crate::upkeep::verdict::RestoreState;
use netsy_objects::Buckets;
use std::time::Duration;
use tokio::time::Instant;

/// The time between rehearsals while nobody requests the status.
const INTERVAL: Duration = Duration::from_secs(30);
/// The status port is unauthenticated: this pause bounds the work that its clients cause.
const PAUSE: Duration = Duration::from_secs(1);
/// Requests to the bucket cost money, so over time they are made at most this often.
const BUCKET_INTERVAL: Duration = Duration::from_secs(5);
/// How many rehearsals may include the bucket in quick succession, as during a rolling restart.
const BUCKET_BURST: u32 = 60;

/// Rehearses after each request for this node's report, and periodically. An idle node that has found nothing makes no
/// request to the bucket or to a key service. `peer_list` is `NETSY_PEERS`.
pub(crate) async fn run(node: Node, settings: StartSettings, buckets: Buckets, peer_list: Vec<String>) {
    let StartSettings { started, read_again } = settings;
    let running = Running { node, started, buckets, peer_list, access: Default::default(), urls: Default::default() };
    let rehearsals = &running.node.components.conditions.rehearsals;
    let mut limit = RateLimit { paid_until: Instant::now() };
    // They stand until the next rehearsal that includes the bucket.
    let mut bucket_obstacles = vec![];

    loop {
        // The first round finds out which URLs work, before anything changes.
        tokio::time::sleep(PAUSE).await;
        let began = Instant::now();

        let read = read_again.clone();
        let read =
            blocking(move || read.map(|read| read().map_err(|error| RehearsalFailure::private(Step::Settings, error))));
        let (next, mut obstacles) = match read.await.ok().flatten() {
            Some(Ok(next)) => (next, vec![]),
            Some(Err(obstacle)) => (running.started.clone(), vec![obstacle]),
            None => (running.started.clone(), vec![]),
        };

        let needs_bucket =
            rehearsals.is_bucket_wanted() || !bucket_obstacles.is_empty() || bucket::is_in_doubt(&next, &running).await;
        let depth = if needs_bucket && limit.take(began) { Depth::Bucket } else { Depth::Machine };
        rehearsals.begin(depth);
        obstacles.extend(take_steps(&next, depth, Some(&running)).await);

        if depth == Depth::Bucket {
            bucket_obstacles = obstacles.extract_if(.., |obstacle| obstacle.step.needs_bucket()).collect();
            if bucket_obstacles.is_empty() {
                refresh_verdict(&running.node);
            }
        }
        obstacles.extend(bucket_obstacles.iter().cloned());
        report(&running.node, &next, obstacles);
        rehearsals.record(depth, began);

        let _ = tokio::time::timeout(INTERVAL, rehearsals.requested.notified()).await;
    }
}

/// The bucket works now, so a verdict that says otherwise need not stand until the next periodic check.
fn refresh_verdict(Node { components: node }: &Node) {
    if node.driver.role().is_primary() && node.bucket_checker.verdict().state != RestoreState::Restorable {
        node.registry.store.guard.damaged.notify_one();
    }
}

fn report(Node { components: node }: &Node, next: &NextStart, obstacles: Vec<RehearsalFailure>) {
    let certificate = obstacles.iter().find(|obstacle| obstacle.step == Step::Certificates);
    node.driver.set_unusable_certificate(certificate.map(|obstacle| obstacle.error.clone()));

    let occurrences = obstacles.into_iter().map(|RehearsalFailure { step, error, is_private, blocks_restart }| {
        let shown = if is_private { "`condition_raised` in the node's log has the error" } else { &error };
        Occurrence {
            subject: step.name().to_owned(),
            message: format!("the rehearsal of a restart fails at the {}: {shown}", step.name()),
            blocks_restart_of: if blocks_restart { vec![node.config.node_id.clone()] } else { vec![] },
            private_error: is_private.then_some(error),
        }
    });
    node.conditions.set(Kind::RehearsalFailed, occurrences);

    let now = unix_millis().0 / 1000;
    let warnings = next.certificates().into_iter().flat_map(|files| files.warnings(now));
    let expiring = warnings.map(|warning| Occurrence::new(warning.path.display().to_string(), warning.message));
    node.conditions.set(Kind::CertificateExpiring, expiring);
}

/// Allows one use in each [`BUCKET_INTERVAL`], and [`BUCKET_BURST`] in advance.
struct RateLimit {
    paid_until: Instant,
}

impl RateLimit {
    fn take(&mut self, now: Instant) -> bool {
        let paid_until = self.paid_until.max(now) + BUCKET_INTERVAL;
        let is_allowed = paid_until <= now + BUCKET_INTERVAL * BUCKET_BURST;
        if is_allowed {
            self.paid_until = paid_until;
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_that_asks_every_second_gets_a_burst_and_then_one_rehearsal_in_five_seconds() {
        let start = Instant::now();
        let mut limit = RateLimit { paid_until: start };
        let mut allowed = |seconds: std::ops::Range<u64>| {
            seconds.filter(|second| limit.take(start + Duration::from_secs(*second))).count()
        };
        assert_eq!(allowed(0..60), 60);
        allowed(60..100);
        assert_eq!(allowed(100..1_100), 200);
    }
}
