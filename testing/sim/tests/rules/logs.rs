//! R4, R7 and R8: adopting and sealing the object log, and following a Primary.

use crate::rules::bench::{Bench, holds, manifest, node, primary, replica, run, runs};
use netsy_api::ids::{ChunkSeq, LogIndex, Term};
use netsy_mutants::Mutant;
use netsy_protocol::command::Command;
use netsy_protocol::event::{BucketResult, ChunkMeta, Event, LogPiece};
use netsy_protocol::message::{Append, Message, PeerMessage, ToPrimary, ToReplica};
use netsy_protocol::reconcile::Run;

#[test]
fn no_replica_is_welcomed_before_the_seal() {
    holds(Mutant::ServeBeforeSeal, || {
        let mut bench = Bench::with(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 10, |bench| {
            bench.seal_results = vec![BucketResult::Unknown];
        });
        bench.hello(1, 1, &[(1, 12)], false);
        assert!(!bench.leads());
        !bench.seen.iter().any(|c| matches!(c, Command::ToReplica { frame: ToReplica::Welcome(_), .. }))
    });
}

#[test]
fn a_seal_in_a_gap_is_void() {
    // A seal can fill a gap left by garbage collection, where it fences nothing. A later chunk reveals that.
    holds(Mutant::NoCheckAfterSeal, || {
        let bench = Bench::with(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 10, |bench| {
            bench.after_seal = vec![true];
        });
        bench.leads() && bench.seals.len() == 2
    });
}

#[test]
fn a_garbage_collected_chunk_at_the_seal_does_not_depose() {
    // The chunk that took the seal's number was garbage-collected. The node lists again and seals at the new end.
    holds(Mutant::CleanedUpDeposes, || {
        let bench = Bench::with(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 10, |bench| {
            bench.seal_results = vec![BucketResult::SealCleanedUp];
        });
        bench.leads()
    });
}

#[test]
fn an_old_primary_that_races_the_seal_is_notified_and_stops() {
    // Otherwise a busy old Primary could win the race for every sequence number.
    holds(Mutant::SealRaceUntold, || {
        let bench = Bench::with(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 10, |bench| {
            let taken = ChunkMeta { seq: ChunkSeq(4), term: Term(1), last_index: LogIndex(10) };
            bench.seal_results = vec![BucketResult::SealTaken(taken)];
        });
        assert!(bench.leads());
        bench.seen.iter().any(|c| {
            matches!(c, Command::Send { to, message: PeerMessage::Core(Message::HigherTerm { term: Term(5), exists: true })}
                if *to == node(9))
        })
    });
    holds(Mutant::HigherTermUnheeded, || {
        let mut bench = primary();
        assert!(bench.engine.may_start_chunk(Term(5)));
        // It cannot verify the higher term in the manifest.
        bench.hold_reads = true;
        bench.message(1, Message::HigherTerm { term: Term(6), exists: true });
        !bench.engine.may_start_chunk(Term(5))
    });
}

#[test]
fn a_higher_term_in_the_log_deposes() {
    // Sealing after a higher term would fence the newer Primary. A chunk or a snapshot can reveal that term.
    let chunk = LogPiece::Chunks {
        chunks: vec![ChunkMeta { seq: ChunkSeq(4), term: Term(6), last_index: LogIndex(10) }],
        prev: run(1, 10),
        runs: vec![],
    };
    let snapshot = LogPiece::Snapshot {
        covers: ChunkMeta { seq: ChunkSeq(4), term: Term(6), last_index: LogIndex(10) },
        runs: runs(&[(1, 10)]),
    };
    for (mutant, piece) in [(Mutant::SealAfterHigherTerm, chunk), (Mutant::SnapshotWithoutTerm, snapshot)] {
        holds(mutant, || {
            let bench = Bench::with(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 10, |bench| {
                bench.pieces = vec![piece.clone()];
            });
            !bench.leads() && bench.seals.is_empty()
        });
    }
}

#[test]
fn a_log_end_with_a_higher_term_deposes() {
    // No chunk or snapshot is loaded here, because the local log already reaches the snapshot that covers the end.
    let bench = Bench::with(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 10, |bench| {
        bench.log_end.term = Term(6);
    });
    assert!(!bench.leads() && bench.seals.is_empty(), "{:?}", bench.seals);
}

#[test]
fn a_commit_does_not_need_the_primarys_own_copy() {
    // R5: entries are replicated while the Primary's own sync is in progress.
    let mut bench = primary();
    (bench.hold_disk, bench.hold_uploads) = (true, true);
    assert!(bench.append(12));
    bench.receipt(1, 1, 12);
    assert!(bench.applied() < 12, "one copy");
    bench.receipt(2, 2, 12);
    assert_eq!((bench.applied(), bench.held.len()), (12, 1));
}

#[test]
fn adopting_the_object_log_truncates_only_from_the_first_conflict() {
    // The object log is a prefix of the local log, whose tail may be committed by a quorum.
    holds(Mutant::ReconcileAlwaysTruncates, || {
        let bench = Bench::with(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 5, |bench| {
            bench.log_end.last_index = LogIndex(8);
            let fact = ChunkMeta { seq: ChunkSeq(3), term: Term(1), last_index: LogIndex(8) };
            bench.pieces = vec![LogPiece::Chunks { chunks: vec![fact], prev: run(0, 0), runs: vec![run(1, 8)] }];
        });
        bench.engine.log_end() == run(1, 10)
    });
}

#[test]
fn a_delayed_message_truncates_no_entry_of_the_primarys_term() {
    // A delayed message must not truncate entries that the replica has since acknowledged.
    holds(Mutant::OldMessageTruncates, || {
        let (mut bench, stream) = replica(&[(1, 10)], 10, 10, run(1, 10), 10);
        let append =
            |prev: Run, last: u64| Append { term: Term(5), prev, runs: vec![run(5, last)], commit: LogIndex(10) };
        bench.handle(Event::FromPrimary { stream, frame: ToReplica::Append(append(run(1, 10), 13)) });
        bench.handle(Event::StreamClosed(stream));
        bench.handle(Event::FromPrimary { stream, frame: ToReplica::Append(append(run(1, 10), 11)) });
        bench.engine.log_end() == run(5, 13)
    });
}

#[test]
fn a_replica_applies_only_verified_entries() {
    // The replica's entries after 5 diverge from the Primary's, so the commit index does not cover them.
    holds(Mutant::CommitUnverified, || {
        let (bench, _) = replica(&[(1, 5), (3, 12)], 5, 5, run(5, 12), 12);
        bench.applied() <= 5
    });
}

#[test]
fn a_receipt_covers_only_synced_entries() {
    holds(Mutant::AckBeforeSync, || {
        let (mut bench, stream) = replica(&[(1, 10)], 10, 10, run(1, 10), 10);
        bench.hold_disk = true;
        let append = Append { term: Term(5), prev: run(1, 10), runs: vec![run(5, 11)], commit: LogIndex(10) };
        bench.handle(Event::FromPrimary { stream, frame: ToReplica::Append(append) });
        let held = |bench: &Bench| {
            let receipt = |c: &Command| match c {
                Command::ToPrimary { frame: ToPrimary::Receipt(receipt), .. } => Some(receipt.held.0),
                _ => None,
            };
            bench.seen.iter().filter_map(receipt).max()
        };
        let early = held(&bench);
        bench.sync();
        assert_eq!(held(&bench), Some(11));
        early < Some(11)
    });
}
