//! The etcd cluster that is followed. All requests go to one member until that fails.

use super::connection::{Failure, Member, RESPONSE_TIMEOUT, Traffic};
use super::error::{MigrationError, refuse};
use crate::errors::StatusCause;
use crate::rpc::Rpc;
use crate::status::Code;
use netsy_api::etcdserverpb::alarm_request::AlarmAction;
use netsy_api::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, AuthStatusRequest, AuthStatusResponse,
};
use netsy_api::ids::Revision;
use netsy_api::record::Migration;
use netsy_mvcc::auth::AuthState;
use netsy_node::Node;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use tokio::sync::{Mutex, watch};

pub(super) struct Etcd {
    pub(super) endpoints: Vec<String>,
    pub(super) traffic: Arc<Traffic>,
    pub(super) last_revision: AtomicI64,
    /// Says why, once etcd was found behind the copy. Their histories can then never agree again.
    pub(super) behind: watch::Sender<Option<String>>,
    cluster_id: u64,
    node: Node,
    /// The number of connection attempts, and the member in use.
    current: Mutex<(usize, Option<Arc<Member>>)>,
}

impl Etcd {
    pub(super) fn new(node: Node, migration: &Migration) -> Self {
        let (traffic, last_revision, behind, current) = Default::default();
        let endpoints = migration.endpoints.clone();
        let cluster_id = migration.etcd_cluster_id;
        Self { endpoints, traffic, last_revision, behind, cluster_id, node, current }
    }

    pub(super) async fn member(&self) -> Result<Arc<Member>, Failure> {
        let (attempts, current) = &mut *self.current.lock().await;
        if let Some(member) = current.as_ref().filter(|member| !member.is_retired()) {
            return Ok(member.clone());
        }
        let mut problems = vec![];
        for _ in 0..self.endpoints.len() {
            let url = &self.endpoints[*attempts % self.endpoints.len()];
            *attempts += 1;
            match self.connect(url).await {
                Ok(member) => return Ok(current.insert(Arc::new(member)).clone()),
                Err(problem) => problems.push(problem.to_string()),
            }
        }
        problems.sort();
        Err(Failure::NotRun(problems.join("; ")))
    }

    /// The member in use, once the follower's watch has found netsy's history there.
    pub(super) async fn trusted_member(&self) -> Result<Arc<Member>, Failure> {
        let member = self.member().await?;
        if !member.is_trusted() {
            tokio::select! {
                biased;
                () = member.trusted() => {}
                () = member.retired() => {}
                () = tokio::time::sleep(RESPONSE_TIMEOUT) => {}
            }
        }
        if member.is_trusted() {
            return Ok(member);
        }
        Err(Failure::not_run("its history has not been compared with netsy's yet").at(&member.url))
    }

    /// A new connection to a member that belongs to the right cluster, and has applied all that netsy has.
    pub(super) async fn connect(&self, url: &str) -> Result<Member, Failure> {
        let connect = async {
            let member = Member::connect(url, self.traffic.clone()).await?;
            self.revision(&member, 0).await?;
            Ok(member)
        };
        connect.await.map_err(|failure: Failure| failure.at(url))
    }

    /// etcd's current revision, by a linearizable read at revision `at`, or 0 for the newest.
    pub(super) async fn revision(&self, member: &Member, at: i64) -> Result<Revision, Failure> {
        let local = self.node.revision().0;
        let mut header = member.probe(at, false).await?;
        if header.revision < local {
            // A member that was paused can serve one stale read, which must not end the migration.
            header = member.probe(at, false).await?;
        }

        let found = header.cluster_id;
        let wanted = self.cluster_id;
        if found != wanted {
            return Err(Failure::NotRun(format!(
                "it belongs to cluster {found:x}, not {wanted:x}: name the members of one etcd"
            )));
        }

        if header.revision < local {
            let why = format!(
                "etcd is at revision {}, behind netsy's {local}, so one of them was restored or recovered: start again on \
                 an empty bucket",
                header.revision
            );
            member.retire();
            // This makes the follower abort the migration.
            self.behind.send_replace(Some(why.clone()));
            return Err(Failure::NotRun(why));
        }

        self.last_revision.fetch_max(header.revision, Ordering::Relaxed);
        Ok(Revision(header.revision))
    }
}

impl Member {
    /// etcd's compaction revision, clamped to `known..=limit`. HashKV reports it too, but reads the whole database.
    pub(super) async fn compact_revision(&self, known: Revision, limit: Revision) -> Result<Revision, Failure> {
        let mut compacted = known.0.max(1);
        let mut readable = limit.0;
        if compacted >= readable || !self.is_compacted(compacted).await? {
            return Ok(known);
        }
        while readable - compacted > 1 {
            let middle = compacted.midpoint(readable);
            *(if self.is_compacted(middle).await? { &mut compacted } else { &mut readable }) = middle;
        }
        Ok(Revision(readable))
    }

    async fn is_compacted(&self, revision: i64) -> Result<bool, Failure> {
        match self.probe(revision, true).await {
            Err(Failure::Status(status)) if StatusCause::of(&status) == StatusCause::Compacted => Ok(true),
            result => result.map(|_| false),
        }
    }

    /// Always false for etcd 3.4, which cannot be asked.
    pub(super) async fn auth_differs(&self, own: &AuthState) -> Result<bool, Failure> {
        match self.call::<AuthStatusResponse>(Rpc::AuthStatus, AuthStatusRequest {}).await {
            Err(Failure::Status(status)) if status.code == Code::Unimplemented => Ok(false),
            result => {
                result.map(|auth| (auth.enabled, auth.auth_revision.max(1)) != (own.is_enabled(), own.revision()))
            }
        }
    }

    pub(super) async fn alarms(&self) -> Result<Vec<AlarmMember>, Failure> {
        Ok(self.call::<AlarmResponse>(Rpc::Alarm, AlarmRequest::default()).await?.alarms)
    }

    /// Fails if etcd has an alarm that `migration` did not raise.
    pub(super) async fn check_alarms(&self, migration: &Migration) -> Result<(), MigrationError> {
        match self.alarms().await?.iter().find(|alarm| !migration.owns(alarm.member_id)) {
            Some(alarm) => refuse(format!(
                "etcd has the alarm {} of member {:x}: fix its cause and disarm it, unless another netsy cluster has taken over",
                alarm.alarm().as_str_name(),
                alarm.member_id
            )),
            None => Ok(()),
        }
    }

    pub(super) async fn set_fence(&self, member_id: u64, action: AlarmAction) -> Result<(), Failure> {
        let request = AlarmRequest { action: action.into(), member_id, alarm: AlarmType::Corrupt.into() };
        self.call::<AlarmResponse>(Rpc::Alarm, request).await.map(drop)
    }
}
