//! R1 and R10: writes of the manifest, changes of voters and quorum.

use crate::rules::bench::{Bench, holds, manifest, primary, process, runs};
use netsy_api::ids::{Incarnation, LogIndex, Session, Term};
use netsy_mutants::Mutant;
use netsy_protocol::event::{BucketResult, Event, StreamId};
use netsy_protocol::manifest::ProcessId;
use netsy_protocol::message::{Hello, Receipt, ToPrimary};

#[test]
fn contents_of_the_manifest_never_repeat() {
    // The ABA problem: changing a setting and back must not recreate an old version, which a delayed swap could match.
    holds(Mutant::AbaEtag, || {
        let mut bench = primary();
        let mut nonces = vec![];
        for quorum in [1, -1, 1, -1] {
            bench.handle(Event::SetCluster { quorum: Some(quorum), copies_min: None });
            bench.advance(300);
            assert_eq!(bench.manifest.quorum, quorum);
            nonces.push(bench.manifest.nonce);
        }
        nonces.sort();
        nonces.windows(2).all(|pair| pair[0] != pair[1])
    });
}

#[test]
fn reading_the_old_manifest_does_not_mean_that_a_swap_failed() {
    // The swap may still take effect after a read shows the old manifest, so the change stays joint and repeats it.
    holds(Mutant::OldManifestMeansFailed, || {
        let mut bench = primary();
        bench.swap = Some(BucketResult::Unknown);
        bench.hold_reads = true;
        bench.handle(Event::SetCluster { quorum: Some(1), copies_min: None });
        let reads = std::mem::take(&mut bench.held_reads);
        let old = bench.manifest.clone();
        for call in reads {
            bench.handle(Event::BucketDone { call, result: BucketResult::Manifest(Some(old.clone())) });
        }
        bench.engine.status(bench.now).changing && bench.swaps.len() == 2 && bench.swaps[0] == bench.swaps[1]
    });
}

#[test]
fn a_joint_change_needs_both_quorums_and_waits_for_the_new_one() {
    // R10 (1), (2): before a swap to `quorum` 2, an entry on two of three voters must reach the third or the bucket.
    for mutant in [Mutant::ChangeSkipsCatchUp, Mutant::QuorumChangeUnchecked] {
        holds(mutant, || {
            let mut bench = primary();
            bench.hold_uploads = true;
            bench.append(11);
            bench.receipt(1, 1, 11);
            assert_eq!(bench.applied(), 11);
            bench.handle(Event::SetCluster { quorum: Some(2), copies_min: None });
            let early = bench.swaps.len();
            bench.receipt(2, 2, 11);
            early == 0 && bench.swaps.len() == 1
        });
    }
    holds(Mutant::NoJoint, || {
        let mut bench = primary();
        bench.swap = Some(BucketResult::Unknown);
        bench.hold_reads = true;
        bench.hold_uploads = true;
        bench.handle(Event::SetCluster { quorum: Some(2), copies_min: None });
        bench.append(11);
        bench.receipt(1, 1, 11);
        bench.applied() < 11 // Two of three satisfy only the old rule.
    });
}

#[test]
fn no_change_starts_before_the_tail_is_uploaded() {
    // The tail may be committed without the new Primary knowing it. New voters could elect a Primary that lacks it.
    holds(Mutant::ChangeBeforeReady, || {
        let mut bench = Bench::with(manifest(5, 0, &[1, 2], -1), &[(1, 10)], 5, |bench| {
            bench.hold_uploads = true;
            bench.log_end.last_index = LogIndex(8);
        });
        bench.advance(300);
        bench.swaps.is_empty()
    });
}

#[test]
fn a_static_quorum_limits_the_number_of_voters() {
    // With `quorum` 1, at most three nodes vote. Otherwise an election would need more than two promises.
    holds(Mutant::StaticQuorumUnbounded, || {
        let mut bench = Bench::new(manifest(5, 0, &[0, 1, 2], 1), &[(1, 10)], 10);
        for n in [1, 2, 3] {
            bench.follow(n, u64::from(n), &[(1, 10)], 10);
        }
        bench.advance(300);
        bench.manifest.voters.len() == 3
    });
}

#[test]
fn voters_are_not_removed_after_the_primary_was_suspended() {
    let mut bench = primary();
    bench.advance(300);
    // All machines were suspended for an hour, and this one resumes first.
    bench.now += 3_600_000;
    bench.advance(300);
    assert_eq!(bench.manifest.voters.len(), 3);
    bench.advance(181_000);
    assert_eq!(bench.manifest.voters.len(), 1, "nobody came back");
}

#[test]
fn voters_are_not_removed_after_a_slow_takeover() {
    let mut bench = Bench::with(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 5, |bench| {
        bench.hold_uploads = true;
        bench.log_end.last_index = LogIndex(8);
    });
    bench.advance(200_000);
    assert!(!bench.leads());
    let next = bench.log_end.seq.next();
    bench.engine.step(bench.now, Event::ChunkUploaded { term: Term(5), seq: next, last: LogIndex(10) });
    bench.pump();
    assert!(bench.leads());
    bench.advance(300);
    assert_eq!(bench.manifest.voters.len(), 3);
}

#[test]
fn a_new_node_replaces_a_dead_sole_voter_instead_of_joining_it() {
    // Replacement machines have new names. If both nodes were voters, losing the second too would halt the cluster,
    // although every acknowledged write is in the bucket.
    let mut bench = Bench::new(manifest(5, 0, &[1], -1), &[(1, 10)], 10);
    bench.advance(5_000);
    assert!(bench.leads());
    assert_eq!(bench.manifest.voters, [process(0).voter()]);
    assert_eq!(bench.manifest.rule().election, 0);
    // A node that is present becomes a voter.
    bench.follow(1, 1, &[(1, 10)], 10);
    bench.advance(500);
    assert_eq!(bench.manifest.voters.len(), 2);
}

#[test]
fn switching_to_majority_keeps_disconnected_voters() {
    // A sole voter would acknowledge from its own disk, so losing one node of three would lose writes.
    let mut before = manifest(5, 0, &[0, 1, 2], 0);
    before.copies_min = 1;
    let mut bench = Bench::new(before, &[(1, 10)], 10);
    bench.advance(5_000);
    assert!(bench.leads());
    bench.handle(Event::SetCluster { quorum: Some(-1), copies_min: None });
    bench.advance(500);
    assert_eq!((bench.manifest.quorum, bench.manifest.copies_min), (-1, 1));
    assert_eq!(bench.manifest.voters.len(), 3);
}

#[test]
fn two_processes_with_one_node_id_cause_few_manifest_writes() {
    let mut bench = primary();
    let twin = ProcessId { incarnation: Incarnation(77), session: Session(77), ..process(1) };
    let before = bench.swaps.len();
    for stream in 10..50 {
        // The two processes keep replacing each other's stream.
        let comes = if stream % 2 == 0 { twin.clone() } else { process(1) };
        let receipt = Receipt { term: Term(5), incarnation: comes.incarnation, held: LogIndex(10) };
        let hello = Hello {
            process: comes,
            term: Term(5),
            session: process(0).session,
            promised: Term(5),
            runs: runs(&[(1, 10)]),
            stopping: false,
            may_load: false,
            building: false,
        };
        bench.handle(Event::StreamHello { stream: StreamId(stream), hello: Box::new(hello) });
        bench.handle(Event::FromReplica { stream: StreamId(stream), frame: ToPrimary::Receipt(receipt) });
        bench.receipt(2, 2, 10);
        bench.advance(200);
    }
    let swaps = bench.swaps.len() - before;
    assert!((1..10).contains(&swaps), "{swaps} in 8 s");
}
