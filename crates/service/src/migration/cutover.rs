//! Checks that etcd can be left, fences it, and takes over.

use super::connection::Member;
use super::error::{MigrationError, refuse};
use super::follower::{Follower, transition};
use super::other_clients::Census;
use futures::TryFutureExt;
use netsy_api::etcdserverpb::alarm_request::AlarmAction;
use netsy_api::operator::migrate_request::Cutover;
use netsy_api::record::Migration;
use netsy_api::record::migration::State;
use netsy_mvcc::mirror::Step;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout_at};

impl Follower<'_> {
    /// All that precedes the fence. It changes nothing in etcd.
    pub(super) async fn check_cutover(&self, options: &Cutover) -> Result<(), MigrationError> {
        let pause_max = Duration::from_millis(options.pause_ms_max.into());
        self.shared.progress.begin("checking netsy");
        super::readiness::check(self.service).await?;
        self.etcd.member().await?.check_alarms(&*self.record()?).await?;
        if options.quiet_ms == 0 {
            self.compare().await?;
        } else {
            // Around the comparison, so that no other client can change a user or a lease after its snapshot.
            let before = Census::take(&self.etcd, &options.metrics_urls, pause_max).await?;
            let quiet_until = Instant::now() + Duration::from_millis(options.quiet_ms.into());
            self.compare().await?;
            self.shared.progress.begin("looking for other clients of etcd");
            sleep_until(quiet_until).await;
            Census::take(&self.etcd, &options.metrics_urls, pause_max).await?.check_since(&before)?;
        }
        Ok(())
    }

    /// After an error, the caller must abandon the attempt.
    pub(super) async fn cutover(&self, options: &Cutover) -> Result<(), MigrationError> {
        self.check_cutover(options).await?;
        let pause_max = Duration::from_millis(options.pause_ms_max.into());
        self.shared.progress.begin("fencing etcd");
        let _polling = self.polling.lock().await;
        // Leaves few TTLs to fetch while writes wait.
        self.poll().await?;
        let member = self.etcd.trusted_member().await?;
        let record = self.record()?;
        let began = Instant::now();
        let fencing = Arc::new(record.entering(State::Fencing));
        self.commit(vec![transition(&record, Migration::clone(&fencing))]).await?;
        let Ok(steps) = timeout_at(began + pause_max, self.fence(&member, &fencing)).await else {
            // It may have stalled, and the fence must be lifted promptly.
            member.retire();
            return refuse(format!(
                "writes would have paused for more than {pause_max:?}: try again, or raise --max-pause"
            ));
        };
        self.commit(steps?).await?;
        let paused_ms = began.elapsed().as_millis() as u64;
        tracing::info!(event = "cutover_done", paused_ms, "etcd is fenced, and this cluster has taken over");
        Ok(())
    }

    /// Freezes etcd, and returns the steps that complete the copy and end the migration.
    async fn fence(&self, member: &Member, fencing: &Arc<Migration>) -> Result<Vec<Step>, MigrationError> {
        // The fence is a CORRUPT alarm. etcd then refuses writes, but still serves reads and renews leases.
        member.set_fence(fencing.fence(), AlarmAction::Activate).await?;
        let revision = self.etcd.revision(member, 0).await?;

        let auth = self.node.auth();
        let ((), (), auth_differs, compacted) = tokio::try_join!(
            self.node.wait_revision(revision).err_into::<MigrationError>(),
            // Of two clusters that fence one etcd, at least the second sees the other's alarm.
            member.check_alarms(fencing),
            member.auth_differs(&auth).err_into::<MigrationError>(),
            member.compact_revision(self.node.compact_revision(), revision).err_into::<MigrationError>(),
        )?;
        if auth_differs {
            return refuse("etcd's users or roles have just changed: try again");
        }

        let leases = loop {
            // etcd's leader reports the TTLs, and may apply a grant later than this member.
            let leases = self.lease_changes(member).await?;
            if leases.is_complete {
                break leases;
            }
        };
        if let Some(id) = leases.ended.iter().find(|id| !self.node.lease_keys(**id).is_empty()) {
            return refuse(format!(
                "keys are attached to lease {:x}, which etcd lacks: delete them, or put them again",
                id.0
            ));
        }

        let done = transition(fencing, Migration { final_revision: revision.0, ..fencing.entering(State::Done) });
        Ok(vec![Step::Compact(compacted), Step::Grant(leases.granted), Step::Revoke(leases.ended), done])
    }
}
