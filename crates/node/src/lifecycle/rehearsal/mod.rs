//! Decides when a running node [prepares](super::prepare) its own restart, and reports the outcome as conditions.
//!
//! Open files, loaded certificates and established connections hide what a start needs, so no health signal can replace this.
//! The node also confirms what a start takes for granted: that its executable exists, and that clients ([`urls`]) and
//! [`peers`] could reach the next process.

mod peers;
mod urls;

pub(crate) use peers::dial_back;

use super::prepare::{self, NextStart, Predecessor, Running, StepFailure, bucket};
use crate::handle::Node;
use crate::host::blocking;
use crate::host::clock::unix_millis;
use crate::telemetry::conditions::{Kind, Occurrence};
use crate::telemetry::rehearsals::{Depth, Step};
use crate::upkeep::verdict::RestoreState;
use netsy_objects::Buckets;
use std::path::PathBuf;
use std::sync::Arc;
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

/// Reads and validates a node's settings as its next start would. Blocks.
pub type SettingsReader = Arc<dyn Fn() -> Result<NextStart, Box<dyn std::error::Error + Send + Sync>> + Send + Sync>;

/// What a node needs to rehearse its restart.
#[derive(Clone, Default)]
pub struct StartSettings {
    pub started: NextStart,
    /// `None` if the settings come from no file that can be read again.
    pub read_again: Option<SettingsReader>,
    /// The path by which the process was started. `None` in a program that embeds the node.
    pub executable: Option<PathBuf>,
}

struct Rehearser {
    running: Arc<Running>,
    read_again: Option<SettingsReader>,
    executable: Option<PathBuf>,
    /// `NETSY_PEERS`.
    peer_list: Vec<String>,
    urls: urls::History,
    limit: RateLimit,
    /// It stands until the next rehearsal that includes the bucket.
    bucket_failure: Option<StepFailure>,
}

/// Rehearses after each request for this node's report, and periodically. An idle node that has found nothing makes no
/// request to the bucket or to a key service. `peer_list` is `NETSY_PEERS`.
pub(crate) async fn run(node: Node, settings: StartSettings, buckets: Buckets, peer_list: Vec<String>) {
    let StartSettings { started, read_again, executable } = settings;
    let mut rehearser = Rehearser {
        running: Arc::new(Running { node: node.clone(), started, buckets, access: Default::default() }),
        read_again,
        executable,
        peer_list,
        urls: urls::History::default(),
        limit: RateLimit { paid_until: Instant::now() },
        bucket_failure: None,
    };

    loop {
        // The first round finds out which URLs work, before anything changes.
        tokio::time::sleep(PAUSE).await;
        rehearser.rehearse().await;
        let _ = tokio::time::timeout(INTERVAL, node.components.conditions.rehearsals.requested.notified()).await;
    }
}

impl Rehearser {
    /// Tests whether a restart would succeed, and reports the failures as conditions. The bucket is tested only on
    /// request, after a failure or when in doubt, under a rate limit. Its last failure stands until the next such test.
    async fn rehearse(&mut self) {
        let began = Instant::now();
        let running = self.running.clone();
        let node = &running.node;
        let rehearsals = &node.components.conditions.rehearsals;

        let mut failures = vec![];
        let next = self.read_settings().await.unwrap_or_else(|failure| {
            failures.push(failure);
            running.started.clone()
        });
        let depth = self.choose_depth(&next, began).await;
        rehearsals.begin(depth);

        // This comes first, because it reloads the certificates with which the new connections are made.
        failures.extend(prepare::check_machine(&next, Predecessor::Running(running.clone()), depth).await);
        failures.extend(self.check_executable().await.err());
        // A start during an outage needs this file, which only a change of the cluster would write again.
        node.components.cache.forget_if_lost().await;

        let check_bucket = async {
            if depth == Depth::Bucket {
                self.bucket_failure = bucket::check(&next, Some(&running)).await.err();
            }
        };
        let check_peers = peers::check(node, next.changed_peer_tls.as_ref(), &self.peer_list);
        let (urls_checked, (), ()) = tokio::join!(self.urls.check(&next, &running), check_peers, check_bucket);
        // A step has one condition, and an address that cannot be bound explains its URL.
        if failures.iter().all(|failure| failure.step != Step::Addresses) {
            failures.extend(urls_checked.err());
        }

        if depth == Depth::Bucket && self.bucket_failure.is_none() {
            refresh_verdict(node);
        }
        failures.extend(self.bucket_failure.clone());
        report(node, &next, failures);
        rehearsals.record(depth, began);
    }

    async fn read_settings(&self) -> Result<NextStart, StepFailure> {
        let Some(read) = self.read_again.clone() else { return Ok(self.running.started.clone()) };
        let read = blocking(move || read()).await.map_err(|error| StepFailure::new(Step::Settings, error))?;
        read.map_err(|error| StepFailure::private(Step::Settings, error))
    }

    async fn choose_depth(&mut self, next: &NextStart, now: Instant) -> Depth {
        let needs_bucket = self.running.node.components.conditions.rehearsals.is_bucket_wanted()
            || self.bucket_failure.is_some()
            || bucket::is_in_doubt(next, &self.running).await;
        if needs_bucket && self.limit.take(now) { Depth::Bucket } else { Depth::Machine }
    }

    async fn check_executable(&self) -> Result<(), StepFailure> {
        let Some(path) = self.executable.clone() else { return Ok(()) };
        let checked = blocking(move || prepare::check_executable(&path)).await;
        let checked = checked.map_err(|error| StepFailure::new(Step::Executable, error))?;
        checked.map_err(|error| StepFailure::new(Step::Executable, error))
    }
}

/// The bucket works now, so a verdict that says otherwise need not stand until the next periodic check.
fn refresh_verdict(Node { components: node }: &Node) {
    if node.driver.role().is_primary() && node.bucket_checker.verdict().state != RestoreState::Restorable {
        node.registry.store.guard.damaged.notify_one();
    }
}

fn report(Node { components: node }: &Node, next: &NextStart, failures: Vec<StepFailure>) {
    let certificate = failures.iter().find(|failure| failure.step == Step::Certificates);
    node.driver.set_unusable_certificate(certificate.map(|failure| failure.error.clone()));

    let occurrences = failures.into_iter().map(|StepFailure { step, error, is_private, blocks_restart }| {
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
    let warnings = next.certificates().flat_map(|files| files.warnings(now));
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
