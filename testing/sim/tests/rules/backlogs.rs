//! R8 and R21: a node whose disk lags behind the entries that it has accepted.

use crate::rules::bench::{Bench, holds, manifest, run, welcome};
use netsy_api::ids::{LogIndex, Term};
use netsy_mutants::Mutant;
use netsy_protocol::command::Command;
use netsy_protocol::event::Event;
use netsy_protocol::message::{Append, ToPrimary, ToReplica};

/// A replica with a stalled disk, whose log ends at `end`, gets the committed entries 11 to 13 of term 5.
fn stalled_replica(end: u64) -> Bench {
    let log = [(1, end)];
    let mut bench = Bench::new(manifest(5, 1, &[0, 1, 2], -1), &log, 10);
    bench.hold_disk = true;
    let followed = bench.seen.iter().find_map(|c| match c {
        Command::Follow { stream, .. } => Some(*stream),
        _ => None,
    });
    let stream = followed.expect("it follows");
    bench.handle(welcome(stream, 10, run(5, 13), 10));
    let append = Append { term: Term(5), prev: run(1, 10), runs: vec![run(5, 13)], commit: LogIndex(13) };
    bench.handle(Event::FromPrimary { stream, frame: ToReplica::Append(append) });
    bench
}

fn acknowledged(bench: &Bench) -> Option<u64> {
    bench.seen.iter().rev().find_map(|c| match c {
        Command::ToPrimary { frame: ToPrimary::Receipt(receipt), .. } => Some(receipt.held.0),
        _ => None,
    })
}

#[test]
fn a_replica_applies_committed_entries_before_it_acknowledges_them() {
    let mut bench = stalled_replica(10);
    assert_eq!((bench.applied(), acknowledged(&bench)), (13, Some(10)));
    bench.sync();
    assert_eq!(acknowledged(&bench), Some(13));
}

#[test]
fn nothing_is_applied_while_the_database_has_other_entries_in_its_place() {
    // A commit that is still queued would mark the stale entries 11 and 12 as applied.
    holds(Mutant::AppliesBeforeTruncation, || {
        let mut bench = stalled_replica(12);
        let early = bench.applied();
        bench.sync();
        assert_eq!(bench.applied(), 13);
        early <= 10
    });
}

#[test]
fn the_last_primary_stores_its_log_before_it_empties_the_voters() {
    // It may resume the cluster without the bucket, which alone would have entry 11.
    holds(Mutant::LastPrimaryKeepsBacklog, || {
        let mut bench = Bench::new(manifest(5, 0, &[0], -1), &[(1, 10)], 10);
        bench.advance(5_000);
        bench.hold_disk = true;
        assert!(bench.append(11));
        bench.handle(Event::Stop);
        bench.advance(1_000);
        let kept = !bench.manifest.voters.is_empty();
        bench.sync();
        bench.advance(1_000);
        assert!(bench.manifest.voters.is_empty());
        kept
    });
}
