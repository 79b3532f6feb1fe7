//! R2 and R11: promises and incarnations.

use crate::rules::bench::{Bench, election, holds, manifest, primary, process, replica, run};
use netsy_api::ids::{ChunkSeq, Incarnation, LogIndex, Session, Term};
use netsy_mutants::Mutant;
use netsy_protocol::command::{Command, LocalOp, Report};
use netsy_protocol::engine::Creating;
use netsy_protocol::event::{BucketResult, ChunkMeta, Event, LogPiece, StreamId};
use netsy_protocol::manifest::ProcessId;
use netsy_protocol::message::{Append, Hello, Message, PeerMessage, ToReplica, TransferReason};
use netsy_protocol::quorum::Voter;
use netsy_protocol::read::ReadStart;

#[test]
fn a_promise_covers_what_was_accepted_before() {
    // The response waits for the sync and reports every accepted entry. An unreported one could commit and be lost.
    holds(Mutant::PromiseBeforeSync, || {
        let mut bench = primary();
        bench.hold_disk = true;
        bench.append(12);
        bench.message(1, Message::PromiseAsk { election: 1, term: Term(6) });
        let early = bench.promised();
        bench.sync();
        early.is_none() && bench.promised() == Some((run(5, 12), Term(6)))
    });
}

#[test]
fn a_promise_is_durable_before_the_response() {
    holds(Mutant::PromiseNotDurable, || {
        let mut bench = primary();
        bench.message(1, Message::PromiseAsk { election: 1, term: Term(6) });
        bench.seen.iter().any(|c| matches!(c, Command::Local { op: LocalOp::Promise(Term(6)), .. }))
    });
}

#[test]
fn a_promise_is_given_again_for_the_same_term() {
    // The response may have been lost, and the next election requests the same term.
    holds(Mutant::PromiseOnce, || {
        let mut bench = primary();
        for election in [1, 2] {
            bench.message(1, Message::PromiseAsk { election, term: Term(6) });
        }
        let promised =
            |c: &&Command| matches!(c, Command::Send { message: PeerMessage::Core(Message::Promised { .. }), .. });
        bench.seen.iter().filter(promised).count() == 2
    });
}

#[test]
fn a_primary_that_promised_requests_completion_of_the_election() {
    // The Elector that requested the promise is gone, and this Primary can neither confirm reads nor create entries.
    holds(Mutant::HalfElectionLeft, || {
        let mut bench = primary();
        bench.message(1, Message::PromiseAsk { election: 1, term: Term(6) });
        bench.advance(500);
        let asks = |c: &Command| {
            matches!(
                c,
                Command::Send {
                    message: PeerMessage::Core(Message::HandOver { reason: TransferReason::Refused, .. }),
                    ..
                }
            )
        };
        bench.seen.iter().any(asks)
    });
}

#[test]
fn a_primary_that_promised_creates_nothing_and_confirms_nothing() {
    // An entry created after the promise could commit although the election does not know of it.
    holds(Mutant::PrimaryIgnoresOwnPromise, || {
        let mut bench = primary();
        bench.message(1, Message::PromiseAsk { election: 1, term: Term(6) });
        let read = bench.read();
        let rounds = bench.rounds().len();
        let _ = read;
        bench.engine.may_create(Term(5)) == Creating::No
            && !bench.append(11)
            && !bench.engine.may_start_chunk(Term(5))
            && rounds == 0
    });
}

#[test]
fn nothing_below_the_promise_is_accepted_or_confirmed() {
    holds(Mutant::AcceptBelowPromise, || {
        let (mut bench, stream) = replica(&[(1, 10)], 10, 10, run(1, 10), 10);
        bench.message(2, Message::PromiseAsk { election: 1, term: Term(6) });
        // The stream is closed, and the node does not follow the Primary of term 5 again.
        let before = bench.seen.len();
        bench.advance(500);
        let append = Append { term: Term(5), prev: run(1, 10), runs: vec![run(5, 11)], commit: LogIndex(10) };
        bench.handle(Event::FromPrimary { stream, frame: ToReplica::Append(append) });
        !bench.seen[before..].iter().any(|c| matches!(c, Command::Follow { .. } | Command::Local { .. }))
    });
    holds(Mutant::ConfirmBelowPromise, || {
        let (mut bench, _) = replica(&[(1, 10)], 10, 10, run(1, 10), 10);
        bench.message(2, Message::PromiseAsk { election: 1, term: Term(6) });
        bench.message(1, Message::Confirm { term: Term(5), round: 1 });
        !bench
            .seen
            .iter()
            .any(|c| matches!(c, Command::Send { message: PeerMessage::Core(Message::Confirmed { .. }), .. }))
    });
    // The promise also binds a learner, because the Primary may be making it a voter.
    holds(Mutant::ConfirmBelowPromise, || {
        let mut bench = Bench::new(manifest(5, 1, &[1, 2, 3], -1), &[(1, 10)], 10);
        bench.message(2, Message::PromiseAsk { election: 1, term: Term(6) });
        assert_eq!(bench.promised().map(|(_, term)| term), Some(Term(6)));
        bench.message(1, Message::Confirm { term: Term(5), round: 1 });
        !bench
            .seen
            .iter()
            .any(|c| matches!(c, Command::Send { message: PeerMessage::Core(Message::Confirmed { .. }), .. }))
    });
}

#[test]
fn adopting_a_chunk_raises_the_promise() {
    // Otherwise the Primary of an older term could extend or truncate the adopted entries.
    holds(Mutant::AdoptWithoutPromise, || {
        let mut bench = Bench::with(manifest(5, 1, &[0, 1, 2], -1), &[(1, 10)], 10, |bench| {
            let fact = ChunkMeta { seq: ChunkSeq(4), term: Term(5), last_index: LogIndex(12) };
            bench.pieces = vec![LogPiece::Chunks { chunks: vec![fact], prev: run(1, 10), runs: vec![run(5, 12)] }];
        });
        let stream = bench.seen.iter().find_map(|c| match c {
            Command::Follow { stream, .. } => Some(*stream),
            _ => None,
        });
        bench.handle(Event::FromPrimary { stream: stream.expect("follows"), frame: ToReplica::LoadObjectLog });
        let promise = bench.seen.iter().position(|c| matches!(c, Command::Local { op: LocalOp::Promise(Term(5)), .. }));
        let store = bench.seen.iter().position(|c| matches!(c, Command::Local { op: LocalOp::Store { .. }, .. }));
        promise.is_some_and(|p| store.is_some_and(|s| p < s))
    });
}

#[test]
fn receipts_of_another_incarnation_do_not_count() {
    // R11 for receipts.
    holds(Mutant::IgnoreIncarnation, || {
        let mut m = manifest(5, 0, &[0, 1, 2], -1);
        for voter in &mut m.voters[1..] {
            *voter = Voter { incarnation: Incarnation(77), ..voter.clone() };
        }
        let mut bench = Bench::new(m, &[(1, 10)], 10);
        bench.hold_uploads = true;
        bench.swap = Some(BucketResult::Unknown);
        bench.hold_reads = true;
        bench.follow(1, 1, &[(1, 10)], 10);
        bench.append(11);
        bench.receipt(1, 1, 11);
        bench.applied() < 11
    });
}

#[test]
fn a_promise_reports_whether_the_state_is_still_being_built() {
    let (mut bench, _) = replica(&[(1, 10)], 10, 10, run(1, 10), 10);
    for building in [true, false] {
        bench.handle(Event::Building(building));
        bench.message(2, Message::PromiseAsk { election: 1, term: Term(6) });
        let told = bench.seen.iter().rev().find_map(|c| match c {
            Command::Send { message: PeerMessage::Core(Message::Promised { building, .. }), .. } => Some(*building),
            _ => None,
        });
        assert_eq!(told, Some(building));
    }
}

#[test]
fn promises_of_another_incarnation_do_not_count() {
    // R11 for promises: n3 loses its disk during an election that needs three of four voters.
    holds(Mutant::IgnoreIncarnation, || {
        let mut bench = election(1, &[(1, 10)], &[(2, run(1, 10))]);
        let asked = bench.seen.iter().rev().find_map(|c| match c {
            Command::Send { message: PeerMessage::Core(Message::PromiseAsk { election, .. }), .. } => Some(*election),
            _ => None,
        });
        let (election, term) = (asked.expect("an election began"), Term(6));
        let process = ProcessId { incarnation: Incarnation(77), ..process(3) };
        let (end, stopping, bucket_age, building) = (run(0, 0), false, Some(1), false);
        bench.message(3, Message::Promised { election, term, process, end, stopping, bucket_age, building });
        bench.advance(100);
        bench.swaps.is_empty()
    });
}

#[test]
fn read_confirmations_of_another_incarnation_do_not_count() {
    // R11 for read confirmations: n1 and n2 lost their promises with their disks.
    holds(Mutant::IgnoreIncarnation, || {
        let mut bench = primary();
        let ReadStart::Wait(read) = bench.read() else { panic!("it waits for a round") };
        let round = *bench.rounds().last().expect("sent");
        for n in [1, 2] {
            bench.message(n, Message::Confirmed { term: Term(5), round, incarnation: Incarnation(77) });
        }
        bench.served() < read.0
    });
}

#[test]
fn a_primary_that_is_no_voter_does_not_count() {
    // The entry is on one of three voters, and on the Primary, which is not a voter yet.
    holds(Mutant::PrimaryAlwaysCounts, || {
        let mut bench = Bench::new(manifest(5, 0, &[1, 2, 3], -1), &[(1, 10)], 10);
        assert!(bench.leads());
        bench.hold_uploads = true;
        bench.follow(1, 1, &[(1, 10)], 10);
        bench.follow(2, 2, &[(1, 10)], 10);
        assert!(bench.append(11));
        bench.receipt(1, 1, 11);
        let early = bench.applied();
        bench.receipt(2, 2, 11);
        assert_eq!(bench.applied(), 11, "two of three");
        early < 11
    });
    // Nor does it count toward a read confirmation.
    holds(Mutant::PrimaryAlwaysCounts, || {
        let mut bench = Bench::new(manifest(5, 0, &[1, 2, 3], -1), &[(1, 10)], 10);
        let ReadStart::Wait(read) = bench.read() else { panic!("it waits for a round") };
        let round = *bench.rounds().last().expect("sent");
        bench.confirm(1, round);
        let early = bench.served();
        bench.confirm(2, round);
        assert_eq!(bench.served(), read.0, "two of three");
        early < read.0
    });
}

#[test]
fn a_database_that_lost_acknowledged_entries_is_rebuilt() {
    // R11: n1 acknowledged everything up to 12, and comes back with less.
    let mut bench = primary();
    assert!(bench.append(12));
    bench.receipt(1, 1, 12);
    let is_accused = |bench: &Bench| {
        bench
            .seen
            .iter()
            .any(|c| matches!(c, Command::ToReplica { frame: ToReplica::Refused { forgetful: true, .. }, .. }))
    };
    bench.handle(Event::StreamClosed(StreamId(1)));
    bench.hello(1, 3, &[(1, 10)], false);
    assert!(!is_accused(&bench), "the process that sent the receipt cannot forget it, so its Hello was delayed");
    let restarted = ProcessId { session: Session(1), ..process(1) };
    let hello = Hello { process: restarted, ..bench.hello_of(1, &[(1, 10)]) };
    bench.handle(Event::StreamHello { stream: StreamId(4), hello: Box::new(hello) });
    assert!(is_accused(&bench));
    // The rejected replica rebuilds its database.
    let (mut bench, stream) = replica(&[(1, 10)], 10, 10, run(1, 10), 10);
    bench.handle(Event::FromPrimary { stream, frame: ToReplica::Refused { higher: None, forgetful: true } });
    assert!(bench.seen.iter().any(|c| matches!(c, Command::Rebuild(_))));
}

#[test]
fn a_hello_of_another_process_is_reported_as_a_backup_only_if_the_known_one_is_gone() {
    for is_successor_connected in [true, false] {
        let mut bench = primary();
        assert!(bench.append(12));
        bench.receipt(1, 1, 12);
        if !is_successor_connected {
            bench.handle(Event::StreamClosed(StreamId(1)));
        }
        let other = ProcessId { session: Session(1), ..process(1) };
        let hello = Hello { process: other, ..bench.hello_of(1, &[(1, 10)]) };
        bench.handle(Event::StreamHello { stream: StreamId(4), hello: Box::new(hello) });
        let is_refused =
            |c: &Command| matches!(c, Command::ToReplica { frame: ToReplica::Refused { forgetful: true, .. }, .. });
        assert!(bench.seen.iter().any(is_refused), "a backup must rebuild in either case");
        let is_reported = bench.seen.iter().any(|c| matches!(c, Command::Report(Report::Forgetful(_))));
        assert_eq!(is_reported, !is_successor_connected);
    }
}
