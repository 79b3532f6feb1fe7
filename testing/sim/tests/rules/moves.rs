//! R31: a move to another bucket.

use crate::rules::bench::{Bench, holds, manifest, start};
use crate::rules::delegations::{LOG, delegated, delegation, revocation, revoked, voter};
use netsy_api::destination::Destination;
use netsy_api::ids::{Nonce, Term};
use netsy_mutants::Mutant;
use netsy_protocol::delegation::{DelegationMessage, DelegationRecord, Elections};
use netsy_protocol::event::Event;
use netsy_protocol::message::Message;

fn destination() -> Option<Destination> {
    Some(Destination { number: 1, claim: Nonce(9), url: "s3://new".to_owned() })
}

fn request_move(bench: &mut Bench) {
    bench.engine.step(bench.now, Event::MoveBucket(destination().expect("one")));
    bench.pump();
}

/// n0 is a voter that has stored n1's move.
fn moved_voter() -> Bench {
    let mut bench = voter(&[0, 1, 2]);
    bench.delegate(
        1,
        DelegationMessage::Store(DelegationRecord { destination: destination(), ..delegation(2, &[0, 1, 2]) }),
    );
    bench.seen.clear();
    bench
}

#[test]
fn a_move_is_complete_once_a_majority_has_stored_it() {
    holds(Mutant::MovesWithOneLess, || {
        let mut bench = delegated();
        request_move(&mut bench);
        // This response is to the delegation before the move.
        bench.record_stored(1, 2);
        let waited = bench.engine.completed_move().is_none();
        bench.record_stored(1, 3);
        waited && bench.engine.completed_move() == destination().as_ref()
    });
}

/// Two members with different targets would otherwise move the cluster back and forth.
#[test]
fn a_claim_is_void_once_the_cluster_has_made_another_move() {
    holds(Mutant::OutdatedClaimFollowed, || {
        let mut bench = delegated();
        request_move(&mut bench);
        let rival = Destination { number: 1, claim: Nonce(8), url: "s3://other".to_owned() };
        bench.engine.step(bench.now, Event::MoveBucket(rival));
        bench.engine.destination() == destination().as_ref()
    });
}

#[test]
fn a_primary_without_a_delegation_does_not_move() {
    let mut bench = revoked();
    request_move(&mut bench);
    assert_eq!(bench.engine.destination(), None);
}

#[test]
fn only_the_new_buckets_elector_gets_a_promise() {
    holds(Mutant::OldBucketElects, || {
        let mut bench = moved_voter();
        bench.message(2, Message::PromiseAsk { election: 1, term: Term(6) });
        let refused = bench.promised().is_none();
        bench.delegate(2, DelegationMessage::ElectorRequest { election: 2, term: Term(6), moves: 1 });
        refused && bench.promised().is_some()
    });
}

#[test]
fn an_election_that_would_forget_the_move_gets_no_promise() {
    holds(Mutant::ElectionForgetsMove, || !moved_voter().promises(2, 1));
}

#[test]
fn a_primary_on_the_old_bucket_does_not_revoke() {
    holds(Mutant::OldBucketBreaksTie, || {
        let mut bench = delegated();
        bench.receipt(2, 2, 11);
        request_move(&mut bench);
        bench.handle(Event::SetCluster { quorum: Some(2), copies_min: None });
        bench.advance(200);
        bench.is_delegated()
    });
}

/// Only the manifest shows a recovery that has declared this voter lost (R12).
#[test]
fn a_voter_of_a_cluster_that_has_moved_reads_the_manifest_before_it_promises() {
    let record = DelegationRecord { destination: destination(), ..delegation(2, &[0, 1, 2]) };
    let mut bench = Bench::with(manifest(4, 1, &[0, 1, 2], -1), LOG, 8, |bench| {
        bench.hold_reads = true;
        bench.boot_with(start(LOG, 8), record.clone());
    });
    bench.delegate(2, DelegationMessage::PromiseRequest { election: 1, term: Term(5), record });
    assert!(bench.promised().is_none());
}

#[test]
fn a_later_primarys_record_undoes_a_move_that_was_not_complete() {
    let later = DelegationRecord { term: Term(6), ..revocation(1) };

    // A node with that record responds to the move with it.
    let mut informed = Bench::with(manifest(6, 1, &[0, 1, 2], -1), LOG, 8, |bench| {
        bench.elections = Elections::Voters;
        bench.boot_with(start(LOG, 8), later.clone());
    });
    let moved = DelegationRecord { destination: destination(), ..delegation(2, &[0, 1, 2]) };
    let response = DelegationMessage::Store(later);
    assert!(informed.delegate(2, DelegationMessage::Store(moved)).contains(&response));

    let mut bench = moved_voter();
    bench.delegate(2, response);
    bench.message(2, Message::PromiseAsk { election: 1, term: Term(8) });
    assert!(bench.promised().is_some());
}
