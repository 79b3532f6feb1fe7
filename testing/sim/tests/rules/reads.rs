//! R9 (i) and (ii): a read needs a confirmation round, or a read of the manifest, that began after it arrived.

use crate::rules::bench::{Bench, holds, manifest, node, primary, process, replica, run, welcome};
use netsy_api::ids::{LogIndex, Term};
use netsy_mutants::Mutant;
use netsy_protocol::command::Command;
use netsy_protocol::event::{BucketResult, Event};
use netsy_protocol::message::{Append, Message, PeerMessage, ToReplica};
use netsy_protocol::read::ReadStart;

#[test]
fn a_round_serves_what_arrived_before_it_was_sent() {
    // A new Primary may have been elected between the round's confirmations and the later read.
    holds(Mutant::RoundServesLaterReads, || {
        let mut bench = primary();
        let ReadStart::Wait(first) = bench.read() else { panic!("it waits for a round") };
        let ReadStart::Wait(_later) = bench.read() else { panic!("it waits for a round") };
        let round = *bench.rounds().first().expect("sent");
        bench.confirm(1, round);
        bench.served() == first.0
    });
}

#[test]
fn one_round_serves_all_reads_that_wait() {
    let mut bench = primary();
    let ReadStart::Wait(first) = bench.read() else { panic!("it waits for a round") };
    let mut last = first;
    for _ in 0..100 {
        let ReadStart::Wait(read) = bench.read() else { panic!("it waits for a round") };
        last = read;
    }
    for read in [first, last] {
        let round = *bench.rounds().last().expect("sent");
        bench.confirm(1, round);
        assert_eq!(bench.served(), read.0);
    }
    let mut rounds = bench.rounds();
    rounds.dedup();
    assert_eq!(rounds.len(), 2, "the one that was under way, and one for all that came meanwhile");
}

#[test]
fn a_slow_confirmation_round_is_retried_not_replaced() {
    // Otherwise, with slow voters and no bucket, no round would ever complete.
    let mut bench = primary();
    bench.bucket_down = true;
    let ReadStart::Wait(read) = bench.read() else { panic!("it waits for a round") };
    let round = *bench.rounds().last().expect("sent");
    bench.advance(300);
    let rounds = bench.rounds();
    assert!(rounds.len() > 2 && rounds.iter().all(|number| *number == round), "{rounds:?}");
    bench.confirm(1, round);
    assert_eq!(bench.served(), read.0);
}

#[test]
fn while_joint_both_sets_confirm_reads() {
    // {n0, n1, n2} becomes {n0, n1, n2, n3} and the swap's response is lost. n2 and n3 may have elected another node.
    holds(Mutant::JointReadsOldOnly, || {
        let mut bench = primary();
        bench.swap = Some(BucketResult::Unknown);
        bench.hold_reads = true;
        bench.follow(3, 3, &[(1, 10)], 10);
        bench.advance(200);
        assert!(bench.engine.status(bench.now).changing);
        let ReadStart::Wait(read) = bench.read() else { panic!("it waits") };
        let round = *bench.rounds().last().expect("sent");
        bench.confirm(1, round); // Two of the old three, but the new four need three confirmations.
        bench.served() < read.0
    });
}

#[test]
fn a_replica_serves_reads_only_after_verifying_its_log() {
    // Its applied index is past the read index, but may include entries that a recovery discarded (R12).
    holds(Mutant::ReadsUnverified, || {
        let mut bench = Bench::new(manifest(5, 1, &[0, 1, 2], -1), &[(1, 10)], 10);
        let ReadStart::Wait(_) = bench.read() else { panic!("it asks the Primary") };
        let id = read_index_requests(&bench)[0];
        bench.message(1, Message::ReadIndex { id, term: Term(5), index: LogIndex(8) });
        let early = bench.served();
        let followed = bench.seen.iter().find_map(|c| match c {
            Command::Follow { stream, .. } => Some(*stream),
            _ => None,
        });
        bench.handle(welcome(followed.expect("it follows"), 10, run(1, 10), 10));
        assert_eq!(bench.served(), 1, "and then it does read");
        early == 0
    });
}

/// Whether the Primary responds to a request of node `from`, which confirms `term`, without a round.
fn responds_at_once(bench: &mut Bench, from: u8, term: u64) -> bool {
    let request = PeerMessage::ConfirmingRead { id: 1, session: process(from).session, term: Term(term) };
    bench.engine.step(bench.now, Event::Message { from: node(from), message: request });
    bench.pump();
    has_read_index(bench, from)
}

fn has_read_index(bench: &Bench, of: u8) -> bool {
    bench.seen.iter().any(
        |c| matches!(c, Command::Send { to, message: PeerMessage::Core(Message::ReadIndex { .. })} if *to == node(of)),
    )
}

#[test]
fn a_voters_request_confirms_the_term_for_that_request_alone() {
    let mut bench = primary();
    assert!(matches!(bench.read(), ReadStart::Wait(_)));
    assert!(responds_at_once(&mut bench, 1, 5));
    assert_eq!(bench.served(), 0, "the Primary's own read may have arrived after the request was sent");
    assert!(!responds_at_once(&mut bench, 2, 4), "it confirms another term");
}

#[test]
fn a_learners_request_confirms_nothing() {
    // Both other voters may have elected a new Primary.
    holds(Mutant::LearnerRequestConfirms, || {
        let mut bench = primary();
        bench.follow(3, 3, &[(1, 10)], 10);
        !responds_at_once(&mut bench, 3, 5) && !bench.engine.is_confirmed_with(process(3).session, Term(5))
    });
}

#[test]
fn of_five_voters_a_request_needs_one_more_confirmation() {
    let mut bench = Bench::new(manifest(5, 0, &[0, 1, 2, 3, 4], -1), &[(1, 10)], 10);
    (1..5).for_each(|n| bench.follow(n, u64::from(n), &[(1, 10)], 10));
    assert!(!responds_at_once(&mut bench, 1, 5));
    let round = *bench.rounds().last().expect("sent");
    bench.confirm(1, round);
    assert!(!has_read_index(&bench, 1), "a voter counts once");
    assert!(!responds_at_once(&mut bench, 2, 5));
    bench.confirm(3, round);
    assert!(has_read_index(&bench, 1) && !has_read_index(&bench, 2), "the later request needs the next round");
    bench.confirm(4, round + 1);
    assert!(has_read_index(&bench, 2));
}

#[test]
fn a_replica_that_has_promised_a_later_term_confirms_nothing_with_its_requests() {
    // It and the third voter may have elected a new Primary, whose writes the old one lacks.
    holds(Mutant::RequestConfirmsBelowPromise, || {
        let (mut bench, _) = replica(&[(1, 10)], 10, 10, run(1, 10), 10);
        bench.read();
        assert_eq!(bench.confirming_reads, [Term(5)]);
        bench.message(2, Message::PromiseAsk { election: 1, term: Term(6) });
        bench.advance(300);
        assert!(read_index_requests(&bench).len() > 1, "it repeats the request");
        // A lease renewal's response depends on the second.
        bench.confirming_reads.len() == 1 && bench.engine.confirmed_term().is_none()
    });
}

/// The IDs of the read index requests sent, in order.
fn read_index_requests(bench: &Bench) -> Vec<u64> {
    let ask = |c: &Command| match c {
        Command::Send { message: PeerMessage::Core(Message::ReadIndexAsk { id, .. }), .. } => Some(*id),
        _ => None,
    };
    bench.seen.iter().filter_map(ask).collect()
}

#[test]
fn a_slow_read_index_request_is_retried_not_replaced() {
    // Otherwise no read would complete if leadership confirmation took longer than the retry interval.
    let (mut bench, _) = replica(&[(1, 10)], 10, 10, run(1, 10), 10);
    let ReadStart::Wait(read) = bench.read() else { panic!("it asks the Primary") };
    bench.advance(1_000);
    let asked = read_index_requests(&bench);
    assert!(asked.len() >= 3 && asked.iter().all(|id| *id == asked[0]), "{asked:?}");
    // A read that arrives meanwhile gets its own request.
    let ReadStart::Wait(later) = bench.read() else { panic!("it waits") };
    bench.message(1, Message::ReadIndex { id: asked[0], term: Term(5), index: LogIndex(10) });
    assert_eq!(bench.served(), read.0);
    let id = *read_index_requests(&bench).last().expect("asked");
    assert_ne!(id, asked[0]);
    bench.message(1, Message::ReadIndex { id, term: Term(5), index: LogIndex(10) });
    assert_eq!(bench.served(), later.0);
}

#[test]
fn new_reads_do_not_starve_older_ones_on_a_lagging_replica() {
    let (mut bench, stream) = replica(&[(1, 10)], 10, 10, run(1, 10), 10);
    // The Primary stays five entries ahead, and one read arrives with each entry.
    let mut waits = std::collections::BTreeMap::new();
    for shown in 11..=60_u64 {
        let ReadStart::Wait(read) = bench.read() else { panic!("it asks the Primary") };
        waits.insert(read.0, shown);
        let id = *read_index_requests(&bench).last().expect("asked");
        bench.message(1, Message::ReadIndex { id, term: Term(5), index: LogIndex(shown + 5) });
        let (term, prev) = (Term(5), run(if shown == 11 { 1 } else { 5 }, shown - 1));
        let append = Append { term, prev, runs: vec![run(5, shown)], commit: LogIndex(shown) };
        bench.handle(Event::FromPrimary { stream, frame: ToReplica::Append(append) });
        assert_eq!(bench.applied(), shown);
        while waits.first_key_value().is_some_and(|(read, _)| *read <= bench.served()) {
            waits.pop_first();
        }
        let oldest = waits.first_key_value().map_or(shown, |(_, since)| *since);
        assert!(shown - oldest <= 12, "a read waits since {oldest}, shown is {shown}");
    }
}

#[test]
fn a_read_index_from_a_discarded_log_blocks_no_later_read() {
    // The old Primary returned read index 20. A recovery (R12) continued from 10, which the new Primary returns.
    let (mut bench, _) = replica(&[(1, 10)], 10, 10, run(1, 10), 10);
    let ReadStart::Wait(_) = bench.read() else { panic!("it asks the Primary") };
    let id = read_index_requests(&bench)[0];
    bench.message(1, Message::ReadIndex { id, term: Term(4), index: LogIndex(20) });
    let ReadStart::Wait(later) = bench.read() else { panic!("it waits") };
    let id = *read_index_requests(&bench).last().expect("asked");
    bench.message(1, Message::ReadIndex { id, term: Term(5), index: LogIndex(10) });
    assert_eq!(bench.served(), later.0);
}
