//! The driver's part in elections by the voters (R15 to R18), and in a move to another bucket (R31).

use crate::cluster::manifest::guard::Mismatch;
use crate::cluster::peers::description::DiskState;
use crate::driver::{Context, Driver};
use crate::write::primary::Primary;
use crate::write::upload_buffer::UploadBuffer;
use netsy_api::destination::Destination;
use netsy_api::ids::{LogIndex, Nonce, Term};
use netsy_protocol::delegation::{Delegation, Electorate, NoOp};
use netsy_protocol::event::Event;
use netsy_protocol::manifest::Manifest;
use netsy_protocol::quorum::Voter;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Driver {
    /// The state of a term that begins with `no_op`. It exists before the seal, and uploads only after it.
    pub(super) fn primary_with(&self, no_op: NoOp) -> Arc<Primary> {
        let Context { config, state, .. } = &self.context;
        let inherited = LogIndex(no_op.index.0 - 1);
        let primary = Primary::new(no_op.term, state.clone(), UploadBuffer::new(inherited, false, config.chunk_bytes));
        primary.window.begin(inherited);
        primary
    }

    /// Whether the engine waits for an entry of its own term, without which it cannot delegate.
    pub(crate) fn needs_entry(&self) -> bool {
        self.query(|engine, _| engine.needs_entry())
    }

    /// Whether the voters could elect a Primary without the bucket, as far as this node knows.
    pub(crate) fn is_delegated(&self) -> bool {
        self.notices.delegated.load(Ordering::Relaxed)
    }

    pub(crate) fn electorate(&self) -> Electorate {
        self.query(|engine, _| engine.electorate())
    }

    /// Whether the delegation in force names `voter`.
    pub(crate) fn is_delegated_voter(&self, voter: &Voter) -> bool {
        self.query(|engine, _| engine.delegated_voters().contains(voter))
    }

    /// Whether a delegation is in force and does not name `voter`.
    pub(crate) fn delegation_omits(&self, voter: &Voter) -> bool {
        self.query(|engine, _| engine.delegation_in_force().is_some() && !engine.delegated_voters().contains(voter))
    }

    /// Whether this node relies on the delegation, because it does not reach the bucket.
    pub(crate) fn lacks_bucket(&self) -> bool {
        self.query(|engine, _| engine.lacks_bucket())
    }

    /// Whether this node is stopping without having left the voters.
    pub(crate) fn stops_as_voter(&self) -> bool {
        self.query(|engine, _| engine.stops_as_voter())
    }

    /// The term of this Primary, if its log is final (R18).
    pub(crate) fn leads_from_disks(&self) -> Option<Term> {
        self.query(|engine, _| engine.leads_from_disks())
    }

    /// `None` unless this node serves in `term`, and may refill the bucket (R28).
    pub(crate) fn manifest_for_refill(&self, term: Term) -> Option<Manifest> {
        self.query(|engine, _| engine.manifest_for_refill(term).cloned())
    }

    /// Ends `term`, because the bucket has what its Primary lacks (R28).
    pub(crate) fn bucket_is_ahead(&self, term: Term, found: &str) {
        tracing::error!(
            event = "bucket_ahead",
            found,
            "the bucket has writes that the voters' disks lack; stepping down"
        );
        self.handle(Event::BucketAhead(term));
    }

    /// What the last Primary of a stopped cluster must know of this node before it resumes (R21).
    pub(crate) fn disk_state(&self) -> DiskState {
        self.query(|engine, _| {
            let end = engine.log_end();
            DiskState {
                served: engine.last_served_term(),
                promised: engine.promised(),
                end: (end.term, end.last_index),
            }
        })
    }

    /// Makes a later stop leave the voters, even in etcd mode.
    pub(crate) fn give_up_vote(&self) {
        self.handle(Event::GiveUpVote);
    }

    pub(crate) fn resume(&self, delegation: Delegation, promised: Term) {
        self.handle(Event::Resume { delegation, promised });
    }

    /// Returns this Primary's destination, once no election or revocation through an earlier bucket can succeed.
    ///
    /// The first call that finds a move complete announces that, so that the nodes in the old bucket can mark it.
    pub(crate) fn announce_completed_move(&self) -> Option<Destination> {
        let destination = self.query(|engine, _| engine.completed_move().cloned())?;
        let registry = &self.context.registry;
        if destination.number > registry.store.moves().max(Destination::moves(registry.moves.complete().as_ref())) {
            tracing::info!(event = "bucket_move_complete", to = destination.url, "the cluster has left its bucket");
            registry.moves.make(destination.clone(), true);
            self.spawn("announcing a move", |driver| async move {
                driver.context.registry.moves.broadcast(&driver.workers.peers).await;
            });
        }
        Some(destination)
    }

    pub(crate) fn found_claim(&self, claim: Option<Nonce>) {
        self.handle(Event::FoundClaim(claim));
    }

    /// Stops using the bucket as soon as a record names a later one. A read of the bucket then settles the matter.
    pub(super) fn observe_destination(&self) {
        self.announce_completed_move();

        let store = &self.context.registry.store;
        let destination = self.query(|engine, _| engine.destination().cloned());
        if !store.guard.set_destination(store.cluster_uid(), destination.clone()) {
            return;
        }

        if let Some(later) = destination.filter(|destination| destination.number > store.moves())
            && store.guard.is_admitted()
        {
            store.guard.set_mismatch(Some(Mismatch::left_for(&later)), &store.describe());
            store.guard.suspected.notify_one();
        }
    }

    /// Logs and publishes a change in whether elections are delegated. A delegation begins once it is durable.
    pub(super) fn observe_delegation(&self) {
        let (in_force, is_durable) = self.query(|engine, _| (engine.delegated_version(), engine.is_record_durable()));
        self.context.registry.store.guard.set_delegated(in_force);

        let has_begun = is_durable || self.is_delegated();
        let in_force = if has_begun { in_force } else { None };
        let was_delegated = self.notices.delegated.swap(in_force.is_some(), Ordering::Relaxed);
        if was_delegated == in_force.is_some() {
            return;
        }

        match in_force {
            Some((term, _)) => tracing::info!(
                event = "delegation_begun",
                term = term.0,
                "the voters can elect a Primary without object storage"
            ),
            None => tracing::info!(event = "delegation_ended", "elections need object storage"),
        }
    }
}
