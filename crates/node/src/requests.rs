//! Leases, status, hashes and upkeep, as the server asks for them.

use crate::clock::boot_millis;
use crate::error::{NodeError, Unavailable};
use crate::manifest_store::random_128;
use crate::node::{Inner, Node};
use crate::primary::Primary;
use crate::response_budget::Reservation;
use crate::shared::StateNumber;
use crate::writer::{Change, Written};
use bytes::Bytes;
use netsy_api::ids::{Incarnation, LeaseId, LogIndex, NodeId, Position, Revision, Term};
use netsy_api::log::AlarmKind;
use netsy_mvcc::auth::{AuthError, Caller};
use netsy_mvcc::{HashKv, Outcome, Renewal, WriteRequest};
use netsy_protocol::manifest::Manifest;
use netsy_protocol::quorum::Voter;
use netsy_protocol::read::ReadTicket;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Registrations older than this are read anew for a list of members.
const MEMBERS_AGE_MAX: Duration = Duration::from_secs(1);
/// Ids offered for a lease that may choose: with 2^63 of them one is enough, more cost nothing.
const LEASE_CANDIDATES: usize = 4;
/// An answer that tells of a lease's time is late after this.
const LATE_ANSWER_MS: u64 = 100;
/// Pages given back in one step of a defragmentation.
const VACUUM_PAGES: u32 = 64;
/// Pause between two steps, so that writes go on.
const VACUUM_PAUSE: Duration = Duration::from_millis(2);
/// Rows and bytes read at a time for a hash.
const HASH_ROWS: usize = 4096;
const HASH_BYTES: usize = 4 << 20;

/// A lease, as LeaseTimeToLive shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    /// Seconds left, rounded down.
    pub ttl: i64,
    /// Seconds granted.
    pub granted_ttl: i64,
    /// Keys that hang on it, if asked for.
    pub keys: Vec<Bytes>,
}

/// A member of the cluster, as MemberList shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberInfo {
    /// etcd's member id.
    pub id: u64,
    /// The node's name.
    pub name: String,
    /// URLs for other nodes.
    pub peer_urls: Vec<String>,
    /// URLs for clients.
    pub client_urls: Vec<String>,
    /// Whether it has no vote.
    pub learner: bool,
}

/// What Status and health checks show.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    /// Bytes of the local database's file.
    pub db_size: u64,
    /// Bytes of it in use.
    pub db_size_in_use: u64,
    /// `limits.db_bytes_max`.
    pub db_quota: u64,
    /// The Primary's member id; 0: none.
    pub leader_member_id: u64,
    /// Index of the newest entry known to be committed.
    pub index: LogIndex,
    /// Index up to which state is shown.
    pub applied_index: LogIndex,
    /// The term.
    pub term: Term,
    /// Active alarms, by member.
    pub alarms: Vec<(u64, AlarmKind)>,
    /// Keys in the index, deleted ones that are not yet compacted away included.
    pub keys: u64,
    /// Leases.
    pub leases: u64,
    /// Why it does not serve as it should, if so.
    pub ready: Result<(), String>,
    /// That object storage does not answer, where this node cannot work without it, or that this node cannot store what it
    /// reads there.
    pub storage_missed: Option<String>,
    /// R12: why there is no Primary and will be none, and what to do.
    pub quorum_lost: Option<String>,
    /// R12: how many voters the cluster waits for.
    pub missing_voters: usize,
}

/// What HashKV shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKvResult {
    /// The hash.
    pub hash: u32,
    /// The lowest readable revision when it was taken.
    pub compact_revision: Revision,
    /// The revision it is of.
    pub hash_revision: Revision,
}

/// Whether a database has no vote where others have one. The last node of a cluster to stop leaves nobody a vote, and
/// the next Primary serves before it has given itself the first.
fn is_learner(manifest: Option<&Manifest>, node_id: &NodeId, incarnation: Incarnation) -> bool {
    let database = Voter { node_id: node_id.clone(), incarnation };
    manifest.is_some_and(|m| !m.voters.is_empty() && !m.names(&database))
}

impl Node {
    /// Grants a lease; `id` 0: one is chosen.
    pub async fn lease_grant(&self, id: LeaseId, ttl_seconds: i64) -> Result<Written, NodeError> {
        self.grant(Caller::Node, id, ttl_seconds).await
    }

    /// Like [`Self::lease_grant`], for an authenticated `caller`. The inner error is a refusal.
    pub async fn lease_grant_for(
        &self,
        caller: Caller,
        id: LeaseId,
        ttl_seconds: i64,
    ) -> Result<Result<Written, AuthError>, NodeError> {
        self.grant(caller, id, ttl_seconds).await.map(Written::permitted)
    }

    /// The keys that are attached to a lease in the applied state.
    pub fn lease_keys(&self, id: LeaseId) -> Vec<Bytes> {
        self.0.store.read().lease_keys(id)
    }

    /// The keys that are attached to any lease.
    pub fn leased_keys(&self) -> Vec<Bytes> {
        let leases = self.0.store.read().leases();
        leases.into_iter().flat_map(|id| self.lease_keys(id)).collect()
    }

    async fn grant(&self, caller: Caller, id: LeaseId, ttl_seconds: i64) -> Result<Written, NodeError> {
        let mut candidates = vec![];
        if id.0 == 0 {
            for _ in 0..LEASE_CANDIDATES {
                let random =
                    random_128().map_err(|e| NodeError::Storage(format!("cannot generate random bytes: {e}")))?;
                candidates.push(LeaseId((random as u64 >> 1) as i64));
            }
        }
        let began = boot_millis();
        // Its time runs from when it is evaluated, which a hand-over or a full disk may hold up.
        let grant = Change::Write(WriteRequest::LeaseGrant { id, ttl_seconds, candidates, now_ms: 0 });
        let granted = self.propose(caller, grant, &mut Reservation::default()).await?;
        if let Outcome::LeaseGrant { id, .. } = granted.outcome {
            // Though its time may be over by now: it does not end before leases were looked at once more.
            self.0.lasts_from_now(id, began);
        }
        Ok(granted)
    }

    /// Gives a lease all its time again: seconds, or `None` if there is no such lease.
    pub async fn lease_keep_alive(&self, id: LeaseId) -> Result<Option<i64>, NodeError> {
        let primary = self.0.leading().ok_or(Unavailable::NotPrimary)?;
        let began = boot_millis();
        let renewed = self.0.renew_for_sure(&primary, id).await?;
        if renewed.is_none() || self.0.lasts_from_now(id, began) {
            return Ok(renewed);
        }
        // Its time ran out while this waited.
        self.0.renew_for_sure(&primary, id).await
    }

    /// A lease's time, and its keys if asked for.
    pub async fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Result<Option<LeaseInfo>, NodeError> {
        let primary = self.0.leading().ok_or(Unavailable::NotPrimary)?;
        self.0.prove(&primary).await?;
        let found = {
            let store = self.0.store.read();
            store.lease(id, boot_millis()).map(|info| LeaseInfo {
                ttl: info.remaining_seconds,
                granted_ttl: info.granted_seconds,
                keys: if keys { store.lease_keys(id) } else { vec![] },
            })
        };
        // Only the Primary keeps the time of leases, and forgets it when its term ends.
        let leads = self.0.ask_engine(|engine, now| engine.read_end(now, ReadTicket::Own(primary.term)));
        if leads { Ok(found) } else { Err(Unavailable::NotPrimary.into()) }
    }

    /// All leases, those that end first first.
    pub async fn leases(&self) -> Result<Vec<LeaseId>, NodeError> {
        Ok(self.0.store.read().leases())
    }

    /// The members: voters, running nodes, and nodes in etcd mode until they are removed.
    pub async fn members(&self) -> Vec<MemberInfo> {
        self.members_as_of(MEMBERS_AGE_MAX).await
    }

    /// Like [`Self::members`], read from the bucket now if that responds.
    pub async fn members_now(&self) -> Vec<MemberInfo> {
        self.members_as_of(Duration::ZERO).await
    }

    async fn members_as_of(&self, age_max: Duration) -> Vec<MemberInfo> {
        let node = &self.0;
        let mut found = node.registrations(age_max).await;
        let manifest = node.manifest_seen();
        let voters = manifest.iter().flat_map(|m| &m.voters);
        if !age_max.is_zero() && voters.clone().any(|voter| found.iter().all(|r| r.node_id != voter.node_id)) {
            // It registered, and was given its vote, since they were read.
            found = node.registrations(Duration::ZERO).await;
        }
        let votes = |name: &NodeId| manifest.as_ref().is_none_or(|m| m.voters.iter().any(|v| v.node_id == *name));
        let mut members: Vec<MemberInfo> = found
            .iter()
            .filter_map(|r| {
                let (listed, name, learner) = match r.membership() {
                    Some(member) => (!member.removed, member.name, member.learner),
                    None => (
                        !r.stopped || (manifest.is_some() && votes(&r.node_id)),
                        r.node_id.to_string(),
                        is_learner(manifest.as_deref(), &r.node_id, r.incarnation),
                    ),
                };
                let (peer_urls, client_urls) = (r.peer_urls.clone(), r.client_urls.clone());
                listed.then(|| MemberInfo { id: node.member_id_of(&r.node_id), name, peer_urls, client_urls, learner })
            })
            .collect();
        if members.is_empty() {
            let me = &node.identity;
            members.push(MemberInfo {
                id: me.member_id(),
                name: me.node_id.as_str().to_string(),
                peer_urls: me.peer_urls.clone(),
                client_urls: me.client_urls.clone(),
                learner: false,
            });
        }
        members.sort_by_key(|member| member.id);
        members
    }

    /// The member with this id.
    pub async fn member(&self, id: u64) -> Option<MemberInfo> {
        let wanted = |member: &MemberInfo| member.id == id;
        let known = self.members().await.into_iter().find(wanted);
        if known.is_some() {
            return known;
        }
        // It may have registered since: another node may have listed it already.
        self.members_as_of(Duration::ZERO).await.into_iter().find(wanted)
    }

    /// Whether this node has no vote: nor has one whose vote is its former database's (R11).
    pub fn is_learner(&self) -> bool {
        is_learner(self.0.manifest_seen().as_deref(), &self.0.config.node_id, self.0.incarnation)
    }

    /// The Primary's member id, as clients are to see it; 0: none is known, or this node is stopping.
    pub fn leader_member_id(&self) -> u64 {
        if self.0.is_stopping() { 0 } else { self.0.leader_member_id() }
    }

    /// What Status shows.
    pub fn status(&self) -> NodeStatus {
        let node = &self.0;
        let metrics = &node.metrics;
        let fault = metrics.local_fault().map(|e| format!("local database: {e}"));
        let storage_missed = node.storage_missed();
        let fault = fault.or_else(|| storage_missed.clone());
        let lost = node.driver.seen.quorum_lost();
        let fault = fault.or_else(|| lost.as_ref().map(|(text, _)| text.clone()));
        let stopping = node.is_stopping();
        let committed = node.ask_engine(|engine, _| engine.committed());
        let store = node.store.read();
        NodeStatus {
            db_size: metrics.db_bytes.load(Ordering::Relaxed),
            db_size_in_use: metrics.db_bytes_in_use.load(Ordering::Relaxed),
            db_quota: node.config.db_bytes_max,
            leader_member_id: self.leader_member_id(),
            index: committed.max(store.visible_index()),
            applied_index: store.visible_index(),
            term: node.term(),
            alarms: store.alarms(),
            keys: store.key_count() as u64,
            leases: store.lease_count() as u64,
            ready: if stopping { Err("the node is stopping".into()) } else { fault.map_or(Ok(()), Err) },
            missing_voters: lost.as_ref().map_or(0, |(_, missing)| *missing),
            storage_missed,
            quorum_lost: lost.map(|(text, _)| text),
        }
    }

    /// Waits until what the compaction at `revision` let go is gone from the local database.
    pub async fn compact_wait(&self, revision: Revision) -> Result<(), NodeError> {
        let mut done = self.0.compacted.subscribe();
        tokio::select! {
            found = done.wait_for(|done| *done >= revision) => found.map(|_| ()).map_err(|_| Unavailable::Stopped.into()),
            () = self.0.wait_ended() => Err(Unavailable::Stopped.into()),
        }
    }

    /// Gives unused space of the local database back, in steps between which requests go on.
    pub async fn defragment(&self) -> Result<(), NodeError> {
        loop {
            let step = self.0.thread.with(|db| db.vacuum_step(VACUUM_PAGES)).await?;
            let step = step.map_err(|e| NodeError::Storage(e.to_string()))?;
            if step.freed_pages == 0 || step.left_pages == 0 {
                self.0.read_figures().await;
                return Ok(());
            }
            tokio::time::sleep(VACUUM_PAUSE).await;
        }
    }

    /// A hash of the newest state's keys; equal on nodes with equal state and equal compaction.
    pub async fn hash(&self) -> Result<u32, NodeError> {
        Ok(self.hash_kv(Revision(0)).await?.hash)
    }

    /// A hash of all keys up to `revision` (0: the newest), whatever is physically deleted by now.
    pub async fn hash_kv(&self, revision: Revision) -> Result<HashKvResult, NodeError> {
        loop {
            let (hash, state) = self.hash_kv_once(revision).await?;
            if !self.0.is_lost(state) {
                return Ok(hash);
            }
            self.0.wait_whole().await?;
        }
    }

    /// A hash, and the state that it is of, if rows and state belonged together all the time.
    async fn hash_kv_once(&self, revision: Revision) -> Result<(HashKvResult, StateNumber), NodeError> {
        let _rows_stay = self.0.rows_stay.lock().await;
        let (mut hasher, last, state) = {
            let store = self.0.store.read();
            let hasher = HashKv::new(&store, revision)?;
            (hasher, store.visible_index(), store.number())
        };
        // What is visible may still be on its way to the local database.
        self.0.wait_held_locally(last).await?;
        let (compact_revision, hash_revision) = (hasher.compact_revision(), hasher.revision());
        let (readers, store) = (self.0.readers.clone(), self.0.store.clone());
        let hashed = tokio::task::spawn_blocking(move || {
            let mut after = Position(0);
            loop {
                let rows = readers.rows_after(after, HASH_ROWS, HASH_BYTES)?;
                let Some(end) = rows.last() else {
                    return Ok::<u32, netsy_localdb::Error>(hasher.finish());
                };
                after = end.position;
                hasher.rows(&store.read(), &rows);
            }
        });
        let failed = |e: String| NodeError::Storage(e);
        let hash = hashed.await.map_err(|e| failed(e.to_string()))?.map_err(|e| failed(e.to_string()))?;
        Ok((HashKvResult { hash, compact_revision, hash_revision }, state))
    }
}

impl Inner {
    /// The Primary's member id; 0: none is known.
    pub(crate) fn leader_member_id(&self) -> u64 {
        match &self.leader.borrow().primary {
            Some(primary) => self.member_id_of(primary),
            None => 0,
        }
    }

    /// What there is to say of object storage that does not answer, if it is needed now: by a Primary whose writes it
    /// commits, and for an election. Who has the quorum's receipts, or a Primary, goes on without it. What cannot be used
    /// there does not mend itself, and is said by every node that needs it.
    fn storage_missed(&self) -> Option<String> {
        let leading = self.leading().is_some();
        let leaderless = self.leader.borrow().primary.is_none();
        let calls = &self.driver.calls;
        let wrong = calls.faults.lasts(leading || leaderless);
        let needed = if leading { self.upload_at_once() } else { leaderless };
        let silent = || calls.log.lasts().or_else(|| calls.control.lasts());
        wrong.or_else(|| if needed { silent() } else { None })
    }

    /// Gives a lease all its time again: seconds, or `None` if there is no such lease. Both are certain.
    async fn renew_for_sure(self: &Arc<Self>, primary: &Arc<Primary>, id: LeaseId) -> Result<Option<i64>, NodeError> {
        let (renewed, depends_on) = self.renew(primary, id).await?;
        // Its grant, or its end, may be on its way yet (R8).
        self.wait_committed(primary, depends_on).await?;
        // After the renewal: a Primary that was deposed meanwhile renewed nothing.
        self.prove(primary).await?;
        Ok(renewed)
    }

    /// Clients count a lease's time from the answer on: one that waited for long, as for a commit, gives all of it again.
    /// False: it was over before.
    fn lasts_from_now(&self, id: LeaseId, began_ms: u64) -> bool {
        if boot_millis().saturating_sub(began_ms) < LATE_ANSWER_MS {
            return true;
        }
        let mut store = self.store.write();
        matches!(store.lease_renew(id, boot_millis()), Renewal::Renewed { .. })
    }

    /// Gives a lease all its time again, and the entry up to which the answer depends on the log.
    async fn renew(&self, primary: &Primary, id: LeaseId) -> Result<(Option<i64>, LogIndex), NodeError> {
        let (now, renewal, newest, newest_term) = {
            let mut store = self.store.write();
            // Under the lock: one that had looked at the clock before another one would take back what that one gave.
            let now = boot_millis();
            (now, store.lease_renew(id, now), store.last_index(), store.last_term())
        };
        match renewal {
            Renewal::NotFound => Ok((None, newest)),
            Renewal::Expiring => {
                // Its end is under way: told once it is certain.
                self.expire_lease(id, now).await?;
                Ok((None, newest))
            }
            Renewal::Renewed { ttl_seconds, reset_checkpoint } => {
                self.metrics.leases_renewed.fetch_add(1, Ordering::Relaxed);
                // A term without entries leaves nothing in the logs that keeps a Primary of before from being elected,
                // who may have ended this lease by its own clock since.
                if reset_checkpoint || newest_term != primary.term {
                    self.submit(WriteRequest::LeaseCheckpoint { ids: vec![id], now_ms: now }).await?;
                }
                Ok((Some(ttl_seconds), newest))
            }
        }
    }

    /// Ends a lease if its time was over at `now_ms`, in as many entries as its keys need.
    pub(crate) async fn expire_lease(&self, id: LeaseId, now_ms: u64) -> Result<(), NodeError> {
        loop {
            let written = self.submit(WriteRequest::LeaseExpire { id, now_ms }).await?;
            if !written.made || written.outcome == (Outcome::LeaseExpire { revoked: true }) {
                return Ok(());
            }
        }
    }

    /// Waits until the own database has everything up to `index`.
    pub(crate) async fn wait_held_locally(&self, index: LogIndex) -> Result<(), NodeError> {
        let mut held = self.held_locally.subscribe();
        tokio::select! {
            biased;
            found = held.wait_for(|held| *held >= index) => found.map(|_| ()).map_err(|_| Unavailable::Stopped.into()),
            // The log thread may have ended before it stored that.
            () = self.wait_ended() => Err(Unavailable::Stopped.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{alone, buckets};
    use netsy_objects::fault::{BucketFault, BucketOp, FaultBucket};
    use std::time::Instant;

    /// Longer than a hundred lists take.
    const HANGS: Duration = Duration::from_secs(5);

    #[tokio::test]
    async fn the_first_renewal_of_a_term_leaves_an_entry() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        let log_end = || {
            let store = node.0.store.read();
            (store.last_term(), store.last_index())
        };
        let lease = LeaseId(7);
        node.lease_grant(lease, 60).await.expect("granted");
        let granted = log_end();
        // In a term that has entries they are enough.
        assert_eq!(node.lease_keep_alive(lease).await, Ok(Some(60)));
        assert_eq!(log_end(), granted);
        let term = node.term();
        node.0.engine(|engine, now| engine.chunk_taken(now, term, Some(term.next())));
        node.serving().await.expect("serves again");
        assert_eq!(log_end(), granted, "the next term has none yet");
        assert_eq!(node.lease_keep_alive(lease).await, Ok(Some(60)));
        let renewed = log_end();
        assert_eq!(renewed, (node.term(), granted.1.next()));
        assert!(renewed.0 > term && node.0.shown_index() == renewed.1, "answered once it is committed");
        assert_eq!(node.lease_keep_alive(lease).await, Ok(Some(60)));
        assert_eq!(log_end(), renewed);
        node.finish().await;
    }

    #[tokio::test]
    async fn a_lease_has_all_its_time_from_the_answer_on() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        let (lease, late) = (LeaseId(7), Duration::from_millis(2 * LATE_ANSWER_MS));
        let left_at = |then| node.0.store.read().lease(lease, then).map(|info| info.remaining_seconds);
        // While commands are held, nothing that is committed is shown, and no manifest read for a proof.
        let held = node.0.hold_commands().await;
        let mut granted = Box::pin(node.lease_grant(lease, 60));
        assert!(futures::poll!(&mut granted).is_pending());
        tokio::time::sleep(late).await;
        let before = boot_millis();
        drop(held);
        granted.await.expect("granted");
        assert!(left_at(before) >= Some(60), "{:?}", left_at(before));
        let held = node.0.hold_commands().await;
        let mut renewed = Box::pin(node.lease_keep_alive(lease));
        assert!(futures::poll!(&mut renewed).is_pending());
        tokio::time::sleep(late).await;
        let before = boot_millis();
        drop(held);
        assert_eq!(renewed.await, Ok(Some(60)));
        assert!(left_at(before) >= Some(60), "{:?}", left_at(before));
        node.finish().await;
    }

    #[tokio::test]
    async fn a_renewal_that_waits_for_a_proof_goes_to_the_next_primary() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        node.lease_grant(LeaseId(7), 60).await.expect("granted");
        let primary = node.0.leading().expect("it leads");
        // The proof is a reading of the manifest, which is not begun while commands are held.
        let held = node.0.hold_commands().await;
        let mut renewed = Box::pin(node.lease_keep_alive(LeaseId(7)));
        assert!(futures::poll!(&mut renewed).is_pending());
        primary.end(Unavailable::LeaderChanged);
        let renewed = tokio::time::timeout(HANGS, renewed).await.expect("it does not wait any more");
        assert_eq!(renewed, Err(Unavailable::NotPrimary.into()));
        drop(held);
        node.finish().await;
    }

    #[tokio::test]
    async fn who_waits_for_what_the_disk_does_not_take_is_told_of_the_nodes_end() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        // As a hash does of what was committed by object storage before the own database had it.
        let mut stored = Box::pin(node.0.wait_held_locally(node.0.shown_index().next()));
        assert!(futures::poll!(&mut stored).is_pending());
        node.0.halt("a disk that fails".into());
        let stored = tokio::time::timeout(HANGS, stored).await.expect("it does not wait any more");
        assert_eq!(stored, Err(Unavailable::Stopped.into()));
        node.finish().await;
    }

    #[tokio::test]
    async fn a_lease_that_others_may_have_been_shown_is_found() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |config| config.copies_min = 1).await;
        // The grant is committed, of which replicas may be told, and not shown here yet.
        let (granting, before) = (node.clone(), node.0.shown_index());
        let held = node.0.hold_commands().await;
        let granted = tokio::spawn(async move { granting.lease_grant(LeaseId(7), 60).await });
        while node.0.ask_engine(|engine, _| engine.committed()) == before {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let mut found = Box::pin(node.lease_time_to_live(LeaseId(7), false));
        assert!(futures::poll!(&mut found).is_pending());
        drop(held);
        assert_eq!(found.await.expect("an answer").map(|lease| lease.granted_ttl), Some(60));
        granted.await.expect("no panic").expect("granted");
        node.finish().await;
    }

    #[tokio::test]
    async fn members_are_listed_from_memory_while_object_storage_hangs() {
        let folder = tempfile::tempdir().expect("folder");
        let mut buckets = buckets(folder.path()).await;
        let bucket = Arc::new(FaultBucket::new(buckets.control));
        buckets.control = bucket.clone();
        let node = Node::start(crate::config::tests::config(&folder.path().join("node")), buckets, None).await;
        let node = node.expect("starts");
        node.serving().await.expect("serves");
        let known = node.members_as_of(Duration::ZERO).await;
        assert_eq!(known.len(), 1);
        bucket.inject(BucketOp::List, netsy_objects::keys::NODES, 0, u64::MAX, BucketFault::Hang(HANGS));
        let began = Instant::now();
        for _ in 0..100 {
            assert_eq!(node.members_as_of(Duration::ZERO).await, known);
        }
        // One of them waited, and not to the end.
        assert!(began.elapsed() < HANGS / 2, "{:?}", began.elapsed());
        bucket.clear();
        node.finish().await;
    }

    #[tokio::test]
    async fn where_nobody_votes_nobody_is_a_learner() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        // As the last node to stop leaves it. No change that is under way is newer.
        let mut manifest = Manifest::clone(&node.0.manifest_seen().expect("it serves"));
        manifest.voters.clear();
        manifest.config_version += 1_000;
        node.0.saw_manifest(&manifest);
        assert!(!node.is_learner());
        let members = node.members().await;
        assert_eq!(members.iter().map(|member| member.learner).collect::<Vec<_>>(), [false]);
        node.finish().await;
    }

    #[tokio::test]
    async fn a_member_that_registered_since_the_list_was_read_is_found() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        let me = node.identity();
        let mut other = node.0.registrations(Duration::ZERO).await.first().cloned().expect("its own");
        other.node_id = NodeId::new("other").expect("a name");
        // One that votes is listed, however old the list is.
        node.0.saw_registrations(vec![other.clone()]);
        let names = |members: Vec<MemberInfo>| members.into_iter().map(|member| member.name).collect::<Vec<_>>();
        assert_eq!(names(node.members().await), [me.node_id.as_str()]);
        // One that does not is looked for when it is asked for.
        node.0.manifest.swap_registration(None, &other).await.expect("registered");
        assert_eq!(names(node.members().await), [me.node_id.as_str()], "read a moment ago");
        let found = node.member(node.0.member_id_of(&other.node_id)).await.expect("registered since");
        assert_eq!(found.name, "other");
        assert!(node.member(0).await.is_none());
        node.finish().await;
    }
}
