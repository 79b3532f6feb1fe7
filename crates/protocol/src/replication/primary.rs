//! The Primary's state, its commit index (R5), and committing through the bucket when the quorum is late (R8).

use crate::bucket_health::BucketHealth;
use crate::command::{Command, Report};
use crate::commit::{CommitTracker, VoterConfig};
use crate::config::{Config, Millis};
use crate::delegation::authority::Delegating;
use crate::engine::Engine;
use crate::event::StreamId;
use crate::manifest::Manifest;
use crate::manifest_view::ManifestView;
use crate::membership::change::Change;
use crate::membership::registry::Registry;
use crate::message::Hello;
use crate::outbox::Outbox;
use crate::quorum::Voter;
use crate::read::index::{RemoteRequest, ReplicaReads, Round};
use crate::read::{ReadId, ReadLease};
use crate::replication::commit::first_counted;
use crate::replication::local_log::LocalLog;
use crate::replication::log_handler::apply;
use crate::replication::replica::Replica;
use crate::replication::rules::counted_voter;
use crate::replication::snapshots::SnapshotWriter;
use crate::replication::streams::ReplicaProgress;
use crate::replication::watch_floor::FloorRound;
use crate::witness::Stamped;
use netsy_api::ids::{ChunkSeq, LogIndex, NodeId, Revision, Session, Term};
use std::collections::BTreeMap;

/// If the quorum is late again this soon after it caught up, `in_time_wait` doubles, up to `IN_TIME_WAIT_MAX`.
const QUORUM_BACKOFF_WINDOW: Millis = 600_000;
const IN_TIME_WAIT_MAX: Millis = 60_000;

/// How far a Primary is from serving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The Elector chose it, and it waits for its seal (R4).
    Fencing,
    Tail {
        through: LogIndex,
    },
    LeaseWait,
    /// The voters chose it, and it waits for its no-op, which ends the log, to commit (R17).
    Committing,
    /// The inherited log is committed. The driver applies it, and commits any revision bump that is due (R32).
    Starting,
    Ready,
}

/// The progress of a Primary's seal (R4). One that the voters chose serves meanwhile (R18).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Seal {
    /// The manifest does not have the term yet.
    Announcing {
        failed_at: Option<Millis>,
    },
    Loading,
    Creating,
    Checking,
    RetryLoadAt(Millis),
    RetryCreateAt(Millis),
    Valid,
}

/// The state of a Primary. It exists from the moment that this process learns of its election.
#[derive(Clone, Debug)]
pub(crate) struct Primary {
    pub(crate) term: Term,
    /// The newest manifest of this term that is known to be stored. Until there is one, it stands in for the delegation.
    pub(crate) manifest: Manifest,
    pub(crate) phase: Phase,
    pub(crate) seal: Seal,
    pub(crate) delegating: Delegating,
    pub(crate) since: Millis,
    /// No request is served before this time, when earlier read leases have expired (R9).
    pub(crate) lease_wait_until: Millis,
    /// The last chunk of the object log.
    pub(crate) seq: ChunkSeq,
    /// The last index in the object log.
    pub(crate) uploaded: LogIndex,
    /// A seal was attempted, so a chunk of this term may be this process's own.
    pub(crate) seal_tried: bool,
    pub(crate) seal_losses: u32,
    /// `None` until the takeover is complete (R4).
    pub(crate) tracker: Option<CommitTracker>,
    pub(crate) streams: BTreeMap<StreamId, ReplicaProgress>,
    /// Handshakes that wait for the takeover to complete.
    pub(crate) waiting_hellos: BTreeMap<StreamId, Hello>,
    /// When each voter was last heard from.
    pub(crate) voter_heard: BTreeMap<Voter, Millis>,
    /// The process that last sent receipts for each node.
    pub(crate) receipts_from: BTreeMap<NodeId, Session>,
    /// When voter liveness was last checked, to detect a pause of this process.
    pub(crate) checked_at: Millis,
    next_beat: Millis,
    /// A time, and the then last index, while that index is uncommitted. It measures how long a commit has been
    /// pending.
    oldest_uncommitted: Option<(Millis, LogIndex)>,
    /// The quorum is late, so writes commit through the bucket (R8).
    pub(crate) late: bool,
    in_time_since: Option<Millis>,
    /// How long the quorum must keep up before writes rely on it again. `in_time_at` is when that last happened.
    in_time_wait: Millis,
    in_time_at: Option<Millis>,
    upload_at_once: Option<bool>,
    /// A recent end of the log. A replica whose durable index reaches it has caught up.
    pub(crate) caught_up_index: LogIndex,
    /// The next value of `caught_up_index`. It is too recent to use: under steady writes, no replica would ever reach it.
    next_caught_up_index: LogIndex,
    next_end: Millis,
    pub(crate) change: Option<Change>,
    pub(crate) next_plan: Millis,
    pub(crate) lease: ReadLease,
    pub(crate) lease_renewed_for_use: bool,
    pub(crate) round: Option<Round>,
    pub(crate) last_round: u64,
    /// The newest read for which leadership is confirmed.
    pub(crate) confirmed: ReadId,
    pub(crate) remote_reads: BTreeMap<NodeId, RemoteRequest>,
    /// Since when uploads have been failing. Other object storage requests may still succeed.
    pub(crate) uploads_failing_since: Option<Millis>,
    /// Since when nodes have been refusing this Primary because they promised a later term, and the greatest such term.
    pub(crate) refused: Option<(Millis, Term)>,
    pub(crate) next_transfer_request: Millis,
    /// After a failed transfer, a learner that leads accepts writes until this time before it tries again (R33).
    pub(crate) next_learner_transfer: Millis,
    /// After a report that a later term exists, no chunk starts until this time, or until a manifest read refutes it.
    pub(crate) uploads_paused_until: Millis,
    pub(crate) floor: Option<FloorRound>,
    pub(crate) floor_announced: Option<Revision>,
    /// Voters that requested their removal.
    pub(crate) leaving: Vec<Voter>,
    /// Nodes that the next change removes: at an operator's request, or because they stopped with their vote.
    pub(crate) removing: Vec<NodeId>,
    /// When each node's vote last moved to a new incarnation.
    pub(crate) replaced: BTreeMap<NodeId, Millis>,
    pub(crate) wanted: crate::membership::change::RequestedChanges,
    /// The replica that writes the snapshots, or `None` if this node does.
    pub(crate) snapshot_writer: Option<SnapshotWriter>,
    pub(crate) stamped: Stamped,
}

impl Primary {
    pub(crate) fn new(manifest: Manifest, now: Millis, lease: Millis) -> Self {
        let voter_heard = manifest.voters.iter().map(|v| (v.clone(), now)).collect();
        Self {
            term: manifest.term,
            manifest,
            phase: Phase::Fencing,
            seal: Seal::Loading,
            delegating: Delegating::default(),
            since: now,
            lease_wait_until: 0,
            seq: ChunkSeq(0),
            uploaded: LogIndex(0),
            seal_tried: false,
            seal_losses: 0,
            tracker: None,
            streams: BTreeMap::new(),
            waiting_hellos: BTreeMap::new(),
            voter_heard,
            receipts_from: BTreeMap::new(),
            checked_at: now,
            next_beat: now,
            oldest_uncommitted: None,
            late: false,
            in_time_since: None,
            in_time_wait: 0,
            in_time_at: None,
            upload_at_once: None,
            caught_up_index: LogIndex(0),
            next_caught_up_index: LogIndex(0),
            next_end: now,
            change: None,
            next_plan: now,
            lease: ReadLease::new(lease),
            lease_renewed_for_use: false,
            round: None,
            last_round: 0,
            confirmed: ReadId(0),
            remote_reads: BTreeMap::new(),
            uploads_failing_since: None,
            refused: None,
            next_transfer_request: now,
            next_learner_transfer: now,
            uploads_paused_until: 0,
            floor: None,
            floor_announced: None,
            leaving: vec![],
            removing: vec![],
            replaced: BTreeMap::new(),
            wanted: Default::default(),
            snapshot_writer: None,
            stamped: Stamped::default(),
        }
    }

    /// Whether the takeover is complete (R4), so that entries may be created and replicas are served.
    pub(crate) fn serves(&self) -> bool {
        matches!(self.phase, Phase::Starting | Phase::Ready)
    }

    /// Whether its log is final, so that replicas may follow it.
    pub(crate) fn replicates(&self) -> bool {
        self.serves() || self.phase == Phase::Committing
    }

    /// Whether the seal is valid, so that chunks may be uploaded.
    pub(crate) fn uploads(&self) -> bool {
        self.seal == Seal::Valid
    }

    fn begin_commits(&mut self, end: LogIndex, config: &Config) {
        let voters = VoterConfig::of(&self.manifest, config);
        self.tracker = Some(CommitTracker::after_takeover(self.term, voters, end, self.uploaded));
        self.caught_up_index = end;
        self.next_caught_up_index = end;
    }

    /// R17: starts with a log that ends at `inherited`, of which only `applied` is known to be committed.
    pub(crate) fn begin_with_no_op(&mut self, inherited: LogIndex, applied: LogIndex, config: &Config) {
        self.phase = Phase::Committing;
        self.seal = Seal::Announcing { failed_at: None };
        let first_of_term = first_counted(inherited);
        let voters = VoterConfig::of(&self.manifest, config);
        self.tracker = Some(CommitTracker::inheriting(self.term, voters, first_of_term, applied));
        self.caught_up_index = inherited;
        self.next_caught_up_index = inherited;
    }

    /// Whether a write has waited for its commit for `timeout`.
    pub(crate) fn is_overdue(&self, now: Millis, timeout: Millis) -> bool {
        self.oldest_uncommitted.is_some_and(|(since, _)| now.saturating_sub(since) >= timeout)
    }

    /// R8: a write whose quorum is later than `timeout` commits through the bucket, and so do later ones until the
    /// quorum has caught up.
    fn track_quorum(&mut self, now: Millis, timeout: Millis, bucket: &BucketHealth, outbox: &mut Outbox) {
        // R16: while the voters may elect, no write commits through the bucket.
        let needs_bucket = self.is_overdue(now, timeout) && !self.delegating.authority.voters_may_elect();
        let on_quorum = self.tracker.as_ref().and_then(CommitTracker::quorum_index);
        if needs_bucket && !self.late && on_quorum.is_some() {
            self.late = true;
            self.in_time_since = None;
            // Back off: between rare writes, slow voters appear to have caught up, and each write would wait for them
            // first.
            let is_late_again = self.in_time_at.is_some_and(|at| now.saturating_sub(at) < QUORUM_BACKOFF_WINDOW);
            let backoff = if is_late_again { self.in_time_wait.saturating_mul(2).min(IN_TIME_WAIT_MAX) } else { 0 };
            self.in_time_wait = backoff.max(timeout);
            outbox.report(Report::QuorumLate);
        } else if self.late && on_quorum.is_none() && self.change.is_none() {
            // Under the new manifest only uploads commit, so no quorum can catch up. Clearing `late` lets a Primary
            // that cannot reach the bucket be replaced.
            self.late = false;
        } else if self.late {
            // Return to quorum commits once `Qc` voters have kept up with the object log for a while.
            let caught_up = on_quorum.is_some_and(|index| index >= self.caught_up_index && index >= self.uploaded);
            // Skip the backoff if the bucket is failing too.
            let wait = if bucket.is_failing() { timeout } else { self.in_time_wait };
            if !caught_up {
                self.in_time_since = None;
            } else if now.saturating_sub(*self.in_time_since.get_or_insert(now)) >= wait {
                self.late = false;
                self.in_time_at = Some(now);
                outbox.report(Report::QuorumInTime);
            }
        }
    }

    pub(crate) fn on_refused(&mut self, now: Millis, promised: Term) {
        let (_, greatest) = self.refused.get_or_insert((now, promised));
        *greatest = promised.max(*greatest);
    }

    pub(crate) fn committed(&self) -> LogIndex {
        self.tracker.as_ref().map_or(self.uploaded, CommitTracker::committed)
    }

    pub(crate) fn on_appended(&mut self, now: Millis, last: LogIndex) {
        self.oldest_uncommitted.get_or_insert((now, last));
    }

    fn tick(
        &mut self,
        now: Millis,
        log: &LocalLog,
        nodes: &Registry,
        bucket: &BucketHealth,
        config: &Config,
        outbox: &mut Outbox,
    ) {
        if now >= self.next_beat {
            self.next_beat = now + config.settings.heartbeat_interval;
            self.send_heartbeats(now, bucket, config, outbox);
            if bucket.is_failing() || self.delegating.authority.voters_may_elect() {
                self.announce_to_peers(nodes, config, outbox);
            }
        }
        self.drop_silent_replicas(now, config.heartbeat_timeout() * 2, outbox);
        if now >= self.next_end {
            self.next_end = now + config.settings.heartbeat_interval / 5;
            self.caught_up_index = std::mem::replace(&mut self.next_caught_up_index, log.end().last_index);
        }
        self.track_quorum(now, config.settings.quorum_timeout, bucket, outbox);
        self.update_upload_mode(outbox);
    }

    /// Uploads are immediate while writes commit through the bucket, by configuration or because the quorum is late.
    pub(crate) fn update_upload_mode(&mut self, outbox: &mut Outbox) {
        let Some(tracker) = &self.tracker else { return };
        let at_once = self.late || tracker.only_object_log();
        if self.upload_at_once != Some(at_once) {
            self.upload_at_once = Some(at_once);
            outbox.push(Command::UploadAtOnce(at_once));
        }
    }
}

/// Advances a Primary's commit index (R5) and applies what has committed (R8).
pub(crate) struct CommitHandler<'a> {
    primary: &'a mut Primary,
    log: &'a mut LocalLog,
    reads: &'a mut ReplicaReads,
    outbox: &'a mut Outbox,
    replica: &'a Replica,
    manifest: &'a ManifestView,
    config: &'a Config,
    now: Millis,
}

impl CommitHandler<'_> {
    /// Starts to serve once the takeover (R4) has committed the whole log.
    pub(crate) fn lead(&mut self) {
        let term = self.primary.term;
        self.primary.phase = Phase::Starting;
        self.primary.begin_commits(self.log.end().last_index, self.config);
        self.outbox.local(self.log.led(self.config.me.session, term));
        self.apply(self.primary.committed());
        self.outbox.push(Command::Lead { term });
        self.count_own_copy();
    }

    /// Counts the Primary's own durable index. After it promises a later term it appends nothing, so this never exceeds
    /// what the promise reported (R2).
    pub(crate) fn count_own_copy(&mut self) {
        let Some(tracker) = &mut self.primary.tracker else { return };
        if let Some(committed) = tracker.record_durable(&self.config.me.voter(), self.log.durable()) {
            self.on_committed(committed);
        }
        self.lead_after_no_op();
    }

    /// R17: starts to serve once the no-op is committed. The driver applies the log from this node's own disk.
    fn lead_after_no_op(&mut self) {
        let end = self.log.end().last_index;
        if self.primary.phase == Phase::Committing && self.primary.committed().min(self.log.durable()) >= end {
            self.primary.phase = Phase::Starting;
            self.apply(end);
            self.outbox.push(Command::Lead { term: self.primary.term });
        }
    }

    /// Counts the durable index of the replica on `stream`. Returns false if its receipts do not count (R11).
    pub(crate) fn count_receipts(&mut self, stream: StreamId) -> bool {
        let now = self.now;
        let Some(replica) = self.primary.streams.get(&stream) else { return false };
        let durable = replica.durable;
        if !self.primary.stamped.admit_receipt(&replica.process, durable) {
            return false;
        }
        let voter = counted_voter(replica.process.voter(), &self.primary.manifest);
        match self.primary.voter_heard.get_mut(&voter) {
            Some(at) => *at = now,
            None => {
                self.primary.voter_heard.insert(voter.clone(), now);
            }
        }
        let committed = self.primary.tracker.as_mut().and_then(|tracker| tracker.record_durable(&voter, durable));
        if let Some(committed) = committed {
            self.on_committed(committed);
        } else {
            self.primary.advance_change(self.log, self.manifest, self.config, self.outbox);
        }
        true
    }

    fn record_upload(&mut self, seq: ChunkSeq, last: LogIndex) {
        self.primary.seq = self.primary.seq.max(seq);
        self.primary.uploaded = self.primary.uploaded.max(last);
        self.primary.uploads_failing_since = None;
        if let Some(committed) = self.primary.tracker.as_mut().and_then(|tracker| tracker.record_uploaded(last)) {
            self.on_committed(committed);
        }
    }

    /// R10 (4): from now on, only the voters of `manifest` count.
    pub(crate) fn end_joint(&mut self, manifest: &Manifest) {
        self.primary.change = None;
        self.primary.lease.invalidate();
        // Read confirmations collected under the old rule do not count.
        self.primary.round = None;
        let new = VoterConfig::of(manifest, self.config);
        if let Some(committed) = self.primary.tracker.as_mut().and_then(|tracker| tracker.end_joint(new)) {
            self.on_committed(committed);
        }
        self.primary.update_upload_mode(self.outbox);
    }

    /// Cancels a change whose swap was not sent.
    pub(crate) fn cancel_change(&mut self) {
        self.outbox.report(Report::ChangeLost);
        self.primary.change = None;
        if let Some(committed) = self.primary.tracker.as_mut().and_then(CommitTracker::cancel_joint) {
            self.on_committed(committed);
        }
        self.primary.update_upload_mode(self.outbox);
    }

    fn on_committed(&mut self, committed: LogIndex) {
        if self.primary.phase == Phase::Committing {
            return self.lead_after_no_op();
        }
        let now = self.now;
        let end = self.log.end().last_index;
        if self.primary.oldest_uncommitted.is_some_and(|(_, index)| index <= committed) {
            self.primary.oldest_uncommitted = (end > committed).then_some((now, end));
        }
        self.apply(committed);
        self.primary.advance_change(self.log, self.manifest, self.config, self.outbox);
    }

    fn apply(&mut self, index: LogIndex) {
        apply(index, self.log, self.reads, self.replica, Some(self.primary), self.outbox);
    }
}

impl Engine {
    pub(crate) fn commit_handler(&mut self) -> Option<CommitHandler<'_>> {
        let Self { primary, log, reads, outbox, replica, manifest, config, now, .. } = self;
        Some(CommitHandler { primary: primary.as_mut()?, log, reads, outbox, replica, manifest, config, now: *now })
    }

    /// Whether this node is the Primary, and the other voters that follow it are a commit quorum.
    pub fn commits_without_own_disk(&self) -> bool {
        let Some(primary) = self.primary.as_ref().filter(|primary| primary.serves()) else { return false };
        let follows = |voter: &Voter| primary.streams.values().any(|replica| replica.process.voter() == *voter);
        primary.tracker.as_ref().is_some_and(|tracker| tracker.current().commits(follows))
    }

    pub(crate) fn on_chunk_uploaded(&mut self, term: Term, seq: ChunkSeq, last: LogIndex) {
        let Some(mut handler) = self.commit_handler().filter(|handler| handler.primary.term == term) else { return };
        handler.record_upload(seq, last);
        self.advance_after_tail_upload();
        if let Some(primary) = &mut self.primary {
            primary.advance_change(&self.log, &self.manifest, &self.config, &mut self.outbox);
        }
        self.advance_transfer();
    }

    pub(crate) fn tick_primary(&mut self) {
        let Some(primary) = self.primary.as_mut().filter(|primary| primary.replicates()) else { return };
        primary.tick(self.now, &self.log, &self.nodes, &self.bucket, &self.config, &mut self.outbox);
        self.step_down_if_election_failed();
        if self.has_delegated() {
            return self.elect_again_if_refused();
        }
        let Some(primary) = &mut self.primary else { return };
        // The Elector does not know of a successor's own election, and would start another.
        if !self.lifecycle.transfer.as_ref().is_some_and(|transfer| transfer.direct) {
            let Self { now, failover, log, bucket, config, outbox, .. } = self;
            primary.request_transfer_if_needed(*now, &failover.lock, log, bucket, config, outbox);
        }
    }
}
