//! Runs the migration on whichever node is Primary.

use super::error::MigrationError;
use super::etcd::Etcd;
use super::{Migrator, Requested};
use crate::Service;
use netsy_api::etcdserverpb::AlarmType;
use netsy_api::etcdserverpb::alarm_request::AlarmAction;
use netsy_api::ids::Term;
use netsy_api::record::Migration;
use netsy_api::record::migration::State;
use netsy_mvcc::mirror::Step;
use netsy_node::Node;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::sleep;

const LEADERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// For what a watch does not show: leases, compactions and alarms.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const AUTH_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Each attempt downloads a snapshot.
const COPY_RETRY_PAUSE: Duration = Duration::from_secs(5);

pub(super) struct Follower<'a> {
    pub(super) service: &'a Service,
    pub(super) node: &'a Node,
    pub(super) shared: &'a Migrator,
    pub(super) etcd: Arc<Etcd>,
    /// Held during a poll and during the fence, so that an older poll cannot undo the final one.
    pub(super) polling: Mutex<()>,
    term: Term,
}

/// Sleeps until a migration starts, and ends with the node.
pub(crate) async fn run(service: Arc<Service>) {
    let node = &service.node;
    let shared = &service.migrator;
    shared.report_problems_to(node);

    let lead_while_primary = async {
        loop {
            // Every state but `Done` is pending, including `Aborted`, in which a fence may have to be lifted.
            until_record(node, Migration::is_pending).await;
            if let Some((term, ended)) = node.leadership() {
                tokio::select! {
                    biased;
                    () = ended => {}
                    outcome = lead(&service, term) => {
                        if let Err(error) = outcome {
                            tracing::debug!(%error, "the migration's state did not change");
                        }
                    }
                }
                shared.reset();
            }
            *shared.etcd.lock() = None;
            sleep(LEADERSHIP_POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        _ = node.ended() => {}
        () = log_states(node) => {}
        () = lead_while_primary => {}
    }
}

async fn log_states(node: &Node) {
    let mut records = node.watch_migration();
    while records.changed().await.is_ok() {
        if let Some(migration) = node.migration() {
            let state = migration.state_name();
            let reason = &migration.reason;
            tracing::info!(event = "migration_state", state, %reason, "the migration from etcd has changed");
        }
    }
}

async fn until_record(node: &Node, condition: impl Fn(&Migration) -> bool) {
    drop(node.watch_migration().wait_for(|record| record.as_deref().is_some_and(&condition)).await);
}

/// Does the work of the current state until that changes.
async fn lead(service: &Service, term: Term) -> Result<(), MigrationError> {
    let node = &service.node;
    let shared = &service.migrator;

    // Commits what the tasks of the previous state proposed.
    node.mirror(term, vec![]).await?;
    let Some(record) = node.migration() else { return Ok(()) };
    let follower = Follower { service, node, shared, etcd: shared.etcd(node, &record), polling: Mutex::new(()), term };
    let is_aborted = |migration: &Migration| migration.state() == State::Aborted;
    let operator_intervened = until_record(node, |now| {
        now.endpoints != record.endpoints || now.copies != record.copies || is_aborted(now) != is_aborted(&record)
    });
    tokio::select! {
        biased;
        () = operator_intervened => Ok(()),
        outcome = follower.work(&record) => outcome,
        outcome = follower.abort_if_behind(), if !is_aborted(&record) => outcome,
        never = follower.handle_alarms_repeatedly() => never,
    }
}

pub(super) fn transition(from: &Arc<Migration>, to: Migration) -> Step {
    Step::Transition { from: Some(from.clone()), to }
}

impl Follower<'_> {
    pub(super) async fn commit(&self, steps: Vec<Step>) -> Result<(), MigrationError> {
        Ok(self.node.mirror(self.term, steps).await?)
    }

    /// The applied record, unless the migration is done or aborted.
    pub(super) fn record(&self) -> Result<Arc<Migration>, MigrationError> {
        let running = self.node.migration().filter(|record| !matches!(record.state(), State::Done | State::Aborted));
        running.ok_or(MigrationError::Ended)
    }

    pub(super) async fn abort(&self, reason: String) -> Result<(), MigrationError> {
        let record = self.record()?;
        self.commit(vec![transition(&record, Migration { reason, ..record.entering(State::Aborted) })]).await
    }

    async fn work(&self, record: &Arc<Migration>) -> Result<(), MigrationError> {
        match record.state() {
            State::Copying => {
                while let Err(error) = self.copy_or_abort(record).await {
                    self.shared.report("copy", Err(error));
                    sleep(COPY_RETRY_PAUSE).await;
                }
                Ok(())
            }
            State::Following => tokio::select! {
                biased;
                outcome = self.tail() => outcome,
                outcome = self.serve_cutovers() => outcome,
                never = self.poll_repeatedly() => never,
            },
            // The Primary that began this attempt is gone.
            State::Fencing => self.abandon(record).await,
            State::Aborted => std::future::pending().await,
            State::Done => Ok(()),
        }
    }

    /// An error is worth another attempt.
    async fn copy_or_abort(&self, record: &Arc<Migration>) -> Result<(), MigrationError> {
        match self.copy(record).await {
            Err(error) if !error.is_retryable() => self.abort(error.to_string()).await,
            outcome => outcome,
        }
    }

    async fn abort_if_behind(&self) -> Result<(), MigrationError> {
        let why = self.etcd.behind.subscribe().wait_for(Option::is_some).await.ok().and_then(|why| why.clone());
        self.abort(why.unwrap_or_default()).await
    }

    async fn poll_repeatedly(&self) -> ! {
        loop {
            let polling = self.polling.lock().await;
            self.shared.report("poll", self.poll().await);
            drop(polling);
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) async fn poll(&self) -> Result<(), MigrationError> {
        let member = self.etcd.trusted_member().await?;
        let own = self.node.revision();
        self.etcd.revision(&member, 0).await?;
        let compacted = member.compact_revision(self.node.compact_revision(), own).await?;
        let leases = self.lease_changes(&member).await?;
        self.commit(vec![Step::Compact(compacted), Step::Grant(leases.granted), Step::Revoke(leases.ended)]).await
    }

    /// Returns after a cutover has taken over. It also copies changed users, so that the two never overlap.
    async fn serve_cutovers(&self) -> Result<(), MigrationError> {
        let mut requests = self.shared.cutover.subscribe();
        loop {
            let requested = requests.borrow_and_update().clone();
            if let Some(Requested { options, is_dry_run: true }) = &requested {
                let outcome = self.check_cutover(options).await;
                *self.shared.dry_run.lock() = Some(outcome);
                self.shared.cutover.send_replace(None);
            } else if let Some(Requested { options, .. }) = &requested {
                let Err(why) = self.cutover(options).await else { return Ok(()) };
                tracing::warn!(event = "cutover_failed", %why, "the cutover did not take over");
                self.commit(vec![]).await?;
                self.abandon(&self.record()?).await?;
                *self.shared.cutover_failure.lock() = why.to_string();
                self.shared.cutover.send_replace(None);
            } else if tokio::time::timeout(AUTH_POLL_INTERVAL, requests.changed()).await.is_err() {
                self.shared.report("users", self.refresh_auth().await);
            }
            self.shared.progress.begin("");
        }
    }

    /// The log must rule out the attempt before its fence is lifted.
    async fn abandon(&self, record: &Arc<Migration>) -> Result<(), MigrationError> {
        if record.state() == State::Fencing {
            self.commit(vec![transition(record, record.entering(State::Following))]).await?;
            self.shared.report("alarms", self.handle_alarms().await);
        }
        Ok(())
    }

    /// The alarm of an abandoned attempt may take effect at any later time.
    async fn handle_alarms_repeatedly(&self) -> ! {
        loop {
            self.shared.report("alarms", self.handle_alarms().await);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Confirms leadership, because a deposed Primary does not know of its successor's attempt either.
    async fn has_forgotten(&self, member_id: u64) -> bool {
        let is_unknown = || self.node.migration().is_some_and(|record| record.is_later_attempt(member_id));
        is_unknown() && self.node.read_index().await.is_ok() && is_unknown()
    }

    /// Lifts the fences of abandoned attempts. Behind a foreign fence, reads and keep-alives would be stale, so that aborts.
    async fn handle_alarms(&self) -> Result<(), MigrationError> {
        let Some(record) = self.node.migration() else { return Ok(()) };
        let is_aborted = record.state() == State::Aborted;
        if is_aborted && record.attempts == 0 {
            return Ok(());
        }

        let member = self.etcd.member().await?;
        for alarm in member.alarms().await? {
            let is_foreign_fence = alarm.alarm() == AlarmType::Corrupt && !record.owns(alarm.member_id);
            if record.has_abandoned(alarm.member_id) {
                member.set_fence(alarm.member_id, AlarmAction::Deactivate).await?;
            } else if is_foreign_fence && !is_aborted {
                let id = alarm.member_id;
                self.abort(format!(
                    "etcd has a CORRUPT alarm of member {id:x}: it is damaged, or another cluster has taken over"
                ))
                .await?;
            } else if self.has_forgotten(alarm.member_id).await {
                // The alarm is this migration's, but from a later attempt than the record knows of.
                return Err(MigrationError::ForgottenFence);
            }
        }

        if record.has_abandoned(record.fence()) {
            self.shared.lifted.fetch_max(record.attempts, Ordering::Relaxed);
        }
        Ok(())
    }
}
