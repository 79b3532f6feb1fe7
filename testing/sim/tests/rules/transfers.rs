//! Section 4 of docs/internals/protocol.md: leadership transfer, and the disk and bucket faults that cause it.

use crate::rules::bench::{Bench, holds, manifest, node, primary, process, replica, run};
use crate::rules::stops::report;
use netsy_api::ids::{ChunkSeq, Incarnation, LogIndex, NodeId, Term};
use netsy_mutants::Mutant;
use netsy_protocol::command::{Command, Report};
use netsy_protocol::engine::Creating;
use netsy_protocol::event::{BucketResult, Event, StreamId};
use netsy_protocol::message::{Message, NodeReport, PeerMessage, ReplicaHeartbeat, ToPrimary, TransferReason};
use netsy_protocol::rejection::Rejection;

/// The successor that the Primary named in its leadership transfer request.
fn transfer_target(bench: &Bench) -> Option<NodeId> {
    bench.seen.iter().find_map(|c| match c {
        Command::Send { message: PeerMessage::Core(Message::HandOver { to, .. }), .. } => to.clone(),
        _ => None,
    })
}

#[test]
fn a_primary_with_a_full_disk_transfers_leadership_to_a_replica() {
    let mut bench = primary();
    bench.hold_disk = true;
    assert!(bench.append(11));
    // The entry is committed by n1 and n2, although n0's disk has no space for it.
    bench.receipt(1, 1, 11);
    bench.receipt(2, 2, 11);
    assert_eq!(bench.applied(), 11);
    bench.handle(Event::DiskFull(true));
    bench.advance(500);
    assert_eq!(transfer_target(&bench), None, "a disk may be full for a moment");
    for _ in 0..40 {
        bench.advance(100);
        bench.receipt(1, 1, 11);
        bench.receipt(2, 2, 11);
    }
    assert!(transfer_target(&bench).is_some_and(|to| to != node(0)), "it hands over");
    assert_eq!(bench.engine.may_create(Term(5)), Creating::Paused);
}

/// Delivers a replica's heartbeat, which reports whether it is still building its state.
pub fn report_building(bench: &mut Bench, stream: u64, building: bool) {
    let alive = ReplicaHeartbeat { building, ..ReplicaHeartbeat::default() };
    bench.handle(Event::FromReplica { stream: StreamId(stream), frame: ToPrimary::Alive(alive) });
}

#[test]
fn a_transfer_prefers_a_replica_whose_state_is_built() {
    let next = |n1, n2| {
        let mut bench = primary();
        assert!(bench.append(11));
        bench.handle(Event::DiskFull(true));
        for _ in 0..40 {
            for (n, stream, building) in [(1, 1, n1), (2, 2, n2)] {
                bench.receipt(n, stream, 11);
                report_building(&mut bench, stream, building);
            }
            bench.advance(100);
        }
        transfer_target(&bench)
    };
    assert_eq!(next(false, false), Some(node(2)));
    assert_eq!(next(false, true), Some(node(1)));
    assert_eq!(next(true, true), Some(node(2)), "there is no other");
    // An operator may still choose a replica that is building its state.
    let mut bench = Bench::with(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 10, |bench| bench.elector = true);
    bench.advance(100);
    bench.follow(1, 1, &[(1, 10)], 10);
    bench.follow(2, 2, &[(1, 10)], 10);
    report_building(&mut bench, 2, true);
    bench.handle(Event::MovePrimary(Some(node(2))));
    assert!(!bench.seen.iter().any(|c| matches!(c, Command::Report(Report::Declined(_)))));
}

#[test]
fn a_replica_gets_its_vote_once_its_state_is_built_unless_the_primary_is_alone() {
    let votes = |bench: &Bench, n| bench.manifest.is_voter(&process(n).voter());
    // Longer than a new Primary waits for its predecessor's read lease.
    let proceed = |bench: &mut Bench, replicas: &[(u8, bool)]| {
        for _ in 0..40 {
            for (n, building) in replicas {
                bench.receipt(*n, u64::from(*n), 10);
                report_building(bench, u64::from(*n), *building);
            }
            bench.advance(100);
        }
    };
    let begin = |manifest, replicas: &[(u8, bool)]| {
        let mut bench = Bench::new(manifest, &[(1, 10)], 10);
        for (n, building) in replicas {
            bench.follow(*n, u64::from(*n), &[(1, 10)], 10);
            report_building(&mut bench, u64::from(*n), *building);
        }
        proceed(&mut bench, replicas);
        bench
    };
    let mut bench = begin(manifest(5, 0, &[0, 1], -1), &[(1, false), (2, true)]);
    assert!(votes(&bench, 1) && !votes(&bench, 2));
    proceed(&mut bench, &[(1, false), (2, false)]);
    assert!(votes(&bench, 2));
    proceed(&mut bench, &[(1, true), (2, true)]);
    assert!(votes(&bench, 1) && votes(&bench, 2), "nobody loses a vote for that");
    let bench = begin(manifest(5, 0, &[0], -1), &[(1, true)]);
    assert!(votes(&bench, 1), "nobody else could follow");
    // A voter with a lost incarnation is no better, so it is replaced without waiting.
    let mut lost = manifest(5, 0, &[0, 1, 2], -1);
    lost.voters[2].incarnation = Incarnation(99);
    let bench = begin(lost, &[(1, false), (2, true)]);
    assert!(votes(&bench, 2));
}

#[test]
fn a_replica_reports_at_once_whether_its_state_is_still_being_built() {
    let (mut bench, stream) = replica(&[(1, 10)], 10, 10, run(1, 10), 10);
    for building in [true, false, true] {
        let before = bench.seen.len();
        bench.handle(Event::Building(building));
        bench.handle(Event::Building(building));
        let told = bench.seen[before..].iter().filter_map(|c| match c {
            Command::ToPrimary { frame: ToPrimary::Alive(alive), .. } => Some(alive.building),
            _ => None,
        });
        assert_eq!(told.collect::<Vec<_>>(), [building]);
    }
    // The next Primary learns it from the handshake.
    bench.handle(Event::StreamClosed(stream));
    bench.advance(100);
    let hello = bench.seen.iter().rev().find_map(|c| match c {
        Command::Follow { hello, .. } => Some(hello),
        _ => None,
    });
    assert!(hello.expect("it follows again").building);
}

#[test]
fn a_briefly_full_disk_causes_no_transfer() {
    let mut bench = primary();
    bench.handle(Event::DiskFull(true));
    bench.advance(800);
    bench.handle(Event::DiskFull(false));
    bench.advance(3_000);
    assert_eq!(transfer_target(&bench), None);
    assert_eq!(bench.engine.may_create(Term(5)), Creating::Yes);
}

#[test]
fn no_transfer_starts_without_an_elector_or_object_storage() {
    // No Elector is known.
    let mut bench = primary();
    bench.handle(Event::MovePrimary(Some(node(1))));
    assert_eq!(bench.engine.may_create(Term(5)), Creating::Yes);
    assert!(bench.seen.iter().any(|c| matches!(c, Command::Report(Report::Declined(_)))));
    // With an Elector, the transfer starts and writes stop.
    let mut bench = Bench::with(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 10, |bench| bench.elector = true);
    bench.advance(100);
    bench.follow(1, 1, &[(1, 10)], 10);
    bench.swap = Some(BucketResult::Unknown);
    bench.handle(Event::MovePrimary(Some(node(1))));
    assert_eq!(bench.engine.may_create(Term(5)), Creating::Paused, "the successor is to run the election");
    bench.advance(210);
    assert_eq!(bench.engine.may_create(Term(5)), Creating::No, "it promised the next term to itself, the Elector");
    // Without object storage, writes continue.
    let mut bench = Bench::with(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 10, |bench| bench.elector = true);
    bench.advance(100);
    bench.follow(1, 1, &[(1, 10)], 10);
    bench.engine.step(bench.now, Event::ChunkFailed(Term(5)));
    bench.handle(Event::MovePrimary(Some(node(1))));
    assert_eq!(bench.engine.may_create(Term(5)), Creating::Yes);
}

#[test]
fn a_requested_transfer_does_not_promote_a_learner() {
    for held in [true, false] {
        // With one voter, an election needs no promise, so any node could win it.
        let mut bench = Bench::with(manifest(5, 0, &[0], 0), &[(1, 10)], 10, |bench| bench.elector = true);
        bench.advance(5_000);
        bench.engine.step(bench.now, Event::HoldLearner { node: node(1), held });
        bench.follow(1, 1, &[(1, 10)], 10);

        bench.handle(Event::MovePrimary(None));
        let rejected = Command::Report(Report::Declined(Rejection::Learner(node(1))));
        assert_eq!(bench.seen.contains(&rejected), held);
        assert_eq!(bench.engine.may_create(Term(5)) == Creating::Yes, held);
    }
}

/// Whether the Primary requested a leadership transfer because it cannot reach the bucket.
pub fn requests_transfer(bench: &Bench) -> bool {
    bench.seen.iter().any(|c| {
        matches!(c, Command::Send { message: PeerMessage::Core(Message::HandOver { reason, .. }), .. }
            if *reason == TransferReason::BucketUnreachable)
    })
}

#[test]
fn a_slow_read_beside_failing_uploads_deposes_no_primary_whose_quorum_commits() {
    let mut bench = Bench::new(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 10);
    bench.advance(5_050);
    bench.follow(1, 1, &[(1, 10)], 10);
    (bench.hold_uploads, bench.hold_reads) = (true, true);
    assert!(bench.append(11));
    for _ in 0..25 {
        bench.engine.step(bench.now, Event::ChunkFailed(Term(5)));
        bench.advance(100);
        bench.receipt(1, 1, 11);
    }
    assert!(!requests_transfer(&bench));
}

#[test]
fn failing_uploads_cause_a_transfer_only_if_commits_depend_on_them() {
    // All other bucket requests succeed. The chunk is uploaded after `lands_after` attempts.
    let asks = |quorum, lands_after| {
        let mut bench = Bench::new(manifest(5, 0, &[0, 1, 2], quorum), &[(1, 10)], 10);
        // Its uploads fail out of step with the reads that succeed.
        bench.advance(5_050);
        bench.follow(1, 1, &[(1, 10)], 10);
        bench.hold_uploads = true;
        assert!(bench.append(11));
        for tries in 0..120 {
            bench.engine.step(bench.now, Event::ChunkFailed(Term(5)));
            if tries == lands_after {
                bench
                    .engine
                    .step(bench.now, Event::ChunkUploaded { term: Term(5), seq: ChunkSeq(9), last: LogIndex(11) });
            }
            bench.advance(100);
            bench.receipt(1, 1, 11);
        }
        requests_transfer(&bench)
    };
    // When only uploads commit, a Primary that cannot upload would block all writes.
    holds(Mutant::StoreLossKept, || asks(0, u64::MAX));
    assert!(!asks(0, 60));
    assert!(!asks(-1, u64::MAX), "the quorum commits: whoever is next would have to upload first");
}

#[test]
fn a_primary_whose_uploads_alone_fail_is_replaced_though_it_is_the_elector_too() {
    let mut bench = Bench::with(manifest(5, 0, &[0, 1, 2], 0), &[(1, 10)], 10, |bench| bench.elector = true);
    bench.advance(5_050);
    bench.follow(1, 1, &[(1, 10)], 10);
    bench.hold_uploads = true;
    assert!(bench.append(11));
    let replaced = (0..150).any(|_| {
        bench.engine.step(bench.now, Event::ChunkFailed(Term(5)));
        bench.message(1, Message::Report(NodeReport { bucket_age: Some(0), ..report(1) }));
        bench.advance(100);
        bench.seen.iter().any(|c| matches!(c, Command::Report(Report::ElectionBegan { .. })))
    });
    assert!(replaced);
}

#[test]
fn a_primary_without_the_bucket_is_not_replaced_while_it_is_read_only() {
    for read_only in [false, true] {
        let mut bench = Bench::with(manifest(5, 1, &[0, 1, 2], 0), &[(1, 10)], 5, |bench| bench.elector = true);
        bench.read_only = read_only;
        for _ in 0..30 {
            let leads = Some((Term(5), true));
            bench.message(1, Message::Report(NodeReport { leads, ..report(1) }));
            bench.advance(100);
        }
        let before = bench.seen.len();
        bench.message(1, Message::HandOver { term: Term(5), to: None, reason: TransferReason::BucketUnreachable });
        let elects = |c: &Command| matches!(c, Command::Report(Report::ElectionBegan { .. }));
        assert_eq!(bench.seen[before..].iter().any(elects), !read_only);
    }
}

#[test]
fn no_transfer_starts_while_the_bucket_is_read_only() {
    // The promises would fence the Primary, and writes would stall until another node became Elector.
    for read_only in [false, true] {
        let voters = manifest(5, 1, &[0, 1, 2], -1);
        let mut bench = Bench::with(voters, &[(1, 10)], 5, |bench| bench.elector = true);
        bench.read_only = read_only;
        for _ in 0..30 {
            let leads = Some((Term(5), true));
            bench.message(1, Message::Report(NodeReport { leads, ..report(1) }));
            bench.advance(100);
        }
        bench.message(1, Message::HandOver { term: Term(5), to: Some(node(2)), reason: TransferReason::Planned });
        let elects = |c: &Command| matches!(c, Command::Report(Report::ElectionBegan { .. }));
        assert_eq!(bench.seen.iter().any(elects), !read_only);
    }
}

#[test]
fn a_primary_with_a_stalled_disk_transfers_leadership() {
    let hands_over = |bench: &Bench| {
        bench.seen.iter().any(|c| {
            matches!(c, Command::Send { message: PeerMessage::Core(Message::HandOver { to: Some(_), .. }), .. })
        })
    };
    let mut bench = primary();
    bench.advance(300);
    bench.hold_disk = true;
    assert!(bench.append(11));
    bench.receipt(1, 1, 11);
    bench.receipt(2, 2, 11);
    assert_eq!(bench.applied(), 11, "the others are enough");
    for _ in 0..30 {
        // The replicas keep responding.
        bench.advance(100);
        for (n, stream) in [(1, 1), (2, 2)] {
            bench.receipt(n, stream, 11);
        }
    }
    let told = |bench: &Bench| {
        let told = bench.seen.iter().filter_map(|c| match c {
            Command::Report(Report::DiskHangs(hangs)) => Some(*hangs),
            _ => None,
        });
        told.collect::<Vec<_>>()
    };
    assert!(!hands_over(&bench), "it may be slow");
    assert!(told(&bench).is_empty());
    for _ in 0..30 {
        bench.advance(100);
        for (n, stream) in [(1, 1), (2, 2)] {
            bench.receipt(n, stream, 11);
        }
    }
    assert!(hands_over(&bench));
    assert_eq!(told(&bench), [true], "once");
}

#[test]
fn a_stalled_background_disk_task_causes_a_transfer() {
    let hands_over = |bench: &Bench| {
        bench.seen.iter().any(|c| {
            matches!(c, Command::Send { message: PeerMessage::Core(Message::HandOver { to: Some(_), .. }), .. })
        })
    };
    let mut bench = primary();
    bench.advance(300);
    let mut proceed = |task: Option<u64>| {
        bench.handle(Event::DiskTask(task));
        bench.advance(100);
        for (n, stream) in [(1, 1), (2, 2)] {
            bench.receipt(n, stream, 10);
        }
        hands_over(&bench)
    };
    for task in 0..60 {
        assert!(!proceed(Some(task)), "it deletes much, and each delete is soon done");
    }
    for _ in 0..30 {
        assert!(!proceed(Some(60)), "it may be slow");
    }
    // Writes queue behind the log thread, so the engine never sees them.
    assert!((0..30).any(|_| proceed(Some(60))));
}

#[test]
fn a_paused_process_does_not_report_a_stalled_disk() {
    let mut bench = primary();
    bench.advance(300);
    bench.hold_disk = true;
    assert!(bench.append(11));
    bench.advance(300);
    // SIGSTOP arrives during a sync. After SIGCONT, the first tick comes before the log thread reports.
    bench.now += 60_000;
    bench.advance(300);
    bench.sync();
    bench.advance(300);
    assert!(!bench.seen.iter().any(|c| matches!(c, Command::Report(Report::DiskHangs(_)))));
}

#[test]
fn a_primary_elect_with_a_full_or_stalled_disk_abandons_its_term() {
    let elected = || {
        let bench = Bench::with(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 10, |b| b.hold_disk = true);
        assert!(bench.leads());
        bench
    };
    let steps_down = |bench: &Bench| bench.seen.iter().any(|c| matches!(c, Command::StepDown { term: Term(5), .. }));
    let followed = |bench: &mut Bench, ms: u64| {
        for _ in 0..ms / 100 {
            bench.advance(100);
            bench.receipt(1, 1, 10);
        }
    };
    let mut hangs = elected();
    hangs.follow(1, 1, &[(1, 10)], 10);
    followed(&mut hangs, 3_000);
    assert!(!steps_down(&hangs), "it may be slow");
    followed(&mut hangs, 2_000);
    assert!(steps_down(&hangs));
    let mut full = elected();
    full.follow(1, 1, &[(1, 10)], 10);
    full.handle(Event::DiskFull(true));
    followed(&mut full, 1_500);
    assert!(steps_down(&full));
    let mut alone = elected();
    alone.handle(Event::DiskFull(true));
    alone.advance(10_000);
    assert!(!steps_down(&alone), "nobody else is there: it leads once it can");
}
