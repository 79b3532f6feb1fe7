//! Queries and requests from the rest of the node.

use crate::driver::Driver;
use crate::error::{RequestError, StopError, Stopping};
use crate::host::observation::Observation;
use crate::telemetry::elections::ElectionSeen;
use netsy_api::destination::Destination;
use netsy_api::ids::{LogIndex, NodeId, Revision, Term};
use netsy_protocol::delegation::Elections;
use netsy_protocol::event::Event;
use netsy_protocol::message::PeerMessage;
use netsy_protocol::status::Status;
use netsy_protocol::witness::WitnessMessage;
use netsy_runtime::simulation::observe;
use std::future::Future;
use std::time::Duration;
use tokio::sync::watch;

/// How often an operator request checks whether it has taken effect.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An operator's request to the cluster.
pub(crate) enum OperatorRequest {
    MovePrimary(Option<NodeId>),
    SetCluster { quorum: Option<i32>, copies_min: Option<usize> },
    SetElections(Elections),
    MoveBucket(Destination),
    RemoveNode(NodeId),
    Recover { lost: Vec<NodeId> },
}

impl Driver {
    pub(crate) fn status(&self) -> Status {
        let mut status = self.query(|engine, now| engine.status(now));
        // The engine of an unregistered node has read none.
        status.manifest = status.manifest.or_else(|| self.context.registry.manifest().as_deref().cloned());
        status
    }

    pub(crate) fn committed(&self) -> LogIndex {
        self.query(|engine, _| engine.committed())
    }

    pub(crate) fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.query(|engine, _| engine.term_at(index))
    }

    /// The last entry from a term before `term`.
    pub(crate) fn log_before(&self, term: Term) -> LogIndex {
        self.query(|engine, _| engine.log_before(term))
    }

    /// The last entry for which a replica has sent a receipt.
    pub(crate) fn replica_durable_index(&self, node_id: &NodeId) -> Option<LogIndex> {
        self.query(|engine, _| engine.durable_index_of(node_id))
    }

    /// R12: why there can be no election, and how many voters are missing.
    pub(crate) fn quorum_lost(&self) -> Option<(String, usize)> {
        self.notices.quorum.lock().reported()
    }

    /// Records the missing voters that respond with their database, and the stores that they use.
    pub(crate) fn set_responding_voters(&self, responding: Vec<(NodeId, String)>) {
        self.notices.quorum.lock().responding = responding;
    }

    /// Newest first.
    pub(crate) fn elections(&self) -> Vec<ElectionSeen> {
        self.notices.elections.lock().recent()
    }

    pub(crate) fn peer_message(&self, from: NodeId, message: PeerMessage) {
        match message {
            PeerMessage::Witness(message) => self.witness_message(from, message),
            message => self.handle(Event::Message { from, message }),
        }
    }

    fn witness_message(&self, from: NodeId, message: WitnessMessage) {
        // Such a backup is quarantined when the bucket returns, and with it every copy that it acknowledged.
        if let WitnessMessage::Request { process, boot } = &message
            && self.context.registry.members().has_later_start(process.incarnation, *boot)
        {
            return;
        }
        let became_witnessed = self.step(|engine, now| {
            let before = engine.is_witnessed();
            engine.step(now, Event::Message { from, message: message.into() });
            !before && engine.is_witnessed()
        });
        if became_witnessed {
            tracing::info!(event = "witnessed", "other voters have witnessed this start; this node counts in quorums");
        }
    }

    /// A process that started without the bucket has now registered.
    pub(crate) fn registered(&self) {
        self.context.registry.store.guard.admit();
        self.handle(Event::Registered);
    }

    pub(crate) fn peer_up(&self, peer: NodeId) {
        self.handle(Event::PeerUp(peer));
    }

    pub(crate) fn peer_down(&self, peer: NodeId) {
        self.handle(Event::PeerDown(peer));
    }

    /// Connects to the nodes that the engine announced before this node listened.
    pub(crate) fn dial_peers(&self) {
        self.handle(Event::PublishNodes);
    }

    /// Makes the engine list the registrations, and connect to the nodes that have started.
    pub(crate) fn request_listing(&self) {
        self.handle(Event::ListNodes);
    }

    /// Whether it is this node's task to write snapshots.
    pub(crate) fn makes_snapshots(&self) -> bool {
        self.query(|engine, _| engine.writes_snapshots())
    }

    /// Delegates snapshots to another node, if there is one.
    pub(crate) fn snapshots_failed(&self) {
        self.handle(Event::SnapshotsFailed);
    }

    /// Checks with every node whether its watches allow a compaction at `revision`.
    pub(crate) fn request_compaction(&self, revision: Revision) {
        observe(|| Observation::CompactionRequested(revision));
        self.handle(Event::CompactWanted(revision));
    }

    /// Changes whenever every node has agreed to a compaction.
    pub(crate) fn watch_agreed_compaction(&self) -> watch::Receiver<Revision> {
        self.notices.agreed_compaction.subscribe()
    }

    pub(crate) fn request_manifest_rewrite(&self) {
        self.handle(Event::RewriteManifest);
    }

    /// Waits until the object log covers `index`. The Primary uploads it at once.
    pub(crate) async fn wait_uploaded(&self, index: LogIndex) -> Result<(), Stopping> {
        let mut uploaded = self.context.local.watch_uploaded();
        let mut leader = self.role.watch_leader();
        while uploaded.borrow_and_update().last_index < index {
            leader.mark_unchanged();
            if let Some(primary) = self.role.primary() {
                primary.uploads.flush();
            }
            // Both senders live as long as `self`.
            tokio::select! {
                biased;
                () = self.context.host.stopping() => return Err(Stopping),
                _ = uploaded.changed() => {}
                _ = leader.changed() => {}
            }
        }
        Ok(())
    }

    /// Submits `request` and polls `outcome` until it has taken effect. The error says why it was rejected.
    pub(crate) async fn operate<T>(
        &self,
        request: OperatorRequest,
        outcome: impl Fn() -> Option<T>,
    ) -> Result<T, RequestError> {
        let _one_at_a_time = self.notices.operator.lock().await;
        *self.notices.rejection.lock() = None;

        match request {
            OperatorRequest::MovePrimary(to) => self.handle(Event::MovePrimary(to)),
            OperatorRequest::SetCluster { quorum, copies_min } => self.handle(Event::SetCluster { quorum, copies_min }),
            OperatorRequest::SetElections(elections) => self.handle(Event::SetElections(elections)),
            OperatorRequest::MoveBucket(destination) => self.handle(Event::MoveBucket(destination)),
            OperatorRequest::RemoveNode(node_id) => self.handle(Event::RemoveNode(node_id)),
            OperatorRequest::Recover { lost } => self.handle(Event::Recover { lost }),
        }

        loop {
            if let Some(why) = self.notices.rejection.lock().take() {
                return Err(RequestError::Rejected(why));
            }
            if let Some(outcome) = outcome() {
                return Ok(outcome);
            }
            tokio::select! {
                biased;
                () = self.context.host.wait_ended() => return Err(RequestError::Stopped),
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Starts a graceful stop. Resolves when the cluster no longer needs this node, or with what was left undone.
    pub(crate) fn leave(&self) -> impl Future<Output = Result<(), StopError>> {
        // Without a vote, the next process could not make the cluster move, and could not regain its vote either.
        if self.context.registry.pending_move().is_some() {
            self.handle(Event::KeepVote);
        }
        self.handle(Event::StopWithBucketCheck);
        let mut left = self.notices.left.subscribe();
        async move {
            tokio::select! {
                biased;
                _ = left.wait_for(|left| *left) => Ok(()),
                stopped = self.wait_stopped() => stopped,
            }
        }
    }

    /// After [`leave`](Self::leave), marks the registration as stopped.
    pub(crate) fn deregister(&self) -> impl Future<Output = Result<(), StopError>> {
        self.handle(Event::Finish);
        self.wait_stopped()
    }

    async fn wait_stopped(&self) -> Result<(), StopError> {
        let mut stopped = self.notices.stopped.subscribe();
        let result = stopped.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
        result.unwrap_or(Ok(()))
    }

    pub(crate) fn has_left(&self) -> bool {
        *self.notices.left.borrow()
    }

    pub(crate) fn has_stopped(&self) -> bool {
        self.notices.stopped.borrow().is_some()
    }

    /// The term in which the engine waits for a bucket check before it gives up the cluster's last vote.
    pub(crate) fn bucket_check_requested(&self) -> Option<Term> {
        self.query(|engine, _| engine.bucket_check_requested())
    }

    pub(crate) fn bucket_checked(&self, term: Term) {
        self.handle(Event::BucketChecked(term));
    }
}
