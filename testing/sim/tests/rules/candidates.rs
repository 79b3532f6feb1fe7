//! R33: a Primary that should not lead gives way, and the Elector does not pick it again.

use crate::rules::bench::{Bench, holds, manifest, node, process, run};
use crate::rules::stops::report;
use crate::rules::transfers::requests_transfer;
use netsy_api::ids::{LogIndex, Term};
use netsy_mutants::Mutant;
use netsy_protocol::command::Command;
use netsy_protocol::event::{BucketResult, Event};
use netsy_protocol::message::{Message, NodeReport, PeerMessage, TransferReason};

#[test]
fn a_primary_elect_that_cannot_upload_its_tail_requests_an_election() {
    holds(Mutant::StalledTakeoverKept, || {
        let mut bench = Bench::with(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 5, |bench| {
            bench.hold_uploads = true;
            bench.log_end.last_index = LogIndex(8);
        });
        bench.handle(Event::ChunkFailed(Term(5)));
        bench.advance(9_000);
        assert!(!requests_transfer(&bench), "the store may fail for a moment");
        bench.advance(2_000);
        requests_transfer(&bench)
    });
}

#[test]
fn a_primary_elect_that_cannot_upload_its_seal_requests_an_election() {
    let requests = |failures| {
        let mut bench = Bench::with(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 10, |bench| {
            bench.seal_results = vec![BucketResult::Unknown; failures];
        });
        bench.advance(15_000);
        requests_transfer(&bench)
    };
    assert!(requests(100));
    assert!(!requests(5));
}

#[test]
fn a_write_that_waits_for_a_slow_upload_causes_a_request_only_once_the_upload_fails() {
    let mut bench = Bench::new(manifest(5, 0, &[0], 0), &[(1, 10)], 10);
    bench.advance(5_000);
    bench.hold_uploads = true;
    assert!(bench.append(11));
    bench.advance(12_000);
    assert!(!requests_transfer(&bench));

    bench.handle(Event::ChunkFailed(Term(5)));
    bench.advance(100);
    assert!(requests_transfer(&bench));
}

/// The Primary `failing` reports to the Elector n0 that it cannot upload, and every node promises. n3's log is the shortest.
fn replace(bench: &mut Bench, failing: u8) {
    let term = bench.manifest.term;
    for _ in 0..30 {
        for n in 1..=3 {
            let leads = (n == failing).then_some((term, true));
            bench.message(n, Message::Report(NodeReport { leads, bucket_age: Some(0), ..report(n) }));
        }
        bench.advance(100);
    }
    bench.message(failing, Message::HandOver { term, to: None, reason: TransferReason::BucketUnreachable });

    let request = bench.seen.iter().rev().find_map(|command| match command {
        Command::Send { message: PeerMessage::Core(Message::PromiseAsk { election, term }), .. } => {
            Some((*election, *term))
        }
        _ => None,
    });
    let (election, term) = request.expect("an election began");
    for n in 1..=3 {
        let end = run(1, 20 - u64::from(n));
        let process = process(n);
        let promised =
            Message::Promised { election, term, process, end, stopping: false, bucket_age: Some(0), building: false };
        bench.message(n, promised);
    }
}

#[test]
fn two_nodes_that_cannot_upload_do_not_take_turns() {
    holds(Mutant::FailedUploaderForgotten, || {
        let mut bench = Bench::with(manifest(5, 1, &[1, 2, 3], 0), &[(1, 10)], 10, |b| b.elector = true);
        replace(&mut bench, 1);
        assert_eq!(bench.manifest.primary, process(2));
        replace(&mut bench, 2);
        bench.manifest.primary == process(3)
    });
}

#[test]
fn a_learner_that_was_elected_takes_no_vote_and_transfers_leadership() {
    holds(Mutant::LearnerKeepsLeadership, || {
        let mut bench = Bench::with(manifest(5, 0, &[1], 0), &[(1, 10)], 10, |bench| bench.elector = true);
        bench.handle(Event::HoldLearner { node: node(0), held: true });
        bench.advance(5_000);
        assert!(bench.leads());

        bench.follow(1, 1, &[(1, 10)], 10);
        bench.advance(500);
        let votes = bench.manifest.is_voter(&process(0).voter());
        let has_asked_voter = bench.seen.iter().any(|command| {
            matches!(command, Command::Send { to, message: PeerMessage::Core(Message::PromiseAsk { .. }) } if *to == node(1))
        });
        !votes && has_asked_voter
    });
}
