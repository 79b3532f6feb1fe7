//! A term that the voters elect: its promises and its start (R17), and its announcement in the manifest (R18).
//! The first term after a resumption from the disks (R21) starts in the same way.

use super::authority::Delegating;
use super::rules::{
    follows_record, has_same_destination, lacks_uploaded_entries, may_promise, same_epoch, upholds, voter_term,
    voters_can_pass,
};
use super::{Delegation, DelegationMessage, DelegationRecord, Elections, NoOp};
use crate::command::ElectionEnd;
use crate::election::INCOMPLETE_REASON;
use crate::engine::Engine;
use crate::event::BucketResult;
use crate::manifest::Manifest;
use crate::message::Message;
use crate::outbox::Purpose;
use crate::reconcile::Run;
use crate::replication::primary::{Primary, Seal};
use netsy_api::ids::{NodeId, Term};

/// The least delay before another attempt to announce the term.
const ANNOUNCE_RETRY: u64 = 200;

impl Engine {
    pub(crate) fn start_voter_election(&mut self, why: &'static str, prefer: Option<NodeId>, avoid: Option<NodeId>) {
        if self.failover.election.is_some() {
            return;
        }
        let Some(delegation) = self.usable_delegation() else { return };

        let followed = self.replica.target.as_ref().map_or(Term(0), |(term, _)| *term);
        let known = self.log.promised().max(self.delegations.highest_term).max(self.delegations.record.term);
        let term = voter_term(known.max(followed).max(self.manifest.logged_term));

        let manifest = delegation.manifest(term, &self.config);
        let record = self.delegations.record.clone();
        self.election_handler().start_by_voters(why, prefer, avoid, manifest, record);
    }

    /// Ends this node's election if its delegation was revoked, or another election has overtaken it.
    pub(super) fn end_outdated_election(&mut self) {
        let Some(term) = self.failover.election.as_ref().and_then(|election| election.term_of_voters()) else { return };
        let has_primary = self.replica.target.as_ref().is_some_and(|(known, _)| *known >= term);
        if self.delegation().is_none() {
            self.failover.end_election(ElectionEnd::Overtaken, "the delegation was revoked", &mut self.outbox);
        } else if has_primary || self.log.promised() > term {
            self.failover.end_election(ElectionEnd::Overtaken, "another election came first", &mut self.outbox);
        }
    }

    /// Whether this node's newest record still allows what `record` allows.
    fn upholds(&self, record: &DelegationRecord) -> bool {
        upholds(self.usable_delegation(), record) && has_same_destination(&self.delegations.record, record)
    }

    /// R17: promises only while this node's newest record is a delegation to the same voters.
    pub(super) fn on_voter_promise_request(
        &mut self,
        from: NodeId,
        election: u64,
        term: Term,
        record: DelegationRecord,
    ) {
        self.merge_record(record.clone());
        let promised = self.log.promised();
        let requester = Some((from.clone(), election));
        let newest = self.delegations.record.term;
        if !may_promise(term, promised, self.delegations.granted == requester) || !follows_record(term, newest) {
            let promised = promised.max(newest);
            return self.outbox.send(&from, Message::PromiseRefused { election, promised });
        }
        if !self.upholds(&record) || !same_epoch(term, record.term) {
            return self.outbox.send(&from, DelegationMessage::Store(self.delegations.record.clone()));
        }
        self.delegations.granted = requester;
        self.promise_handler().grant(from, election, term);
    }

    /// R17: starts the term with a no-op. The Primary serves once that is committed.
    pub(super) fn on_won(&mut self, term: Term, record: DelegationRecord) {
        self.merge_record(record.clone());
        // With a later promise, the log may no longer be the one that won.
        if self.log.promised() != term || self.lifecycle.last_led >= term || !self.upholds(&record) {
            return;
        }
        if let Some(delegation) = record.delegation {
            self.begin_term(term, &delegation);
        }
    }

    /// R21: leads without an election, because this node's log is the only one that is known to be complete. The voters get
    /// the delegation once the no-op has committed, so no election can pass over that log.
    pub(crate) fn on_resume(&mut self, delegation: Delegation, promised: Term) {
        if !self.witness.unregistered || self.primary.is_some() || self.lifecycle.is_stopping() {
            return;
        }
        let term = voter_term(promised.max(self.log.promised()));
        self.promise_handler().raise(term);
        for voter in &delegation.voters {
            self.nodes.mark_running(&voter.node_id, &mut self.outbox);
        }
        self.begin_term(term, &delegation);
    }

    fn begin_term(&mut self, term: Term, delegation: &Delegation) {
        self.step_down();
        self.replica.stop(&mut self.outbox);
        let inherited = self.log.end().last_index;
        let index = inherited.next();
        let Ok((seq, _)) = self.log.store(index, &[Run { term, last_index: index }]) else { return };
        self.outbox.no_op(NoOp { seq, term, index });
        self.lifecycle.last_led = term;
        self.replica.target = Some((term, self.config.me.clone()));
        let mut primary =
            Primary::new(delegation.manifest(term, &self.config), self.now, self.config.settings.read_lease);
        primary.delegating = Delegating::new(Elections::Voters, self.destination().cloned());
        primary.begin_with_no_op(inherited, self.log.applied(), &self.config);
        primary.announce_to_peers(&self.nodes, &self.config, &mut self.outbox);
        self.primary = Some(Box::new(primary));
        if lacks_uploaded_entries(inherited, self.delegations.log_end) {
            return self.abandon_delegation();
        }
        self.announce_term();
    }

    /// R18: swaps this Primary's term into the manifest, and then starts to seal.
    pub(crate) fn announce_term(&mut self) {
        let is_swapping = self.outbox.in_flight(|purpose| matches!(purpose, Purpose::Announce(_)));
        let may_swap = !is_swapping && !self.promised_later_term();
        let (Some(primary), Some(stored)) = (&mut self.primary, self.manifest.latest()) else { return };
        let Seal::Announcing { failed_at } = primary.seal else { return };
        // The swap has taken effect. Sealing begins with a load of the object log.
        if stored.term == primary.term && stored.primary == self.config.me {
            primary.manifest = stored.clone();
            return primary.load_object_log(&mut self.outbox);
        }
        // A failed attempt is repeated only after a delay and a fresh read of the manifest.
        let must_wait = |at: u64| self.now < at + ANNOUNCE_RETRY || !self.manifest.confirmed_since(at);
        if !may_swap || failed_at.is_some_and(must_wait) {
            return;
        }
        if stored.config_version < primary.manifest.config_version {
            // This node has not read the latest change yet, or the bucket is an old copy.
            primary.seal = Seal::Announcing { failed_at: Some(self.now) };
            return self.manifest.refresh(self.now, &mut self.outbox);
        }
        // R21: the voters of a resumed cluster are in no manifest yet.
        let is_resumed = stored.voters.is_empty() && stored.config_version == primary.manifest.config_version;
        let has_same_voters = is_resumed || Delegation::of(stored).matches(&Delegation::of(&primary.manifest));
        // R18: a later term, other voters or elections through the bucket depose this Primary.
        if stored.term >= primary.term || !has_same_voters || self.manifest.elections() == Elections::Bucket {
            return self.abandon_delegation();
        }
        let new = Manifest {
            term: primary.term,
            primary: self.config.me.clone(),
            previous: Some(stored.primary.clone()),
            released: None,
            voters: if is_resumed { &primary.manifest.voters } else { &stored.voters }.clone(),
            // R21: the new voters have the log that the last Primary of the stopped cluster kept.
            kept: if is_resumed { None } else { stored.kept.clone() },
            config_version: stored.config_version + 1,
            nonce: self.random.nonce(),
            ..stored.clone()
        };
        self.outbox.swap_manifest(Purpose::Announce(Box::new(new.clone())), Some(stored.nonce), new, None);
    }

    pub(crate) fn on_announced(&mut self, manifest: Manifest, result: &BucketResult) {
        if *result == BucketResult::Done {
            self.observe_manifest(manifest);
            return self.announce_term();
        }
        // A read shows whose write took effect.
        if let Some(Seal::Announcing { failed_at }) = self.primary.as_mut().map(|primary| &mut primary.seal) {
            *failed_at = Some(self.now);
            self.manifest.refresh(self.now, &mut self.outbox);
        }
    }

    /// Reports to the node that announced `term` that a promise keeps this node from following. A learner in that state
    /// may never have received the delegation.
    ///
    /// A promise of a later epoch is left to the Elector. It would void the Primary's delegation, even during an outage.
    pub(crate) fn report_later_promise(&mut self, announcer: &NodeId, term: Term) {
        let promised = self.log.promised();
        let can_pass = voters_can_pass(promised, term, self.manifest.elections());
        if term < promised && (can_pass || self.delegation().is_some()) {
            self.outbox.send(announcer, Message::HigherTerm { term: promised, exists: false });
        }
    }

    /// A node that promised a later term in an election that failed cannot follow. A new term brings it back.
    pub(crate) fn elect_again_if_refused(&mut self) {
        if self.promised_later_term() {
            return;
        }
        let Some(primary) = &mut self.primary else { return };

        // The voters cannot pass a promise of a later epoch, and their election would bind this node. The Elector sees
        // that promise too.
        primary.refused = primary.refused.filter(|(_, promised)| same_epoch(primary.term, *promised));
        let Some((refused_since, _)) = primary.refused else { return };

        let refusal_persists = self.now >= refused_since + self.config.settings.heartbeat_interval;
        let can_win = primary.has_connected_quorum(self.now, &self.config);
        if refusal_persists && can_win && !self.lifecycle.is_stepping_down() {
            self.start_voter_election(INCOMPLETE_REASON, Some(self.config.me.node_id.clone()), None);
        }
    }
}
