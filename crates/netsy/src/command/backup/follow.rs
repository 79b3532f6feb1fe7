//! `netsy backup --follow`.

use super::follow_metrics::{self, Status};
use super::freshness::Tolerance;
use super::{copy, freshness};
use crate::command::progress;
use crate::command::source::location::Location;
use crate::logs;
use crate::signals::{self, StopSignals};
use anyhow::Context;
use netsy_api::ids::UnixMillis;
use netsy_backup::{Followed, Retention, now, utc};
use netsy_bucket::encryption::KeyedBucket;
use netsy_objects::BucketError;
use netsy_objects::probe::ProbeFailed;
use netsy_runtime::progress::Progress;
use std::cell::Cell;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::sync::watch;

const OPEN_RETRY_PAUSE: Duration = Duration::from_secs(2);
/// A lasting failure is reported again after this long.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

pub fn run(
    source: &Location,
    target: &Location,
    retention: Option<Retention>,
    tolerance: Tolerance,
    listen_metrics: Option<SocketAddr>,
) -> anyhow::Result<()> {
    progress::run(async |progress| {
        let StopSignals { mut terminate, mut interrupt } = signals::take_over()?;

        let status = watch::Sender::new(Status::new());
        let reporter =
            Reporter { status, failure_reported_at: Cell::new(None), is_stale: Cell::new(false), tolerance, progress };
        if let Some(address) = listen_metrics {
            let listener = TcpListener::bind(address).await.with_context(|| format!("--listen-metrics {address}"))?;
            log_line(&format!("serving metrics at http://{}/metrics", listener.local_addr()?));
            tokio::spawn(follow_metrics::serve(listener, reporter.status.subscribe()));
        }

        let follow = async {
            // `reporter.open` retries for as long as an outage lasts. Any other error ends the command.
            let source_bucket = reporter.open(async || source.open_read_only().await).await?;
            // A backup that has to be started again gets the retention that it had.
            let retention = Cell::new(retention);
            loop {
                let bucket = reporter.open(async || copy::open_target(source, target, retention.get()).await).await?;
                let name = bucket.describe();

                let report = |event: Followed| {
                    if let Followed::CaughtUp(done) = &event {
                        retention.set(Some(done.retention));
                    }
                    reporter.report(event, &name);
                };
                let copying = netsy_backup::follow(source_bucket.clone(), bucket, retention.get(), progress, &report);
                tokio::select! {
                    Err(error) = copying => return anyhow::Result::<!>::Err(error.into()),
                    () = removed(target) => {}
                }
                reporter.failed(&format!("{name}: the backup is no longer restorable: its directory was deleted"));
            }
        };

        tokio::select! {
            Err(error) = follow => return Err(error),
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }

        log_line("stopped");
        Ok(())
    })
}

async fn removed(target: &Location) {
    while !target.is_removed() {
        tokio::time::sleep(OPEN_RETRY_PAUSE).await;
    }
}

fn log_line(text: &str) {
    progress::clear();
    logs::on_stderr(&format!("{} {text}", utc(now())));
}

struct Reporter<'a> {
    status: watch::Sender<Status>,
    /// When a failure was last printed, unless a pass has succeeded since.
    failure_reported_at: Cell<Option<Instant>>,
    /// The backup was stale after the last pass.
    is_stale: Cell<bool>,
    tolerance: Tolerance,
    progress: &'a Progress,
}

impl Reporter<'_> {
    /// Waits out an outage, but not a wrong setting.
    async fn open(&self, open: impl AsyncFn() -> anyhow::Result<KeyedBucket>) -> anyhow::Result<KeyedBucket> {
        loop {
            match open().await {
                Err(error) if is_outage(&error) => self.failed(&error),
                opened => return opened,
            }
            tokio::time::sleep(OPEN_RETRY_PAUSE).await;
        }
    }

    fn report(&self, event: Followed, target: &str) {
        match event {
            Followed::CaughtUp(done) => {
                self.progress.begin(progress::FOLLOWING);
                progress::clear();
                // A full disk or closed pipe on standard output must not end the backup.
                let _ = copy::report(&done, target);
                if let Some(gap) = done.copied.describe_gap() {
                    log_line(&format!("error: {target}: {gap}"));
                    self.status.send_modify(|status| status.gap_met_at = now());
                }
            }
            Followed::Synced { as_of, revision, complete_until, is_unused } => {
                // This also updates `self.is_stale`.
                self.warn_once_if_stale(complete_until);

                // Keeping up with a stale bucket protects nothing, so the lag grows and its alert fires.
                let is_tolerated = if is_unused { self.tolerance.of_unused } else { self.tolerance.of_behind };
                let is_current = is_tolerated || !self.is_stale.get();
                self.status.send_modify(|status| {
                    let as_of = if is_current { as_of } else { status.as_of };
                    *status = Status { as_of, revision, complete_until, ..*status };
                });
                if self.failure_reported_at.take().is_some() {
                    log_line(&format!("the backup is up to date, at revision {revision}"));
                }
            }
            Followed::Expired(first) => log_line(&format!("deleted the points before {first}")),
            Followed::Failed(error) => self.failed(&error),
        }
    }

    fn warn_once_if_stale(&self, complete_until: UnixMillis) {
        let warning = freshness::follower_warning(complete_until);
        let was_stale = self.is_stale.replace(warning.is_some());
        if !was_stale && let Some(warning) = warning {
            log_line(&format!("warning: {warning}"));
        }
    }

    fn failed(&self, error: &dyn std::fmt::Display) {
        self.progress.begin(progress::FOLLOWING);
        self.status.send_modify(|status| status.failures += 1);
        if self.failure_reported_at.get().is_none_or(|shown| shown.elapsed() >= REPEAT_INTERVAL) {
            self.failure_reported_at.set(Some(Instant::now()));
            log_line(&format!("warning: {error}; retrying"));
        }
    }
}

fn is_outage(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(BucketError::is_retryable)
        || error.downcast_ref::<ProbeFailed>().is_some_and(|failed| failed.unavailable)
}
