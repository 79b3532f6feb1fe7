//! Section 4 of docs/internals/protocol.md: late quorums, replicas that are far behind, and which replica writes snapshots.

use crate::rules::bench::{Bench, manifest, primary, process, replica, run, welcome};
use crate::rules::transfers::{report_building, requests_transfer};
use netsy_api::ids::{LogIndex, Term};
use netsy_protocol::command::{BucketCall, Command, Report};
use netsy_protocol::config::Settings;
use netsy_protocol::event::{Event, StreamId};
use netsy_protocol::message::{PrimaryHeartbeat, ReplicaHeartbeat, ToPrimary, ToReplica};

#[test]
fn switching_to_quorum_0_clears_the_late_quorum_state() {
    // An operator changes to quorum 0 because the voters are late. Later the Primary alone loses the bucket.
    let mut bench = primary();
    bench.hold_uploads = true;
    assert!(bench.append(11));
    bench.advance(600);
    assert!(bench.engine.status(bench.now).quorum_late);
    bench.hold_uploads = false;
    bench.handle(Event::SetCluster { quorum: Some(0), copies_min: None });
    bench.advance(300);
    assert_eq!(bench.manifest.quorum, 0);
    assert!(!bench.engine.status(bench.now).quorum_late);
    (bench.bucket_down, bench.hold_uploads) = (true, true);
    assert!(bench.append(12));
    bench.advance(5_000);
    assert!(requests_transfer(&bench));
}

/// Writes continuously, so that the replicas lack an entry at every tick.
fn write_continuously(bench: &mut Bench, entries: std::ops::Range<u64>) {
    for last in entries {
        assert!(bench.append(last));
        bench.advance(50);
        bench.receipt(1, 1, last);
        bench.receipt(2, 2, last);
    }
}

#[test]
fn quorum_commits_resume_under_continuous_writes() {
    let mut bench = primary();
    bench.hold_uploads = true;
    assert!(bench.append(11));
    bench.advance(600);
    assert!(bench.engine.status(bench.now).quorum_late);
    write_continuously(&mut bench, 12..52);
    assert!(!bench.engine.status(bench.now).quorum_late);
}

#[test]
fn rare_writes_to_slow_voters_do_not_flap_the_write_path() {
    let mut bench = primary();
    // One write every three seconds, which both replicas acknowledge after 0.7 s.
    for last in 11..31 {
        assert!(bench.append(last));
        for tenth in 0..30 {
            bench.advance(100);
            for (n, stream) in [(1, 1), (2, 2)] {
                report_building(&mut bench, stream, false);
                if tenth == 6 {
                    bench.receipt(n, stream, last);
                }
            }
        }
    }
    let late = bench.seen.iter().filter(|c| matches!(c, Command::Report(Report::QuorumLate))).count();
    assert!((1..6).contains(&late), "{late} times");
    assert!(bench.engine.status(bench.now).quorum_late);
    // Without further writes, the quorum stops counting as late.
    for _ in 0..60 {
        bench.advance(100);
        report_building(&mut bench, 1, false);
        report_building(&mut bench, 2, false);
    }
    assert!(!bench.engine.status(bench.now).quorum_late);
}

#[test]
fn a_learner_is_promoted_under_continuous_writes() {
    let mut bench = Bench::new(manifest(5, 0, &[0, 1], -1), &[(1, 10)], 10);
    assert!(bench.append(11));
    bench.follow(1, 1, &[(1, 10)], 10);
    bench.follow(2, 2, &[(1, 10)], 10);
    write_continuously(&mut bench, 12..52);
    assert!(bench.manifest.is_voter(&process(2).voter()));
}

#[test]
fn snapshots_are_delegated_to_a_live_up_to_date_replica() {
    let told = |bench: &Bench| -> Vec<(u64, bool)> {
        let frames = bench.seen.iter().filter_map(|c| match c {
            Command::ToReplica { stream, frame: ToReplica::Beat(beat) } => Some((stream.0, beat.snapshots)),
            _ => None,
        });
        let all: Vec<_> = frames.collect();
        all[all.len().saturating_sub(2)..].to_vec()
    };
    let mut alone = Bench::new(manifest(5, 0, &[0], -1), &[(1, 10)], 10);
    alone.advance(6_000);
    assert!(alone.engine.writes_snapshots(), "nobody else is there");
    let mut bench = primary();
    let alive = |bench: &mut Bench, stream| {
        bench.handle(Event::FromReplica {
            stream: StreamId(stream),
            frame: ToPrimary::Alive(ReplicaHeartbeat::default()),
        });
    };
    for _ in 0..10 {
        alive(&mut bench, 1);
        alive(&mut bench, 2);
        bench.advance(200);
    }
    assert!(!bench.engine.writes_snapshots());
    assert_eq!(told(&bench), [(1, true), (2, false)]);
    bench.handle(Event::StreamClosed(StreamId(1)));
    for _ in 0..10 {
        alive(&mut bench, 2);
        bench.advance(200);
    }
    assert_eq!(told(&bench)[1], (2, true));
    bench.handle(Event::StreamClosed(StreamId(2)));
    bench.advance(1_000);
    assert!(bench.engine.writes_snapshots());
}

#[test]
fn a_replica_that_cannot_write_snapshots_declines_them() {
    let mut bench = primary();
    // The Primary delegates to a replica that can write snapshots, or else writes them itself.
    for (n1, n2, maker) in [(true, true, Some(1)), (false, true, Some(2)), (true, true, Some(2)), (false, false, None)]
    {
        for _ in 0..5 {
            for (stream, can) in [(1, n1), (2, n2)] {
                let alive = ReplicaHeartbeat { no_snapshots: !can, ..ReplicaHeartbeat::default() };
                bench.handle(Event::FromReplica { stream: StreamId(stream), frame: ToPrimary::Alive(alive) });
            }
            bench.advance(200);
        }
        let asked = [1, 2].into_iter().find(|stream| bench.engine.beat(StreamId(*stream)).snapshots);
        assert_eq!((asked, bench.engine.writes_snapshots()), (maker, maker.is_none()), "{n1} {n2}");
    }

    let (mut bench, stream) = replica(&[(1, 10)], 10, 10, run(1, 10), 10);
    let beat = |bench: &mut Bench| {
        let beat = PrimaryHeartbeat {
            term: Term(5),
            commit: LogIndex(10),
            bucket_age: Some(0),
            watch_floor: None,
            snapshots: true,
        };
        bench.handle(Event::FromPrimary { stream, frame: ToReplica::Beat(beat) });
        bench.engine.writes_snapshots()
    };
    assert!(beat(&mut bench));
    bench.handle(Event::SnapshotsFailed);
    assert!(!beat(&mut bench));
    let told = bench.seen.iter().rev().find_map(|c| match c {
        Command::ToPrimary { frame: ToPrimary::Alive(alive), .. } => Some(alive.no_snapshots),
        _ => None,
    });
    assert_eq!(told, Some(true), "at once");
    for _ in 0..600 {
        bench.advance(1_000);
        beat(&mut bench);
    }
    assert!(beat(&mut bench), "it may be well again");
}

#[test]
fn a_replica_that_is_far_behind_loads_from_object_storage() {
    let sent_away = |bench: &mut Bench, n, stream, log: &[(u64, u64)], may_load| {
        bench.hello(n, stream, log, may_load);
        let to = StreamId(stream);
        let mut frames = bench.seen.iter().filter_map(|c| match c {
            Command::ToReplica { stream, frame } if *stream == to => Some(frame),
            _ => None,
        });
        matches!(frames.next_back(), Some(ToReplica::LoadObjectLog))
    };
    let mut bench = primary();
    assert!(!sent_away(&mut bench, 3, 3, &[], true), "nobody knows how much that is");
    // Four entries fit within `stream_bytes_max`; five do not.
    bench.engine.step(bench.now, Event::EntryBytes(Settings::default().stream_bytes_max / 4));
    assert!(!sent_away(&mut bench, 3, 4, &[(1, 6)], true));
    assert!(sent_away(&mut bench, 3, 5, &[(1, 5)], true));
    assert!(!sent_away(&mut bench, 3, 6, &[(1, 5)], false), "it was there, or does not reach it");
    // Entries that are not uploaded cannot be loaded from object storage, so they do not count.
    bench.hold_uploads = true;
    assert!(bench.append(20));
    assert!(!sent_away(&mut bench, 3, 7, &[(1, 6)], true));
    bench.engine.step(bench.now, Event::ChunkFailed(Term(5)));
    assert!(!sent_away(&mut bench, 3, 8, &[(1, 5)], true), "it does not answer");
}

#[test]
fn a_replica_that_was_sent_to_object_storage_is_streamed_the_rest() {
    let (mut bench, stream) = replica(&[(1, 10)], 10, 10, run(1, 10), 10);
    let last = |bench: &Bench| {
        let mut hellos = bench.seen.iter().filter_map(|c| match c {
            Command::Follow { stream, hello, .. } => Some((*stream, hello.may_load)),
            _ => None,
        });
        hellos.next_back().expect("it follows")
    };
    assert!(last(&bench).1);
    bench.handle(Event::FromPrimary { stream, frame: ToReplica::LoadObjectLog });
    bench.advance(100);
    assert!(bench.seen.iter().any(|c| matches!(c, Command::Bucket { what: BucketCall::LoadLog, .. })));
    let (again, may_load) = last(&bench);
    assert!(again != stream && !may_load, "once: or it would never follow a Primary that writes faster than it reads");
    bench.handle(welcome(again, 10, run(1, 10), 10));
    bench.handle(Event::StreamClosed(again));
    bench.advance(100);
    assert!(last(&bench).1, "the next time");
    // A replica that cannot reach object storage does not offer to load from it.
    let (at, _) = last(&bench);
    bench.engine.step(bench.now, Event::ChunkFailed(Term(5)));
    bench.hold_reads = true;
    bench.handle(Event::StreamClosed(at));
    bench.advance(100);
    assert!(!last(&bench).1);
}

#[test]
fn a_large_entry_in_transit_counts_as_a_heartbeat() {
    let (mut bench, stream) = replica(&[(1, 10)], 10, 10, run(1, 10), 10);
    let left = |bench: &Bench| bench.seen.iter().any(|c| matches!(c, Command::CloseStream(id) if *id == stream));
    for _ in 0..30 {
        bench.advance(100);
        bench.engine.step(bench.now, Event::PrimaryHeard(stream));
    }
    assert!(!left(&bench));
    bench.advance(1_200);
    assert!(left(&bench));
}
