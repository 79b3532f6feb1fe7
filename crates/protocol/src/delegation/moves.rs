//! A move to another bucket (R31). Every record names the cluster's latest destination, so a move takes effect as a
//! revocation does: once enough voters have stored it.

use super::authority::Authority;
use super::{DelegationMessage, DelegationRecord, Delegations, Electorate, rules};
use crate::command::Report;
use crate::engine::Engine;
use crate::manifest_view::ManifestView;
use crate::rejection::Rejection;
use netsy_api::destination::Destination;
use netsy_api::ids::{NodeId, Term};

impl DelegationRecord {
    pub(super) fn moves(&self) -> u64 {
        Destination::moves(self.destination.as_ref())
    }
}

impl Delegations {
    /// Whether this process has read a manifest in the bucket that its record names, or in a later one.
    pub(super) fn is_at_destination(&self, manifest: &ManifestView) -> bool {
        manifest.moves() >= self.record.moves()
    }

    /// Whether this process would fill the bucket that its record names, if it were the Primary.
    pub(super) fn can_fill_destination(&self, manifest: &ManifestView) -> bool {
        let has_claim = self.record.destination.as_ref().is_some_and(|wanted| Some(wanted.claim) == self.claim);
        has_claim && !self.is_at_destination(manifest)
    }
}

impl Engine {
    /// The destination of the newest move that this node knows of. A later record may still undo that move.
    pub fn destination(&self) -> Option<&Destination> {
        self.delegations.record.destination.as_ref()
    }

    /// This Primary's destination, once no election or revocation through an earlier bucket can succeed any more.
    pub fn completed_move(&self) -> Option<&Destination> {
        let delegating = &self.primary.as_ref().filter(|primary| primary.serves())?.delegating;
        if delegating.is_move_complete { delegating.destination.as_ref() } else { None }
    }

    /// Handles a voter's request to move to the claim that it has reached.
    pub(crate) fn on_move_bucket(&mut self, destination: Destination) {
        if let Some(why) = self.move_rejection() {
            return self.outbox.report(Report::Declined(Rejection::Move(why)));
        }
        if self.destination().is_some_and(|current| current.claim == destination.claim) {
            return;
        }
        if !rules::is_claim_current(destination.number, self.delegations.record.moves()) {
            let why = "the cluster has moved since that bucket was claimed: run `netsy cluster move` again";
            return self.outbox.report(Report::Declined(Rejection::Move(why)));
        }

        self.delegate_with(destination);
    }

    fn move_rejection(&self) -> Option<&'static str> {
        let serving = self.primary.as_deref().filter(|primary| primary.serves() && !self.promised_later_term());
        let Some(primary) = serving else { return Some("this node is not Primary") };

        let has_own_delegation =
            primary.delegating.authority == Authority::Delegated && self.delegations.record.term == primary.term;
        if !has_own_delegation || self.electorate() != Electorate::Voters {
            return Some("elections are not delegated to the voters now: see `netsy status`, and try again");
        }
        if self.lifecycle.transfer.is_some() || self.lifecycle.is_stopping() {
            return Some("a leadership transfer is in progress: try again");
        }
        None
    }

    /// Handles a promise request from an Elector whose bucket the cluster began to use after this many `moves`.
    pub(crate) fn on_elector_request(&mut self, from: NodeId, election: u64, term: Term, moves: u64) {
        if rules::is_bucket_left(moves, self.delegations.record.moves()) {
            // The Elector learns of the move, or responds with the record that has undone it.
            return self.outbox.send(&from, DelegationMessage::Store(self.delegations.record.clone()));
        }
        self.promise_handler().on_request(from, election, term);
    }
}
