//! Leadership transfer (section 4).

use crate::bucket_health::BucketHealth;
use crate::command::{Command, Report};
use crate::config::{Config, Millis};
use crate::election::candidates::Candidates;
use crate::election::lock::Lock;
use crate::engine::Engine;
use crate::membership::registry::Registry;
use crate::message::{Message, TransferReason};
use crate::outbox::Outbox;
use crate::read::ReadLease;
use crate::reconcile::Run;
use crate::rejection::Rejection;
use crate::replication::local_log::LocalLog;
use crate::replication::primary::{Phase, Primary};
use crate::replication::streams::ReplicaProgress;
use netsy_api::ids::{LogIndex, NodeId};

/// A transfer is abandoned after this long, and the Primary continues.
const TRANSFER_TIMEOUT: Millis = 5_000;
/// A transfer is also abandoned once it has paused writes for this long.
const PAUSE_MAX: Millis = 2_000;
/// How long a transfer waits for uploads before it proceeds without them.
pub(super) const FLUSH_MAX: Millis = 1_000;
/// After a failed transfer, a Primary that is shutting down accepts writes for this long before it retries.
const NEXT_TRY: Millis = 1_000;
/// The retry interval of transfer requests and `Leave` messages.
pub(super) const REPEAT: Millis = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Uploading the log through this index, while writes continue.
    Flushing(LogIndex),
    /// Writes have been paused since this time, while the remaining entries are replicated and uploaded.
    Draining(Millis),
    /// Recording in the manifest that the read lease is released, so that the successor need not wait for it (R9).
    Releasing,
    /// The election was requested.
    Requested,
}

/// What started a transfer, which decides what happens if it times out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransferCause {
    /// This Primary has a fault, or is a learner.
    Automatic,
    /// An operator or the latency monitor requested the transfer, and waits for its outcome.
    Request,
    /// This Primary is shutting down.
    Shutdown,
}

/// A leadership transfer in progress.
#[derive(Clone, Debug)]
pub(crate) struct Transfer {
    to: NodeId,
    cause: TransferCause,
    /// The successor runs the election itself, while the last chunk is uploaded.
    pub(crate) direct: bool,
    /// This Primary runs the election among the voters, without the bucket (R17).
    by_voters: bool,
    pub(crate) paused: bool,
    paused_at: Millis,
    since: Millis,
    step: Step,
    repeat_at: Millis,
}

impl Primary {
    /// Picks the successor among the replicas that may lead (R33), have caught up and are not stopping. If a node is
    /// `requested`, no other node is picked.
    ///
    /// A replica whose state is built comes first, as writes would wait for the build. Then comes a voter, and then the
    /// longest durable log.
    pub(super) fn successor(
        &self,
        requested: Option<&NodeId>,
        nodes: &Registry,
        now: Millis,
        config: &Config,
    ) -> Option<NodeId> {
        // Behind a slow link, a replica never reaches `caught_up_index`, which is a recent end of the log. So a
        // requested successor need only have what is committed.
        let required_index = match requested {
            Some(_) => self.caught_up_index.min(self.committed()),
            None => self.caught_up_index,
        };

        let candidates = Candidates { manifest: &self.manifest, nodes };
        let is_voter = |replica: &ReplicaProgress| self.manifest.is_voter(&replica.process.voter());
        let is_live = |replica: &ReplicaProgress| now.saturating_sub(replica.last_heard) <= config.heartbeat_timeout();

        let best = self
            .streams
            .values()
            .filter(|replica| replica.durable >= required_index && !replica.stopping && is_live(replica))
            .filter(|replica| requested.is_none_or(|node| *node == replica.process.node_id))
            .filter(|replica| candidates.contains(&replica.process.voter()))
            .max_by_key(|&replica| (!replica.building, is_voter(replica), replica.durable, &replica.process.node_id))?;
        Some(best.process.node_id.clone())
    }

    /// Whether the log through `end` is committed, and durable on `successor`.
    fn is_drained_to(&self, successor: &NodeId, end: LogIndex) -> bool {
        let has_log = |replica: &ReplicaProgress| replica.process.node_id == *successor && replica.durable >= end;
        self.committed() >= end && self.streams.values().any(has_log)
    }
}

/// Takes a leadership transfer through its steps.
struct TransferHandler<'a> {
    transfer: &'a mut Transfer,
    primary: &'a mut Primary,
    outbox: &'a mut Outbox,
    log: &'a LocalLog,
    bucket: &'a BucketHealth,
    lock: &'a Lock,
    config: &'a Config,
    now: Millis,
}

impl TransferHandler<'_> {
    /// Takes a transfer through the bucket as many steps as it can go now.
    ///
    /// Returns true if the read lease was just given up, which the caller must then record in the manifest.
    fn advance(&mut self) -> bool {
        if let Step::Flushing(through) = self.transfer.step {
            self.pause_writes_once_flushed(through);
        }

        if let Step::Draining(since) = self.transfer.step {
            self.finish_draining(since);
            if self.transfer.step == Step::Releasing {
                return true;
            }
        }

        if self.transfer.step == Step::Releasing && self.manifest_records_release() {
            self.transfer.step = Step::Requested;
        }

        if self.transfer.step == Step::Requested {
            self.request_election();
        }
        false
    }

    /// Pauses writes once the log is uploaded `through` its end at the start of the transfer, or the upload has taken
    /// too long. Uploading first keeps the pause short.
    fn pause_writes_once_flushed(&mut self, through: LogIndex) {
        let is_upload_overdue = self.now.saturating_sub(self.transfer.since) >= FLUSH_MAX;
        let awaits_upload = self.primary.uploaded < through && !is_upload_overdue;
        // The election swaps the manifest, so it needs object storage and would race with another change.
        let is_changing_manifest = self.primary.change.is_some();
        if awaits_upload || is_changing_manifest || self.bucket.is_failing() {
            return;
        }

        self.transfer.paused = true;
        self.transfer.paused_at = self.now;
        self.transfer.step = Step::Draining(self.now);
        self.outbox.push(Command::Flush(self.log.end().last_index));
    }

    /// Moves to the next step once the whole log is committed, and durable on the successor.
    fn finish_draining(&mut self, paused_at: Millis) {
        // R9: a Primary takes read leases only where all writes commit through the bucket, so the election quorum is 0.
        let uses_read_lease = self.primary.manifest.rule().election == 0 && self.config.settings.read_lease > 0;
        // The successor elects itself directly while the last chunk is uploaded. But releasing a
        // lease changes the manifest, from which the successor would swap.
        self.transfer.direct = !uses_read_lease;

        let end = self.log.end().last_index;
        let is_upload_overdue = self.now.saturating_sub(paused_at) >= FLUSH_MAX;
        let awaits_upload = self.primary.uploaded < end && !is_upload_overdue && !self.transfer.direct;
        if !self.primary.is_drained_to(&self.transfer.to, end) || awaits_upload {
            return;
        }

        // A release in the manifest saves the successor the wait for the lease to expire.
        if uses_read_lease && !self.manifest_records_release() {
            self.transfer.step = Step::Releasing;
            self.primary.lease = ReadLease::new(0);
        } else {
            self.transfer.step = Step::Requested;
        }
    }

    /// Whether the manifest records that this process has released its read lease.
    fn manifest_records_release(&self) -> bool {
        self.primary.manifest.released == Some(self.config.me.session)
    }

    /// Sends or repeats the request for the election. In a direct transfer the successor runs the election, and
    /// otherwise the Elector does.
    fn request_election(&mut self) {
        let transfer = &mut *self.transfer;
        if self.now < transfer.repeat_at {
            return;
        }
        let is_repeat = transfer.repeat_at > transfer.since;
        transfer.repeat_at = self.now + REPEAT;

        let to = Some(transfer.to.clone());
        let request = Message::HandOver { term: self.primary.term, to, reason: TransferReason::Planned };
        if transfer.direct {
            self.outbox.send(&transfer.to, request.clone());
        }

        // The Elector is also the fallback for a successor that has not acted on the first request.
        let election_has_begun = self.primary.promised_later_term(self.log);
        let needs_fallback = is_repeat && !election_has_begun;
        let needs_elector = !transfer.direct || needs_fallback;
        if needs_elector && let Some(elector) = self.lock.elector() {
            self.outbox.send(elector, request);
        }
    }
}

impl Engine {
    /// Handles a request to transfer leadership to the node `to`, or else to the best replica.
    pub(crate) fn on_move_primary(&mut self, to: Option<NodeId>) {
        let Some(primary) = self.primary.as_ref().filter(|primary| primary.phase == Phase::Ready) else {
            return self.decline_transfer(Rejection::NotPrimary);
        };
        if to.as_ref() == Some(&self.config.me.node_id) {
            return; // This node is already the Primary.
        }

        if self.lifecycle.transfer.is_some() {
            return self.decline_transfer(Rejection::TransferInProgress);
        }
        // Waiting does not help if every possible target is a learner.
        let replicas = primary.streams.values().map(|replica| &replica.process.node_id);
        let targets: Vec<&NodeId> = replicas.filter(|node| to.as_ref().is_none_or(|to| to == *node)).collect();
        if let Some(&learner) = targets.first()
            && targets.iter().all(|node| self.nodes.is_held_learner(node))
        {
            let rejection = Rejection::Learner(learner.clone());
            return self.decline_transfer(rejection);
        }
        if primary.successor(to.as_ref(), &self.nodes, self.now, &self.config).is_none() {
            return self.decline_transfer(Rejection::NotCaughtUp);
        }
        // Voters that hold this Primary's delegation need no Elector.
        if !self.can_transfer() {
            return self.decline_transfer(Rejection::NoElector);
        }

        self.start_transfer(to.as_ref(), TransferCause::Request);
    }

    fn decline_transfer(&mut self, why: Rejection) {
        self.outbox.report(Report::Declined(why));
    }

    /// Whether anyone could elect a successor: the voters under this Primary's delegation, or a live Elector.
    pub(super) fn can_transfer(&self) -> bool {
        self.has_delegated() || self.failover.has_elector(self.now, &self.config)
    }

    /// Starts a leadership transfer to the node `to`, or else to the best replica, if that successor has caught up.
    pub(crate) fn start_transfer(&mut self, to: Option<&NodeId>, cause: TransferCause) {
        let Some(primary) = &self.primary else { return };
        let Some(to) = primary.successor(to, &self.nodes, self.now, &self.config) else { return };
        let end = self.log.end().last_index;

        // A successor that the voters elect needs no upload before it serves, so writes pause at once.
        let by_voters = self.has_delegated();
        self.lifecycle.transfer = Some(Transfer {
            to,
            cause,
            direct: false,
            by_voters,
            paused: by_voters,
            paused_at: self.now,
            since: self.now,
            step: if by_voters { Step::Draining(self.now) } else { Step::Flushing(end) },
            repeat_at: self.now,
        });

        self.outbox.push(Command::Flush(end));
        self.advance_transfer();
    }

    /// Advances the leadership transfer, or abandons a transfer that takes too long.
    pub(crate) fn tick_transfer(&mut self) {
        let Some(transfer) = &self.lifecycle.transfer else { return self.transfer_if_learner() };
        let writes_paused_too_long = transfer.paused && self.now.saturating_sub(transfer.paused_at) >= PAUSE_MAX;
        let has_timed_out = self.now.saturating_sub(transfer.since) >= TRANSFER_TIMEOUT;
        if writes_paused_too_long || has_timed_out {
            self.abandon_transfer();
        } else {
            self.advance_transfer();
        }
    }

    /// R33: a learner that was elected for its log transfers leadership, once no election needs that log any more.
    fn transfer_if_learner(&mut self) {
        let Some(primary) = &self.primary else { return };
        let candidates = Candidates { manifest: &primary.manifest, nodes: &self.nodes };
        if !candidates.leads_as_learner(&self.config.me.voter()) || self.now < primary.next_learner_transfer {
            return;
        }

        let is_settled = primary.phase == Phase::Ready && primary.change.is_none() && primary.manifest.kept.is_none();
        let is_being_replaced = self.lifecycle.is_stopping() || self.promised_later_term();
        if is_settled && !is_being_replaced && self.can_transfer() {
            self.start_transfer(None, TransferCause::Automatic);
        }
    }

    /// Resumes writes and read leases after a transfer has timed out. If this node has promised a later term meanwhile,
    /// it is replaced anyway.
    fn abandon_transfer(&mut self) {
        let Some(transfer) = self.lifecycle.transfer.take() else { return };
        if let Some(primary) = &mut self.primary {
            primary.lease = ReadLease::new(self.config.settings.read_lease);
            primary.next_learner_transfer = self.now + TRANSFER_TIMEOUT;
        }

        // A shutdown tries again, as another successor may work. A transfer that a fault triggered needs no action,
        // because a fault that persists triggers the next transfer.
        if transfer.cause == TransferCause::Shutdown
            && let Some(stop) = &mut self.lifecycle.stop
        {
            stop.next_try = self.now + NEXT_TRY;
        } else if transfer.cause == TransferCause::Request {
            self.decline_transfer(Rejection::TransferTimedOut);
        }
    }

    /// In a transfer without the bucket, starts the election among the voters once the successor has the whole log, and
    /// every write is committed. The election ends this Primary's uploads, so it waits for any that a stop owes.
    pub(crate) fn advance_transfer_by_voters(&mut self) {
        let owes_upload = self.owes_upload();
        let Some(transfer) = &mut self.lifecycle.transfer else { return };
        let Some(primary) = &self.primary else { return };
        let election_has_begun = transfer.step == Step::Requested;
        if !transfer.by_voters || election_has_begun {
            return;
        }

        let is_upload_overdue = self.now.saturating_sub(transfer.since) >= FLUSH_MAX;
        let awaits_upload = owes_upload && !is_upload_overdue;
        if primary.is_drained_to(&transfer.to, self.log.end().last_index) && !awaits_upload {
            transfer.step = Step::Requested;
            let prefer = Some(transfer.to.clone());
            let avoid = Some(self.config.me.node_id.clone());
            self.start_voter_election("the Primary is transferring leadership", prefer, avoid);
        }
    }

    /// Advances the leadership transfer in progress, whether the voters elect the successor or the bucket is needed.
    pub(crate) fn advance_transfer(&mut self) {
        if self.lifecycle.transfer.as_ref().is_some_and(|transfer| transfer.by_voters) {
            return self.advance_transfer_by_voters();
        }

        let Self { lifecycle, primary, outbox, log, bucket, failover, config, now, .. } = self;
        let (Some(transfer), Some(primary)) = (&mut lifecycle.transfer, primary) else { return };
        let lock = &failover.lock;
        let now = *now;
        let session = config.me.session;
        let mut handler = TransferHandler { transfer, primary, outbox, log, bucket, lock, config, now };
        let gave_up_read_lease = handler.advance();

        // R9: once the manifest records the release, the successor need not wait for the lease to expire.
        if gave_up_read_lease && let Some(mut handler) = self.change_handler() {
            handler.begin(|manifest| manifest.released = Some(session));
        }
    }

    /// The Primary whose leadership this node is taking over by an election of its own, and the end of the log that the
    /// outgoing Primary is uploading.
    pub fn transfer_source(&self) -> Option<(NodeId, Run)> {
        let election = self.failover.election.as_ref()?;
        let source = election.transfer_source(&self.config.me.node_id)?;
        let end = Run { term: self.manifest.latest()?.term, last_index: self.log.end().last_index };
        Some((source.node_id.clone(), end))
    }
}
