//! Section 4 of docs/internals/protocol.md: how a node learns who is Primary and which nodes exist.

use crate::rules::bench::{Bench, holds, manifest, node, primary, process, replica, run};
use crate::rules::stops::report;
use netsy_api::ids::{Nonce, Term};
use netsy_mutants::Mutant;
use netsy_protocol::command::{BucketCall, Command, Report};
use netsy_protocol::engine::Creating;
use netsy_protocol::event::Event;
use netsy_protocol::manifest::{Manifest, ProcessId};
use netsy_protocol::message::{Message, NodeReport, PeerMessage};

#[test]
fn a_primary_steps_down_when_its_successor_is_announced() {
    let mut bench = primary();
    bench.hold_reads = true;
    bench.message(1, Message::Elected { term: Term(6), primary: process(2) });
    assert!(bench.seen.iter().any(|c| matches!(c, Command::StepDown { term: Term(5), .. })));
    assert!(bench.seen.iter().any(|c| matches!(c, Command::Follow { primary, .. } if *primary == node(2))));
    // An announcement without a higher term is ignored.
    let mut bench = primary();
    bench.message(1, Message::Elected { term: Term(5), primary: process(2) });
    assert!(!bench.has_stepped_down());
}

#[test]
fn a_primary_steps_down_for_a_later_term_without_reading_the_manifest() {
    let mut bench = primary();
    bench.hold_reads = true;
    assert!(bench.append(11));
    bench.message(1, Message::Elected { term: Term(6), primary: process(2) });
    assert!(bench.seen.iter().any(|c| matches!(c, Command::StepDown { term: Term(5), .. })));
    assert_eq!(bench.engine.may_create(Term(5)), Creating::No);
    assert!(bench.seen.iter().any(|c| matches!(c, Command::Follow { primary, .. } if *primary == node(2))));
}

#[test]
fn a_resumed_elector_waits_for_reports_before_it_suspects_a_node() {
    let heard = |n: u8| {
        let leads = (n == 1).then_some((Term(5), true));
        Message::Report(NodeReport { leads, bucket_age: Some(0), ..report(n) })
    };
    for slept in [5_000, 200_000] {
        let voters = manifest(5, 1, &[0, 1, 2], -1);
        let mut bench = Bench::with(voters, &[(1, 10)], 10, |bench| bench.elector = true);
        for n in 1..4 {
            bench.message(n, heard(n));
        }
        bench.seen.clear();
        bench.now += slept;
        // n2 reports first. The Primary n1 and the learner n3 are alive too, but have not reported yet.
        bench.message(2, heard(2));
        bench.handle(Event::Tick);
        let suspects =
            |c: &Command| matches!(c, Command::Send { message: PeerMessage::Core(Message::HearsAsk { .. }), .. });
        let removes = |c: &Command| matches!(c, Command::Report(Report::Deregistered(_)));
        assert!(!bench.seen.iter().any(|c| suspects(c) || removes(c)), "after {slept} ms");
    }
}

#[test]
fn a_returning_learner_is_not_deregistered_before_it_reports() {
    let mut bench = Bench::with(manifest(5, 1, &[0, 1], -1), &[(1, 10)], 10, |bench| bench.elector = true);
    let proceed = |bench: &mut Bench, halves: usize| {
        for _ in 0..halves {
            let leads = Some((Term(5), true));
            bench.message(1, Message::Report(NodeReport { leads, bucket_age: Some(0), ..report(1) }));
            bench.advance(500);
        }
    };
    bench.message(3, Message::Report(report(3)));
    bench.stopped = vec![3];
    proceed(&mut bench, 400);
    bench.stopped.clear();
    // n3 has restarted, and another node's message about it arrives before its own report.
    bench.message(1, Message::Elected { term: Term(6), primary: process(3) });
    proceed(&mut bench, 4);
    let removed = |c: &Command| matches!(c, Command::Report(Report::Deregistered(gone)) if *gone == node(3));
    assert!(!bench.seen.iter().any(removed));
}

#[test]
fn a_stopped_node_that_restarts_is_dialed_again() {
    let called = |bench: &Bench, n: u8| {
        let last = bench.seen.iter().rev().find_map(|c| match c {
            Command::Nodes(nodes) => nodes.iter().find(|known| known.node_id == node(n)).map(|known| !known.stopped),
            _ => None,
        });
        last.expect("nodes were told")
    };
    // The registrations of n1 and n2 are marked as stopped, but both have restarted with the same databases.
    let mut bench = Bench::with(manifest(5, 3, &[0, 1, 2, 3], -1), &[(1, 10)], 5, |bench| bench.elector = true);
    bench.stopped = vec![1, 2];
    bench.advance(31_000);
    assert!(!called(&bench, 1) && !called(&bench, 2));
    bench.message(1, Message::Report(report(1)));
    assert!(called(&bench, 1), "it reports");
    bench.message(3, Message::Elected { term: Term(6), primary: process(2) });
    assert!(called(&bench, 2), "it was elected");
}

#[test]
fn a_node_that_is_not_known_is_looked_up_at_once() {
    // Nodes that start together list the registrations before all of them exist.
    let (mut bench, _) = replica(&[(1, 10)], 10, 10, run(1, 10), 10);
    let mut lists = |event: Event| {
        let before = bench.seen.len();
        bench.handle(event);
        bench.advance(100);
        let new = &bench.seen[before..];
        new.iter().filter(|c| matches!(c, Command::Bucket { what: BucketCall::ListNodes, .. })).count()
    };
    assert_eq!(lists(Event::PeerUp(node(1))), 0, "known");
    assert_eq!(lists(Event::PeerUp(node(7))), 1);
    let elected = |n| Event::Message {
        from: node(2),
        message: PeerMessage::Core(Message::Elected { term: Term(n), primary: process(n as u8) }),
    };
    assert_eq!(lists(elected(8)), 1, "who is elected has to be called");
}

#[test]
fn a_displaced_primary_leaves_the_later_process_of_its_node_time_to_end_it() {
    let mut bench = Bench::with(manifest(5, 0, &[0], -1), &[(1, 10)], 10, |bench| bench.elector = true);
    bench.advance(5_000);
    assert!(bench.leads());
    let later = ProcessId { node_id: process(0).node_id, ..process(7) };
    let voters = vec![later.voter()];
    bench.manifest =
        Manifest { primary: later, voters, config_version: 99, nonce: Nonce(99), ..manifest(6, 0, &[], -1) };
    let elects = |bench: &Bench| bench.seen.iter().any(|c| matches!(c, Command::Report(Report::ElectionBegan { .. })));
    for _ in 0..200 {
        if !bench.has_stepped_down() {
            bench.advance(50);
        }
    }
    bench.advance(300);
    assert!(bench.has_stepped_down() && !elects(&bench));
    bench.advance(3_000);
    assert!(elects(&bench), "that process may have died");
}

#[test]
fn a_restarted_primary_does_not_resume_its_term() {
    // Replicas may hold entries of that term which its disk lacks, and it would create others in their place.
    holds(Mutant::ResumeTerm, || {
        let earlier = ProcessId { session: process(7).session, ..process(0) };
        let mut bench = Bench::new(Manifest { primary: earlier, ..manifest(5, 0, &[0, 1, 2], -1) }, &[(1, 10)], 10);
        bench.advance(100);
        !bench.append(11) && bench.seals.is_empty()
    });
}
