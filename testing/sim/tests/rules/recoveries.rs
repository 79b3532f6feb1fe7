//! R12: recovery from quorum loss, and the entries that it discards.

use crate::rules::bench::{Bench, election_with, holds, manifest, node, process, run};
use netsy_api::ids::{ChunkSeq, LogIndex, Term};
use netsy_mutants::Mutant;
use netsy_protocol::command::{BucketCall, Command};
use netsy_protocol::event::{ChunkMeta, Event, LogPiece};
use netsy_protocol::manifest::{Manifest, Recovered};
use netsy_protocol::message::{Message, PeerMessage, ToReplica};

/// Records a recovery in term 4 that kept the log up to entry 12.
fn recovered(manifest: &mut Manifest) {
    manifest.recovered = Some(Recovered { term: Term(4), index: LogIndex(12) });
}

#[test]
fn discarded_entries_never_return() {
    // The only node that still has the discarded entries is elected.
    let taken_over = |visible| {
        Bench::with(manifest(5, 0, &[0], -1), &[(1, 10), (3, 20)], visible, |bench| {
            recovered(&mut bench.manifest);
            bench.log_end.last_index = LogIndex(11);
        })
    };
    holds(Mutant::GivenUpComesBack, || {
        let bench = taken_over(20);
        !bench.leads() && bench.seen.iter().any(|c| matches!(c, Command::Rebuild(_)))
    });
    // If it applied none of them, the node truncates them and continues.
    let mut bench = taken_over(12);
    bench.advance(10_000); // Waits out the previous Primary's read lease.
    assert!(bench.leads());
    assert_eq!(bench.engine.log_end(), run(3, 12));
    // Discarded entries do not count in an election either.
    holds(Mutant::GivenUpComesBack, || {
        let promises = [(2, run(3, 12)), (3, run(3, 30))];
        let bench = election_with(1, &[(1, 10)], &promises, recovered);
        bench.swaps.first().map(|m| m.primary.clone()) == Some(process(2))
    });
}

#[test]
fn the_recovery_index_excludes_entries_that_the_object_log_replaced() {
    // The kept log is that of a partitioned Primary, which reached entry 20 alone. If the manifest still said 20, a
    // returning node would keep its entries up to there, including discarded ones.
    let mut bench = Bench::with(manifest(5, 0, &[0], -1), &[(1, 20)], 5, |bench| {
        bench.manifest.recovered = Some(Recovered { term: Term(5), index: LogIndex(20) });
        bench.log_end = ChunkMeta { seq: ChunkSeq(4), term: Term(3), last_index: LogIndex(12) };
        bench.pieces = vec![LogPiece::Chunks { chunks: vec![bench.log_end], prev: run(1, 10), runs: vec![run(3, 12)] }];
    });
    bench.advance(10_000); // Waits out the previous Primary's read lease.
    assert!(bench.leads());
    assert_eq!(bench.engine.log_end(), run(3, 12));
    assert_eq!(bench.manifest.recovered, Some(Recovered { term: Term(5), index: LogIndex(12) }));
}

#[test]
fn no_election_succeeds_without_the_log_that_a_recovery_kept() {
    // The Primary that the recovery elected exited before it served.
    holds(Mutant::KeptForgotten, || {
        let kept = |manifest: &mut Manifest| manifest.kept = Some(process(2).voter());
        let mut bench = election_with(2, &[(1, 10)], &[(3, run(1, 12))], kept);
        bench.advance(2_000);
        bench.swaps.is_empty()
    });
    // Once the node with the kept log promises, the election proceeds and picks it.
    let kept = |manifest: &mut Manifest| manifest.kept = Some(process(2).voter());
    let bench = election_with(2, &[(1, 10)], &[(2, run(3, 11)), (3, run(1, 12))], kept);
    assert_eq!(bench.swaps.first().map(|m| m.primary.clone()), Some(process(2)));
}

#[test]
fn a_later_term_that_a_recovery_discarded_wins_no_election() {
    // The recovery in term 5 kept entries of term 1 up to 12. A node that it declared lost had led term 3 with a
    // shorter log, and comes back before any Primary has served.
    let kept = |manifest: &mut Manifest| {
        manifest.kept = Some(process(2).voter());
        manifest.recovered = Some(Recovered { term: Term(5), index: LogIndex(12) });
    };
    let bench = election_with(2, &[(1, 10)], &[(2, run(1, 12)), (3, run(3, 11))], kept);
    assert_eq!(bench.swaps.first().map(|m| m.primary.clone()), Some(process(2)));
}

/// n0's Primary directs it to load the object log.
fn direct_to_object_log(bench: &mut Bench) {
    let stream = bench.seen.iter().rev().find_map(|c| match c {
        Command::Follow { stream, .. } => Some(*stream),
        _ => None,
    });
    bench.handle(Event::FromPrimary { stream: stream.expect("follows"), frame: ToReplica::LoadObjectLog });
}

#[test]
fn a_diverged_node_checks_for_a_recovery_before_it_halts() {
    // A returning node is directed to load the object log before it has read the manifest.
    holds(Mutant::HaltUnlearned, || {
        let mut bench = Bench::with(manifest(5, 1, &[1, 2], -1), &[(1, 10), (3, 20)], 20, |bench| {
            recovered(&mut bench.manifest);
            bench.hold_reads = true;
            let fact = ChunkMeta { seq: ChunkSeq(4), term: Term(5), last_index: LogIndex(30) };
            bench.pieces = vec![LogPiece::Chunks { chunks: vec![fact], prev: run(3, 12), runs: vec![run(5, 30)] }];
        });
        bench.message(1, Message::Elected { term: Term(5), primary: process(1) });
        let pieces = bench.pieces.clone();
        direct_to_object_log(&mut bench);
        let halts = |bench: &Bench| bench.seen.iter().any(|c| matches!(c, Command::Halt(_)));
        if halts(&bench) {
            return false;
        }
        bench.hold_reads = false;
        bench.pieces = pieces;
        for call in std::mem::take(&mut bench.held_reads) {
            bench.respond(call, BucketCall::ReadManifest);
        }
        direct_to_object_log(&mut bench);
        !halts(&bench) && bench.seen.iter().any(|c| matches!(c, Command::Rebuild(_)))
    });
}

#[test]
fn object_log_parts_after_a_rejected_one_are_ignored() {
    // The loader learns late that a load was abandoned, and may deliver further parts. Their `prev` comes from the
    // local log, which has different entries there.
    let mut bench = Bench::with(manifest(5, 1, &[1, 2], -1), &[(1, 10), (3, 20)], 20, |bench| {
        recovered(&mut bench.manifest);
        bench.hold_reads = true;
        let part = |seq, prev, last| {
            let fact = ChunkMeta { seq: ChunkSeq(seq), term: Term(5), last_index: LogIndex(last) };
            LogPiece::Chunks { chunks: vec![fact], prev, runs: vec![run(5, last)] }
        };
        bench.pieces = vec![part(4, run(3, 12), 20), part(5, run(3, 20), 30)];
    });
    bench.message(1, Message::Elected { term: Term(5), primary: process(1) });
    direct_to_object_log(&mut bench);
    assert!(bench.pieces.is_empty(), "both were read");
    assert_eq!(bench.engine.log_end(), run(3, 20), "entries 13 to 20 are others there");
}

#[test]
fn the_node_with_the_kept_log_does_not_leave() {
    // n0 is not a voter. The recovery made it Primary, but that process exited before it served.
    for kept in [false, true] {
        let mut manifest = manifest(5, 1, &[1, 2], -1);
        manifest.kept = kept.then(|| process(0).voter());
        let mut bench = Bench::new(manifest, &[(1, 10)], 10);
        bench.advance(100);
        bench.handle(Event::Stop);
        bench.advance(1_000);
        assert_eq!(bench.seen.iter().any(|c| matches!(c, Command::Left)), !kept);
    }
}

#[test]
fn a_transferring_primary_keeps_the_node_that_the_next_election_needs() {
    // The Primary has only just begun to serve, and has not yet recorded that the log kept on n3 is in the bucket.
    let mut before = manifest(5, 0, &[0, 1, 2], -1);
    before.kept = Some(process(3).voter());
    let mut bench = Bench::with(before, &[(1, 10)], 10, |bench| bench.elector = true);
    assert!(bench.leads());
    bench.follow(1, 1, &[(1, 10)], 10);
    bench.handle(Event::MovePrimary(Some(node(1))));
    bench.message(3, Message::Leave { process: process(3) });
    assert!(bench.manifest.kept.is_some());
    assert!(
        !bench.seen.iter().any(|c| matches!(c, Command::Send { message: PeerMessage::Core(Message::Left { .. }), .. }))
    );
}
